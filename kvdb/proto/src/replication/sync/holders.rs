//! Tracks peer progress across disconnects, so that history is retained for offline peers.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};
use libp2p_identity::PeerId;

use super::session::Session;
use super::{Frame, Local, Moment, Output, Policy, SyncMachine};
use crate::access::Allow;
use crate::ids::PeerReplica;
use crate::limits::replication::{MAX_DROPPED_DATABASES, MAX_KNOWN_HOLDERS};
use crate::peer_status::{Holders, PeerProgress};
use crate::replication::internal::SessionProgress;

/// A disconnected peer's progress in one database.
#[derive(Debug)]
struct OfflinePeer {
    recorded_at: Moment,
    durable: VersionVector,
}

/// The last durable version vectors of disconnected peers, per database.
#[derive(Debug, Default)]
pub(super) struct OfflinePeers(BTreeMap<DatabaseId, BTreeMap<PeerId, OfflinePeer>>);

impl OfflinePeers {
    /// Records the peer's progress when its session ends. Until the peer's version vector has arrived, its acknowledgements can be
    /// incomplete, so they do not replace an earlier record. Without such a record they are kept, because they show that the peer has a
    /// copy.
    pub(super) fn session_ended(
        &mut self,
        session: &Session,
        local: &Local,
        access: &Policy,
        now: Moment,
    ) {
        let database = session.database;
        let peer = session.peer;
        let durable = &session.durable.entries;
        let is_recorded = self
            .0
            .get(&database)
            .is_some_and(|it| it.contains_key(&peer));
        if session.knows_progress() || !(is_recorded || durable.is_empty()) {
            self.remember(session.peer_replica(), durable, local, access, now);
        }
    }

    /// Records a peer's progress, capped at the local version vector. At the limit, evicts the peer
    /// that has been offline longest, edge replicas first.
    pub(super) fn remember(
        &mut self,
        PeerReplica { peer, database }: PeerReplica,
        durable: &VersionVector,
        local: &Local,
        access: &Policy,
        now: Moment,
    ) {
        let known = durable
            .iter()
            .map(|(replica, seq)| (replica, seq.min(local.vv().get(&replica))))
            .collect();
        let peers = self.0.entry(database).or_default();
        peers.insert(
            peer,
            OfflinePeer {
                recorded_at: now,
                durable: known,
            },
        );
        if peers.len() > MAX_KNOWN_HOLDERS
            && let Some(oldest) = peers
                .iter()
                .min_by_key(|(peer, it)| (access.counts_as_copy(peer), it.recorded_at))
                .map(|(peer, _)| *peer)
        {
            peers.remove(&oldest);
        }
    }

    /// Returns whether the peer was known.
    pub(super) fn forget(&mut self, database: &DatabaseId, peer: &PeerId) -> bool {
        let Some(peers) = self.0.get_mut(database) else {
            return false;
        };
        let known = peers.remove(peer).is_some();
        if peers.is_empty() {
            self.0.remove(database);
        }
        known
    }

    pub(super) fn retain(&mut self, database: &DatabaseId, kept: &BTreeSet<PeerId>) {
        if let Some(peers) = self.0.get_mut(database) {
            peers.retain(|peer, _| kept.contains(peer));
        }
    }

    pub(super) fn forget_all(&mut self, database: &DatabaseId) {
        self.0.remove(database);
    }
}

impl SyncMachine {
    /// [`SyncMachine::holders`] for all databases, open or closed.
    #[must_use]
    pub fn all_holders(&self) -> Holders {
        let databases: BTreeSet<DatabaseId> = self
            .offline
            .0
            .keys()
            .chain(self.ranks.keys())
            .copied()
            .collect();
        databases
            .into_iter()
            .map(|database| {
                // Edge replicas must not displace a copy when `recall` applies its limit.
                let mut holders = self.recorded(&database);
                let mut excess = holders.len().saturating_sub(MAX_KNOWN_HOLDERS);
                holders.retain(|peer, _| {
                    let keep = excess == 0 || self.access.counts_as_copy(peer);
                    excess -= usize::from(!keep);
                    keep
                });
                (database, holders)
            })
            .collect()
    }

    /// The state to persist, and to give to [`Self::recall`] after a restart.
    #[must_use]
    pub fn peer_progress(&self) -> PeerProgress {
        PeerProgress {
            holders: self.all_holders(),
            early: self.early.clone(),
        }
    }

