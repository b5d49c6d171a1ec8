//! Drops databases in two steps: unlinking them from the catalogue, and later removing their data.

use std::collections::BTreeSet;
use std::sync::Arc;

use crdt::{DatabaseId, DatabaseName, Durability};
use kvdb_proto::format::layout::{self, Family};
use kvdb_proto::limits::{DROP_PIECE_BYTES, DROP_PIECE_RECORDS, MAX_DROPPED_GENERATIONS};
use rocksdb::WriteBatch;

use super::catalog::{self, CopyNumbers};
use super::error::StoreError;
use super::reclaim::{Rewrite, key_range};
use super::rocks::Inner;
use super::{DatabaseRecord, RocksStore};

/// The families that hold a database's records.
pub(super) const FAMILIES: [Family; 9] = [
    Family::Rows,
    Family::Values,
    Family::Expiries,
    Family::Blocks,
    Family::State,
    Family::Log,
    Family::Requests,
    Family::Ages,
    Family::Staging,
];

impl RocksStore {
    /// The database of this name, if it exists.
    ///
    /// # Errors
    /// When the store cannot read.
    pub fn find_database(&self, name: &DatabaseName) -> Result<Option<DatabaseRecord>, StoreError> {
        catalog::find(&self.0.inner, name)
    }

    /// Drops a database. Its name is immediately free for the next generation, and its data can no longer be read.
    /// [`RocksStore::remove_dropped`] removes that data later. The engine must not have the database open. Returns `None` if it does not
    /// exist.
    ///
    /// # Errors
    /// When the store cannot read or write.
    ///
    /// # Durability
    /// On disk when this returns. A crash leaves the database either intact or unlinked.
    pub fn drop_database(&self, name: &DatabaseName) -> Result<Option<DatabaseRecord>, StoreError> {
        self.unlink(name, catalog::unlink)
    }

    /// As [`RocksStore::drop_database`], but does not end the generation, so the same database can be stored here again.
    pub(crate) fn remove_database(
        &self,
        name: &DatabaseName,
    ) -> Result<Option<DatabaseRecord>, StoreError> {
        self.unlink(name, catalog::unlink_moved)
    }

    fn unlink(
        &self,
        name: &DatabaseName,
        unlink: impl FnOnce(&Inner, &DatabaseRecord) -> Result<(), StoreError>,
    ) -> Result<Option<DatabaseRecord>, StoreError> {
        let _creating = self.0.creating.lock();
        let Some(record) = catalog::find(&self.0.inner, name)? else {
            return Ok(None);
        };
        unlink(&self.0.inner, &record)?;
        self.0
            .inner
            .staging_area()
            .forget(record.number, self.path());
        self.0.numbers.write().remove(&record.id);
        Ok(Some(record))
    }

    /// Replaces an unreadable database with an empty one of the same generation. [`RocksStore::remove_dropped`] removes the old data. The
    /// engine must not have the database open.
    ///
    /// # Errors
    /// When the store cannot read or write.
    ///
    /// # Durability
    /// On disk when this returns. A crash leaves either the old or the empty database.
    pub(crate) fn begin_anew(&self, record: &DatabaseRecord) -> Result<(), StoreError> {
        let _creating = self.0.creating.lock();
        self.0
            .inner
            .staging_area()
            .forget(record.number, self.path());
        let record = catalog::begin_anew(&self.0.inner, record)?;
        let mut all = self.0.numbers.write();
        all.insert(record.id, Arc::new(CopyNumbers::initial(record.number)));
        Ok(())
    }

    /// Frees the space of dropped databases and of rows that snapshots replaced, also from before a crash. Blocks the thread.
    ///
    /// # Errors
    /// The store cannot be read or written. The next call removes the rest.
    pub fn remove_dropped(&self) -> Result<(), StoreError> {
        let _one = self.0.reclaiming.lock();
        let inner = &self.0.inner;
        let replaced = inner.staging_area().removable();
        // After that list is fixed, so that no rows are removed before they are processed.
        match self.clear_leftovers() {
            Err(_) if self.is_stopping() => return Ok(()),
            cleared => cleared?,
        }
        let mut dropped = catalog::remainders(inner)?;
        let in_use = self.0.departures.in_use();
        dropped.retain(|it| !in_use.contains(&it.number));
        if replaced.is_empty() && dropped.is_empty() {
            return Ok(());
        }
        // Deleting files cannot be undone, so the writes that unlinked them must be durable.
        inner.sync()?;
        if !replaced.is_empty() {
            // The snapshot's ingested tables are recorded only in the manifest, so the watermark must cover the manifest before the old
            // rows go.
            inner
                .watermark()
                .cover_manifest(self.path())
                .map_err(StoreError::directory)?;
        }
        let mut large = false;
        for CopyNumbers {
            number,
            rows,
            values,
        } in replaced
        {
            // The switch deleted the snapshot's chunks, but an idle store would never compact them.
            let chunks = if number == 0 {
                key_range(0..u32::MAX)
            } else {
                layout::number_range(number)
            };
            if self.has_large_tables(Family::Staging, &chunks) {
                self.rewrite(Family::Staging, chunks, Rewrite::Tables)?;
                large = true;
            }
            large |= self.remove(Family::Rows, rows)?;
            large |= self.remove(Family::Expiries, rows)?;
            let mut batch = WriteBatch::default();
            catalog::forget_row_number(inner, &mut batch, rows);
            for unused in BTreeSet::from([rows, values]) {
                let is_pending = unused != rows && inner.staging_area().is_discarded(unused);
                if self.has_values_under(unused)? {
                    if !self.has_corruption() {
                        // Only a compaction counts the values that the join has freed as garbage. Their tables are small.
                        self.rewrite(
                            Family::Values,
                            layout::number_range(unused),
                            Rewrite::Tables,
                        )?;
                    }
                } else if !is_pending {
                    large |= self.remove(Family::Values, unused)?;
                    catalog::forget_row_number(inner, &mut batch, unused);
                }
            }
            if self.is_stopping() {
                return Ok(());
            }
            inner.write(batch, Durability::Buffered)?;
            inner.staging_area().removed(rows);
        }
        for numbers in dropped {
            for family in FAMILIES {
                large |= self.remove(family, number_of(family, numbers))?;
            }
            if self.is_stopping() {
                return Ok(());
            }
            catalog::forget_remainder(inner, numbers)?;
        }
        if large {
            self.0.flush()?;
        }
        self.collect_blobs()
    }

