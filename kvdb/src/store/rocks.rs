//! The RocksDB instance behind a store: typed reads, bounded scans, and writes that poison it when they fail.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crdt::{Durability, Order};
use kvdb_proto::format::layout::{Family, Malformed};
use kvdb_proto::internal::RowGaps;
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    ColumnFamily, DBRawIteratorWithThreadMode, DBWithThreadMode, ReadOptions, SingleThreaded,
    WriteBatch, WriteOptions,
};

use super::corruption::{Corruption, Place};
use super::error::{Failure, FailureKind, Locate as _, StoreError};
use super::expiry_gaps::ExpiryGaps;
use super::staging::StagingArea;
use super::sync_times::SyncTimes;
use super::wal_padding::WalPadding;
use super::watermark::WatermarkFile;

/// Each result of a batched lookup pins a block in the cache until it is decoded.
const MAX_PINNED_RECORDS: usize = 128;

/// All column families are opened at the start, so handles need no lock.
pub(super) type Rocks = DBWithThreadMode<SingleThreaded>;
pub(super) type Snapshot<'a> = rocksdb::SnapshotWithThreadMode<'a, Rocks>;

type Cursor<'a> = DBRawIteratorWithThreadMode<'a, Rocks>;

/// A read could not be served from memory. The ordinary read returns its result or error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the key is not cached")]
pub struct NotCached;

pub(super) struct Inner {
    rocks: Rocks,
    read: ReadOptions,
    cache_only: ReadOptions,
    poison: OnceLock<Failure>,
    pub(super) corruption: Corruption,
    staging_area: StagingArea,
    pub(super) expiry_gaps: ExpiryGaps,
    pub(super) row_gaps: RwLock<RowGaps>,
    watermark: WatermarkFile,
    padding: WalPadding,
    /// The sequence number after recovery.
    opened_at: u64,
    /// The sum of the column families' version numbers at the last synced write. A change means that there may be a new WAL file.
    versions: AtomicU64,
    pub(super) fsync_times: SyncTimes,
    /// When each write and sync in progress began.
    in_progress: Mutex<Vec<Instant>>,
}

impl Inner {
    pub(super) fn new(rocks: Rocks) -> Self {
        let mut cache_only = ReadOptions::default();
        cache_only.set_read_tier(rocksdb::ReadTier::BlockCache);
        Self {
            cache_only,
            opened_at: rocks.latest_sequence_number(),
            rocks,
            versions: AtomicU64::new(0),
            watermark: WatermarkFile::default(),
            padding: WalPadding::default(),
            read: ReadOptions::default(),
            poison: OnceLock::new(),
            corruption: Corruption::default(),
            fsync_times: SyncTimes::default(),
            in_progress: Mutex::default(),
            staging_area: StagingArea::default(),
            expiry_gaps: ExpiryGaps::default(),
            row_gaps: RwLock::default(),
        }
    }

    pub(super) fn staging_area(&self) -> &StagingArea {
        &self.staging_area
    }

    pub(super) fn watermark(&self) -> &WatermarkFile {
        &self.watermark
    }

    /// RocksDB's latest sequence number, which grows with every write.
    pub(super) fn sequence_number(&self) -> u64 {
        self.rocks.latest_sequence_number()
    }

    /// Whether anything was written since the store was opened.
    pub(super) fn was_written(&self) -> bool {
        self.sequence_number() != self.opened_at
    }

    /// An integer property of RocksDB.
    pub(super) fn property(&self, family: Family, name: &str) -> Result<u64, StoreError> {
        Ok(self
            .rocks
            .property_int_value_cf(self.family(family), name)?
            .unwrap_or(0))
    }

    /// The approximate size of a range in tables.
    pub(super) fn table_bytes(&self, family: Family, range: &Range<Vec<u8>>) -> u64 {
        let ranges = [rocksdb::Range::new(&range.start, &range.end)];
        let handle = self.family(family);
        let sizes = self.rocks.get_approximate_sizes_cf(handle, &ranges);
        sizes.iter().sum()
    }

    pub(super) fn rocks(&self) -> &Rocks {
        &self.rocks
    }

