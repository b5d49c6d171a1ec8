//! Status reports for data directories and their databases.

use std::path::PathBuf;

use crdt::{DatabaseId, DatabaseName, Digest};

use crate::store::StoreId;

/// A database in this node's catalogue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseInfo {
    /// The name.
    pub name: DatabaseName,
    /// The id, the same on every node.
    pub id: DatabaseId,
    /// 0 unless the database was dropped and recreated.
    pub generation: u64,
    /// Whether it is open, and so replicated.
    pub open: bool,
    /// Number of keys with a live value.
    pub keys: u64,
    /// Checksum of all live values; equal on converged replicas.
    pub digest: Digest,
    /// The number of blocks merged on this node.
    pub revision: u64,
    /// The data directory that it is in.
    pub directory: PathBuf,
    /// The reason the database cannot be opened or read, if any. Its statistics are then zero.
    pub unavailable: Option<String>,
}

/// One data directory of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardStatus {
    /// The directory.
    pub directory: PathBuf,
    /// The store's id, which identifies this copy of the data.
    pub store_id: StoreId,
    /// The number of open databases.
    pub open_databases: usize,
    /// Why its store refuses writes, if it does.
    pub poisoned: Option<String>,
    /// The reason the directory could not be opened, if any. Only its own databases are unavailable.
    pub unavailable: Option<String>,
    /// The read error, if any, from the latest database listing or disk check.
    pub failing: Option<String>,
    /// The corruption, if any, that lost committed writes at startup; see [`crate::StoreOptions::accept_loss`].
    pub lost_writes: Option<String>,
}
