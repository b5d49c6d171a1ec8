//! Tracks the peers' progress on one horizon and schedules the requests to them.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::Backoff;

use super::{MAX_FAILED_REQUESTS, MAX_OFFLINE_PEERS, PEER_RETRY, PurgeState, RECHECK_INTERVAL};
use crate::PeerId;
use crate::replication::machine::Epoch;

/// A connected peer's relation to a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    /// There is no sync session, but the peer may have a closed or removed replica.
    Connected,
    /// The peer has a sync session for the database.
    Replicating,
}

#[derive(Debug)]
struct Peer {
    state: PurgeState,
    link: Option<Link>,
    stream: Option<Epoch>,
    ask_at: Duration,
    retry: Backoff,
    failures: u32,
}

impl Peer {
    fn new(state: PurgeState) -> Self {
        Self {
            state,
            link: None,
            stream: None,
            ask_at: Duration::ZERO,
            retry: PEER_RETRY,
            failures: 0,
        }
    }
}

/// The connected peers, and the disconnected ones that are done.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<PeerId, Peer>);

impl Peers {
    pub(super) fn state(&self, peer: &PeerId, connected: bool) -> PurgeState {
        match self.0.get(peer).map(|peer| peer.state) {
            Some(PurgeState::Done) => PurgeState::Done,
            _ if !connected => PurgeState::Unreachable,
            state => state.unwrap_or(PurgeState::Erasing),
        }
    }

    /// Drops the cached responses of peers that can be asked again.
    pub(super) fn refresh(&mut self) {
        self.0.retain(|_, peer| peer.link.is_none());
    }

    /// Records the current connections and returns the peers to ask.
    pub(super) fn due(
        &mut self,
        links: &BTreeMap<PeerId, Link>,
        streams: &BTreeMap<PeerId, Epoch>,
        now: Duration,
    ) -> Vec<PeerId> {
        let mut offline = 0;
        self.0.retain(|id, peer| {
            if links.contains_key(id) {
                return true;
            }
            peer.link = None;
            offline += 1;
            peer.state == PurgeState::Done && offline <= MAX_OFFLINE_PEERS
        });
        let mut due = Vec::new();
        for (id, link) in links {
            let peer = self
                .0
                .entry(*id)
                .or_insert_with(|| Peer::new(PurgeState::Erasing));
            let is_closer = peer.link.replace(*link) < Some(*link);
            // The peer may have restarted from a backup while its old connection still seemed alive.
            let is_new_stream = streams.get(id).copied() > peer.stream;
            peer.stream = streams.get(id).copied();
            if is_closer || is_new_stream {
                peer.ask_at = now;
            }
            // Only replication can bring the values back to a peer that is done.
            let wanted = peer.state != PurgeState::Done || *link == Link::Replicating;
            if wanted && peer.ask_at <= now {
                due.push(*id);
            }
        }
        due
    }

    pub(super) fn responded(&mut self, id: &PeerId, state: PurgeState, now: Duration) {
        let Some(peer) = self.0.get_mut(id) else {
            return;
        };
        peer.ask_at = now
            + match state {
                PurgeState::Done => RECHECK_INTERVAL,
                _ => peer.retry.next_delay(),
            };
        if state == PurgeState::Unreachable {
            peer.failures = peer.failures.saturating_add(1);
            if peer.failures < MAX_FAILED_REQUESTS || peer.state == PurgeState::Done {
                return;
            }
        }
        peer.failures = 0;
        peer.state = state;
    }
}
