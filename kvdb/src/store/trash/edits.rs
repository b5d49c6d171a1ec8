//! Adds and removes the entries of one database's trash in a write batch.

use crdt::{Dot, Key};
use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::internal::trash::{TrashKeys, TrashTotals, TrashedValue};
use rocksdb::WriteBatch;

use crate::store::StoreError;
use crate::store::rocks::Inner;

/// One batch's changes to a trash. Its reads do not see them, so a batch must change each entry only once.
pub(in crate::store) struct TrashEdits<'a> {
    inner: &'a Inner,
    keys: TrashKeys,
    stored: TrashTotals,
    pub(in crate::store) totals: TrashTotals,
    record: Writer,
}

pub(super) fn totals(inner: &Inner, keys: TrashKeys) -> Result<TrashTotals, StoreError> {
    let totals = inner.get(Family::Values, &keys.totals(), TrashTotals::decode)?;
    Ok(totals.unwrap_or_default())
}

impl<'a> TrashEdits<'a> {
    pub(in crate::store) fn new(inner: &'a Inner, values: u32) -> Result<Self, StoreError> {
        let keys = TrashKeys(values);
        let stored = totals(inner, keys)?;
        Ok(Self {
            inner,
            keys,
            stored,
            totals: stored,
            record: Writer::default(),
        })
    }

    /// The entry of a value, as it was before this batch.
    pub(in crate::store) fn find(
        &self,
        key: &Key,
        dot: &Dot,
    ) -> Result<Option<TrashedValue>, StoreError> {
        if self.stored.entries() == 0 {
            return Ok(None);
        }
        let at = self.keys.entry(key, dot);
        self.inner.get(Family::Values, &at, |record| {
            TrashedValue::decode(&at, record)
        })
    }

    /// Adds an entry that does not exist. Stores a large value too if it is loaded.
    pub(in crate::store) fn add(&mut self, batch: &mut WriteBatch, lost: &TrashedValue) {
        let family = self.inner.family(Family::Values);
        lost.encode(&mut self.record);
        batch.put_cf(
            family,
            self.keys.entry(&lost.key, &lost.dot),
            self.record.bytes(),
        );
        batch.put_cf(
            family,
            self.keys.queued(lost),
            self.record.version().bytes(),
        );
        if let Some(value) = lost.value.as_ref().filter(|_| layout::is_apart(lost.len)) {
            let mut at = Writer::default();
            at.value_key(self.keys.0, &lost.key, &lost.dot);
            batch.put_cf(family, at.bytes(), self.record.value(value).bytes());
        }
        self.totals.add(lost);
    }

    /// Removes an entry, but not its large value.
    pub(in crate::store) fn remove(&mut self, batch: &mut WriteBatch, lost: &TrashedValue) {
        let family = self.inner.family(Family::Values);
        batch.delete_cf(family, self.keys.entry(&lost.key, &lost.dot));
        batch.delete_cf(family, self.keys.queued(lost));
        self.totals.remove(lost);
    }

    pub(in crate::store) fn finish(mut self, batch: &mut WriteBatch) {
        let family = self.inner.family(Family::Values);
        if self.totals == self.stored {
            return;
        }
        if self.totals.entries() == 0 {
            batch.delete_cf(family, self.keys.totals());
        } else {
            self.totals.encode(&mut self.record);
            batch.put_cf(family, self.keys.totals(), self.record.bytes());
        }
    }
}
