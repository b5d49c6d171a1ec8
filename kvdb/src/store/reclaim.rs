//! Disk usage and space reclamation.

use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use crdt::DatabaseId;
use kvdb_proto::format::layout::{self, Family};
use kvdb_proto::limits::{DROP_PIECE_BYTES, MAX_BLOB_GARBAGE_PERCENT};
use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::RocksStore;
use super::error::{Failure, FailureKind, StoreError};
use super::removal::{FAMILIES, number_of};

/// Disk usage in bytes by category, across all databases in a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUse {
    /// Rows and values, as of the last files written.
    pub live: u64,
    /// Blocks and their log.
    pub history: u64,
    /// Everything else: the write-ahead log, what was superseded or dropped and is still in files, indexes of the engine.
    pub engine: u64,
}

/// Which files to rewrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaim {
    /// Those of blocks and log.
    History,
    /// Those of rows and values as well.
    Everything,
}

/// How much a manual compaction rewrites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rewrite {
    /// Tables only. Blob files without live values are deleted.
    Tables,
    /// Also tables written meanwhile by a background compaction, which may have kept data for an older reader.
    EveryTable,
    /// Tables and the blobs they refer to.
    Blobs,
}

/// The fraction of the oldest blob files from which a compaction moves live values.
const BLOB_CUTOFF: &str = "blob_garbage_collection_age_cutoff";
const DEFAULT_BLOB_CUTOFF: &str = "0.25";

impl RocksStore {
    /// Rewrites a database's files to remove deleted and superseded data, in time proportional to the remaining data. Blocks
    /// the thread; reads and writes continue.
    ///
    /// # Errors
    /// The database is not in this store, or an option cannot be set. A failed rewrite shows only as unreclaimed space.
    pub fn reclaim(&self, database: &DatabaseId, what: Reclaim) -> Result<(), StoreError> {
        let numbers = self.numbers(database)?;
        // One at a time: they share the disk, and an option.
        let _one = self.0.reclaiming.lock();
        let families: &[Family] = match what {
            Reclaim::History => &[Family::Blocks, Family::Log],
            Reclaim::Everything => &FAMILIES,
        };
        for &family in families {
            self.rewrite(
                family,
                layout::number_range(number_of(family, *numbers)),
                Rewrite::Blobs,
            )?;
        }
        if what == Reclaim::Everything && !self.is_stopping() {
            self.0.flush()?;
            self.collect_blobs()?;
        }
        Ok(())
    }

