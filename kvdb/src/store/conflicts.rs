//! Counts each database's keys that have several siblings.
//!
//! Commits update the counts in memory, and closing the store saves them with the digest of the rows that they describe. The rows
//! are scanned only when no count matches them: after a crash, a snapshot, or a run of an earlier release.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::{
    DatabaseId, Dot, Durability, KeyRange, Order, Prefix, Projection, RowWrite, View as _, WriteSet,
};
use kvdb_proto::format::catalog::CONFLICTS;
use kvdb_proto::format::layout::{Family, Reader, Writer};
use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::catalog::Numbers;
use super::{RocksStore, RocksView, Shared, StoreError, numbers_of};

/// Smaller databases are counted in a few milliseconds, so their counts are not saved.
const MIN_SAVED_KEYS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// By row number, so that a snapshot's rows start without a count.
    counts: Mutex<BTreeMap<u32, Count>>,
    /// Held from a commit's write to its update of the counts.
    committing: Mutex<()>,
}

#[derive(Debug, Clone, Copy)]
enum Count {
    /// The net change since the scan's snapshot.
    Scanning(i64),
    Known(i64),
}

impl Conflicts {
    /// Runs a commit's write, and updates the counts if it succeeds.
    pub(super) fn commit<'a>(
        &self,
        sets: impl Iterator<Item = (&'a WriteSet, &'a Arc<Numbers>)>,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let _committing = self.committing.lock();
        write()?;
        let mut counts = self.counts.lock();
        for (set, numbers) in sets {
            if let Some(Count::Scanning(count) | Count::Known(count)) =
                counts.get_mut(&numbers.rows)
            {
                *count += change(set);
            }
        }
        Ok(())
    }

    fn known(&self, numbers: Numbers) -> Option<u64> {
        match self.counts.lock().get(&numbers.rows)? {
            Count::Known(count) => u64::try_from(*count).ok(),
            Count::Scanning(_) => None,
        }
    }
}

/// The number of conflicts that a write set creates, less those that it ends.
fn change(set: &WriteSet) -> i64 {
    let mut first_seqs = BTreeMap::new();
    for Dot { replica, seq } in set.blocks.iter().map(|(_, block)| block.dot()) {
        first_seqs.entry(replica).or_insert(seq);
    }
    let is_old = |dot: &Dot| {
        first_seqs
            .get(&dot.replica)
            .is_none_or(|seq| dot.seq < *seq)
    };
    let change = |write: &RowWrite| {
        let before = write.removed().count() + write.row.dots().filter(is_old).count();
        i64::from(write.row.siblings().len() > 1) - i64::from(before > 1)
    };
    let rows = set.rows.iter().filter(|write| !write.key.is_reserved());
    rows.map(change).sum()
}

impl RocksStore {
    /// The database's count, unless that needs a scan.
    pub(crate) fn conflicts(&self, database: &DatabaseId) -> Result<Option<u64>, StoreError> {
        Ok(self.0.conflicts.known(*self.numbers(database)?))
    }

    /// Counts by a scan, of which only one may run at a time. `None` if the store is closing, or `wanted` returned false.
    pub(crate) fn scan_conflicts(
        &self,
        database: &DatabaseId,
        wanted: impl Fn() -> bool,
    ) -> Result<Option<u64>, StoreError> {
        let (conflicts, recalls) = (&self.0.conflicts, self.recalls());
        let (view, numbers) = {
            // In the order in which a commit takes these locks.
            let all = self.0.numbers.read();
            let _committing = conflicts.committing.lock();
            let numbers = numbers_of(&all, database)?;
            conflicts
                .counts
                .lock()
                .insert(numbers.rows, Count::Scanning(0));
            (
                RocksView::pinned(&self.0.inner, Arc::clone(&numbers)),
                *numbers,
            )
        };
        let mut found = 0;
        for row in view.scan(
            KeyRange::of(&Prefix::root()),
            Order::Ascending,
            Projection::Keys,
        ) {
            found += i64::from(row?.1.siblings().len() > 1);
            if !wanted() || self.is_stopping() || recalls.has_changed().unwrap_or(true) {
                return Ok(None);
            }
        }
        if let Some(count) = conflicts.counts.lock().get_mut(&numbers.rows)
            && let Count::Scanning(change) = *count
        {
            *count = Count::Known(found + change);
        }
        Ok(conflicts.known(numbers))
    }

    /// Adopts the saved counts whose rows have not changed. A corrupt record only costs a scan.
    pub(super) fn load_conflicts(&self) {
        let saved = self.0.inner.get(Family::Catalog, &[CONFLICTS], |bytes| {
            let (mut reader, mut saved) = (Reader::record(bytes)?, Vec::new());
            while !reader.is_empty() {
                saved.push((DatabaseId(reader.array()?), reader.array()?, reader.u64()?));
            }
            Ok(saved)
        });
        for (database, digest, count) in saved.ok().flatten().unwrap_or_default() {
            if let (Ok(numbers), Ok(meta)) = (self.numbers(&database), self.meta(&database))
                && meta.digest.0 == u128::from_be_bytes(digest)
            {
                let mut counts = self.0.conflicts.counts.lock();
                counts.insert(numbers.rows, Count::Known(count.cast_signed()));
            }
        }
    }
}

impl Shared {
    /// Saves the counts. The engine must have stopped.
    pub(super) fn save_conflicts(&self) -> Result<(), StoreError> {
        let mut record = Writer::default();
        record.version();
        for (database, numbers) in self.numbers.read().iter() {
            if let Some(count) = self.conflicts.known(**numbers)
                && let Ok(meta) = RocksView::live(&self.inner, Arc::clone(numbers)).meta()
                && meta.keys >= MIN_SAVED_KEYS
            {
                let digest = meta.digest.0.to_be_bytes();
                record.put(&database.0).put(&digest).u64(count);
            }
        }
        if record.bytes().len() == 1 {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.put_cf(
            self.inner.family(Family::Catalog),
            [CONFLICTS],
            record.bytes(),
        );
        self.inner.write(batch, Durability::Buffered)
    }
}
