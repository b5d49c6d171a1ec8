//! The read path: requests, responses and the decisions on both sides.
//!
//! The requester runs a [`HolderSearch`] to open a read, and a [`WatchResume`] to move a watch. The
//! holder, which may be the same member, runs the quorum check, locates its replica with
//! [`crate::Controller::locate_read`], takes a snapshot, and applies [`needs_recheck`].

mod failure;
mod reported;
pub(crate) mod resume;
mod search;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use crdt::mutation::Defect;
use crdt::{DatabaseId, DatabaseName, Dot, Expiry, Key, LocalOp};
use kvdb_proto::dag::{BlockInfo, DagNode, HistoryItem};
use kvdb_proto::purge::{PurgeState, Selection};
use kvdb_proto::{
    DatabaseStats, Entry, ListItem, ListOptions, PeerId, WatchChange, WatchCursor, WatchOptions,
};

use crate::limits::{DEFAULT_DEADLINE, READ_RECHECK_AFTER};

pub use failure::{FailureKind, ReadFailure};
pub use resume::WatchResume;
pub use search::{HolderSearch, Step};

/// The set of messages that a read uses, which follows from the protocol level of the older of the two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// Listings, siblings without authors, and watches without cursors or expiry.
    V1,
    /// Every query, with detailed failures.
    V2,
}

/// The operation that a request asks for.
#[derive(Debug, Clone, PartialEq)]
pub enum Query {
    /// The winning value, as at most one [`Record::Item`].
    Get(Key),
    /// A [`Record::Item`] or [`Record::Absent`] per key, until the values reach
    /// [`crate::limits::MAX_GET_BYTES`].
    GetMany(Arc<[Key]>),
    /// Every live value at a key, winner first.
    Siblings {
        /// The key.
        key: Key,
        /// Return [`Record::Sibling`] instead of [`Record::Item`].
        authors: bool,
    },
    /// A listing from one snapshot.
    List(ListOptions),
    /// A watch, with the portable form of its starting token if known.
    Watch(WatchOptions, Option<WatchCursor>),
    /// The replica's statistics.
    Stats,
    /// The replica's heads.
    Heads,
    /// At most this many of the most recently merged blocks.
    Blocks(u8),
    /// At most this many items of a key's history.
    History(Key, usize),
    /// Waits until the holder has merged a write.
    Wait {
        /// The write.
        dot: Dot,
        /// Also wait until this many nodes have it on disk, and return them.
        holders: Option<usize>,
        /// The longest wait.
        timeout: Duration,
    },
    /// Sets the receiving member's drain state. The request's database is ignored.
    Drain(bool),
    /// The deletes that would remove these keys, including expired values. The requester commits
    /// them, so a request that a stalled holder runs late cannot delete newer values.
    Deletes(Selection),
    /// The members' progress on the database's purges.
    Purge {
        /// First start erasing everything deleted so far.
        start: bool,
        /// The longest wait for members that are making progress.
        wait: Duration,
    },
}

/// A query with its consistency requirements.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// The database.
    pub database: DatabaseName,
    /// Skip the quorum check, and accept a holder that is catching up.
    pub stale: bool,
    /// Do not rely on a registry lease. Overrides `stale`.
    pub confirmed: bool,
    /// A write that the holder must have merged.
    pub at: Option<Dot>,
    /// The longest wait for `at`.
    pub wait: Duration,
    /// The time allowed for opening the read, excluding waits for a write.
    pub timeout: Duration,
    /// The operation.
    pub query: Query,
    /// The message set of the request and its responses.
    pub version: Version,
}

impl Request {
    /// A quorum read with the default deadline.
    pub fn new(database: DatabaseName, query: Query) -> Self {
        Self {
            database,
            stale: false,
            confirmed: false,
            at: None,
            wait: Duration::ZERO,
            timeout: DEFAULT_DEADLINE,
            query,
            version: Version::V2,
        }
    }

    /// Whether a holder that is not ready may respond.
    pub fn allows_stale(&self) -> bool {
        self.stale && !self.confirmed
    }

    /// Whether the holder must first catch up with a read quorum. A `Wait` query need not, because it names the write that it needs.
    pub fn needs_quorum_check(&self) -> bool {
        !self.allows_stale()
            && !matches!(self.query, Query::Wait { .. })
            && !Defect::ListingSkipsQuorum.is_active()
    }

    /// The request to send to a member of this version; `None` if it cannot serve the query.
    pub fn for_version(mut self, version: Version) -> Option<Self> {
        self.version = version;
        if version == Version::V1 {
            self.query = match self.query {
                // The first sibling is the winner.
                Query::Get(key) => Query::Siblings {
                    key,
                    authors: false,
                },
                Query::Watch(options, _) => Query::Watch(options, None),
                query @ (Query::List(_) | Query::Siblings { authors: false, .. }) => query,
                _ => return None,
            };
        }
        Some(self)
    }
}

/// A message from the holder, which sends `Started`, the records and then `End`. It may send `Failed` at any point.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// The read is open.
    Started {
        /// The holder is not ready.
        stale: bool,
    },
    /// Part of the result.
    Record(Record),
    /// The result is complete.
    End,
    /// The read did not open, or is incomplete.
    Failed(ReadFailure),
}

/// One element of a result.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    /// An entry or a common prefix.
    Item(ListItem),
    /// A requested key has no value.
    Absent,
    /// A value with its author.
    Sibling(Sibling),
    /// A watch event or position.
    Update(WatchUpdate),
    /// The replica's statistics.
    Stats(Box<ReplicaStats>),
    /// One of the replica's heads.
    Head(BlockInfo),
    /// A recently merged block.
    Block(DagNode),
    /// An item of a key's history.
    History(HistoryItem),
    /// A node that has the awaited write on disk.
    Holder(PeerId),
    /// One batch of deletes.
    Deletes(Vec<LocalOp>),
    /// A node's progress on a purge.
    Purge(PeerId, PurgeState),
}

/// One of the live values at a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sibling {
    /// The value and its metadata.
    pub entry: Entry,
    /// The node that wrote it, if known.
    pub author: Option<PeerId>,
}

/// The statistics of the serving replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStats {
    /// The database.
    pub id: DatabaseId,
    /// The statistics.
    pub stats: DatabaseStats,
    /// The node that owns the writer id [`DatabaseStats::ahead_writer`].
    pub ahead_author: Option<PeerId>,
}

/// An item of a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchUpdate {
    /// The event; `None` if the update only reports the position.
    pub change: Option<WatchChange>,
    /// When the value of a put expires, or when a deleted one has expired.
    pub expiry: Option<Expiry>,
    /// The position to resume from. `None` during a listing, and after a reset that lost it.
    pub cursor: Option<WatchCursor>,
}

/// Where a member can serve a read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// Its own ready replica.
    Ready,
    /// Its own replica, which may lack confirmed writes.
    Stale,
    /// These other holders, in forwarding order.
    Elsewhere(Vec<PeerId>),
}

/// Whether a holder must confirm that it is still ready, `elapsed` after locating its replica.
/// During a pause or a long wait, other holders may have taken over.
pub fn needs_recheck(stale: bool, elapsed: Duration) -> bool {
    !stale && elapsed >= READ_RECHECK_AFTER
}
