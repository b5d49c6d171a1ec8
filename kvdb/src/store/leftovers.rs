//! Frees the large values that a join leaves without an owner.
//!
//! **The old and the new rows of a join share one set of large values.** The join adds the values that the node lacks, each with a
//! *mark*. Its switch changes no value. Afterwards, the store goes through the marks and the old rows, and *releases* each value that they
//! name: it stays if a live row or the trash has it, is retained if the history needs it, and is deleted otherwise. An abandoned join has only marks.
//!
//! The same pass puts the values that the join has removed into the trash. A repair takes a new value number, so its trash moves there.
//!
//! The catalogue lists this work, and each batch records its progress, so a crash leaves no value behind.

use crdt::{DatabaseId, Durability, Key, Projection, Row, WallTime};
use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::internal::leftovers::{LEFTOVER, LargeValue, Leftover, LeftoverKind};
use kvdb_proto::internal::trash::{LossTime, TrashKeys, TrashedValue, lost_by_join};
use kvdb_proto::limits::BUILD_BATCH_BYTES;
use rocksdb::WriteBatch;

use super::catalog::{self, CopyNumbers};
use super::commit::Assembly;
use super::sweep::{BATCH_RECORDS, Sweep};
use super::{RocksStore, StoreError};

impl CopyNumbers {
    pub(super) fn leftover(self, kind: LeftoverKind, rows: u32) -> Leftover {
        Leftover {
            rows,
            kind,
            database: self.number,
            values: self.values,
            switched_ms: 0,
            revision: 0,
            next: Vec::new(),
        }
    }
}

impl Assembly<'_> {
    /// Lists the work that a switch leaves in the copy's old records.
    pub(super) fn leave(&mut self, kind: LeftoverKind, old: CopyNumbers, revision: u64) {
        let leftover = Leftover {
            switched_ms: crate::clock::wall_time().0,
            revision,
            ..old.leftover(kind, old.rows)
        };
        let catalog = self.inner.family(Family::Catalog);
        self.batch
            .put_cf(catalog, leftover.key(), leftover.encode().bytes());
    }
}

impl RocksStore {
    /// The listed work, in the order in which it arose. Omits malformed records.
    pub(super) fn leftovers(&self) -> Result<Vec<Leftover>, StoreError> {
        let decode = |key: &[u8], record: &[u8]| Ok(Leftover::decode(key, record).ok());
        let all = catalog::tagged(&self.0.inner, LEFTOVER, decode);
        all.filter_map(Result::transpose).collect()
    }

    /// Processes the leftovers of all joins that have ended. Blocks the thread, but lets commits run between its batches.
    pub(super) fn clear_leftovers(&self) -> Result<(), StoreError> {
        for leftover in self.leftovers()? {
            let key = leftover.key();
            while self.continue_leftover(&key)? {
                if self.is_stopping() {
                    return Err(StoreError::interrupted());
                }
            }
        }
        Ok(())
    }

    /// Writes one batch, and returns whether more work remains.
    fn continue_leftover(&self, key: &[u8]) -> Result<bool, StoreError> {
        let inner = &self.0.inner;
        let _no_commit = self.0.buffers.lock();
        // Another thread may have advanced it.
        let Some(mut leftover) =
            inner.get(Family::Catalog, key, |record| Leftover::decode(key, record))?
        else {
            return Ok(false);
        };
        let building = inner.staging_area().building(leftover.database);
        if building.is_some_and(|it| it.rows == leftover.rows) {
            return Ok(false);
        }
        let catalog = inner.family(Family::Catalog);
        let family = match leftover.kind {
            LeftoverKind::Added | LeftoverKind::Trash => Family::Values,
            LeftoverKind::Replaced => Family::Rows,
        };
        let mut range = layout::number_range(leftover.rows);
        let Some((database, live)) = self.copy_numbered(leftover.database) else {
            // The values go with the dropped database.
            let mut batch = WriteBatch::default();
            if leftover.kind == LeftoverKind::Added {
                batch.delete_range_cf(inner.family(family), range.start, range.end);
            }
            batch.delete_cf(catalog, key);
            return inner.write(batch, Durability::Buffered).map(|()| false);
        };
        let mut target = CopyNumbers {
            values: leftover.values,
            ..live
        };
        if leftover.kind == LeftoverKind::Trash {
            range = TrashKeys(leftover.values).all_entries();
            target = live;
        }
        let mut sweep = Sweep::new(inner, database, target)?;
        range.start = range.start.max(std::mem::take(&mut leftover.next));
        let records = inner.scan(family, range, |at, record| {
            Ok((at.to_vec(), record.to_vec()))
        });
        for (count, found) in records.enumerate() {
            let (at, record) = match found {
                // The values that the rest names stay until a repair.
                Err(error) if error.is_corruption() => break,
                found => found?,
            };
            if count == BATCH_RECORDS || sweep.batch.size_in_bytes() > BUILD_BATCH_BYTES {
                leftover.next = at;
                break;
            }
            self.process(&mut sweep, &leftover, &at, &record)?;
            if leftover.kind == LeftoverKind::Added {
                sweep.batch.delete_cf(inner.family(family), at);
            }
        }
        let has_more = !leftover.next.is_empty();
        if has_more {
            sweep.batch.put_cf(catalog, key, leftover.encode().bytes());
        } else {
            sweep.batch.delete_cf(catalog, key);
        }
        sweep.write(self).map(|()| has_more)
    }

