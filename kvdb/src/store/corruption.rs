//! Remembers the databases in which a read or a verification has found corruption.
//!
//! A finding belongs to one set of rows, so it ends when a repair replaces them or the copy is removed.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use kvdb_proto::format::layout::{Family, number_range};
use parking_lot::Mutex;

use super::{RocksStore, StoreError};

/// The first cause for each number of rows.
#[derive(Debug, Default)]
pub(super) struct Corruption(Mutex<BTreeMap<u32, String>>);

impl Corruption {
    pub(super) fn record(&self, rows: u32, cause: &impl ToString) {
        (self.0.lock().entry(rows)).or_insert_with(|| cause.to_string());
    }

    pub(super) fn clear(&self, rows: u32) {
        self.0.lock().remove(&rows);
    }
}

impl RocksStore {
    /// Reads all large values, since a compaction that meets corruption stops all writes to the store.
    pub(super) fn check_values(&self) -> Result<(), StoreError> {
        let all: Vec<_> = self.0.numbers.read().values().map(|it| it.rows).collect();
        let inner = &self.0.inner;
        for rows in all {
            let values = inner.scan(Family::Values, number_range(rows), |_, _| Ok(()));
            if let Some(error) = values
                .take_while(|_| !self.is_stopping())
                .find_map(Result::err)
            {
                if error.is_corruption() {
                    inner.corruption.record(rows, &error);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// The databases that are known to be corrupt, each with the cause. Empty instead of waiting for a snapshot's commit.
    pub(crate) fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        let mut causes = self.0.inner.corruption.0.lock();
        let mut found = BTreeMap::new();
        if !causes.is_empty()
            && let Some(all) = self.0.numbers.try_read()
        {
            let earlier = std::mem::take(&mut *causes);
            for (id, numbers) in all.iter() {
                if let Some(cause) = earlier.get(&numbers.rows) {
                    causes.insert(numbers.rows, cause.clone());
                    found.insert(*id, cause.clone());
                }
            }
        }
        found
    }
}
