//! Statistics of one replica.

use crdt::{Digest, ReplicaId, Stamp};

/// Statistics for the local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseStats {
    /// Number of keys with a live value.
    pub keys: u64,
    /// Checksum of all live values; equal on converged replicas.
    pub digest: Digest,
    /// Blocks that no other merged block builds on.
    pub heads: usize,
    /// Number of replica ids that have ever written: one each time any node opens the database and writes.
    pub replicas: usize,
    /// SHA-256 of the version vector: equal on nodes that have merged the same blocks.
    pub vv_hash: [u8; 32],
    /// Blocks merged since this replica was created.
    pub revision: u64,
    /// The latest stamp issued or observed.
    pub clock: Stamp,
    /// Received blocks waiting for dependencies.
    pub pending_blocks: usize,
    /// Total size of those blocks in bytes.
    pub pending_bytes: usize,
    /// Block conflicts listed in `Database::quarantine`.
    pub conflicts: usize,
    /// Blocks merged since opening whose stamps were over two minutes ahead of the local clock. Indicates clock skew on the
    /// writer or on this node.
    pub ahead_blocks: u64,
    /// The writer of the latest such block; `Database::author` resolves it to a node.
    pub ahead_writer: Option<ReplicaId>,
    /// Approximate disk bytes of the live data and the history, measured within the last second.
    pub disk_bytes: u64,
    /// Bytes of blocks retained for lagging peers.
    pub history_bytes: u64,
    /// Bytes of retained history not known to be durable on enough other nodes. Acknowledgements lower it within seconds.
    pub unsafe_bytes: u64,
    /// The log revision through which history has been discarded.
    pub log_floor: u64,
}
