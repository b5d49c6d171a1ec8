//! Tracks which committed blocks are not yet synced to disk.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, Replica, ReplicaId};

use super::internal::{Unsynced, UnsyncedBlock};
use super::turn::Entries;

/// A writer with unsynced blocks in a database. Sorts by database first, because the events of a sync are grouped by database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UnsyncedWriter {
    database: DatabaseId,
    replica: ReplicaId,
}

#[derive(Debug, Default)]
pub(super) struct SyncLedger {
    /// Version vector entries committed but not yet synced.
    unsynced: BTreeMap<UnsyncedWriter, u64>,
    /// Whether `unsynced` includes received blocks, for whose acknowledgement a peer is waiting.
    pub(super) owes_sync: bool,
    /// Databases replaced since the last background sync began. That sync does not cover the blocks that they merge a second time.
    replaced_during_sync: BTreeSet<DatabaseId>,
}

impl SyncLedger {
    pub(super) fn note_unsynced(&mut self, database: DatabaseId, vv: &[(ReplicaId, u64)]) {
        self.unsynced.extend(
            vv.iter()
                .map(|&(replica, seq)| (UnsyncedWriter { database, replica }, seq)),
        );
    }

    pub(super) fn note_replaced(&mut self, database: DatabaseId) {
        self.replaced_during_sync.insert(database);
    }

    pub(super) fn is_synced(&self, database: DatabaseId, replica: ReplicaId) -> bool {
        !self
            .unsynced
            .contains_key(&UnsyncedWriter { database, replica })
    }

    /// The entries that a sync started now will cover.
    pub(super) fn begin_sync(&mut self) -> Unsynced {
        self.owes_sync = false;
        self.replaced_during_sync.clear();
        self.unsynced
            .iter()
            .map(
                |(&UnsyncedWriter { database, replica }, &seq)| UnsyncedBlock {
                    database,
                    dot: Dot { replica, seq },
                },
            )
            .collect()
    }

    /// Records a successful sync and returns the covered entries that still apply.
    pub(super) fn end_sync(
        &mut self,
        mut covered: Unsynced,
        open: &BTreeMap<DatabaseId, Replica>,
    ) -> Unsynced {
        covered.retain(|it| !self.replaced_during_sync.contains(&it.database));
        // A replica that was replaced, or removed and opened again, may no longer have the blocks that the sync covered.
        covered.retain(|UnsyncedBlock { database, dot }| {
            open.get(database).is_some_and(|it| it.covers(dot))
        });
        for UnsyncedBlock { database, dot } in &covered {
            let writer = UnsyncedWriter {
                database: *database,
                replica: dot.replica,
            };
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
    for UnsyncedBlock { database, dot } in dots {
        entries
            .entry(database)
            .or_default()
            .insert(dot.replica, dot.seq);
    }
    entries
}
