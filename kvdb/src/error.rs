//! Errors of the public API, one enum per kind of operation.

use std::path::PathBuf;
use std::time::Duration;

use crdt::{DatabaseName, DatabaseNameError, Dot};
use thiserror::Error;

pub use kvdb_proto::{ReadError, WriteError};

use crate::store::StoreOpenError;
use crate::transport::NetworkError;

/// An error opening a node. Nothing was changed unless the message says so.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The data directory cannot be used.
    #[error("the data directory {path} cannot be used: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreOpenError),
    /// A data directory's store is missing, probably because its disk is not mounted.
    #[error("the store in data directory {directory:?} is missing; is its disk mounted?")]
    NoStore {
        /// The directory.
        directory: PathBuf,
    },
    /// A known data directory is no longer configured or contains a different store, so its databases would appear absent.
    #[error(
        "the data directory {directory:?} belongs to this node, but is not configured or contains a different store; to \
         abandon its databases, remove it from the configuration and delete {notes:?}"
    )]
    MissingDirectory {
        /// The directory as it was configured.
        directory: PathBuf,
        /// The index file that lists the directory.
        notes: PathBuf,
    },
    /// A restore into the directory did not finish.
    #[error("restoring a backup into {directory:?} did not finish; restore it again")]
    Unfinished {
        /// The directory.
        directory: PathBuf,
    },
    /// One directory is configured twice.
    #[error("the data directory {path:?} is given twice")]
    SameDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Too many data directories.
    #[error("{count} data directories are given, the limit is {limit}")]
    TooManyDirectories {
        /// The number given.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// The index that maps databases to data directories cannot be read or written.
    #[error(
        "cannot use the data directory index {path:?}: {reason}; if all data directories are intact, delete the file"
    )]
    Notes {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The identity file is corrupt or has an unsupported key type.
    #[error("the identity file {path} cannot be used: {reason}")]
    Identity {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The network could not be started.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

/// Why a database could not be opened.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum OpenDatabaseError {
    /// The database does not exist, and creation was not requested.
    #[error("there is no database {0}")]
    NotFound(DatabaseName),
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] DatabaseNameError),
    /// This node has a different generation, or the requested one was dropped.
    #[error(
        "database generation mismatch: the current or next available generation on this node is {here}"
    )]
    Generation {
        /// The current or next available generation.
        here: u64,
    },
    /// Too many databases are open.
    #[error("the limit of {limit} open databases is reached; close one first")]
    TooManyOpen {
        /// The limit.
        limit: usize,
    },
    /// The node is closed.
    #[error("the node is closed")]
    Closed,
    /// The database's data directory could not be opened. No replacement was created.
    #[error("the database is in {directory:?}, which could not be opened: {cause}")]
    Unavailable {
        /// The directory.
        directory: PathBuf,
        /// Why it could not be opened.
        cause: String,
    },
    /// The database is corrupt; other databases are unaffected. [`Node::begin_anew`](crate::Node::begin_anew) reinitializes
    /// it from a peer.
    #[error("the database is corrupt: {cause}")]
    Damaged {
        /// What cannot be read.
        cause: String,
    },
    /// The store could not read or write.
    #[error("the database cannot be opened: {cause}")]
    Store {
        /// The failure.
        cause: String,
    },
    /// The name is partitioned, or is that of a partition.
    #[error(transparent)]
    Partition(#[from] crdt::PartitionError),
}

/// Why a database could not be dropped.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum DropError {
    /// The database does not exist.
    #[error("there is no database {0}")]
    NotFound(DatabaseName),
    /// The node is closed.
    #[error("the node is closed")]
    Closed,
    /// The database's data directory could not be opened.
    #[error("the database is in {directory:?}, which could not be opened: {cause}")]
    Unavailable {
        /// The directory.
        directory: PathBuf,
        /// Why it could not be opened.
        cause: String,
    },
    /// Store I/O failed. The database is closed and may or may not have been dropped.
    #[error("the database cannot be dropped: {cause}")]
    Store {
        /// The failure.
        cause: String,
    },
    /// The name is partitioned, or is that of a partition.
    #[error(transparent)]
    Partition(#[from] crdt::PartitionError),
    /// The database is shared by tickets, so a new one of that name would split its group.
    #[error("this node subscribes to {0}; remove its copy with `kvdb unsubscribe {0}`")]
    Subscribed(DatabaseName),
}

/// An error waiting for a dot.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The dot has not arrived in time; it may arrive later.
    #[error("{dot} has not arrived within {waited:?}")]
    NotCovered {
        /// The dot waited for.
        dot: Dot,
        /// Time spent waiting.
        waited: Duration,
    },
    /// The database was closed meanwhile.
    #[error("the database is closed")]
    Closed,
}

/// Why a read that waits for a dot failed.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum ReadAtError {
    /// Waiting for the dot failed.
    #[error(transparent)]
    Wait(#[from] WaitError),
    /// The read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// An error during shutdown. The node or database is still closed.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum CloseError {
    /// The last sync failed: buffered writes may be lost at a power failure.
    #[error("the last sync failed: {0}")]
    Sync(WriteError),
}
