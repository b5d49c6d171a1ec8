//! Changes a copy's large values and its trash outside a commit.

use std::sync::Arc;

use crdt::{DatabaseId, Durability, Key, Row, View as _, WallTime};
use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::internal::leftovers::LargeValue;
use kvdb_proto::internal::retained_prefix;
use kvdb_proto::internal::trash::TrashedValue;
use rocksdb::WriteBatch;

use super::catalog::CopyNumbers;
use super::rocks::Inner;
use super::shared_values::{put_retained_bytes, retained_bytes};
use super::trash::{TrashEdits, gap};
use super::{RocksStore, RocksView, StoreError};

/// The most records in one batch, during which no commit runs.
pub(super) const BATCH_RECORDS: usize = 1_024;

/// One batch of changes to a copy's large values, outside a commit. Hold `buffers` from its creation until it is written.
pub(super) struct Sweep<'a> {
    inner: &'a Inner,
    database: DatabaseId,
    live: RocksView<'a>,
    pub(super) batch: WriteBatch,
    pub(super) trash: TrashEdits<'a>,
    retained_bytes: u64,
    /// The latest loss that the batch removes from the trash.
    last_evicted: Option<WallTime>,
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
            trash: TrashEdits::new(inner, numbers.values)?,
            retained_bytes: retained_bytes(inner, numbers.values)?,
            last_evicted: None,
        })
    }

    fn exists(&self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.inner.get(Family::Values, key, |_| Ok(()))?.is_some())
    }

    /// Gives up a claim to a value. `row` is the live row of its key. A batch must release each value only once.
    pub(super) fn release(
        &mut self,
        value: &LargeValue,
        row: &Row,
        is_trashed: bool,
    ) -> Result<(), StoreError> {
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
        } else if !is_trashed {
            self.batch
                .delete_cf(family, at.value_key(numbers.values, key, dot).bytes());
        }
        Ok(())
    }

    /// `None` if the row is corrupt. Its values then stay until a repair.
    pub(super) fn live_row(&self, key: &Key) -> Result<Option<Row>, StoreError> {
        match self.live.row(key) {
            Err(error) if error.is_corruption() => Ok(None),
            row => row.map(Some),
        }
    }

    /// Removes an entry from the trash, and releases its value.
    pub(super) fn evict(&mut self, lost: &TrashedValue) -> Result<(), StoreError> {
        self.trash.remove(&mut self.batch, lost);
        self.last_evicted = self.last_evicted.max(Some(lost.lost_at));
        if layout::is_apart(lost.len)
            && let Some(row) = self.live_row(&lost.key)?
        {
            let value = LargeValue {
                key: lost.key.clone(),
                dot: lost.dot,
                len: lost.len,
            };
            self.release(&value, &row, false)?;
        }
        Ok(())
    }

    pub(super) fn write(mut self, store: &RocksStore) -> Result<(), StoreError> {
        let values = self.live.numbers.values;
        if self.retained_bytes != retained_bytes(self.inner, values)? {
            put_retained_bytes(self.inner, &mut self.batch, values, self.retained_bytes);
        }
        if let Some(time) = self.last_evicted {
            gap::extend(self.inner, &mut self.batch, self.live.numbers.number, time);
        }
        self.trash.finish(&mut self.batch);
        if self.batch.is_empty() {
            return Ok(());
        }
        let is_whole = |database: &DatabaseId| (*database == self.database).then_some(true);
        store.0.departures.record_batch(is_whole, &self.batch);
        self.inner.write(self.batch, Durability::Buffered)
    }
}
