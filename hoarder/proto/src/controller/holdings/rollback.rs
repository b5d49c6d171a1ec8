//! Detecting members that have less on disk than they acknowledged, such as after a disk image was rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::Databases;
use crate::StoreId;
use crate::controller::context::{Context, ReceivedReport, Rpc};
use crate::limits::RECONCILE_BATCH;
use crate::wire::Frame;

/// The copies at other members that have acknowledged writes, including their copies of the registry.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    all: BTreeMap<MemberCopy, Replica>,
    /// Queued for verification because their member restarted.
    restarted: BTreeSet<MemberCopy>,
}

/// A member's copy of a database. Copies are verified in the order of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MemberCopy {
    database: DatabaseId,
    peer: PeerId,
}

/// The verification of a suspected rollback.
#[derive(Debug)]
struct SuspectedRollback {
    /// The id of the request that verifies it.
    request: u64,
    /// The version that was acknowledged before the request was sent.
    acked: VersionVector,
}

#[derive(Debug)]
struct Replica {
    /// The store that acknowledged.
    store: StoreId,
    suspected: Option<SuspectedRollback>,
}

impl Replicas {
    fn store(&self, database: DatabaseId, peer: PeerId) -> Option<StoreId> {
        self.all
            .get(&MemberCopy { database, peer })
            .map(|replica| replica.store)
    }

    fn record(&mut self, database: DatabaseId, peer: PeerId, store: Option<StoreId>) {
        if let Some(store) = store.filter(|store| self.store(database, peer) != Some(*store)) {
            let replica = Replica {
                store,
                suspected: None,
            };
            self.all.insert(MemberCopy { database, peer }, replica);
        }
    }

    pub(crate) fn restarted(&mut self, member: PeerId) {
        self.restarted
            .extend(self.all.keys().filter(|it| it.peer == member));
    }

    /// Records an acknowledgement, and the store that it came from.
    pub(crate) fn acknowledged(
        &mut self,
        cx: &mut Context,
        database: DatabaseId,
        from: PeerId,
        vv: &VersionVector,
    ) {
        let store = if database == cx.registry_id {
            cx.registry.store(&from).map(|record| record.store)
        } else {
            ready_store(cx, &database, &from)
        };
        self.record(database, from, store);
        cx.barrier.ack(database, from, vv);
    }

    /// A new store id invalidates the member's acknowledgements of the registry.
    pub(crate) fn store_changed(&mut self, cx: &mut Context, peer: PeerId) {
        let store = cx.registry.store(&peer).map(|record| record.store);
        let before = self.store(cx.registry_id, peer);
        if peer != cx.me && before.is_some() && before != store {
            cx.barrier.forget(&cx.registry_id, &peer);
        }
        self.record(cx.registry_id, peer, store);
    }

    /// A new store id or a removed claim invalidates the member's acknowledgements of the database.
    pub(crate) fn claims_changed(&mut self, cx: &mut Context, database: DatabaseId) {
        for peer in cx.membership.others() {
            let store = self.store(database, peer);
            if store.is_some() && store != ready_store(cx, &database, &peer) {
                cx.barrier.forget(&database, &peer);
                self.all.remove(&MemberCopy { database, peer });
            }
        }
    }

    /// Verifies one batch of the replicas of restarted members.
    pub(crate) fn ask_restarted(&mut self, cx: &mut Context) {
        for _ in 0..RECONCILE_BATCH {
            let Some(MemberCopy { database, peer }) = self.restarted.pop_first() else {
                return;
            };
            cx.out.request_report(peer, database, Rpc::Rollback);
        }
    }

    /// Notifies a member that reports less than it acknowledged on the same store. Acknowledgements can overtake a report, so
    /// the member is asked again first, and only the response to the latest such request counts.
    pub(crate) fn verify(&mut self, cx: &mut Context, ask: Rpc, received: &ReceivedReport) {
        let ReceivedReport {
            from, id, database, ..
        } = *received;
        let Some(report) = &received.report else {
            return;
        };
        let key = MemberCopy {
            database,
            peer: from,
        };
        let Some(replica) = self
            .all
            .get_mut(&key)
            .filter(|replica| replica.store == report.store)
        else {
            return;
        };
        if ask == Rpc::ConfirmRollback {
            if replica
                .suspected
                .take_if(|it| it.request == id)
                .is_some_and(|it| !report.vv.dominates(&it.acked))
            {
                tracing::warn!(peer = %from, database = cx.name(&database), "member has lost writes that it acknowledged");
                cx.barrier.forget(&database, &from);
                let store = report.store;
                cx.out.send(from, Frame::Fallen { database, store });
            }
        } else if let Some(acked) = cx
            .barrier
            .acked(&database, &from)
            .filter(|acked| !report.vv.dominates(acked))
            .cloned()
        {
            let id = cx.out.request_report(from, database, Rpc::ConfirmRollback);
            let replica = Replica {
                store: report.store,
                suspected: Some(SuspectedRollback { request: id, acked }),
            };
            self.all.insert(key, replica);
        }
    }
}

/// The databases for which other members have reported that this store has less than it acknowledged.
///
/// Only a copy that was ready must keep what it acknowledged. A member with an outdated registry cannot know that this node has handed off
/// its copy and is filling a new one, so this node verifies each notice.
#[derive(Debug, Default)]
pub(crate) struct Notices(BTreeSet<DatabaseId>);

impl Notices {
    /// The longest expected delay between a report and the notice that it causes.
    const DELAY: Duration = Duration::from_secs(10);

    pub(crate) fn insert(&mut self, database: DatabaseId) {
        self.0.insert(database);
    }

    /// Whether a notice proves that this store was rolled back. Until the store is checked, its registry may be rolled back too, so
    /// inconclusive notices are kept.
    pub(crate) fn prove_rollback(&mut self, cx: &Context, databases: &Databases) -> bool {
        let is_proven = self.0.iter().any(|database| {
            let joined = databases.get(database).and_then(|it| it.joined);
            *database == cx.registry_id
                || (was_ready(cx, database) && joined.is_none_or(|at| cx.last > at + Self::DELAY))
        });
        if is_proven || cx.local.store_checked {
            self.0.clear();
        }
        is_proven
    }
}

/// Whether this node's copy has been ready.
pub(super) fn was_ready(cx: &Context, database: &DatabaseId) -> bool {
    ready_store(cx, database, &cx.me) == Some(cx.local.store)
}

/// The store on which a claimant was ready.
fn ready_store(cx: &Context, database: &DatabaseId, peer: &PeerId) -> Option<StoreId> {
    let claim = cx.registry.claims(database).get(peer)?;
    claim.was_ready.then_some(claim.store)
}
