//! The engine's result, error and event types.

use std::time::Duration;

use bytes::Bytes;
use crdt::{Block, DatabaseId, Digest, Dot, ReplicaId, Staged, WallTime, WriteRefusal};
pub use kvdb_db::Written;
use thiserror::Error;

/// A write error. Each variant states whether the write may exist.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Nothing was written: the write breaks a limit.
    #[error(transparent)]
    Refused(#[from] WriteRefusal),
    /// Nothing was written: the queue stayed full until the caller's timeout. Try again later.
    #[error(
        "the write queue stayed full ({limit} bytes) for {waited:?}; nothing was written, retry later"
    )]
    QueueFull {
        /// The queue's limit in bytes.
        limit: usize,
        /// How long the caller waited.
        waited: Duration,
    },
    /// Nothing was written: unreplicated history, which cannot be compacted, has reached its limit.
    #[error(
        "{bytes} bytes of history are on no other node, the limit is {limit}; nothing was written. Connect the database's peers, \
         or raise history.hard_mib"
    )]
    HistoryFull {
        /// Bytes of blocks that too few other nodes have.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// Nothing was written: this node is a read-only edge replica.
    #[error(
        "this node is a read-only replica; nothing was written; send writes to a member of the fleet"
    )]
    ReadOnly,
    /// Nothing was written: the database was dropped on this node.
    #[error("the database was dropped; nothing was written")]
    Dropped,
    /// Nothing was written: the database is closed.
    #[error("the database is closed; nothing was written")]
    Closed,
    /// Nothing was written: an earlier commit or sync failed, and the store refuses writes until it is reopened.
    #[error(
        "the store refuses writes after a failed commit: {cause}; check the disk, and restart the node if writes do not \
         resume"
    )]
    Poisoned {
        /// The failure.
        cause: String,
    },
    /// Nothing was written: the replica is being replaced by a peer's. Try again later.
    #[error("the replica is being repaired from a peer; nothing was written, try again")]
    Repairing,
    /// Nothing was written: a read that the write needed failed.
    #[error("a read failed, nothing was written: {cause}")]
    Read {
        /// The failure.
        cause: String,
    },
    /// The commit or its sync failed: the write may exist, and may appear after the store is reopened.
    #[error("the commit failed, the write may or may not exist: {cause}")]
    Unknown {
        /// The failure.
        cause: String,
    },
    /// The write has an absolute expiry or renews one, but this edge replica does not know the fleet's time. Nothing was written.
    #[error(
        "this node does not know the fleet's time, because its clock has jumped or it has not reached a member yet; nothing was \
         written; reconnect it, or put the value with a relative TTL or none"
    )]
    TimeUnknown,
    /// Nothing was written: the remaining disk space is reserved for deletes, drops and compaction. Puts resume by themselves.
    #[error(
        "no space for new values: {} MiB free, and puts need {}; nothing was written; {advice}{retained}",
        free >> 20,
        needed.div_ceil(1 << 20)
    )]
    #[non_exhaustive]
    DiskFull {
        /// Free bytes on the disk.
        free: u64,
        /// The free bytes required to accept puts.
        needed: u64,
        /// Advice on how to free space on this node.
        advice: &'static str,
        /// The end of the message, which says why deleted or expired values still take space. Not part of the public API.
        #[doc(hidden)]
        retained: String,
    },
    /// Nothing was written: the write is outside this edge replica's grant.
    #[error(
        "this replica {cause}; nothing was written; use a member, or see `kvdb replicas grant`"
    )]
    NotGranted {
        /// What the grant permits.
        cause: String,
    },
    /// Nothing was written: this node is a read-only subscriber of the database, was removed from its group, or is leaving it.
    #[error("{cause}; nothing was written")]
    NotWriter {
        /// Which of these applies.
        cause: &'static str,
    },
    /// Nothing was written: this node has tried to purge in a group that another node owns.
    #[error(
        "only the owner, {owner}, can purge the database; run the command there. If the owner is lost or stolen, found a new group from this copy with `kvdb share NAME --new-group`; nothing was written"
    )]
    NotOwner {
        /// The owner's name and peer id, for people to read.
        owner: String,
    },
}

/// The result of discarding history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Truncated {
    /// Blocks dropped.
    pub blocks: usize,
    /// Total size of those blocks in bytes.
    pub bytes: u64,
    /// The log revision through which history has been discarded.
    pub log_floor: u64,
}

/// The outcome of delivering a peer's blocks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delivery {
    /// Blocks merged, including previously pending ones.
    pub merged: usize,
    /// Blocks that were already merged.
    pub duplicates: usize,
    /// Received blocks waiting for dependencies.
    pub held: usize,
    /// Dropped because the pending pool, or this sender's share, is full.
    pub dropped: usize,
    /// Dots shared by two different blocks.
    pub disagreements: Vec<Dot>,
}

/// Changes to an open database since the consumer's last read, coalesced across turns.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The latest values of the version vector entries that advanced.
    pub vv: Vec<(ReplicaId, u64)>,
    /// The last log revision.
    pub revision: u64,
    /// The state digest at that revision.
    pub digest: Digest,
    /// SHA-256 of the heads at that revision.
    pub heads_hash: [u8; 32],
    /// Durable version vector entries that advanced. May lag behind `vv`, because syncs run concurrently with later commits.
    pub durable: Vec<(ReplicaId, u64)>,
    /// The latest values of the history floors that advanced.
    pub floors: Vec<(ReplicaId, u64)>,
    /// The copy's first block, if the history still has it; reported only on opening.
    pub first_block: Option<Dot>,
    /// Staged snapshot progress, reported only on opening.
    pub staged: Option<Staged>,
    /// New local blocks for gossip, up to the size limit.
    pub sealed: Vec<Block>,
    /// Whether local blocks exceeded that limit and must be announced instead.
    pub sealed_overflow: bool,
}

/// The outcome of a staged snapshot. Staging is cleared except after `Failed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// The snapshot's rows were applied, and its blocks count as merged.
    Joined,
    /// The snapshot did not match its header. The replica is unchanged.
    Invalid {
        /// Why the snapshot is invalid.
        cause: String,
    },
    /// A replacement snapshot lacks locally merged blocks. The replica is unchanged.
    Lacking {
        /// One of the missing blocks.
        dot: Dot,
    },
    /// Store I/O failed. The staged snapshot is applied when the database is reopened, unless it was discarded for lack of space.
    Failed,
}

/// An engine event for replication.
#[derive(Debug, Clone)]
pub enum EngineEvent {
    /// A database was opened, with its full version vector and metadata.
    Opened(DatabaseId, Progress),
    /// A database has advanced.
    Advanced(DatabaseId, Progress),
    /// A staged snapshot was applied, or failed.
    Snapshot(DatabaseId, SnapshotOutcome),
    /// A database was closed.
    Closed(DatabaseId),
}

/// A piece of the change log for a peer.
#[derive(Debug, Clone, Default)]
pub struct LogChunk {
    /// Blocks in merge order, each with its revision.
    pub blocks: Vec<(u64, Dot, Bytes)>,
    /// The next revision to read.
    pub next: u64,
    /// Whether the log ended at `next`.
    pub end: bool,
    /// When the oldest of some blocks was written, if the read has asked for that.
    pub oldest: Option<WallTime>,
}