    #[expect(
        clippy::expect_used,
        reason = "RocksDB opens either all families asked for or none"
    )]
    pub(super) fn family(&self, family: Family) -> &ColumnFamily {
        self.rocks
            .cf_handle(family.name())
            .expect("opened at the start")
    }

    /// Reads one record without copying it.
    pub(super) fn get<T>(
        &self,
        family: Family,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        self.get_at(None, family, key, decode)
    }

    /// As [`Self::get`], but fails instead of reading a file.
    pub(super) fn get_cached<T>(
        &self,
        family: Family,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, NotCached> {
        let found = self
            .rocks
            .get_pinned_cf_opt(self.family(family), key, &self.cache_only);
        let found = found.map_err(|_| NotCached)?;
        found
            .map(|bytes| decode(&bytes).map_err(|_| NotCached))
            .transpose()
    }

    pub(super) fn get_at<T>(
        &self,
        snapshot: Option<&Snapshot<'_>>,
        family: Family,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        let handle = self.family(family);
        let found = match snapshot {
            None => self.rocks.get_pinned_cf_opt(handle, key, &self.read)?,
            Some(snapshot) => snapshot.get_pinned_cf_opt(handle, key, ReadOptions::default())?,
        };
        found
            .map(|bytes| decode(&bytes).map_err(|error| error.at(family, key)))
            .transpose()
    }

    /// One result per key. RocksDB probes each file's filter for many keys at once.
    pub(super) fn get_many<T>(
        &self,
        snapshot: Option<&Snapshot<'_>>,
        family: Family,
        keys: &[bytes::BytesMut],
        decode: impl Fn(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Vec<Option<T>>, StoreError> {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = snapshot {
            options.set_snapshot(snapshot);
        }
        let handle = self.family(family);
        let mut records = Vec::with_capacity(keys.len());
        for keys in keys.chunks(MAX_PINNED_RECORDS) {
            let found = self
                .rocks
                .batched_multi_get_cf_opt(handle, keys, false, &options);
            for (key, found) in keys.iter().zip(found) {
                let record = found?.map(|bytes| decode(&bytes)).transpose();
                records.push(record.map_err(|error| error.at(family, key))?);
            }
        }
        Ok(records)
    }

    /// All records of a range, ascending.
    pub(super) fn scan<T, F>(&self, family: Family, range: Range<Vec<u8>>, decode: F) -> Scan<'_, F>
    where
        F: FnMut(&[u8], &[u8]) -> Result<T, Malformed>,
    {
        self.scan_at(None, family, range, Order::Ascending, decode)
    }

    pub(super) fn scan_at<'a, T, F>(
        &'a self,
        snapshot: Option<&'a Snapshot<'a>>,
        family: Family,
        range: Range<Vec<u8>>,
        order: Order,
        decode: F,
    ) -> Scan<'a, F>
    where
        F: FnMut(&[u8], &[u8]) -> Result<T, Malformed>,
    {
        self.scan_within(snapshot, family, range, order, None, decode)
    }

    /// As [`Self::scan_at`], but fails if one step passes more than `limit` deleted or superseded records.
    pub(super) fn scan_within<'a, T, F>(
        &'a self,
        snapshot: Option<&'a Snapshot<'a>>,
        family: Family,
        range: Range<Vec<u8>>,
        order: Order,
        limit: Option<u64>,
        decode: F,
    ) -> Scan<'a, F>
    where
        F: FnMut(&[u8], &[u8]) -> Result<T, Malformed>,
    {
        let empty = range.is_empty();
        let mut cursor = self.cursor(snapshot, family, range, limit);
        if !empty {
            match order {
                Order::Ascending => cursor.seek_to_first(),
                Order::Descending => cursor.seek_to_last(),
            }
        }
        Scan {
            cursor,
            family,
            order,
            decode,
            started: false,
            done: empty,
        }
    }

    /// A cursor for point reads of mostly consecutive keys in a range.
    pub(super) fn seeker<'a>(
        &'a self,
        snapshot: Option<&'a Snapshot<'a>>,
        family: Family,
        range: Range<Vec<u8>>,
    ) -> Seeker<'a> {
        Seeker {
            cursor: self.cursor(snapshot, family, range, None),
            family,
        }
    }

    fn cursor<'a>(
        &'a self,
        snapshot: Option<&'a Snapshot<'a>>,
        family: Family,
        range: Range<Vec<u8>>,
        limit: Option<u64>,
    ) -> Cursor<'a> {
        let mut options = ReadOptions::default();
        options.set_max_skippable_internal_keys(limit.unwrap_or(0));
        // A catch-up's staged values are read in one pass, so they would only fill the cache.
        options.fill_cache(family != Family::Staging);
        options.set_iterate_lower_bound(range.start);
        options.set_iterate_upper_bound(range.end);
        let handle = self.family(family);
        match snapshot {
            None => self.rocks.raw_iterator_cf_opt(handle, options),
            Some(snapshot) => snapshot.raw_iterator_cf_opt(handle, options),
        }
    }

    /// Writes a batch. A failure poisons the store, because the on-disk state is then unknown.
    pub(super) fn write(
        &self,
        batch: WriteBatch,
        durability: Durability,
    ) -> Result<(), StoreError> {
        self.timed(|| self.write_untimed(batch, durability))
    }

    /// Runs `read` between two writes. Flushes and compactions continue.
    pub(super) fn without_writes<T>(&self, read: impl FnOnce() -> T) -> T {
        self.padding.without_writes(read)
    }

    fn timed<T>(&self, operation: impl FnOnce() -> T) -> T {
        let began = crate::clock::now();
        self.in_progress.lock().push(began);
        let result = operation();
        let mut all = self.in_progress.lock();
        if let Some(at) = all.iter().position(|other| *other == began) {
            all.remove(at);
        }
        result
    }

    /// The age of the oldest write or sync in progress.
    pub(super) fn busy_for(&self) -> Option<Duration> {
        self.in_progress.lock().first().map(Instant::elapsed)
    }

    fn write_untimed(&self, batch: WriteBatch, durability: Durability) -> Result<(), StoreError> {
        self.check_poison()?;
        if durability == Durability::Sync {
            self.close_old_logs()?;
            self.padding.before_sync(self.rocks.path());
        }
        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::Sync);
        // A lower bound for the batch's last sequence number. Reading it afterwards could include another thread's unsynced write.
        let sequence = self.rocks.latest_sequence_number() + batch.len() as u64;
        let sync_began = (durability == Durability::Sync).then(crate::clock::now);
        self.padding
            .write(batch.size_in_bytes(), || {
                self.rocks.write_opt(batch, &options)
            })
            .map_err(|error| self.fail(error))?;
        if let Some(began) = sync_began {
            self.fsync_times.ended(began);
            self.watermark.advance(sequence);
        }
        Ok(())
    }

    /// Syncs the WAL explicitly if RocksDB may have started a new WAL file. A synced write alone leaves the earlier files open, and records
    /// each in the manifest again with a second fsync. A new WAL comes with a new memtable, so it shows as a new column family version.
    fn close_old_logs(&self) -> Result<(), StoreError> {
        let version = |family| self.property(family, "rocksdb.current-super-version-number");
        let versions = Family::ALL.into_iter().flat_map(version).sum();
        if self.versions.swap(versions, Ordering::Relaxed) != versions {
            self.rocks
                .flush_wal(true)
                .map_err(|error| self.fail(error))?;
        }
        Ok(())
    }

    pub(super) fn write_synced(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.write(batch, Durability::Sync)
    }

    /// Makes all earlier writes durable.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.check_poison()?;
        let failed = |error| {
            self.poisoned(Failure {
                kind: FailureKind::Sync,
                ..Failure::of(error)
            })
        };
        self.timed(|| self.padding.before_sync(self.rocks.path()));
        let sequence = self.rocks.latest_sequence_number();
        let began = crate::clock::now();
        self.timed(|| self.rocks.flush_wal(true)).map_err(failed)?;
        self.fsync_times.ended(began);
        self.watermark.advance(sequence);
        Ok(())
    }

    pub(super) fn poison(&self) -> Option<&Failure> {
        self.poison.get()
    }

    pub(super) fn fail(&self, error: rocksdb::Error) -> StoreError {
        self.poisoned(Failure::of(error))
    }

    fn poisoned(&self, failure: Failure) -> StoreError {
        let error = StoreError::RocksDb(failure.clone());
        // Keep only the first failure, which causes all later ones.
        if self.poison.set(failure).is_ok() && error.is_corruption() {
            // A write fails with the error of an earlier compaction.
            self.corruption.record(Place::Unlocated, &error);
        }
        error
    }

    /// As if a commit had failed.
    #[cfg(test)]
    pub(super) fn poison_with(&self, failure: Failure) {
        let _ = self.poison.set(failure);
    }

    fn check_poison(&self) -> Result<(), StoreError> {
        match self.poison.get() {
            Some(failure) => Err(StoreError::Poisoned {
                cause: failure.cause.clone(),
            }),
            None => Ok(()),
        }
    }
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner")
            .field("rocks", &self.rocks)
            .field("poison", &self.poison)
            .finish_non_exhaustive()
    }
}

