//! Disk usage and space reclamation.
//!
//! Dropped databases and rows replaced by a snapshot are removed in the background. Their tables are deleted whole, except those
//! that refer to blobs: only a compaction counts blobs as garbage. Databases share blob files, so all of these are rewritten once
//! a removal or `kvdb compact` leaves garbage of over 20 % of the live blobs, or a check each minute finds over 100 %.

use std::ops::Range;

use crdt::DatabaseId;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::format::layout::{self, Family};
use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::RocksStore;
use super::error::StoreError;
use super::removal::{FAMILIES, number_of};

/// Disk usage in bytes by category, across all databases in a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUse {
    /// Rows and values.
    pub live: u64,
    /// Blocks and their log.
    pub history: u64,
    /// Everything else: the write-ahead log, superseded or dropped data that is still in files, and the engine's indexes.
    pub engine: u64,
}

/// Which files to rewrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaim {
    /// The files of the blocks and the log.
    History,
    /// The files of all of a database's data, including rows and values.
    Everything,
}

/// How much a manual compaction rewrites.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Rewrite {
    /// Tables only. Blob files without live values are deleted.
    Tables,
    /// Also tables written meanwhile by a background compaction, which may have kept data for an older reader.
    EveryTable,
    /// Tables, and their blobs in this fraction of the blob files, from the oldest.
    Blobs(f64),
}

/// Tables are rewritten to remove tombstones once at least one in this many records is a tombstone.
const TOMBSTONE_SHARE: u64 = 100;

/// Tables are cheap to rewrite if the blobs that they refer to are this many times as large.
const LARGE_BLOB_RATIO: u64 = 100;

/// The number of small files that triggers a merge.
pub(super) const SMALL_FILES: usize = 16;
/// The most that a merge of adjacent tables rewrites, which bounds the delay of a start.
const SMALL_TABLES_BYTES: u64 = 4 << 20;

impl RocksStore {
    /// Bounds the number of small files. Every stop and backup leaves some, and if keys ascend, RocksDB never merges them.
    pub(crate) fn merge_small_files(&self) -> Result<(), StoreError> {
        let mut before = usize::MAX;
        loop {
            let tables = self.0.inner.rocks().live_files()?.len();
            if tables >= std::mem::replace(&mut before, tables) {
                return self.merge_small_blobs();
            }
            self.merge_small_tables()?;
        }
    }

    /// Merges one run of small tables in each family.
    pub(super) fn merge_small_tables(&self) -> Result<(), StoreError> {
        let space = self.space()?;
        if space.free < space.reserve || self.has_corruption() {
            return Ok(());
        }
        let mut all = self.0.inner.rocks().live_files()?;
        all.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        let _one = self.0.reclaiming.lock();
        for family in FAMILIES {
            let tables = all
                .iter()
                .filter(|it| it.column_family_name == family.name());
            let tables: Vec<_> = tables.collect();
            let range = tables.windows(SMALL_FILES).find_map(|run| {
                let limit = SMALL_TABLES_BYTES.min(space.step());
                (run.iter().map(|it| it.size as u64).sum::<u64>() <= limit).then_some(())?;
                let start = &run.first()?.start_key;
                let end = run.iter().map(|it| &it.end_key).max()?;
                let overlapping = tables
                    .iter()
                    .filter(|table| table.start_key <= *end && *start <= table.end_key);
                let bytes: u64 = overlapping.map(|it| it.size as u64).sum();
                (bytes <= limit).then_some(start.clone()?..end.clone()?)
            });
            if let Some(range) = range {
                self.rewrite(family, range, Rewrite::Tables)?;
            }
        }
        Ok(())
    }

