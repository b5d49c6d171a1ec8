//! Frees the large values that a join leaves without an owner.
//!
//! **The old and the new rows of a join share one set of large values.** The join adds the values that the node lacks, each with a
//! *mark*. Its switch changes no value. Afterwards, the store goes through the marks and the old rows, and *releases* each value that they
//! name: it stays if a live row has it, is retained if the history needs it, and is deleted otherwise. An abandoned join has only marks.
//!
//! The catalogue lists this work, and each batch records its progress, so a crash leaves no value behind.

use std::sync::Arc;

use crdt::{DatabaseId, Durability, Key, Projection, Row, View as _};
use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::internal::leftovers::{LEFTOVER, LargeValue, Leftover, LeftoverKind};
use kvdb_proto::internal::retained_prefix;
use rocksdb::WriteBatch;

use super::catalog::{self, CopyNumbers};
use super::commit::Assembly;
use super::rocks::Inner;
use super::shared_values::{put_retained_bytes, retained_bytes};
use super::{RocksStore, RocksView, StoreError};

/// The most records in one batch, during which no commit runs.
const BATCH_RECORDS: usize = 1_024;

impl CopyNumbers {
    pub(super) fn leftover(self, kind: LeftoverKind, rows: u32) -> Leftover {
        Leftover {
            rows,
            kind,
            database: self.number,
            values: self.values,
            next: Vec::new(),
        }
    }
}

impl Assembly<'_> {
    pub(super) fn leave(&mut self, leftover: &Leftover) {
        let catalog = self.inner.family(Family::Catalog);
        self.batch
            .put_cf(catalog, leftover.key(), leftover.encode().bytes());
    }
}

/// One batch of changes to a copy's large values, outside a commit. Hold `buffers` from its creation until it is written.
pub(super) struct Sweep<'a> {
    inner: &'a Inner,
    database: DatabaseId,
    live: RocksView<'a>,
    batch: WriteBatch,
    retained_bytes: u64,
}

impl<'a> Sweep<'a> {
    pub(super) fn new(
        inner: &'a Inner,
        database: DatabaseId,
        numbers: CopyNumbers,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            inner,
            database,
            live: RocksView::live(inner, Arc::new(numbers)),
            batch: WriteBatch::default(),
            retained_bytes: retained_bytes(inner, numbers.values)?,
        })
    }

    fn exists(&self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.inner.get(Family::Values, key, |_| Ok(()))?.is_some())
    }

    /// Gives up a claim to a value. `row` is the live row of its key. A batch must release each value only once.
    fn release(&mut self, value: &LargeValue, row: &Row) -> Result<(), StoreError> {
        let LargeValue { key, dot, len } = value;
        let numbers = *self.live.numbers;
        let family = self.inner.family(Family::Values);
        let mut at = Writer::default();
        if row.dots().any(|it| it == *dot) {
            return Ok(());
        }
        // A later join may have added the value again.
        if let Some(built) = self.inner.staging_area().building(numbers.number)
            && built.values == numbers.values
            && self.exists(at.value_key(built.rows, key, dot).bytes())?
        {
            return Ok(());
        }
        let history =
            self.live.floor(&dot.replica)?.saturating_add(1)..=self.live.seq(&dot.replica)?;
        if history.contains(&dot.seq) {
            let retained = [&retained_prefix(numbers.values, dot), key.as_bytes()].concat();
            if !self.exists(&retained)? {
                let len = u64::from(*len);
                self.batch
                    .put_cf(family, retained, at.version().u64(len).bytes());
                self.retained_bytes += len;
            }
        } else {
            self.batch
                .delete_cf(family, at.value_key(numbers.values, key, dot).bytes());
        }
        Ok(())
    }

    /// `None` if the row is corrupt. Its values then stay until a repair.
    fn live_row(&self, key: &Key) -> Result<Option<Row>, StoreError> {
        match self.live.row(key) {
            Err(error) if error.is_corruption() => Ok(None),
            row => row.map(Some),
        }
    }

    fn process(&mut self, leftover: &Leftover, at: &[u8], record: &[u8]) -> Result<(), StoreError> {
        // A malformed record names no value.
        match leftover.kind {
            LeftoverKind::Added => {
                if let Ok(value) = LargeValue::of_mark(at, record)
                    && let Some(row) = self.live_row(&value.key)?
                {
                    self.release(&value, &row)?;
                }
                Ok(())
            }
            LeftoverKind::Replaced => match (
                layout::read_row_key(at),
                layout::read_row(record, Projection::Rows),
            ) {
                (Ok(key), Ok(old)) => self.process_row(&key, &old),
                _ => Ok(()),
            },
        }
    }

    fn process_row(&mut self, key: &Key, old: &Row) -> Result<(), StoreError> {
        let large = || old.siblings().iter().filter(|it| layout::is_apart(it.len));
        if large().next().is_none() {
            return Ok(());
        }
        let Some(row) = self.live_row(key)? else {
            return Ok(());
        };
        for sibling in large() {
            let value = LargeValue {
                key: key.clone(),
                dot: sibling.dot,
                len: sibling.len,
            };
            self.release(&value, &row)?;
        }
        Ok(())
    }

    pub(super) fn write(mut self, store: &RocksStore) -> Result<(), StoreError> {
        let values = self.live.numbers.values;
        if self.retained_bytes != retained_bytes(self.inner, values)? {
            put_retained_bytes(self.inner, &mut self.batch, values, self.retained_bytes);
        }
        let is_whole = |database: &DatabaseId| (*database == self.database).then_some(true);
        store.0.departures.record_batch(is_whole, &self.batch);
        self.inner.write(self.batch, Durability::Buffered)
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
            while !self.is_stopping() && self.continue_leftover(&key)? {}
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
            LeftoverKind::Added => Family::Values,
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
        let values = leftover.values;
        let mut sweep = Sweep::new(inner, database, CopyNumbers { values, ..live })?;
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
            if count == BATCH_RECORDS {
                leftover.next = at;
                break;
            }
            sweep.process(&leftover, &at, &record)?;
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

    fn copy_numbered(&self, number: u32) -> Option<(DatabaseId, CopyNumbers)> {
        let all = self.0.numbers.read();
        let (database, numbers) = all.iter().find(|(_, it)| it.number == number)?;
        Some((*database, **numbers))
    }
}
