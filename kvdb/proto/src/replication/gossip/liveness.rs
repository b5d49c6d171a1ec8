//! Detects gossip subscribers that have been silent for too long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{Backoff, DatabaseId};
use libp2p_identity::PeerId;

use crate::limits::replication::{DEAF_AFTER_INTERVALS, REBROADCAST_INTERVAL};
use crate::replication::{Moment, PeerReplica, Wakeup};

/// Caps the growth of the timeout for a peer that stays silent across reconnects.
const MAX_TIMEOUT_FACTOR: u32 = 64;

/// When a subscriber must next be heard, and the announcement interval that this is based on.
#[derive(Debug, Clone, Copy)]
struct SubscriberDeadline {
    at: Moment,
    interval: Duration,
}

impl SubscriberDeadline {
    fn wakeup(self, peer: PeerId, database: DatabaseId) -> Wakeup<PeerReplica> {
        let id = PeerReplica { peer, database };
        Wakeup { at: self.at, id }
    }
}

/// Deadlines for the connected peers that share a topic with this node.
#[derive(Debug)]
pub(super) struct Liveness {
    /// The announcement interval assumed until a peer states its own.
    interval: Duration,
    connected: BTreeSet<PeerId>,
    /// The deadline per peer and open database.
    until: BTreeMap<PeerId, BTreeMap<DatabaseId, SubscriberDeadline>>,
    by_time: BTreeSet<Wakeup<PeerReplica>>,
    /// Timeouts per peer. Messages do not reset the count, or a peer with a longer interval would
    /// be disconnected in every interval.
    silent: BTreeMap<PeerId, u32>,
}

impl Liveness {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            connected: BTreeSet::new(),
            until: BTreeMap::new(),
            by_time: BTreeSet::new(),
            silent: BTreeMap::new(),
        }
    }

    pub(super) fn connected(&mut self, peer: PeerId) {
        self.connected.insert(peer);
    }

    pub(super) fn disconnected(&mut self, peer: &PeerId) {
        self.connected.remove(peer);
        for (database, deadline) in self.until.remove(peer).unwrap_or_default() {
            self.by_time.remove(&deadline.wakeup(*peer, database));
        }
        // Bound the map to connected and recently disconnected peers.
        if self.silent.len() > self.connected.len() + 64 {
            self.silent.retain(|peer, _| self.connected.contains(peer));
        }
    }

    pub(super) fn is_connected(&self, peer: &PeerId) -> bool {
        self.connected.contains(peer)
    }

    pub(super) fn is_subscribed(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.until
            .get(peer)
            .is_some_and(|it| it.contains_key(database))
    }

    pub(super) fn subscribed(&mut self, peer: PeerId, database: DatabaseId, now: Moment) {
        self.set(peer, database, self.interval, now);
    }

    /// Stops tracking a database that was closed locally.
    pub(super) fn closed(&mut self, database: &DatabaseId) {
        let peers: Vec<PeerId> = self.subscribers(*database).collect();
        for peer in peers {
            self.unsubscribed(&peer, database);
        }
    }

    pub(super) fn unsubscribed(&mut self, peer: &PeerId, database: &DatabaseId) {
        let deadline = self
            .until
            .get_mut(peer)
            .and_then(|databases| databases.remove(database));
        if let Some(deadline) = deadline {
            self.by_time.remove(&deadline.wakeup(*peer, *database));
        }
    }

    pub(super) fn heard(&mut self, peer: PeerId, database: DatabaseId, now: Moment) {
        if let Some(SubscriberDeadline { interval, .. }) = self
            .until
            .get(&peer)
            .and_then(|databases| databases.get(&database))
            .copied()
        {
            self.set(peer, database, interval, now);
        }
    }

    /// Like [`Self::heard`], and adopts the interval that the peer announced.
    pub(super) fn announced(
        &mut self,
        peer: PeerId,
        database: DatabaseId,
        interval: Duration,
        now: Moment,
    ) {
        if self.is_subscribed(&peer, &database) {
            self.set(
                peer,
                database,
                interval.clamp(REBROADCAST_INTERVAL.0, REBROADCAST_INTERVAL.1),
                now,
            );
        }
    }

    pub(super) fn subscribers(&self, database: DatabaseId) -> impl Iterator<Item = PeerId> + '_ {
        self.until
            .iter()
            .filter(move |(_, databases)| databases.contains_key(&database))
            .map(|(peer, _)| *peer)
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        self.by_time.first().map(|it| it.at)
    }

    /// Returns the timed-out peers, each with one affected database, and extends their deadlines.
    pub(super) fn timed_out(&mut self, now: Moment) -> Vec<(PeerId, DatabaseId)> {
        let mut timed_out = BTreeMap::new();
        while let Some(due) = self.by_time.first().filter(|it| it.at <= now) {
            let PeerReplica { peer, database } = due.id;
            if timed_out.insert(peer, database).is_none() {
                *self.silent.entry(peer).or_default() += 1;
            }
            self.heard(peer, database, now);
        }
        timed_out.into_iter().collect()
    }

    fn set(&mut self, peer: PeerId, database: DatabaseId, interval: Duration, now: Moment) {
        let timeouts = self.silent.get(&peer).copied().unwrap_or(0);
        let timeout = interval * DEAF_AFTER_INTERVALS;
        let at = now + Backoff::new(timeout, timeout * MAX_TIMEOUT_FACTOR).after(timeouts);
        let deadline = SubscriberDeadline { at, interval };
        if let Some(before) = self
            .until
            .entry(peer)
            .or_default()
            .insert(database, deadline)
        {
            self.by_time.remove(&before.wakeup(peer, database));
        }
        self.by_time.insert(deadline.wakeup(peer, database));
    }
}