    /// The durable version vectors of the connected peers that count as copies. The cost does not grow with the peers of other databases.
    pub(crate) fn copies(
        &self,
        database: &DatabaseId,
    ) -> impl Iterator<Item = (PeerId, VersionVector)> {
        let ids = self
            .ranks
            .get(database)
            .into_iter()
            .flat_map(BTreeMap::values);
        ids.filter_map(|id| self.sessions.get(id))
            .filter(|it| self.access.counts_as_copy(&it.peer))
            .map(|session| (session.peer, session.durable.entries.clone()))
    }

    /// For each peer with a session, its durable version vector, and whether this node has caught up with it.
    pub(crate) fn progress(&self, database: &DatabaseId) -> BTreeMap<PeerId, SessionProgress> {
        let ids = self.ranked_sessions(database).into_iter();
        ids.filter_map(|id| self.sessions.get(&id))
            .filter(|session| session.has_acknowledged || session.knows_progress())
            .map(|session| {
                let durable = session.durable.entries.clone();
                let is_synced = session.is_synced();
                (session.peer, SessionProgress { durable, is_synced })
            })
            .collect()
    }

    /// Loads persisted peer progress without overwriting newer state.
    pub fn recall(&mut self, progress: PeerProgress) {
        for (database, peers) in progress.early {
            self.early.entry(database).or_insert(peers);
        }
        for (database, peers) in progress.holders {
            let known = self.offline.0.entry(database).or_default();
            for (peer, durable) in peers {
                if known.len() < MAX_KNOWN_HOLDERS {
                    known.entry(peer).or_insert(OfflinePeer {
                        recorded_at: self.now,
                        durable,
                    });
                }
            }
        }
    }

    /// Forgets one or all of a database's peers until they reconnect. Returns whether any was known.
    pub fn forget_holder(&mut self, database: &DatabaseId, peer: Option<&PeerId>) -> bool {
        if let Some(early) = self.early.get_mut(database) {
            early.retain(|other| peer.is_some_and(|it| it != other));
        }
        match peer {
            Some(peer) => self.offline.forget(database, peer),
            None => self.offline.0.remove(database).is_some(),
        }
    }

    /// Records local drops, and notifies peers that were offered or that offer these databases.
    pub fn drop_databases(&mut self, databases: &[DatabaseId]) -> Vec<Output> {
        for database in databases.iter().take(MAX_DROPPED_DATABASES) {
            while self.dropped.len() >= MAX_DROPPED_DATABASES {
                self.dropped.pop_first();
            }
            self.dropped.insert(*database);
            self.offline.forget_all(database);
            self.early.remove(database);
            let notified = self
                .peers
                .iter()
                .filter(|(_, peer)| peer.ever_offered.contains(database));
            let notified: Vec<PeerId> = notified.map(|(id, _)| *id).collect();
            for peer in notified {
                self.send(peer, Frame::Dropped(*database));
            }
        }
        std::mem::take(&mut self.out)
    }

    /// The last reported durable version vectors of current peers and up to [`MAX_KNOWN_HOLDERS`] former ones, including
    /// those from earlier runs. A returning peer's entry is replaced after an anti-entropy round. A standalone node leaves out the
    /// peers that it no longer admits.
    #[must_use]
    pub fn holders(&self, database: &DatabaseId) -> BTreeMap<PeerId, VersionVector> {
        let mut holders = self.recorded(database);
        holders.retain(|peer, _| self.access.awaits(peer, database));
        holders
    }

    /// The recorded peers of the databases that are not shared by tickets, if this is a standalone node whose user has set neither a
    /// network key nor an allow list. A removed subscriber is not among them.
    pub(crate) fn former_peers(&self) -> BTreeSet<PeerId> {
        if self.access.allow != Allow::Unset || !self.access.is_standalone() {
            return BTreeSet::new();
        }
        let groups = &self.access.rules.groups;
        let recorded = self.offline.0.iter();
        let unshared = recorded.filter(|(database, _)| !groups.is_shared(database));
        unshared
            .flat_map(|(_, peers)| peers.keys().copied())
            .collect()
    }

    fn recorded(&self, database: &DatabaseId) -> BTreeMap<PeerId, VersionVector> {
        let offline = self.offline.0.get(database);
        let mut holders: BTreeMap<PeerId, VersionVector> = offline
            .into_iter()
            .flatten()
            .map(|(peer, it)| (*peer, it.durable.clone()))
            .collect();
        for id in &self.ranked_sessions(database) {
            let Some(session) = self.sessions.get(id) else {
                continue;
            };
            if session.knows_progress() || !holders.contains_key(&session.peer) {
                holders.insert(session.peer, session.durable.entries.clone());
            }
        }
        holders
    }
}
