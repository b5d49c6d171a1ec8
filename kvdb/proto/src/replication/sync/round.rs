//! The state of a session's anti-entropy rounds.
//!
//! A round starts:
//!
//! - on every new stream, and 10 min after the last round, or up to an hour among many standalone peers;
//! - when a caller asks whether this node has caught up;
//! - 300 ms after blocks had to be held or dropped;
//! - when gossip reveals a missing block, or a peer misses five announcements;
//! - when a peer without a live feed does not acknowledge a new block in time;
//! - 500 ms after a round that found a difference, backing off to 10 min while neither side changes.
//!
//! A busy stream delays a round by at most 10 s. Only one request is outstanding, so a stalled link cannot release a burst. After
//! sending `close`, a node ignores the database until the peer's `close`, which keeps successive sessions apart.
//!
//! While a session is synced and pushes new blocks, rounds are also at least 0.2 ms per version vector entry apart, which bounds
//! the cost of exchanging large vectors under constant writes.

use crdt::{Backoff, ReplicaId, VersionVector};

use super::BothSides;
use crate::limits::replication::{MAX_STRANGE_ENTRIES, MAX_SYNC_GAP, MIN_SYNC_GAP};
use crate::replication::Moment;
use crate::replication::local::Local;
use crate::wire::HaveEntry;

/// The current round and the schedule of the next.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) request: Request,
    pub(super) requested_at: Option<Moment>,
    /// When this node sent the latest request to which the peer has responded.
    pub(super) responded: Option<Moment>,
    /// As `responded`, but set only once the peer's version vector is known too.
    pub(super) completed: Option<Moment>,
    /// The local version vector was sent since either side's last request.
    pub(super) list_sent: bool,
    pub(super) incoming: IncomingList,
    /// The local and the peer's version vector hashes in the last round.
    pub(super) compared: Option<BothSides<[u8; 32]>>,
    /// Those hashes matched, and the local replica has not advanced since.
    pub(super) equal: bool,
    /// Minimum time between requests; grows while neither replica changes.
    pub(super) backoff: Backoff,
    /// The number of joins in a row that have ended within a second of a request.
    pub(super) quick_joins: u8,
    pub(super) timer: Option<Moment>,
    /// When the next request is due. A busy stream postpones the timer beyond this.
    pub(super) due: Option<Moment>,
    /// The announced version vector hash that prompted the request. Reaching it cancels the request.
    pub(super) announced: Option<[u8; 32]>,
}

impl Default for Round {
    fn default() -> Self {
        Self {
            request: Request::Idle,
            requested_at: None,
            responded: None,
            completed: None,
            list_sent: false,
            incoming: IncomingList::default(),
            compared: None,
            equal: false,
            backoff: Backoff::new(MIN_SYNC_GAP, MAX_SYNC_GAP),
            quick_joins: 0,
            timer: None,
            due: None,
            announced: None,
        }
    }
}

impl Round {
    pub(super) fn is_awaited(&self) -> bool {
        self.request != Request::Idle
    }
}

/// This node's summary request. At most one is outstanding, so none accumulate on a stalled link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Idle,
    Sent,
    /// Sent, and another is needed once the response arrives.
    Outdated,
}

/// The peer's version vector, while it arrives in parts.
#[derive(Debug, Default)]
pub(super) struct IncomingList {
    pub(super) vector: PeerVector,
    /// For each writer, the peer's floor if this node is below it.
    pub(super) lacked_floors: VersionVector,
    last: Option<ReplicaId>,
}

impl IncomingList {
    /// Adds an entry; `false` if it is out of order.
    pub(super) fn push(&mut self, entry: &HaveEntry, local: &Local) -> bool {
        if self.last.replace(entry.replica) >= Some(entry.replica) {
            return false;
        }
        if local.vv().get(&entry.replica) < entry.floor {
            raise_bounded(&mut self.lacked_floors, entry.replica, entry.floor, local);
        }
        self.vector.raise(entry.replica, entry.seq, local);
        true
    }

    /// Whether this node needs history that the peer has compacted.
    pub(super) fn is_below_floor(&self) -> bool {
        !self.lacked_floors.is_empty()
    }
}

/// A version vector reported by the peer, bounded by [`raise_bounded`].
#[derive(Debug, Default)]
pub(super) struct PeerVector {
    pub(super) entries: VersionVector,
    /// Entries of unknown writers were dropped.
    pub(super) truncated: bool,
}

impl PeerVector {
    /// Returns whether the entry was kept.
    pub(super) fn raise(&mut self, replica: ReplicaId, seq: u64, local: &Local) -> bool {
        let kept = raise_bounded(&mut self.entries, replica, seq, local);
        self.truncated |= !kept;
        kept
    }
}

/// Raises an entry unless that would track too many writers unknown to this node. Returns whether it did.
pub(super) fn raise_bounded(
    vector: &mut VersionVector,
    replica: ReplicaId,
    seq: u64,
    local: &Local,
) -> bool {
    let keep = local.vv().get(&replica) > 0
        || vector.get(&replica) > 0
        || vector.len() < local.vv().len() + MAX_STRANGE_ENTRIES;
    if keep {
        vector.raise(replica, seq);
    }
    keep
}