    /// Rewrites a database's files to remove deleted and superseded data, in time proportional to the remaining data. Blocks
    /// the thread; reads and writes continue.
    ///
    /// # Errors
    /// The database is not in this store, or an option cannot be set. A failed rewrite shows only as unreclaimed space.
    pub fn reclaim(&self, database: &DatabaseId, what: Reclaim) -> Result<(), StoreError> {
        let numbers = self.numbers(database)?;
        if self.has_corruption() {
            return Ok(());
        }
        // One at a time: they share the disk, and an option.
        let _one = self.0.reclaiming.lock();
        let families: &[Family] = match what {
            Reclaim::History => &[Family::Blocks, Family::Log],
            Reclaim::Everything => &FAMILIES,
        };
        let fits = self.blob_bytes()?.0 <= self.space()?.for_rewrites();
        for &family in families {
            let moves_blobs = family == Family::Values && fits;
            let depth = if moves_blobs {
                Rewrite::Blobs(1.0)
            } else {
                Rewrite::Tables
            };
            self.rewrite(
                family,
                layout::number_range(number_of(family, *numbers)),
                depth,
            )?;
        }
        if what == Reclaim::Everything && !self.is_stopping() {
            self.0.flush()?;
            if fits {
                self.collect_blobs()?;
            } else {
                self.collect_blobs_above(0)?;
            }
        }
        Ok(())
    }

