//! Detecting members that have less on disk than they acknowledged, such as after a disk image was rolled back.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::Controller;
use super::rpc::Rpc;
use crate::StoreId;
use crate::limits::RECONCILE_BATCH;
use crate::wire::{Frame, Report};

/// The remote replicas that have acknowledged something, the registry's included.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    all: BTreeMap<(DatabaseId, PeerId), Replica>,
    /// Queued for verification because their member restarted.
    restarted: BTreeSet<(DatabaseId, PeerId)>,
}

#[derive(Debug)]
struct Replica {
    /// The store that acknowledged.
    store: StoreId,
    /// The request that verifies a suspected rollback, and what was acknowledged before it.
    suspected: Option<(u64, VersionVector)>,
}

impl Replicas {
    pub(super) fn store(&self, database: DatabaseId, peer: PeerId) -> Option<StoreId> {
        self.all.get(&(database, peer)).map(|replica| replica.store)
    }

    pub(super) fn acknowledged(
        &mut self,
        database: DatabaseId,
        peer: PeerId,
        store: Option<StoreId>,
    ) {
        if let Some(store) = store.filter(|store| self.store(database, peer) != Some(*store)) {
            let replica = Replica {
                store,
                suspected: None,
            };
            self.all.insert((database, peer), replica);
        }
    }

    pub(super) fn remove(&mut self, database: DatabaseId, peer: PeerId) {
        self.all.remove(&(database, peer));
    }

    pub(super) fn restarted(&mut self, member: PeerId) {
        self.restarted
            .extend(self.all.keys().filter(|(_, peer)| *peer == member));
    }
}

impl Controller {
    /// Verifies one batch of the replicas of restarted members.
    pub(super) fn ask_restarted(&mut self) {
        for _ in 0..RECONCILE_BATCH {
            let Some((database, peer)) = self.replicas.restarted.pop_first() else {
                return;
            };
            self.request_report(peer, database, Rpc::Rollback);
        }
    }

    /// Notifies a member that reports less than it acknowledged on the same store. Acknowledgements can overtake a report, so
    /// the member is asked again first, and only the response to the latest such request counts.
    pub(super) fn detect_rollback(
        &mut self,
        from: PeerId,
        id: u64,
        database: DatabaseId,
        ask: Rpc,
        report: &Report,
    ) {
        let key = (database, from);
        let Some(replica) = self
            .replicas
            .all
            .get_mut(&key)
            .filter(|replica| replica.store == report.store)
        else {
            return;
        };
        if ask == Rpc::ConfirmRollback {
            if replica
                .suspected
                .take_if(|(last, _)| *last == id)
                .is_some_and(|(_, acked)| !report.vv.dominates(&acked))
            {
                tracing::warn!(peer = %from, database = self.name(&database), "member has lost writes that it acknowledged");
                self.barrier.forget(&database, &from);
                let store = report.store;
                self.send(from, Frame::Fallen { database, store });
            }
        } else if let Some(acked) = self
            .barrier
            .acked(&database, &from)
            .filter(|acked| !report.vv.dominates(acked))
            .cloned()
        {
            let id = self.request_report(from, database, Rpc::ConfirmRollback);
            let replica = Replica {
                store: report.store,
                suspected: Some((id, acked)),
            };
            self.replicas.all.insert(key, replica);
        }
    }
}
