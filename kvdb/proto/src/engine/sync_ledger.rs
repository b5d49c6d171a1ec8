//! Tracks which committed blocks are not yet synced to disk.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, Replica, ReplicaId};

use super::internal::Unsynced;
use super::turn::Entries;

#[derive(Debug, Default)]
pub(super) struct SyncLedger {
    /// Version vector entries committed but not yet synced.
    unsynced: BTreeMap<(DatabaseId, ReplicaId), u64>,
    /// Whether `unsynced` includes received blocks, for whose acknowledgement a peer is waiting.
    pub(super) owes_sync: bool,
    /// Databases replaced since the last background sync began. That sync does not cover the blocks that they merge a second time.
    replaced_during_sync: BTreeSet<DatabaseId>,
}

impl SyncLedger {
    pub(super) fn note_unsynced(&mut self, database: DatabaseId, vv: &[(ReplicaId, u64)]) {
        self.unsynced
            .extend(vv.iter().map(|(replica, seq)| ((database, *replica), *seq)));
    }

    pub(super) fn note_replaced(&mut self, database: DatabaseId) {
        self.replaced_during_sync.insert(database);
    }

    pub(super) fn is_synced(&self, database: DatabaseId, writer: ReplicaId) -> bool {
        !self.unsynced.contains_key(&(database, writer))
    }

    /// The entries that a sync started now will cover.
    pub(super) fn begin_sync(&mut self) -> Unsynced {
        self.owes_sync = false;
        self.replaced_during_sync.clear();
        self.unsynced
            .iter()
            .map(|(&(database, replica), &seq)| (database, Dot { replica, seq }))
            .collect()
    }

    /// Records a successful sync and returns the covered entries that still apply.
    pub(super) fn end_sync(
        &mut self,
        mut covered: Unsynced,
        open: &BTreeMap<DatabaseId, Replica>,
    ) -> Unsynced {
        covered.retain(|(database, _)| !self.replaced_during_sync.contains(database));
        // A replica that was replaced, or removed and opened again, may no longer have the blocks that the sync covered.
        covered.retain(|(database, dot)| open.get(database).is_some_and(|it| it.covers(dot)));
        for (database, dot) in &covered {
            let writer = (*database, dot.replica);
            if self
                .unsynced
                .get(&writer)
                .is_some_and(|seq| *seq <= dot.seq)
            {
                self.unsynced.remove(&writer);
            }
        }
        covered
    }

    /// Records a sync that covered every commit. Returns the newly durable entries that still apply.
    pub(super) fn all_synced(&mut self, open: &BTreeMap<DatabaseId, Replica>) -> Entries {
        // A background sync may still be running.
        let replaced = std::mem::take(&mut self.replaced_during_sync);
        let covered = self.begin_sync();
        self.unsynced.clear();
        let covered = self.end_sync(covered, open);
        self.replaced_during_sync = replaced;
        by_database(covered)
    }
}

pub(super) fn by_database(dots: Unsynced) -> Entries {
    let mut entries = Entries::new();
    for (database, dot) in dots {
        entries
            .entry(database)
            .or_default()
            .insert(dot.replica, dot.seq);
    }
    entries
}
