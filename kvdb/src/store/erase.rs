//! Physically removes deleted values from the write-ahead log, tables and blob files.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use crdt::DatabaseId;
use kvdb_proto::format::catalog::read_local_record;
use kvdb_proto::format::layout::Family;
use kvdb_proto::limits::{ERASE_PAUSE, ERASE_TRIES};

use super::reclaim::{Rewrite, key_range};
use super::removal::{FAMILIES, number_of};
use super::staging::last_chunk_key;
use super::{RocksStore, StoreError, files};

impl RocksStore {
    /// Removes from the store's files all values that were deleted before the call, in this database or with a dropped or
    /// replaced copy of any database. Returns `false` if a reader, an incoming snapshot, a move, a corrupt table or shutdown
    /// prevented that; call it again later. A running backup keeps its own links to the old files until it ends.
    ///
    /// Blocks the thread while it rewrites the database's tables and all blob files, which databases share.
    ///
    /// # Errors
    /// The database is not in this store, the store cannot be written, or the disk lacks space for a copy of one blob file.
    pub fn erase_deleted(&self, database: &DatabaseId) -> Result<bool, StoreError> {
        let number = self.numbers(database)?.number;
        self.erase(Some(number))
    }

    /// As [`RocksStore::erase_deleted`], for dropped and replaced copies only.
    ///
    /// # Errors
    /// The store cannot be written, or the disk lacks space for a copy of one blob file.
    pub fn erase_dropped(&self) -> Result<bool, StoreError> {
        self.erase(None)
    }

    /// Identifies the last snapshot chunk written for the database with this number; 0 if there was none.
    pub(crate) fn last_chunk(&self, number: u32) -> Result<u64, StoreError> {
        let key = last_chunk_key(number);
        let read = |bytes: &[u8]| read_local_record(&key, bytes);
        let record = self.0.inner.get(Family::Catalog, &key, read)?;
        let sequence = record.and_then(|(_, value)| value.first_chunk().copied());
        Ok(sequence.map_or(0, u64::from_be_bytes))
    }

    fn erase(&self, number: Option<u32>) -> Result<bool, StoreError> {
        let inner = &self.0.inner;
        let property = |name| inner.property(Family::Values, name);
        // A copy that is moving in, or has moved out and is still being read, may lack the deletes and so still hold the values.
        let is_moving = !self.0.departures.in_use().is_empty()
            || super::catalog::arrivals(inner)?.iter().any(|it| !it.whole);
        self.remove_dropped()?;
        if is_moving || self.corrupt_table().is_some() {
            return Ok(false);
        }
        let _one = self.0.reclaiming.lock();
        let deleted = inner.rocks().latest_sequence_number();
        // Compactions keep whatever a snapshot can see. The property is 0 without snapshots.
        let unpinned =
            || Ok(!(1..deleted).contains(&property("rocksdb.oldest-snapshot-sequence")?));
        if inner.staging_area().has_copies(number) || !self.wait_until(unpinned)? {
            return Ok(false);
        }
        let errors = inner
            .rocks()
            .property_int_value("rocksdb.background-errors")?;
        let mut obsolete = self.files("log")?;
        // This also flushes every family.
        self.erase_edge_records()?;
        for family in FAMILIES {
            for range in self.ranges_to_erase(family, number) {
                self.rewrite(family, key_range(range), Rewrite::EveryTable)?;
            }
        }
        // A flush in progress may have created a blob file that the rewrite cannot see yet.
        let live = files::live(inner)?;
        obsolete.extend(
            self.files("blob")?
                .into_iter()
                .filter(|blob| live.contains_key(blob)),
        );
        self.rewrite_blobs()?;
        if self.is_stopping()
            || self.corrupt_table().is_some()
            || inner
                .rocks()
                .property_int_value("rocksdb.background-errors")?
                != errors
        {
            return Ok(false);
        }
        self.delete_obsolete_files()?;
        // Iterators and other compactions delay the deletion of the files they read.
        let remaining = [self.files("sst")?, self.files("blob")?].concat();
        let erased = self.wait_until(|| {
            let live = files::live(inner)?;
            let replaced = remaining.iter().filter(|file| !live.contains_key(*file));
            Ok(!replaced.chain(&obsolete).any(|file| file.exists()))
        })?;
        kvdb_platform::fs::sync_directory(self.path()).map_err(StoreError::directory)?;
        Ok(erased)
    }

    /// RocksDB does not repeat a deletion that has failed, as on Windows while another program has the file open. Enabling deletions
    /// makes it look for such files.
    fn delete_obsolete_files(&self) -> Result<(), StoreError> {
        let rocks = self.0.inner.rocks();
        rocks.disable_file_deletions()?;
        Ok(rocks.enable_file_deletions()?)
    }

    /// The ranges of database or row numbers to rewrite: all except those of the other live databases.
    fn ranges_to_erase(&self, family: Family, number: Option<u32>) -> Vec<Range<u32>> {
        let all = self.0.numbers.read();
        // The tables of values are small, and their blobs are all rewritten anyway.
        let others = all
            .values()
            .filter(|other| family != Family::Values && Some(other.number) != number);
        let skipped: BTreeSet<u32> = others.map(|other| number_of(family, **other)).collect();
        let starts =
            std::iter::once(0).chain(skipped.iter().map(|number| number.saturating_add(1)));
        let ends = skipped.iter().copied().chain([u32::MAX]);
        starts
            .zip(ends)
            .map(|(start, end)| start..end)
            .filter(|range| !range.is_empty())
            .collect()
    }

    fn files(&self, extension: &str) -> Result<Vec<PathBuf>, StoreError> {
        let files = files::on_disk(self.path(), extension).map_err(StoreError::directory)?;
        Ok(files.into_values().collect())
    }

    fn wait_until(
        &self,
        condition: impl Fn() -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        for _ in (0..ERASE_TRIES).take_while(|_| !self.is_stopping()) {
            if condition()? {
                return Ok(true);
            }
            std::thread::sleep(ERASE_PAUSE);
        }
        Ok(false)
    }
}