/// The records of a range, one at a time. Ends after the first error, and never early without one.
pub(super) struct Scan<'a, F> {
    cursor: Cursor<'a>,
    family: Family,
    order: Order,
    decode: F,
    started: bool,
    done: bool,
}

impl<T, F> Iterator for Scan<'_, F>
where
    F: FnMut(&[u8], &[u8]) -> Result<T, Malformed>,
{
    type Item = Result<T, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        // Advance lazily instead of right after the previous record: a step may cross many tombstones, and the caller may need no more
        // records.
        if std::mem::replace(&mut self.started, true) {
            match self.order {
                Order::Ascending => self.cursor.next(),
                Order::Descending => self.cursor.prev(),
            }
        }
        let Some((key, value)) = self.cursor.item() else {
            self.done = true;
            // An invalid cursor means either the end of the range or an error; only the status shows which.
            return self.cursor.status().err().map(|error| Err(error.into()));
        };
        match (self.decode)(key, value) {
            Ok(item) => Some(Ok(item)),
            Err(error) => {
                self.done = true;
                Some(Err(error.at(self.family, key)))
            }
        }
    }
}

/// Point reads within a range through one cursor. Reading the next record costs a step, and any other record a seek.
pub(super) struct Seeker<'a> {
    cursor: Cursor<'a>,
    family: Family,
}

impl Seeker<'_> {
    pub(super) fn get<T>(
        &mut self,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        if self.cursor.key().is_some_and(|at| at < key) {
            self.cursor.next();
        }
        if self.cursor.key() != Some(key) {
            self.cursor.seek(key);
        }
        match self.cursor.item() {
            Some((at, record)) if at == key => decode(record)
                .map(Some)
                .map_err(|error| error.at(self.family, key)),
            Some(_) => Ok(None),
            None => Ok(self.cursor.status().map(|()| None)?),
        }
    }
}
