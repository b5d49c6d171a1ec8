//! Sync state for one database and one peer.

use crdt::internal::ProposedBlocks;
use crdt::{DatabaseId, Dot, ReplicaId, VersionVector, WallTime};
use libp2p_identity::PeerId;

use super::SessionStatus;
use super::acks::PendingAck;
use super::carried::CarriedBlocks;
use super::credit::ReceiveWindow;
use super::round::{PeerVector, Round};
use super::sender::Sender;
use crate::access::groups::WantedBlocks;
use crate::limits::replication::MAX_SYNC_GAP;
use crate::replication::local::Local;
use crate::replication::{Moment, PeerReplica};
use crate::wire::spread::Feed;

/// Whether a session exchanges blocks, or is on standby and carries only acknowledgements; see `source`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    Exchange,
    Standby,
}

#[derive(Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub(super) struct Session {
    pub(super) peer: PeerId,
    pub(super) database: DatabaseId,
    pub(super) duty: Duty,
    /// A reading of the fleet's time from before the session.
    pub(super) began_after: WallTime,
    /// This node is an edge replica, and the peer is a member that it can choose as its source.
    pub(super) pulls: bool,
    /// The time between rounds while both copies are equal.
    pub(super) idle_gap: Moment,
    /// The database is paused and this node is leaving, so there are no rounds.
    pub(super) only_acknowledges: bool,
    /// The peer's first acknowledgement has arrived.
    pub(super) has_acknowledged: bool,
    pub(super) receiver: ReceiveWindow,
    pub(super) sender: Sender,
    pub(super) ack: PendingAck,
    /// On an edge replica, the blocks that it has acknowledged to this member.
    pub(super) announced: VersionVector,
    /// When delayed acknowledgements and relays are next checked.
    pub(super) flush_at: Option<Moment>,
    pub(super) round: Round,
    pub(super) lag: Lag,
    /// The last round showed that this node needs history that the peer has compacted.
    pub(super) below_floor: bool,
    /// As `below_floor`, but this node does not accept rows from the peer, so it cannot catch up from it.
    pub(super) refuses_rows: bool,
    /// The number of transfers of rows from the peer that have stalled.
    pub(super) stalls: u32,
    /// Both sides can catch up by comparing ranges.
    pub(super) fetches_rows: bool,
    /// Both sides were standalone when their stream began, and read the frames of `spread`.
    pub(super) spreads: bool,
    /// Which new blocks this node has asked the peer to push.
    pub(super) requested_feed: Feed,
    /// The peer withholds this block and offers rows instead, which this node treats like `below_floor`.
    pub(super) offered: Option<Dot>,
    /// When the peer first offered rows.
    pub(super) offered_at: Option<Moment>,
    /// When a round first showed that this node is below the peer's floor.
    pub(super) below_floor_at: Option<Moment>,
    /// What the peer has last stated that it may get as blocks.
    pub(super) wanted: WantedBlocks,
    /// The blocks that the peer has acknowledged as durable.
    pub(super) durable: PeerVector,
    /// The last block of the latest chosen proposal that the peer is known to have on disk.
    pub(super) chosen: Option<Dot>,
    /// On an edge replica, the blocks that this member may send as dots; see `chosen`.
    pub(super) proposed: Option<ProposedBlocks>,
    /// The blocks that the peer has listed or sent, durable or not.
    pub(super) reported: VersionVector,
    /// The blocks of an edge replica that have passed its grant, merged or not.
    pub(super) admitted: VersionVector,
    pub(super) carried: CarriedBlocks,
}

impl Session {
    pub(super) fn new(peer: PeerId, database: DatabaseId, credit: u64) -> Self {
        Self {
            peer,
            database,
            duty: Duty::Exchange,
            began_after: WallTime(0),
            pulls: false,
            idle_gap: MAX_SYNC_GAP,
            only_acknowledges: false,
            has_acknowledged: false,
            receiver: ReceiveWindow::default(),
            sender: Sender::new(credit),
            ack: PendingAck::default(),
            announced: VersionVector::default(),
            flush_at: None,
            round: Round::default(),
            lag: Lag::Unknown,
            below_floor: false,
            refuses_rows: false,
            stalls: 0,
            fetches_rows: false,
            spreads: false,
            requested_feed: Feed::All,
            offered: None,
            offered_at: None,
            below_floor_at: None,
            wanted: WantedBlocks::All,
            durable: PeerVector::default(),
            chosen: None,
            proposed: None,
            reported: VersionVector::default(),
            admitted: VersionVector::default(),
            carried: CarriedBlocks::default(),
        }
    }

    pub(super) fn peer_replica(&self) -> PeerReplica {
        PeerReplica {
            peer: self.peer,
            database: self.database,
        }
    }

    /// Whether `durable` is the peer's complete durable version vector, rather than only its first entries.
    pub(super) fn knows_progress(&self) -> bool {
        self.sender.knows_peer()
            || self.only_acknowledges
            || (self.duty == Duty::Standby && self.has_acknowledged)
    }

    /// Whether the peer has a block on disk, either directly or within a chosen proposal.
    pub(super) fn stores(&self, dot: &Dot) -> bool {
        let includes = |last: Dot| last.replica == dot.replica && last.seq >= dot.seq;
        self.durable.entries.covers(dot) || self.chosen.is_some_and(includes)
    }

    /// Whether this node is a member on standby that acknowledges in response to an edge replica's acknowledgements; see `acks`.
    pub(super) fn responds(&self) -> bool {
        self.duty == Duty::Standby && !self.pulls && self.ack.gap.is_some()
    }

    /// Whether this node chooses which new blocks the peer sends it; see `spread`.
    pub(super) fn is_selective(&self) -> bool {
        self.ack.report_offset.is_some()
    }

    pub(super) fn is_synced(&self) -> bool {
        self.lag == Lag::Synced
    }

    /// Whether new blocks are pushed and neither side is known to need a round.
    pub(super) fn is_healthy(&self) -> bool {
        let status = self.status();
        status.synced && status.live && !status.needs_snapshot && !self.durable.truncated
    }

    /// Whether the last round left a problem that only another round can resolve.
    pub(super) fn needs_round(&self) -> bool {
        self.lag == Lag::Unknown
            || self.below_floor
            || self.refuses_rows
            || self.sender.needs_snapshot()
            || self.durable.truncated
    }

    pub(super) fn status(&self) -> SessionStatus {
        SessionStatus {
            synced: self.is_synced(),
            live: self.sender.is_live(),
            in_flight: self.sender.window.in_flight(),
            needs_snapshot: self.sender.needs_snapshot(),
            below_floor: self.below_floor,
        }
    }
}

/// How far this node is behind the peer, as of the last anti-entropy round.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lag {
    /// Another round is needed to find out.
    Unknown,
    /// This node is synced once it has merged these entries.
    Behind(VersionVector),
    Synced,
}

impl Lag {
    pub(super) fn between(local: &Local, theirs: &PeerVector) -> Self {
        if theirs.truncated {
            return Self::Unknown;
        }
        let is_missing = |(replica, seq): &(ReplicaId, u64)| local.vv().get(replica) < *seq;
        let missing: VersionVector = theirs.entries.iter().filter(is_missing).collect();
        if missing.is_empty() {
            Self::Synced
        } else {
            Self::Behind(missing)
        }
    }
}