    /// A malformed record names no value, and is skipped.
    fn process(
        &self,
        sweep: &mut Sweep<'_>,
        leftover: &Leftover,
        at: &[u8],
        record: &[u8],
    ) -> Result<(), StoreError> {
        match leftover.kind {
            LeftoverKind::Added => {
                if let Ok(value) = LargeValue::of_mark(at, record)
                    && let Some(row) = sweep.live_row(&value.key)?
                {
                    let is_trashed = sweep.trash.find(&value.key, &value.dot)?.is_some();
                    sweep.release(&value, &row, is_trashed)?;
                }
            }
            LeftoverKind::Replaced => {
                if let Ok(key) = layout::read_row_key(at)
                    && let Ok(old) = layout::read_row(record, Projection::Rows)
                {
                    let time = LossTime {
                        at: WallTime(leftover.switched_ms),
                        revision: leftover.revision,
                    };
                    self.process_old_row(sweep, &key, &old, time)?;
                }
            }
            LeftoverKind::Trash => {
                if let Ok(lost) = TrashedValue::decode(at, record) {
                    self.move_entry(sweep, lost, leftover.values)?;
                }
            }
        }
        Ok(())
    }

    fn process_old_row(
        &self,
        sweep: &mut Sweep<'_>,
        key: &Key,
        old: &Row,
        time: LossTime,
    ) -> Result<(), StoreError> {
        let is_recording = self.0.trash.is_recording();
        let large = || old.siblings().iter().filter(|it| layout::is_apart(it.len));
        if !is_recording && large().next().is_none() {
            return Ok(());
        }
        let Some(row) = sweep.live_row(key)? else {
            return Ok(());
        };
        let lost = if is_recording {
            lost_by_join(key, old, &row, time)
        } else {
            Vec::new()
        };
        for lost in &lost {
            // A commit since the switch may have lost it, and has then recorded that.
            if sweep.trash.find(key, &lost.dot)?.is_none() {
                sweep.trash.add(&mut sweep.batch, lost);
                self.0.trash.note_growth();
            }
        }
        for sibling in large().filter(|sibling| row.dots().all(|it| it != sibling.dot)) {
            let is_trashed = lost.iter().any(|it| it.dot == sibling.dot)
                || sweep.trash.find(key, &sibling.dot)?.is_some();
            let value = LargeValue {
                key: key.clone(),
                dot: sibling.dot,
                len: sibling.len,
            };
            sweep.release(&value, &row, is_trashed)?;
        }
        Ok(())
    }

    /// Copies an entry from the trash under an earlier value number, unless it is unreadable or the repair has brought its value back.
    fn move_entry(
        &self,
        sweep: &mut Sweep<'_>,
        mut lost: TrashedValue,
        values: u32,
    ) -> Result<(), StoreError> {
        let row = sweep.live_row(&lost.key)?.unwrap_or_default();
        let live = row.siblings().iter().find(|it| it.dot == lost.dot);
        if !self.0.trash.is_recording()
            || live.is_some_and(|it| it.expiry.is_none())
            || sweep.trash.find(&lost.key, &lost.dot)?.is_some()
        {
            return Ok(());
        }
        if lost.value.is_none() && live.is_none() {
            let mut at = Writer::default();
            at.value_key(values, &lost.key, &lost.dot);
            lost.value = match self
                .0
                .inner
                .get(Family::Values, at.bytes(), layout::read_value)
            {
                Err(error) if !error.is_corruption() => return Err(error),
                Ok(Some(value)) => Some(value),
                _ => return Ok(()),
            };
        }
        sweep.trash.add(&mut sweep.batch, &lost);
        Ok(())
    }

    fn copy_numbered(&self, number: u32) -> Option<(DatabaseId, CopyNumbers)> {
        let all = self.0.numbers.read();
        let (database, numbers) = all.iter().find(|(_, it)| it.number == number)?;
        Some((*database, **numbers))
    }
}
