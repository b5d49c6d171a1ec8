//! Detects gossip subscribers that have been silent for too long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{Backoff, DatabaseId};
use libp2p_identity::PeerId;

use crate::replication::Moment;
use crate::replication::limits::{DEAF_AFTER_INTERVALS, REBROADCAST_INTERVAL};

/// Longest patience, in doublings: a peer that stays silent after new connections is asked less and less.
const MAX_TIMEOUT_FACTOR: u32 = 64;

/// The co-subscribers among the connected peers.
#[derive(Debug)]
pub(super) struct Liveness {
    /// The time between announcements of whoever has not said otherwise.
    interval: Duration,
    connected: BTreeSet<PeerId>,
    /// Until when each must be heard of in each of its databases that is open here, and the time between its announcements.
    until: BTreeMap<PeerId, BTreeMap<DatabaseId, (Moment, Duration)>>,
    by_time: BTreeSet<(Moment, PeerId, DatabaseId)>,
    /// How often a peer was found silent. A word from it changes nothing: it may only have a longer interval than this
    /// node, and must not lose its connection in each of them.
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
        for (database, (at, _)) in self.until.remove(peer).unwrap_or_default() {
            self.by_time.remove(&(at, *peer, database));
        }
        // Whoever stays away is forgotten; the count bounds itself by the connected peers and those just lost.
        if self.silent.len() > self.connected.len() + 64 {
            self.silent.retain(|peer, _| self.connected.contains(peer));
        }
    }

    pub(super) fn is_connected(&self, peer: &PeerId) -> bool {
        self.connected.contains(peer)
    }

    pub(super) fn subscribed(&mut self, peer: PeerId, database: DatabaseId, now: Moment) {
        self.set(peer, database, self.interval, now);
    }

    /// The database is not open here any more: what is said of it does not come here.
    pub(super) fn closed(&mut self, database: &DatabaseId) {
        let peers: Vec<PeerId> = self.subscribers(*database).collect();
        for peer in peers {
            self.unsubscribed(&peer, database);
        }
    }

    pub(super) fn unsubscribed(&mut self, peer: &PeerId, database: &DatabaseId) {
        let at = self
            .until
            .get_mut(peer)
            .and_then(|databases| databases.remove(database));
        if let Some((at, _)) = at {
            self.by_time.remove(&(at, *peer, *database));
        }
    }

    pub(super) fn heard(&mut self, peer: PeerId, database: DatabaseId, now: Moment) {
        if let Some((_, interval)) = self
            .until
            .get(&peer)
            .and_then(|databases| databases.get(&database))
            .copied()
        {
            self.set(peer, database, interval, now);
        }
    }

    /// As [`Self::heard`]; what was heard is its own announcement, which says how long the next one may take.
    pub(super) fn announced(
        &mut self,
        peer: PeerId,
        database: DatabaseId,
        interval: Duration,
        now: Moment,
    ) {
        if self
            .until
            .get(&peer)
            .is_some_and(|databases| databases.contains_key(&database))
        {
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
        self.by_time.first().map(|(at, _, _)| *at)
    }

    /// Peers that have been silent too long, each with one of its databases; not the same again soon.
    pub(super) fn deaf(&mut self, now: Moment) -> Vec<(PeerId, DatabaseId)> {
        let mut deaf = BTreeMap::new();
        while let Some((_, peer, database)) = self
            .by_time
            .first()
            .copied()
            .filter(|(at, _, _)| *at <= now)
        {
            if deaf.insert(peer, database).is_none() {
                *self.silent.entry(peer).or_default() += 1;
            }
            self.heard(peer, database, now);
        }
        deaf.into_iter().collect()
    }

    fn set(&mut self, peer: PeerId, database: DatabaseId, interval: Duration, now: Moment) {
        let timeouts = self.silent.get(&peer).copied().unwrap_or(0);
        let timeout = interval * DEAF_AFTER_INTERVALS;
        let until = now + Backoff::new(timeout, timeout * MAX_TIMEOUT_FACTOR).after(timeouts);
        if let Some((before, _)) = self
            .until
            .entry(peer)
            .or_default()
            .insert(database, (until, interval))
        {
            self.by_time.remove(&(before, peer, database));
        }
        self.by_time.insert((until, peer, database));
    }
}
