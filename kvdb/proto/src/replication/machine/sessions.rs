//! Reports on the sync sessions, and the calls that adjust their pace.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector, WallTime};

use super::{NetMachine, Output};
use crate::PeerId;
use crate::replication::Moment;
use crate::replication::sync::SessionId;
use crate::replication::sync::contacts::Contact;
use crate::replication::sync::peer_states::{PeerConnection, PeerStates};

/// Movement within this time of a stream's opening may be only the start of its first frame.
const STREAM_START: Moment = Moment::from_secs(3);

/// A chosen proposal that a peer is known to have on disk.
#[derive(Debug, Clone, Copy)]
pub struct MergedProposal {
    /// The peer that has the blocks.
    pub peer: PeerId,
    /// The proposal's database.
    pub database: DatabaseId,
    /// The proposal's last block.
    pub last: crdt::Dot,
}

/// The longest send interval.
pub const MAX_SEND_INTERVAL: Moment = Moment::from_secs(3_600);

/// The progress of a sync session with one peer.
#[derive(Debug, Clone)]
pub struct SessionProgress {
    /// The peer's durable version vector.
    pub durable: VersionVector,
    /// Whether the local copy has caught up with the peer.
    pub is_synced: bool,
}

/// The sync state of an edge replica's copy of one database.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    /// The peers with a session.
    pub open: BTreeMap<PeerId, SessionProgress>,
    /// The last acknowledgements of all known peers.
    pub acknowledged: BTreeMap<PeerId, VersionVector>,
    /// A [`NetMachine::download`] is wanted or staged.
    pub is_downloading: bool,
    /// An upper bound on the local blocks that any peer may have received; `None` during a session, when there is no bound.
    pub exposed: Option<VersionVector>,
    /// The blocks that the members should have acknowledged by now; `None` if the replica delays neither blocks nor acknowledgements.
    due: Option<VersionVector>,
}

impl Sessions {
    /// Reduces `blocks` to those whose confirmation the replica is not deliberately delaying.
    pub fn due(&self, blocks: &VersionVector) -> VersionVector {
        let limit = |writer| self.due.as_ref().map_or(u64::MAX, |it| it.get(&writer));
        blocks
            .iter()
            .map(|(writer, seq)| (writer, seq.min(limit(writer))))
            .collect()
    }
}

impl<R> NetMachine<R> {
    /// Records that the peer has merged a block from a proposal, so that sync does not send the block again, and [`Self::held_by`]
    /// counts the peer.
    #[doc(hidden, alias = "internal")]
    pub fn assume_merged(&mut self, merged: MergedProposal) {
        self.sync
            .assume_merged(&merged.peer, &merged.database, merged.last);
    }

    /// The session's peer, if its blocks count as gossip: this node selects which new blocks the peer pushes (see `sync::spread`), and is
    /// not currently pulling missing blocks from it.
    #[doc(hidden, alias = "internal")]
    pub fn gossiping_peer(&self, session: SessionId) -> Option<PeerId> {
        self.sync.gossiping_peer(session)
    }

    /// Sets how long an edge replica may hold back its new blocks before it sends them.
    #[doc(hidden, alias = "internal")]
    pub fn set_send_interval(&mut self, interval: Moment) {
        self.sync.set_send_interval(interval.min(MAX_SEND_INTERVAL));
    }

    /// The send interval, if this node is an edge replica and the peer a member.
    #[doc(hidden, alias = "internal")]
    pub fn send_interval_to(&self, peer: &PeerId) -> Option<Moment> {
        self.sync.send_interval_to(peer)
    }

    /// Reports the peers from which more of a slow frame has arrived, but not yet all of it.
    #[doc(hidden, alias = "internal")]
    pub fn frames_arriving(&mut self, from: &[PeerId], now: Moment) -> Vec<Output<R>> {
        self.call_sync(now, |sync| sync.frames_arriving(from, now))
    }

    /// The peers whose links have made progress on a slow transfer within the longest health sampling interval, and when each last did.
    #[doc(hidden, alias = "internal")]
    pub fn moving_links(&self) -> BTreeMap<PeerId, Moment> {
        self.sync.moving_links(self.now)
    }

    /// Those of [`Self::moving_links`] that have moved well after their stream opened. The start of a frame also crosses a path that drops
    /// large packets.
    #[doc(hidden, alias = "internal")]
    pub fn steadily_moving_links(&self) -> BTreeSet<PeerId> {
        let mut moving = self.moving_links();
        moving.retain(|peer, moved| {
            let link = self.links.get(peer);
            link.is_some_and(|it| it.since + STREAM_START <= *moved)
        });
        moving.into_keys().collect()
    }

    /// The connected peers that offer each of the `wanted` databases, whether it is open here, dropped or unknown.
    #[doc(hidden, alias = "internal")]
    pub fn offers(
        &self,
        wanted: impl Fn(&DatabaseId) -> bool,
    ) -> BTreeMap<DatabaseId, Vec<PeerId>> {
        self.sync.offers(wanted, self.now)
    }

    /// For each writable edge replica of a database, the time up to which this node has its writes. `now` is the fleet's time, and is
    /// recorded as the start time of later sessions.
    #[doc(hidden, alias = "internal")]
    pub fn contacts(&mut self, database: DatabaseId, now: WallTime) -> BTreeMap<PeerId, Contact> {
        self.sync.contacts(database, now)
    }

    /// The sessions of a database.
    #[doc(hidden, alias = "internal")]
    pub fn sessions(&self, database: &DatabaseId) -> Sessions {
        Sessions {
            open: self.sync.progress(database),
            acknowledged: self.holders(database),
            is_downloading: self.sync.is_rebasing(database),
            exposed: self.sync.exposed(database),
            due: self.sync.due_blocks(database),
        }
    }

    /// The connected peers that are not guests.
    #[doc(hidden, alias = "internal")]
    pub fn peer_connections(&self) -> BTreeMap<PeerId, PeerConnection> {
        let peers = self.book.connected_peers();
        peers
            .filter_map(|(peer, record)| Some((*peer, self.sync.connection(peer, record.since)?)))
            .collect()
    }

    /// The peers of a database.
    #[doc(hidden, alias = "internal")]
    pub fn peer_states(&self, database: &DatabaseId) -> PeerStates {
        self.sync
            .peer_states(database, self.peer_connections(), self.now)
    }

    /// Starts anti-entropy rounds with a database's peers. Repeat the call until each peer's [`PeerCopy::known_at`] has reached `since`.
    #[doc(hidden, alias = "internal")]
    pub fn ask_peers(
        &mut self,
        database: &DatabaseId,
        since: Moment,
        now: Moment,
    ) -> Vec<Output<R>> {
        self.call_sync(now, |sync| sync.ask_peers(database, since, now))
    }
}
