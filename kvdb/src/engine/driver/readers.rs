//! The state of the open databases that readers see without the engine's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdt::{DatabaseId, Store};
use kvdb_proto::engine::machine::{Engine, TurnOutcome, whole_vv};
use kvdb_proto::engine::types::SnapshotOutcome;
use parking_lot::RwLock;

use crate::engine::checksums::Subscribers;
use crate::engine::shared::{ReplicaStats, Shared};

#[derive(Default)]
pub(super) struct OpenDatabases(pub(super) RwLock<BTreeMap<DatabaseId, Arc<Shared>>>);

impl OpenDatabases {
    pub(super) fn get(&self, database: &DatabaseId) -> Option<Arc<Shared>> {
        self.0.read().get(database).cloned()
    }

    pub(super) fn watched(&self) -> BTreeSet<DatabaseId> {
        let all = self.0.read();
        all.iter()
            .filter(|(_, shared)| shared.is_watched())
            .map(|(database, _)| *database)
            .collect()
    }

    pub(super) fn close(&self) {
        for shared in std::mem::take(&mut *self.0.write()).into_values() {
            shared.close();
        }
    }

    /// Applies a turn's outcome.
    pub(super) fn publish<S: Store>(
        &self,
        engine: &Engine<S>,
        outcome: &TurnOutcome,
        subscribers: &Subscribers,
    ) {
        for database in &outcome.opened {
            let shared = Shared::new(whole_vv(engine, database), stats(engine, database));
            self.0.write().insert(*database, Arc::new(shared));
        }
        for advance in &outcome.advanced {
            let database = &advance.database;
            if let Some(shared) = self.get(database) {
                let stats = stats(engine, database);
                if advance.switched {
                    shared.reset(whole_vv(engine, database), stats);
                } else {
                    shared.advance(&advance.vv, stats, advance.changes.clone());
                }
            }
        }
        for database in &outcome.replaced {
            if let Some(shared) = self.get(database) {
                shared.reset(whole_vv(engine, database), stats(engine, database));
            }
        }
        for database in &outcome.renewed {
            if let Some(shared) = self.get(database) {
                // The reopened store may contain the turn whose commit failed. Watchers read its changes from the log.
                let vv: Vec<_> = whole_vv(engine, database).iter().collect();
                shared.advance(&vv, stats(engine, database), None);
            }
        }
        let changed = (outcome.advanced.iter().map(|it| &it.database))
            .chain(&outcome.opened)
            .chain(&outcome.replaced)
            .chain(&outcome.renewed);
        let checksums = changed.filter_map(|id| Some((*id, self.get(id)?.checksum())));
        subscribers.publish(&checksums);
        for database in &outcome.closed {
            if let Some(shared) = self.0.write().remove(database) {
                shared.close();
            }
        }
        for (database, outcome) in &outcome.snapshots {
            match outcome {
                SnapshotOutcome::Joined => tracing::info!(%database, "snapshot applied"),
                outcome => tracing::error!(%database, ?outcome, "failed to apply snapshot"),
            }
        }
    }
}

pub(super) fn stats<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> ReplicaStats {
    engine
        .replica(database)
        .map_or_else(ReplicaStats::default, |replica| ReplicaStats {
            meta: *replica.meta(),
            heads: replica.heads().len(),
            pending_blocks: replica.pending().0,
            pending_bytes: replica.pending().1,
            conflicts: replica.conflicts(),
            ahead_blocks: replica.ahead().0,
            ahead_writer: replica.ahead().1,
        })
}
