//! Best-effort reads from a corrupt store, and corruption injection for tests.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::{DatabaseId, Dot, Durability, Expiry, Key, Projection, Row, Stamp, View as _};
use kvdb_proto::format::layout::{self, Family};
use rocksdb::{IteratorMode, WriteBatch};

use super::RocksStore;
use super::error::StoreError;

/// A sibling salvaged from a possibly corrupt store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedSibling {
    /// The block that put it.
    pub dot: Dot,
    /// That block's stamp.
    pub stamp: Stamp,
    /// When it expires.
    pub expiry: Option<Expiry>,
    /// The value; `None` if it cannot be read.
    pub value: Option<Bytes>,
}

/// Key and bytes of a record.
#[doc(hidden)]
pub type RawRecord = (Vec<u8>, Vec<u8>);

/// Saves the values of one key.
type SaveSiblings<'a> = dyn FnMut(&Key, &[SavedSibling]) -> std::io::Result<()> + 'a;

/// What could not be saved.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Unreadable {
    /// Number of corrupt rows.
    pub rows: u64,
    /// Number of missing or corrupt values.
    pub values: u64,
    /// Why reading ended early, if it did.
    pub ended: Option<String>,
}

impl RocksStore {
    /// Passes the values at `keys`, or all values, to `save`, skipping whatever is unreadable. Returns the number of keys saved.
    ///
    /// # Errors
    /// When the database is not in this store, or `save` fails.
    pub(crate) fn salvage(
        &self,
        database: &DatabaseId,
        keys: Option<&BTreeSet<Key>>,
        save: &mut SaveSiblings<'_>,
    ) -> Result<(u64, Unreadable), SalvageError> {
        let view = match self.snapshot(database) {
            Err(error @ StoreError::DamagedEntry(_)) => {
                return Ok((
                    0,
                    Unreadable {
                        ended: Some(error.to_string()),
                        ..Unreadable::default()
                    },
                ));
            }
            view => view?,
        };
        let mut saved = 0;
        let mut unreadable = Unreadable::default();
        let mut take = |key: &Key, row: &Row, unreadable: &mut Unreadable| {
            let siblings = row.siblings().iter().map(|sibling| {
                let value = sibling
                    .value
                    .clone()
                    .or_else(|| view.value(key, &sibling.dot).ok().flatten());
                unreadable.values += u64::from(value.is_none());
                SavedSibling {
                    dot: sibling.dot,
                    stamp: sibling.stamp,
                    expiry: sibling.expiry,
                    value,
                }
            });
            let siblings: Vec<SavedSibling> = siblings.collect();
            if !siblings.is_empty() {
                saved += 1;
                save(key, &siblings).map_err(SalvageError::Save)?;
            }
            Ok::<(), SalvageError>(())
        };
        if let Some(keys) = keys {
            for key in keys {
                match view.row(key) {
                    Ok(row) => take(key, &row, &mut unreadable)?,
                    Err(_) => unreadable.rows += 1,
                }
            }
        } else {
            let range = layout::number_range(self.numbers(database)?.rows);
            let rows = self.0.inner.scan(Family::Rows, range, |key, record| {
                Ok(layout::read_row_key(key)
                    .and_then(|key| Ok((key, layout::read_row(record, Projection::Rows)?))))
            });
            for found in rows {
                match found {
                    Ok(Ok((key, row))) => take(&key, &row, &mut unreadable)?,
                    Ok(Err(_)) => unreadable.rows += 1,
                    Err(error) => unreadable.ended = Some(error.to_string()),
                }
            }
        }
        Ok((saved, unreadable))
    }

    /// For tests: all records of a family, as they are.
    ///
    /// # Errors
    /// The store cannot be read.
    #[doc(hidden)]
    pub fn raw_records(&self, family: Family) -> Result<Vec<RawRecord>, StoreError> {
        let records = self
            .0
            .inner
            .rocks()
            .iterator_cf(self.0.inner.family(family), IteratorMode::Start);
        records
            .map(|record| Ok(record.map(|(key, value)| (key.into_vec(), value.into_vec()))?))
            .collect()
    }

    /// Overwrites or deletes a raw record, to simulate corruption in tests.
    ///
    /// # Errors
    /// When the store cannot write.
    #[doc(hidden)]
    pub fn put_raw(
        &self,
        family: Family,
        key: &[u8],
        record: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        match record {
            Some(record) => batch.put_cf(self.0.inner.family(family), key, record),
            None => batch.delete_cf(self.0.inner.family(family), key),
        }
        self.0.inner.write(batch, Durability::Buffered)
    }
}

/// Why values were not saved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    Save(std::io::Error),
}
