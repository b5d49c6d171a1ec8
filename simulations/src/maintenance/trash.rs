//! Applies purges to the [trash](crate::trash), and checks both sides of their rule.
//!
//! Once a copy has finished a purge, its trash has none of the purged values, and a repetition of that purge erases nothing. Both hold
//! until the disk is rolled back to an earlier state, or a repair installs a copy that lacks the horizon.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Store as _, VersionVector, View as _, WriteSet};
use kvdb_proto::internal::trash::TrashPurge;
use kvdb_proto::purge::Request;

use crate::checkers::replaces;
use crate::fleet::FleetObservation;
use crate::ids::{CopyId, PutId};
use crate::observe::{End, NodeId, Observation};
use crate::trash::Trash;
use crate::world::World;

/// The purges that each copy has reported as done, oldest first. It does not depend on the horizon that the trash stores.
#[derive(Debug, Default)]
pub(crate) struct FinishedPurges(BTreeMap<CopyId, Vec<Progress>>);

#[derive(Debug)]
struct Progress {
    /// The number of the disk's batches at that time.
    batches: usize,
    /// `None` once the horizon has grown, or the copy has fallen behind it.
    finished: Option<Request>,
}

impl FinishedPurges {
    fn last(&self, copy: CopyId) -> Option<&Request> {
        self.0.get(&copy)?.last()?.finished.as_ref()
    }

    fn covers(&self, copy: CopyId, horizon: &VersionVector) -> bool {
        let finished = self.last(copy);
        finished.is_some_and(|request| request.horizon.dominates(horizon))
    }

    fn record(&mut self, copy: CopyId, batches: usize, finished: Option<Request>) {
        let progress = Progress { batches, finished };
        self.0.entry(copy).or_default().push(progress);
    }

    /// `batches` is `None` if the disk is lost.
    fn roll_back(&mut self, node: NodeId, batches: Option<usize>) {
        for (_, log) in self.0.iter_mut().filter(|(copy, _)| copy.node == node) {
            log.retain(|progress| Some(progress.batches) <= batches);
        }
    }
}

impl World {
    fn trash(&self, copy: CopyId) -> Option<&Trash> {
        let trashes = self.nodes.get(copy.node)?.disk().trashes.as_ref()?;
        trashes.of(&copy.database)
    }

    pub(crate) fn audit_trash(&mut self, seen: &Observation<'_>) -> Option<()> {
        match seen {
            Observation::Committed { node, writes, .. } => {
                let trashes = self.nodes.get_mut(*node)?.disk_mut().trashes.as_mut()?;
                for mark in std::mem::take(&mut trashes.marks) {
                    self.count(mark);
                }
                for set in *writes {
                    self.audit_losses(*node, set, writes);
                }
            }
            Observation::Ended { node, how, .. } => {
                let batches = self.nodes.get(*node)?.disk().history().len();
                let kept = (*how != End::Disk).then_some(batches);
                self.finished_purges.roll_back(*node, kept);
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                let copy = CopyId::new(*node, *database);
                self.finished_purges.0.remove(&copy);
            }
            _ => {}
        }
        Some(())
    }

    fn audit_losses(&mut self, id: NodeId, set: &WriteSet, batch: &[WriteSet]) -> Option<()> {
        let copy = CopyId::new(id, set.database);
        let finished = self.finished_purges.last(copy)?.clone();
        if replaces(set) {
            let disk = self.nodes.get(id)?.disk();
            let state = disk.contents().view(&set.database).ok()?.state().ok()?;
            if !state.merged().dominates(&finished.horizon) {
                let mut history = disk.history().iter();
                let at = history.rposition(|stored| std::ptr::eq(stored.as_ref(), batch))?;
                self.finished_purges.record(copy, at + 1, None);
                return Some(());
            }
        }
        self.check_trash(id, &finished)
    }

    /// Records that a node reports the purge as done.
    pub(super) fn note_finished(&mut self, id: NodeId, request: &Request) -> Option<()> {
        let copy = CopyId::new(id, request.database);
        self.trash(copy)?;
        if !self.finished_purges.covers(copy, &request.horizon) {
            let batches = self.nodes.get(id)?.disk().history().len();
            let finished = Some(request.clone());
            self.finished_purges.record(copy, batches, finished);
        }
        Some(())
    }

    pub(super) fn check_trash(&mut self, id: NodeId, done: &Request) -> Option<()> {
        let trash = self.trash(CopyId::new(id, done.database))?;
        let mut entries = trash.entries.keys();
        let PutId { key, dot } = entries.find(|it| self.purges.has_purged(done, it))?;
        let what = format!("n{id} has reported a purge as done, but its trash has {dot} at {key}");
        self.note_violation("purged values leave the trash", Err(what));
        None
    }

    pub(super) fn purge_trash(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        purge: &TrashPurge,
    ) -> Option<()> {
        let copy = CopyId::new(id, database);
        let entries = |world: &Self| world.trash(copy).map_or(0, |it| it.entries.len());
        let before = entries(self);
        let disk = self.nodes.get_mut(id)?.disk_mut();
        disk.purge_trash(database, purge)?;
        let batches = disk.history().len();
        let erased = before - entries(self);
        self.note(Some(id), "trash", || {
            format!("erases {erased} of {before} for {purge:?}")
        });
        if !self.finished_purges.covers(copy, &purge.horizon) {
            self.finished_purges.record(copy, batches, None);
            if erased > 0 {
                self.count("trash_purged");
            }
        } else if erased > 0 {
            let what = format!("n{id} repeats a finished purge, and erases {erased} later entries");
            self.note_violation("a repeated purge spares the trash", Err(what));
        } else if self
            .trash(copy)?
            .entries
            .values()
            .any(|it| purge.covers(it))
        {
            self.count("trash_spared");
        }
        Some(())
    }
}
