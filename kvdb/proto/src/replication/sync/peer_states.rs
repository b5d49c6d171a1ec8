//! Reports the sync state of one database's peers, on which a subscription bases its decisions.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};

use super::{Moment, Output, PeerId, StreamNumber, SyncMachine};
use crate::access::Tier;

/// Keeps the rounds that callers start well below the peer's rate limit.
const MIN_ROUND_GAP: Moment = Moment::from_millis(200);

/// How long a new subscriber needs to connect to the peers of a large group.
const SETTLING: Moment = Moment::from_secs(10);

/// A connected peer that is not a guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerConnection {
    /// When the peer connected, which changes with each reconnect.
    pub since: Moment,
    /// The sync stream, if there is one.
    pub stream: Option<StreamNumber>,
    /// A network key or the allow list admits the peer, so it needs no ticket.
    pub is_listed: bool,
}

/// A peer's copy, as the current session shows it.
#[derive(Debug, Clone, Default)]
pub struct PeerCopy {
    /// The blocks that the peer has acknowledged in this session.
    pub durable: VersionVector,
    /// The blocks that the peer is known to have, durable or not.
    pub merged: VersionVector,
    /// This node has every block that the last round showed to be missing, apart from those that it does not accept from this peer.
    pub is_synced: bool,
    /// `merged` includes every block that the peer had at this time; `None` before the first complete round.
    pub known_at: Option<Moment>,
    /// When this node sent the request to which the peer has not responded yet.
    pub silent_since: Option<Moment>,
    /// The peer has discarded blocks that this node lacks, and this node takes no rows from it.
    pub has_refused_rows: bool,
    /// This node has discarded blocks that the peer lacks.
    pub needs_rows: bool,
}

/// The peers of one database.
#[derive(Debug, Clone, Default)]
pub struct PeerStates {
    /// All connected peers, with or without the database.
    pub connections: BTreeMap<PeerId, PeerConnection>,
    /// The peers that have offered the database since this node last withdrew its own offer.
    pub offering: BTreeSet<PeerId>,
    /// The peers that sync the database now.
    pub sessions: BTreeMap<PeerId, PeerCopy>,
    /// The last acknowledgements of all known peers, which may have lost their disks since.
    pub remembered: BTreeMap<PeerId, VersionVector>,
    /// The blocks that this node has merged and can no longer send.
    pub floors: VersionVector,
    /// Some connection is older than `SETTLING`, so the peers without a connection are offline rather than about to connect.
    pub has_settled: bool,
}

impl SyncMachine {
    /// Starts a round in each session that has started none since `since`. Skips a session whose round is outstanding or very recent, so
    /// the caller must repeat the call.
    pub(crate) fn ask_peers(
        &mut self,
        database: &DatabaseId,
        since: Moment,
        now: Moment,
    ) -> Vec<Output> {
        self.now = self.now.max(now);
        for id in self.ranked_sessions(database) {
            if let Some(session) = self.sessions.get(&id)
                && !session.round.is_awaited()
                && session
                    .round
                    .requested_at
                    .is_none_or(|at| at < since && at + MIN_ROUND_GAP <= now)
            {
                self.start_round(id);
            }
        }
        std::mem::take(&mut self.out)
    }

    /// `None` for a guest.
    pub(crate) fn connection(&self, peer: &PeerId, since: Moment) -> Option<PeerConnection> {
        let access = self.access.of(peer);
        access.replicates().then(|| PeerConnection {
            since,
            stream: self.peers.get(peer).map(|it| it.stream),
            is_listed: access.tier() == Some(Tier::Full),
        })
    }

    pub(crate) fn peer_states(
        &self,
        database: &DatabaseId,
        connections: BTreeMap<PeerId, PeerConnection>,
        now: Moment,
    ) -> PeerStates {
        let offering = self
            .peers
            .iter()
            .filter(|(_, it)| it.remote_open.contains(database));
        let ids = self.ranked_sessions(database).into_iter();
        let sessions = ids
            .filter_map(|id| self.sessions.get(&id))
            .filter(|session| session.has_acknowledged || session.knows_progress())
            .map(|session| {
                let mut merged = session.reported.clone();
                merged.merge(&session.durable.entries);
                let copy = PeerCopy {
                    durable: session.durable.entries.clone(),
                    merged,
                    known_at: session.round.completed,
                    silent_since: (session.round.requested_at)
                        .filter(|_| session.round.is_awaited()),
                    is_synced: session.is_synced(),
                    has_refused_rows: session.refuses_rows,
                    needs_rows: session.sender.needs_snapshot() && !session.sender.is_withholding(),
                };
                (session.peer, copy)
            });
        PeerStates {
            has_settled: connections.values().any(|it| it.since + SETTLING <= now),
            connections,
            offering: offering.map(|(peer, _)| *peer).collect(),
            sessions: sessions.collect(),
            remembered: self.holders(database),
            floors: (self
                .locals
                .get(database)
                .map_or_default(|local| local.floors().clone())),
        }
    }
}
