//! Verification, repair, quarantine, compaction and backup.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem::Problem;

/// The result of checking a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Verified {
    pub blocks: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compared: Option<Comparison>,
    pub damages: Vec<String>,
    pub keys: u64,
    /// Faults beyond those in `damages`.
    pub more: u64,
    /// No corruption was found.
    pub sound: bool,
    pub values: u64,
}

/// Comparisons with peers that have the same blocks but different state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Disagreements {
    pub disagreements: Vec<Comparison>,
}

/// A comparison of this replica with a peer's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Comparison {
    pub complete: bool,
    pub equal: bool,
    pub keys: Vec<DifferingKey>,
    /// Differing keys beyond those in `keys`.
    pub more: u64,
    pub peer_id: String,
    pub running: bool,
    pub state: String,
    /// Dots that name different blocks on the two nodes.
    pub two_blocks: Vec<String>,
}

/// A key at which two replicas differ.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DifferingKey {
    /// Where the key exists: `here`, `there` or `both`.
    pub at: String,
    pub key: String,
}

/// A replica that was replaced (`repaired`) or, if it could not be opened, reinitialized (`begun_anew`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Repaired {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begun_anew: Option<bool>,
    #[serde(default, deserialize_with = "super::nullable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Comparison>)]
    pub compared: Option<Option<Comparison>>,
    /// The peer; empty if none was given.
    pub from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repaired: Option<bool>,
    pub saved_keys: u64,
    /// The file on the node that holds the replaced values.
    pub saved_to: String,
    pub unreadable: Unreadable,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified: Option<Verified>,
}

/// What a repair could not save.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Unreadable {
    /// The error that ended the scan early.
    pub ended: Option<String>,
    pub keys: u64,
    pub values: u64,
}

/// The blocks that cannot be merged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Quarantine {
    pub blocks: Vec<QuarantinedBlock>,
}

/// A block that cannot be merged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedBlock {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<usize>,
    pub cid: String,
    pub dot: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// `waits` (with `missing`, `bytes`), `second_of_its_name` (`kept`) or `link_differs` (`kept`, `by`).
    pub reason: String,
    pub since_unix_ms: u64,
}

/// The number of blocks removed from quarantine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BlocksForgotten {
    pub forgotten: usize,
}

/// The peers for which history is retained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KnownPeers {
    pub peers: Vec<KnownPeer>,
}

/// A peer for which history is retained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KnownPeer {
    pub lacks_blocks: u64,
    pub peer_id: String,
}

/// Whether the peer was forgotten. One that is unknown, or replicates the database now, is not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerForgotten {
    pub forgotten: bool,
}

/// The blocks that a compaction dropped, and the history that remains.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Compacted {
    pub blocks: u64,
    pub bytes: u64,
    pub history_bytes: u64,
    pub log_floor: u64,
    pub unsafe_bytes: u64,
}

/// A completed backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackedUp {
    /// Its number within the backup directory.
    pub backup: u64,
    pub bytes: u64,
    pub copied_bytes: u64,
    /// The backup contains corrupt data, and has replaced no older one.
    #[serde(default)]
    pub corrupt: bool,
    pub files: u64,
}

/// A line of a compaction's response. The last is `end` or `error`; skip lines of unknown kinds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CompactLine {
    Dropping { blocks: u64, of: u64 },
    Rewriting(bool),
    End(Compacted),
    Error(Problem),
}

/// A line of a backup's response. The last is `end` or `error`; skip lines of unknown kinds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupLine {
    Copying { bytes: u64, of: u64 },
    End(BackedUp),
    Error(Problem),
}

/// The result of deleting a prefix.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PrefixDeleted {
    pub deleted: u64,
}

/// The progress of a database's purges.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PurgeReport {
    /// A purge is known and no node is pending.
    pub complete: bool,
    /// Keys that this request deleted.
    pub deleted: u64,
    /// Empty if no purge is known.
    pub nodes: Vec<PurgeProgress>,
}

/// One node's progress on a purge.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PurgeProgress {
    pub peer_id: String,
    /// `done`, `erasing`, `behind`, `blocked`, `failed`, `unreachable` or `unsupported`.
    pub state: String,
}

/// A node's salvage files that no user has dismissed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SalvageFiles {
    pub files: Vec<SalvageFile>,
}

/// A file with the values that a repair or a rollback has removed from a database. `kvdb import` reads it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SalvageFile {
    pub bytes: u64,
    pub database: String,
    /// The name by which it is dismissed.
    pub name: String,
    /// The absolute path on the node's machine.
    pub path: String,
}
