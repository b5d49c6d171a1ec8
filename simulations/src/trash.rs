//! The trash of a simulated disk, by the rules of [`kvdb_proto::internal::trash`]. It has no limits, so only a purge erases entries.

use std::collections::BTreeMap;

use crdt::testing::{MemoryStore, MemoryStoreError};
use crdt::{
    DatabaseId, Durability, Key, KeyRange, Order, Projection, Row, Store as _, VersionVector,
    View as _, WallTime, WriteSet,
};
use kvdb_proto::internal::trash::{
    LossTime, TrashPurge, TrashedValue, lost_by_commit, lost_by_join,
};

use crate::checkers::{replaces, switches};
use crate::ids::PutId;

/// Only the limits depend on the time of a loss.
const LOST_AT: WallTime = WallTime(0);

/// The trash of one database.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trash {
    pub(crate) entries: BTreeMap<PutId, TrashedValue>,
    /// The horizon for which it was last erased.
    erased: VersionVector,
}

#[derive(Debug, Clone)]
enum Change {
    Add(TrashedValue),
    Remove(PutId),
    Horizon(VersionVector),
}

impl Trash {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Add(lost) => _ = self.entries.insert(id_of(lost), lost.clone()),
            Change::Remove(id) => _ = self.entries.remove(id),
            Change::Horizon(horizon) => self.erased.clone_from(horizon),
        }
    }
}

fn id_of(lost: &TrashedValue) -> PutId {
    PutId::new(lost.key.clone(), lost.dot)
}

/// One atomic write to a trash.
#[derive(Debug, Clone)]
struct Edit {
    database: DatabaseId,
    changes: Vec<Change>,
    /// It survives if the disk keeps this many batches. An erasure has no batch of its own, so until a sync it needs the next one.
    needs: usize,
}

/// The trashes of one disk, with every edit, so that they can be rolled back with its batches.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trashes {
    live: BTreeMap<DatabaseId, Trash>,
    edits: Vec<Edit>,
    /// Coverage marks that the world has yet to count.
    pub(crate) marks: Vec<&'static str>,
}

impl Trashes {
    pub(crate) fn of(&self, database: &DatabaseId) -> Option<&Trash> {
        self.live.get(database)
    }

    /// Commits the batch that follows the first `batches`, and records its losses.
    pub(crate) fn commit(
        &mut self,
        store: &mut MemoryStore,
        writes: &[WriteSet],
        durability: Durability,
        batches: usize,
    ) -> Result<(), MemoryStoreError> {
        let before = writes.iter().map(|set| Before::read(store, set));
        let before = before.collect::<Result<Vec<_>, _>>()?;
        store.commit(writes, durability)?;
        for (set, before) in writes.iter().zip(before) {
            let changes = if replaces(set) {
                self.changes_of_repair(store, set)?
            } else {
                self.losses(store, set, before)?
            };
            self.write(set.database, changes, batches + 1);
        }
        Ok(())
    }

    fn losses(
        &mut self,
        store: &MemoryStore,
        set: &WriteSet,
        before: Before,
    ) -> Result<Vec<Change>, MemoryStoreError> {
        if set.switches_in_place() && !before.lost.is_empty() {
            self.marks.push("trash_joined_in_place");
        }
        let time = LossTime {
            at: LOST_AT,
            revision: set.meta.revision,
        };
        let view = store.view(&set.database)?;
        let mut joined = Vec::new();
        for (key, old) in &before.old_rows {
            joined.extend(lost_by_join(key, old, &view.row(key)?, time));
        }
        if let Some(trash) = self.of(&set.database) {
            joined.retain(|lost| !trash.entries.contains_key(&id_of(lost)));
        }
        if !joined.is_empty() {
            self.marks.push("trash_joined_built_rows");
        }
        let all = joined.into_iter().chain(before.lost);
        Ok(all.map(Change::Add).collect())
    }

    /// A repair keeps the entries. If it builds new rows, it omits the values that those bring back.
    fn changes_of_repair(
        &mut self,
        store: &MemoryStore,
        set: &WriteSet,
    ) -> Result<Vec<Change>, MemoryStoreError> {
        let mut changes = Vec::new();
        let Some(trash) = self.live.get(&set.database) else {
            return Ok(changes);
        };
        let view = store.view(&set.database)?;
        for id in trash.entries.keys().filter(|_| !set.switches_in_place()) {
            let row = view.row(&id.key)?;
            let mut siblings = row.siblings().iter();
            if siblings.any(|sibling| sibling.dot == id.dot && sibling.expiry.is_none()) {
                changes.push(Change::Remove(id.clone()));
            }
        }
        let kept = TrashPurge::after_replacement(&trash.erased, &view.state()?.merged());
        if kept != trash.erased {
            self.marks.push("trash_repaired_behind");
            changes.push(Change::Horizon(kept));
        }
        Ok(changes)
    }

    /// `RocksStore::purge_trash`, on a disk with so many batches. The write is buffered.
    pub(crate) fn purge(&mut self, database: DatabaseId, purge: &TrashPurge, batches: usize) {
        let trash = self.live.entry(database).or_default();
        if purge.is_due(&trash.erased) {
            let covered = trash.entries.values().filter(|it| purge.covers(it));
            let mut changes: Vec<_> = covered.map(id_of).map(Change::Remove).collect();
            changes.push(Change::Horizon(purge.horizon.clone()));
            self.write(database, changes, batches + 1);
        }
    }

    fn write(&mut self, database: DatabaseId, changes: Vec<Change>, needs: usize) {
        if !changes.is_empty() {
            let edit = Edit {
                database,
                changes,
                needs,
            };
            apply(&mut self.live, &edit);
            self.edits.push(edit);
        }
    }

    /// Makes the erasures after the last of so many batches durable.
    pub(crate) fn sync(&mut self, batches: usize) {
        let edits = self.edits.iter_mut().rev();
        for edit in edits.take_while(|edit| edit.needs > batches) {
            edit.needs = batches;
        }
    }

    /// Follows a disk that keeps only its first batches.
    pub(crate) fn cut(&mut self, batches: usize) {
        let kept = self.edits.partition_point(|edit| edit.needs <= batches);
        if kept < self.edits.len() {
            self.edits.truncate(kept);
            self.live.clear();
            for edit in &self.edits {
                apply(&mut self.live, edit);
            }
        }
    }

    pub(crate) fn drop_database(&mut self, database: DatabaseId) {
        self.live.remove(&database);
        self.edits.retain(|edit| edit.database != database);
    }
}

fn apply(live: &mut BTreeMap<DatabaseId, Trash>, edit: &Edit) {
    let trash = live.entry(edit.database).or_default();
    for change in &edit.changes {
        trash.apply(change);
    }
}

/// What must be read before a write set is applied.
struct Before {
    lost: Vec<TrashedValue>,
    /// The rows that a join replaces with built ones.
    old_rows: Vec<(Key, Row)>,
}

impl Before {
    fn read(store: &MemoryStore, set: &WriteSet) -> Result<Self, MemoryStoreError> {
        let view = store.view(&set.database)?;
        if !switches(set) || replaces(set) || set.switches_in_place() {
            return Ok(Self {
                lost: lost_by_commit(set, LOST_AT, |key| view.row(key))?,
                old_rows: Vec::new(),
            });
        }
        let rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows);
        Ok(Self {
            lost: lost_by_commit(set, LOST_AT, |key| view.built(key))?,
            old_rows: rows.collect::<Result<_, _>>()?,
        })
    }
}