    /// Compacts a range. The caller holds the `reclaiming` lock. The C API does not report whether the compaction succeeded.
    pub(super) fn rewrite(
        &self,
        family: Family,
        range: Range<Vec<u8>>,
        what: Rewrite,
    ) -> Result<(), StoreError> {
        if self.is_stopping() {
            return Ok(());
        }
        let rocks = self.0.inner.rocks();
        let handle = self.0.inner.family(family);
        let mut options = CompactOptions::default();
        // Automatic compactions continue, so that writers do not stall.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(match what {
            Rewrite::EveryTable => BottommostLevelCompaction::Force,
            Rewrite::Tables | Rewrite::Blobs => BottommostLevelCompaction::ForceOptimized,
        });
        // Setting an option writes a file, so it is skipped where no blob could move.
        let has_blobs =
            family == Family::Values && (what == Rewrite::Blobs || self.blob_bytes()?.0 > 0);
        if has_blobs {
            let cutoff = if what == Rewrite::Blobs { "1" } else { "0" };
            rocks.set_options_cf(handle, &[(BLOB_CUTOFF, cutoff)])?;
        }
        rocks.compact_range_cf_opt(handle, Some(range.start), Some(range.end), &options);
        if has_blobs {
            rocks.set_options_cf(handle, &[(BLOB_CUTOFF, DEFAULT_BLOB_CUTOFF)])?;
        }
        Ok(())
    }

    /// Rewrites the blob files if much of them is garbage. Databases share these files, and RocksDB collects only the oldest.
    pub(super) fn collect_blobs(&self) -> Result<(), StoreError> {
        let (live, garbage) = self.blob_bytes()?;
        if garbage > (live / 100 * MAX_BLOB_GARBAGE_PERCENT).max(DROP_PIECE_BYTES as u64) {
            match self.rewrite_blobs() {
                Err(StoreError::RocksDb(error)) if error.kind == FailureKind::NoSpace => {
                    tracing::warn!(%error, garbage, "cannot reclaim deleted values");
                }
                rewritten => rewritten?,
            }
        }
        Ok(())
    }

    /// Rewrites the blob files if they are mostly garbage, as after overwrites or a removal that a reader delayed. Under constant
    /// writes, this threshold at most doubles the bytes written.
    pub(crate) fn limit_blob_garbage(&self) -> Result<(), StoreError> {
        let _one = self.0.reclaiming.lock();
        let (live, garbage) = self.blob_bytes()?;
        if garbage > live {
            self.collect_blobs()
        } else {
            Ok(())
        }
    }

    /// Moves every live blob of the store into new files, unless that could fill the disk.
    pub(super) fn rewrite_blobs(&self) -> Result<(), StoreError> {
        let (live, _) = self.blob_bytes()?;
        let disk = rustix::fs::statvfs(self.path()).map_err(StoreError::directory)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < live {
            return Err(StoreError::RocksDb(Failure {
                kind: FailureKind::NoSpace,
                cause: format!("no space to rewrite the blob files; {live} bytes must be free"),
            }));
        }
        self.rewrite(Family::Values, key_range(0..u32::MAX), Rewrite::Blobs)
    }

    /// The live and the garbage bytes in blob files.
    fn blob_bytes(&self) -> Result<(u64, u64), StoreError> {
        let property = |name| self.0.inner.property(Family::Values, name);
        let garbage = property("rocksdb.live-blob-file-garbage-size")?;
        Ok((
            property("rocksdb.live-blob-file-size")?.saturating_sub(garbage),
            garbage,
        ))
    }

    /// Disk usage by category.
    ///
    /// # Errors
    /// The directory or RocksDB's statistics cannot be read.
    pub fn disk_use(&self) -> Result<DiskUse, StoreError> {
        let live = self.live_bytes(&[Family::Rows, Family::Values])?;
        let history = self.live_bytes(&[Family::Blocks, Family::Log])?;
        let mut total = 0;
        for file in std::fs::read_dir(self.path()).map_err(StoreError::directory)? {
            // Allocated blocks, as `du` counts them: RocksDB preallocates its logs. A file may be deleted meanwhile.
            let metadata = file.map_err(StoreError::directory)?.metadata();
            total += metadata.map_or(0, |metadata| metadata.blocks() * 512);
        }
        // A compressing file system stores less than RocksDB wrote.
        let live = live.min(total);
        let history = history.min(total - live);
        Ok(DiskUse {
            live,
            history,
            engine: total - live - history,
        })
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

    /// RocksDB's estimate, which includes live blobs, plus the memtables, whose data is in the write-ahead log.
    fn live_bytes(&self, families: &[Family]) -> Result<u64, StoreError> {
        /// An almost empty memtable reports its first arena block and its filter.
        const MEMTABLE_OVERHEAD: u64 = 3 << 19;
        let bytes = |family: &Family| {
            let property = |name| self.0.inner.property(*family, name);
            let unflushed =
                property("rocksdb.cur-size-all-mem-tables")?.saturating_sub(MEMTABLE_OVERHEAD);
            Ok(property("rocksdb.estimate-live-data-size")? + unflushed)
        };
        families.iter().map(bytes).sum()
    }
}

/// The keys of a range of database or row numbers.
pub(super) fn key_range(numbers: Range<u32>) -> Range<Vec<u8>> {
    numbers.start.to_be_bytes().to_vec()..numbers.end.to_be_bytes().to_vec()
}