    /// Whether replaced or moved rows are waiting for [`RocksStore::remove_dropped`]. Performs no I/O.
    pub(crate) fn has_replaced_rows(&self) -> bool {
        !self.0.inner.staging_area().removable().is_empty() || self.0.departures.has_unused()
    }

    /// Whether a database or a leftover still needs the records in `Values` under a discarded number.
    fn has_values_under(&self, number: u32) -> Result<bool, StoreError> {
        // A switch gives up its value number and records its leftover in one batch, so this order cannot miss both.
        if catalog::is_value_number(&self.0.inner, number)? {
            return Ok(true);
        }
        let leftovers = self.leftovers()?;
        Ok(leftovers.iter().any(|it| it.values == number))
    }

    fn has_large_tables(&self, family: Family, range: &std::ops::Range<Vec<u8>>) -> bool {
        self.0.inner.table_bytes(family, range) > DROP_PIECE_BYTES as u64
    }

    /// Removes a number's records from a family, and returns whether they were large.
    fn remove(&self, family: Family, number: u32) -> Result<bool, StoreError> {
        if self.is_stopping() {
            return Ok(false);
        }
        let inner = &self.0.inner;
        let handle = inner.family(family);
        let range = layout::number_range(number);
        let mut large = self.has_large_tables(family, &range);
        let delete_tables = || {
            inner
                .rocks()
                .delete_file_in_range_cf(handle, &range.start, &range.end)
        };
        // Only a compaction counts blobs as garbage. Deleting the tables that refer to them would leak them.
        if large && family != Family::Values {
            delete_tables()?;
        }
        let mut batch = WriteBatch::default();
        let mut bytes = 0;
        let mut readable = true;
        // Read the whole range to detect corruption first, because a compaction that meets it stops all writes to the store.
        for record in inner.scan(family, range.clone(), |key, value| {
            Ok((key.to_vec(), value.len()))
        }) {
            if self.is_stopping() {
                return Ok(false);
            }
            match record {
                Ok(_) if large => {}
                Ok((key, len)) => {
                    bytes += key.len() + len;
                    batch.delete_cf(handle, key);
                    large = batch.len() > DROP_PIECE_RECORDS || bytes > DROP_PIECE_BYTES;
                }
                // The rewrite below reads no blob file. Without it, a later compaction could move the corrupt value before it sees the
                // tombstone.
                Err(error) if family == Family::Values && !error.to_string().contains(".sst") => {
                    large = true;
                }
                Err(_) => readable = false,
            }
        }
        // Small ranges keep their point deletes, since every range tombstone slows later reads.
        if large || !readable {
            batch.clear();
            batch.delete_range_cf(handle, &range.start, &range.end);
        }
        if !batch.is_empty() {
            inner.write(batch, Durability::Buffered)?;
        }
        if !readable {
            delete_tables()?;
        } else if large || family == Family::Values {
            // A small table of deleted values can refer to large blobs.
            self.rewrite(family, range, Rewrite::Tables)?;
        }
        Ok(large)
    }

    /// The generation that the name would be created in next; 0 if it was never dropped in this store.
    ///
    /// # Errors
    /// When the store cannot read.
    pub(crate) fn next_generation(&self, name: &DatabaseName) -> Result<u64, StoreError> {
        catalog::next_generation(&self.0.inner, name)
    }

    /// Names that were dropped in this store, each with its next generation.
    ///
    /// # Errors
    /// When the store cannot read.
    pub(crate) fn generations(&self) -> Result<Vec<(DatabaseName, u64)>, StoreError> {
        catalog::generations(&self.0.inner).collect()
    }

    /// Forgets that the `wanted` names were dropped, so that any generation of them can be created again.
    pub(crate) fn forget_drops(
        &self,
        wanted: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<(), StoreError> {
        let _creating = self.0.creating.lock();
        catalog::forget_generations(&self.0.inner, wanted)
    }

    /// The ids of dropped generations that peers may still offer: the most recent ones of each name.
    ///
    /// # Errors
    /// When the store cannot read.
    pub fn dropped(&self) -> Result<Vec<DatabaseId>, StoreError> {
        let mut ids = Vec::new();
        for entry in catalog::generations(&self.0.inner) {
            let (name, next) = entry?;
            ids.extend(
                (next.saturating_sub(MAX_DROPPED_GENERATIONS)..next)
                    .map(|generation| DatabaseId::of(&name, generation)),
            );
        }
        Ok(ids)
    }
}

pub(super) fn number_of(family: Family, numbers: CopyNumbers) -> u32 {
    match family {
        Family::Values => numbers.values,
        _ if family.is_of_rows() => numbers.rows,
        _ => numbers.number,
    }
}