    /// Compacts a range, unless the family has a corrupt table. The caller holds the `reclaiming` lock. The C API does not report whether
    /// the compaction succeeded.
    pub(super) fn rewrite(
        &self,
        family: Family,
        range: Range<Vec<u8>>,
        what: Rewrite,
    ) -> Result<(), StoreError> {
        if self.is_stopping() || self.has_corrupt_table(family)? {
            return Ok(());
        }
        let rocks = self.0.inner.rocks();
        let handle = self.0.inner.family(family);
        let mut options = CompactOptions::default();
        // Automatic compactions continue, so that writers do not stall.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(match what {
            Rewrite::EveryTable => BottommostLevelCompaction::Force,
            Rewrite::Tables | Rewrite::Blobs(_) => BottommostLevelCompaction::ForceOptimized,
        });
        let compact =
            || rocks.compact_range_cf_opt(handle, Some(range.start), Some(range.end), &options);
        match what {
            _ if family != Family::Values => compact(),
            Rewrite::Blobs(cutoff) => self.with_blob_cutoff(cutoff, compact)?,
            Rewrite::Tables | Rewrite::EveryTable => self.with_blob_cutoff(0.0, compact)?,
        }
        Ok(())
    }

    /// Applies the tombstones of very large values, such as a file's chunks, so that their blobs count as garbage. Such tombstones are too
    /// few and too small to trigger a flush or a compaction. The caller holds the `reclaiming` lock.
    pub(super) fn apply_large_deletes(&self) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let mut tombstones =
            inner.property(Family::Values, "rocksdb.num-deletes-active-mem-table")?;
        let mut records = 0;
        let mut table_bytes = 0;
        for table in inner.rocks().live_files()? {
            if table.column_family_name == Family::Values.name() {
                tombstones += table.num_deletions;
                records += table.num_entries;
                table_bytes += table.size as u64;
            }
        }
        let (live, _) = self.blob_bytes()?;
        let is_worthwhile =
            tombstones * TOMBSTONE_SHARE > records && live > table_bytes * LARGE_BLOB_RATIO;
        // Below the reserve, `reclaim_deleted` does this, and first checks that the flush fits.
        let space = self.space()?;
        if !is_worthwhile
            || space.free < space.reserve
            || self.has_corruption()
            || self.is_stopping()
        {
            return Ok(());
        }
        self.0.flush()?;
        self.rewrite(Family::Values, key_range(0..u32::MAX), Rewrite::Tables)
    }

    /// Frees the space of deleted data in all databases. Costs little if there is none. Blocks the thread.
    pub(crate) fn reclaim_deleted(&self) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let space = self.space()?;
        let sum = |name| {
            FAMILIES
                .iter()
                .map(|it| inner.property(*it, name))
                .sum::<Result<u64, _>>()
        };
        // Do nothing unless a flush fits, because a failed flush would make the store refuse deletes too.
        if space.free < space.step() + sum("rocksdb.cur-size-all-mem-tables")? || self.is_stopping()
        {
            return Ok(());
        }
        self.remove_dropped()?;
        let _one = self.0.reclaiming.lock();
        // The delete counts omit the range tombstone that discards a snapshot's chunks, so any entry in `Staging` also triggers a flush.
        if inner.property(Family::Staging, "rocksdb.num-entries-active-mem-table")?
            + sum("rocksdb.num-deletes-active-mem-table")?
            + sum("rocksdb.num-deletes-imm-mem-tables")?
            > 0
        {
            self.0.flush()?;
        }
        let tables = inner.rocks().live_files()?;
        // Rewrite history first, because it frees the most space for the least temporary space.
        for family in FAMILIES.into_iter().rev() {
            let tables = tables
                .iter()
                .filter(|it| it.column_family_name == family.name());
            let records: u64 = tables.clone().map(|it| it.num_entries).sum();
            let tables = tables.filter(|it| it.num_deletions > 0);
            let tombstones: u64 = tables.clone().map(|it| it.num_deletions).sum();
            let has_large_records =
                matches!(family, Family::Values | Family::Blocks | Family::Staging);
            if (tombstones * TOMBSTONE_SHARE >= records || has_large_records)
                && let Some(start) = tables.clone().filter_map(|it| it.start_key.clone()).min()
                && let Some(end) = tables.filter_map(|it| it.end_key.clone()).max()
            {
                self.rewrite(family, start..end, Rewrite::Tables)?;
            }
        }
        // This may move all values, so it waits for more garbage unless the disk is at its reserve.
        let space = self.space()?;
        self.collect_blobs_above(if space.free < space.reserve + space.reserve / 4 {
            space.step()
        } else {
            space.reserve / 4
        })
    }

    /// Measures the disk.
    pub(crate) fn space(&self) -> Result<Space, StoreError> {
        let (free, total) = crate::fs::capacity(self.path()).map_err(StoreError::directory)?;
        Ok(Space::default()
            .of_store(self.reserve())
            .measured(free, total))
    }

    /// The free bytes that a flush, a compaction or a recovery of this instance may need.
    pub(crate) fn reserve(&self) -> u64 {
        self.0.reserve
    }

    /// Periodic upkeep that depends on the size of the disk.
    pub(crate) fn adapt_to(&self, space: Space) -> Result<(), StoreError> {
        self.0.trash.adapt_to(space);
        if self.failure().is_some() || self.is_stopping() {
            return Ok(());
        }
        self.0
            .inner
            .watermark()
            .follow_manifest(self.path())
            .map_err(StoreError::directory)?;
        self.adapt_blob_collection(space)
    }

    /// Number of write slowdowns and stops caused by slow file writes since the store was opened.
    ///
    /// # Errors
    /// RocksDB's statistics cannot be read.
    pub fn write_stalls(&self) -> Result<u64, StoreError> {
        let mut stalls = 0;
        for family in Family::ALL {
            let handle = self.0.inner.family(family);
            let said = self
                .0
                .inner
                .rocks()
                .property_value_cf(handle, "rocksdb.cf-write-stall-stats")?
                .unwrap_or_default();
            // `…, total-delays: 3, total-stops: 0`
            let counts = said
                .split([',', '\n'])
                .filter_map(|part| part.trim().strip_prefix("total-")?.split_once(": "));
            stalls += counts
                .filter_map(|(_, count)| count.parse::<u64>().ok())
                .sum::<u64>();
        }
        Ok(stalls)
    }

    /// RocksDB's latest sequence number, which grows with every write.
    pub(crate) fn sequence_number(&self) -> u64 {
        self.0.inner.sequence_number()
    }

    /// RocksDB's estimate of the rows, values and history, at a cost that does not grow with the number of databases.
    pub(crate) fn data_bytes(&self) -> Result<u64, StoreError> {
        /// An almost empty memtable reports its first arena block and its filter.
        const MEMTABLE_OVERHEAD: u64 = 3 << 19;
        let bytes = |family: &Family| {
            let property = |name| self.0.inner.property(*family, name);
            let unflushed =
                property("rocksdb.cur-size-all-mem-tables")?.saturating_sub(MEMTABLE_OVERHEAD);
            Ok(property("rocksdb.estimate-live-data-size")? + unflushed)
        };
        [Family::Rows, Family::Values, Family::Blocks, Family::Log]
            .iter()
            .map(bytes)
            .sum()
    }
}

/// The keys of a range of database or row numbers.
pub(super) fn key_range(numbers: Range<u32>) -> Range<Vec<u8>> {
    numbers.start.to_be_bytes().to_vec()..numbers.end.to_be_bytes().to_vec()
}
