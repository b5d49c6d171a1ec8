//! Keeps the entries that `kvdb_proto`'s trash rules produce.
//!
//! An entry is one more owner of a large value, besides its row and its block, so a delete copies no value. Every operation here first
//! processes the `leftovers`, since those include what a join has removed.

mod edits;
mod eviction;
pub(super) mod gap;
mod links;
mod protection;
mod reads;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crdt::{VersionVector, WriteSet};
use kvdb_proto::engine::internal::{Level, Space};
use kvdb_proto::format::layout::{Family, Writer};
use kvdb_proto::internal::trash::{
    TRASH_SWITCH, TrashKeys, TrashPurge, UnlinkedDeletes, decode_horizon, encode_horizon,
};
use parking_lot::Mutex;
use rocksdb::WriteBatch;

pub(super) use edits::TrashEdits;
pub(super) use links::LinkedChanges;
pub use protection::{TrashTooSmall, UndoId, UndoPlan, UndoProtection};
pub use reads::{TrashPosition, TrashUsage, UndoValues};

use super::catalog::CopyNumbers;
use super::commit::Assembly;
use super::rocks::Inner;
use super::{RocksStore, StoreError};
use crate::clock::wall_time;

/// Whether a store records its losses.
#[derive(Debug, Default)]
pub(super) struct TrashState {
    is_on: AtomicBool,
    /// The disk has less than twice its reserve free.
    is_short: AtomicBool,
    /// Entries were added since the last trim.
    has_grown: AtomicBool,
    pub(super) protections: protection::Protections,
    unlinked: Mutex<UnlinkedDeletes>,
}

impl TrashState {
    pub(super) fn load(inner: &Inner, space: Space) -> Result<Self, StoreError> {
        let state = Self::default();
        let switch = inner.get(Family::Catalog, &TRASH_SWITCH, |_| Ok(()))?;
        state.is_on.store(switch.is_some(), Relaxed);
        state.adapt_to(space);
        Ok(state)
    }

    pub(super) fn adapt_to(&self, space: Space) {
        self.is_short.store(space.level >= Level::Low, Relaxed);
    }

    pub(super) fn is_recording(&self) -> bool {
        self.is_on.load(Relaxed) && !self.is_short.load(Relaxed)
    }

    pub(super) fn note_growth(&self) {
        self.has_grown.store(true, Relaxed);
    }
}

impl RocksStore {
    pub(crate) fn has_trash(&self) -> bool {
        self.0.trash.is_on.load(Relaxed)
    }

    /// Records that the trash of a restored store lacks the losses since its backup.
    pub(super) fn note_restored_trash(&self) -> Result<(), StoreError> {
        if !self.has_trash() {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        self.extend_gaps(&mut batch);
        self.0.inner.write_synced(batch)
    }

    /// Records a gap up to now for each database that was ever written.
    fn extend_gaps(&self, batch: &mut WriteBatch) {
        for (database, numbers) in self.copies() {
            if self.meta(&database).is_ok_and(|meta| meta.revision > 0) {
                gap::extend(&self.0.inner, batch, numbers.number, wall_time());
            }
        }
    }

    /// Turns the trash on, or turns it off and erases it. The choice is durable.
    pub(crate) fn set_trash(&self, is_on: bool) -> Result<(), StoreError> {
        if self.has_trash() == is_on {
            return Ok(());
        }
        let inner = &self.0.inner;
        let mut batch = WriteBatch::default();
        if is_on {
            batch.put_cf(
                inner.family(Family::Catalog),
                TRASH_SWITCH,
                Writer::default().version().bytes(),
            );
            self.extend_gaps(&mut batch);
            inner.write_synced(batch)?;
            self.0.trash.is_on.store(true, Relaxed);
            return Ok(());
        }
        // The record goes last, so that the next start erases what a crash has left.
        self.0.trash.is_on.store(false, Relaxed);
        let databases: Vec<_> = self.copies().into_keys().collect();
        batch.delete_cf(inner.family(Family::Catalog), TRASH_SWITCH);
        let erased = databases
            .iter()
            .try_for_each(|it| self.empty_trash(it).map(drop));
        let erased = erased.and_then(|()| inner.write_synced(batch));
        erased.inspect_err(|_| self.0.trash.is_on.store(true, Relaxed))
    }
}

fn erased_horizon(inner: &Inner, values: u32) -> Result<VersionVector, StoreError> {
    let horizon = inner.get(Family::Values, &TrashKeys(values).horizon(), decode_horizon)?;
    Ok(horizon.unwrap_or_default())
}

impl Assembly<'_> {
    /// Passes the horizon of the last purge on to the copy that `set` installs, as far as it still holds there.
    pub(super) fn pass_on_horizon(&mut self, old: CopyNumbers, new: CopyNumbers, set: &WriteSet) {
        // A repair must not fail on a corrupt record. Without it, the next purge only erases more.
        let erased = erased_horizon(self.inner, old.values).unwrap_or_default();
        let merged = set
            .vv
            .iter()
            .map(|(replica, entry)| (*replica, entry.seq))
            .collect();
        let family = self.inner.family(Family::Values);
        let key = TrashKeys(new.values).horizon();
        if erased.is_empty() {
            return;
        }
        let kept = TrashPurge::after_replacement(&erased, &merged);
        self.batch
            .put_cf(family, key, encode_horizon(&kept).bytes());
    }
}
