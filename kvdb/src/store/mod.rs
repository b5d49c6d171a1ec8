//! The on-disk store: one RocksDB instance for many databases.
//!
//! [`layout`] defines the encoding, `directory` manages the non-RocksDB files, `rocks` wraps the instance, `catalog` lists its
//! databases, `commit` writes and `view` reads. No other module depends on RocksDB.
//!
//! These assumptions hold in RocksDB 11.8.1 but are not documented interfaces, so `librocksdb-sys` is pinned. Check them before
//! changing the pin.
//!
//! | Code | Assumption |
//! | --- | --- |
//! | `store/wal_padding.rs` | The WAL is opened without `O_APPEND`, and replay skips zeros |
//! | `store/wal_padding.rs` | The newest WAL is the live one, which `async_wal_precreate` would change |
//! | `format/wal.rs` | Record kinds 9, 10 and from 128 up hold no data, and no new manifest tag precedes the last sequence number |
//! | `store/rebuild/stand_in.rs` | A table of format version 5 ends in a footer of 53 bytes, and may have unused bytes before it |
//! | `store/files.rs`, `store/recovery.rs`, `store/error.rs`, `store/corruption.rs` | The wording of a debug property and of some errors |
//! | `format/checksums.rs` | The layout of blob files, and of tables with the default format, checksum and index |
//! | `store/recovery.rs` | After opening, new files get higher numbers than all files in the directory |

mod blobs;
mod catalog;
mod checkpoint;
mod commit;
mod conflicts;
mod corrupt_tables;
mod corruption;
mod departures;
mod directory;
pub(crate) mod edge_records;
mod erase;
mod error;
mod expiry_gaps;
mod export;
mod fault_log;
mod files;
mod leftovers;
mod lifecycle;
mod local_records;
mod migrate;
mod mirror;
mod moving;
mod options;
mod rebuild;
mod reclaim;
mod recovery;
mod removal;
mod rocks;
mod row_gaps;
mod salvage;
mod shared_values;
mod slot;
mod staging;
mod sweep;
mod sync_times;
pub(crate) mod trash;
mod usage;
mod verify;
mod view;
mod wal_padding;
mod watermark;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crdt::{
    Author, DatabaseId, DatabaseName, Dot, Durability, Key, Meta, ReplicaId, Store, View as _,
    WriteSet,
};
use parking_lot::{FairMutex, Mutex, RwLock};
use tokio::sync::watch;

pub use crate::compat::store_aliases::*;
pub use catalog::{DatabaseRecord, DatabaseState, StoreId};
pub(crate) use checkpoint::Checkpoint;
pub(crate) use corruption::CORRUPTION_FILE;
pub use directory::STORE_FORMAT;
pub use error::{Failure, FailureKind, RecordKey, StoreError, StoreOpenError};
pub use export::{ExportError, ExportView};
pub(crate) use files::check_file;
pub use kvdb_proto::format::layout::Family;
pub(crate) use moving::Copied;
pub use options::StoreOptions;
pub(crate) use options::allowed_files;
pub use reclaim::{DiskUse, Reclaim};
pub use rocks::NotCached;
#[doc(hidden)]
pub use salvage::RawRecord;
pub(crate) use salvage::SalvageError;
pub use salvage::{SavedSibling, Unreadable};
pub(crate) use slot::StoreSlot;
pub(crate) use usage::Usage;
pub use view::RocksView;

use kvdb_proto::engine::types::LogChunk;
use kvdb_proto::format::layout;
use kvdb_proto::histogram::Histogram;
use kvdb_proto::internal::trash::{lost_by_commit, skips_blocks};

use catalog::CopyNumbers;
use commit::Assembly;
use directory::Directory;
use rocks::Inner;

/// Databases on disk. Cloning is cheap; the files are closed with the last clone.
///
/// Any number of threads may read; the engine is the only one that commits.
#[derive(Debug, Clone)]
pub struct RocksStore(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    // Fields are dropped in declaration order, so RocksDB closes before `directory` releases the lock.
    inner: Inner,
    /// Readers hold the `Arc`, which keeps replaced rows from being removed.
    numbers: RwLock<BTreeMap<DatabaseId, Arc<CopyNumbers>>>,
    /// Held while database or row numbers are allocated, so that no number is issued twice.
    creating: Mutex<()>,
    /// Reusable buffers for keys and records. The lock is held throughout a commit, so taking it also excludes commits.
    /// It is fair, so that commits and a task that takes it for each of many batches cannot starve each other.
    buffers: FairMutex<[kvdb_proto::format::layout::Writer; 2]>,
    /// Held while files are rewritten.
    reclaiming: Mutex<()>,
    /// The latest measurement of the files.
    usage: Mutex<Option<usage::MeasuredUsage>>,
    /// Whether background compactions move values out of old blob files.
    collects_blobs: AtomicBool,
    /// Set at shutdown to cancel manual compactions.
    stopping: AtomicBool,
    /// Tells long-running readers to release the store, so that it can be reopened.
    recall: watch::Sender<()>,
    conflicts: conflicts::Conflicts,
    departures: departures::Departures,
    trash: trash::TrashState,
    id: StoreId,
    lost: Option<String>,
    /// The disk's reserve when the store was opened. File sizes are scaled to it.
    reserve: u64,
    directory: Arc<Directory>,
}

/// RocksDB's estimate of one database's bytes on disk. It excludes memtables and the large values in blob files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreStats {
    /// Rows with their short values.
    pub rows: u64,
    /// Blocks.
    pub blocks: u64,
    /// Everything else.
    pub other: u64,
}

impl RocksStore {
    /// The store's random id. It changes after a restore, or when the store is opened despite lost writes.
    pub fn id(&self) -> StoreId {
        self.0.id
    }

    /// Whether the directory contains a store. Changes nothing.
    ///
    /// # Errors
    /// The directory is unreadable, has a newer format or holds unrelated files.
    pub fn is_in(path: &Path) -> Result<bool, StoreOpenError> {
        directory::holds_store(path)
    }

    /// The store's directory.
    pub fn path(&self) -> &Path {
        self.0.directory.path()
    }

    /// The corruption, if the store was opened despite lost writes.
    pub fn accepted_loss(&self) -> Option<&str> {
        self.0.lost.as_deref()
    }

    /// Whether exactly this many clones of the store exist.
    pub(crate) fn is_held_by(&self, clones: usize) -> bool {
        Arc::strong_count(&self.0) == clones
    }

    /// Makes running listings and outgoing snapshots release the store. They end with an error.
    pub(crate) fn recall(&self) {
        self.0.recall.send_replace(());
    }

    /// Discards the rows being built for incoming snapshots. They cannot be installed once the store is reopened, and the disk may be full.
    pub(crate) fn stop_building(&self) {
        self.0.inner.staging_area().forget_all(self.path());
    }

    /// A receiver that is notified by each later call to `recall`.
    pub(crate) fn recalls(&self) -> watch::Receiver<()> {
        self.0.recall.subscribe()
    }

    /// The failure that made the store refuse writes, if any.
    pub fn poison(&self) -> Option<String> {
        self.failure().map(|failure| failure.cause)
    }

    /// As `poison`, with the kind of the failure.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.0.inner.poison().cloned()
    }

    /// As if a commit had failed.
    #[cfg(test)]
    pub(crate) fn fail_writes(&self, kind: FailureKind, cause: &str) {
        self.0.inner.poison_with(Failure {
            kind,
            cause: cause.to_owned(),
        });
    }

    /// Returns the database of this name, creating it if necessary: in generation 0, or in the one after the last dropped generation.
    ///
    /// # Errors
    /// When the store cannot read or write, or has no number left.
    ///
    /// # Durability
    /// A new database is on disk when this returns.
    pub fn open_database(&self, name: &DatabaseName) -> Result<DatabaseRecord, StoreError> {
        self.open_generation(name, 0)
    }

    /// As [`RocksStore::open_database`], but a new database gets at least the generation `at_least`.
    pub(crate) fn open_generation(
        &self,
        name: &DatabaseName,
        at_least: u64,
    ) -> Result<DatabaseRecord, StoreError> {
        let _creating = self.0.creating.lock();
        if let Some(record) = catalog::find(&self.0.inner, name)? {
            return Ok(record);
        }
        let record = catalog::create(&self.0.inner, name, self.0.id, at_least)?;
        self.0
            .numbers
            .write()
            .insert(record.id, Arc::new(CopyNumbers::initial(record.number)));
        Ok(record)
    }

    /// The age of the oldest write or sync in progress.
    pub(crate) fn busy_for(&self) -> Option<std::time::Duration> {
        self.0.inner.busy_for()
    }

    /// The durations of synced commits and log syncs.
    pub(crate) fn fsync_times(&self) -> Histogram {
        self.0.inner.fsync_times.all.clone()
    }

    /// The median duration of recent syncs; `None` if the store is idle.
    pub(crate) fn sync_time(&self) -> Option<std::time::Duration> {
        self.0.inner.fsync_times.median()
    }

    /// The number of databases.
    pub(crate) fn count(&self) -> usize {
        self.0.numbers.read().len()
    }

    /// Whether the database is in this store, open or closed.
    pub(crate) fn contains(&self, database: &DatabaseId) -> bool {
        self.0.numbers.read().contains_key(database)
    }

    /// As [`Self::contains`], but `None` instead of waiting for a snapshot's commit.
    pub(crate) fn try_contains(&self, database: &DatabaseId) -> Option<bool> {
        Some(self.0.numbers.try_read()?.contains_key(database))
    }

    /// Counts the replicas and row sets that were ever removed or replaced here. Never decreases.
    pub(crate) fn retired_numbers(&self) -> Result<u64, StoreError> {
        let _creating = self.0.creating.lock();
        let issued = catalog::issued_numbers(&self.0.inner)?;
        Ok(u64::from(issued).saturating_sub(self.count() as u64))
    }

    /// All databases in order of name.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn databases(&self) -> Result<Vec<DatabaseRecord>, StoreError> {
        catalog::all(&self.0.inner).collect()
    }

    /// Up to `limit` databases after a name, in order of name.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn databases_after(
        &self,
        after: Option<&DatabaseName>,
        limit: usize,
    ) -> Result<Vec<DatabaseRecord>, StoreError> {
        catalog::after(&self.0.inner, after).take(limit).collect()
    }

    /// Whether there is a database of this name.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn has_database(&self, name: &DatabaseName) -> Result<bool, StoreError> {
        catalog::find(&self.0.inner, name).map(|record| record.is_some())
    }

    /// A database's metadata at its last commit, or that of an empty database if there is none.
    ///
    /// # Errors
    /// When the database is not in this store, or the store cannot read.
    pub fn meta(&self, database: &DatabaseId) -> Result<Meta, StoreError> {
        self.view(database)?.meta()
    }

    /// Reads from one snapshot, which later commits do not change. It keeps old data on disk for as long as it lives.
    ///
    /// # Errors
    /// When the database is not in this store.
    pub fn snapshot(&self, database: &DatabaseId) -> Result<RocksView<'_>, StoreError> {
        // Hold the lock, so that the row number cannot be switched between reading it and taking the snapshot.
        let all = self.0.numbers.read();
        Ok(RocksView::pinned(
            &self.0.inner,
            self.readable(&all, database)?,
        ))
    }

    /// As [`Self::snapshot`], but scans jump over deleted rows. Verification and replication read every record instead.
    pub(crate) fn listing(&self, database: &DatabaseId) -> Result<RocksView<'_>, StoreError> {
        let all = self.0.numbers.read();
        let numbers = self.readable(&all, database)?;
        Ok(RocksView::listing(&self.0.inner, numbers))
    }

    /// Reads blocks in log order from revision `from`, omitting those for which `skip` is true. Returns up to `max_bytes`, but at least one
    /// block if there is any.
    ///
    /// # Errors
    /// When the database is not in this store, or the store cannot read.
    pub fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, StoreError> {
        // Use a snapshot: after a switch of the row number, a live view would look for the values of new blocks among the old rows.
        self.snapshot(database)?.read_log(from, max_bytes, skip)
    }

    /// The log revision at which a block was merged; `None` if it is not merged or has been discarded from the history.
    ///
    /// # Errors
    /// When the database is not in this store, the store cannot read, or the block is missing but was never discarded.
    pub fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, StoreError> {
        self.view(database)?.revision_of(dot)
    }

    /// The author that writes under a replica id; `None` if none of its blocks has been merged.
    ///
    /// # Errors
    /// When the database is not in this store, or the store cannot read.
    pub fn author(
        &self,
        database: &DatabaseId,
        replica: &ReplicaId,
    ) -> Result<Option<Author>, StoreError> {
        self.view(database)?.author(replica)
    }

    /// Approximate sizes on disk.
    ///
    /// # Errors
    /// When the database is not in this store.
    pub fn stats(&self, database: &DatabaseId) -> Result<StoreStats, StoreError> {
        let numbers = self.readable(&self.0.numbers.read(), database)?;
        let size = |family: Family| {
            let range = layout::number_range(removal::number_of(family, *numbers));
            self.0.inner.table_bytes(family, &range)
        };
        let other = [
            Family::Values,
            Family::State,
            Family::Log,
            Family::Requests,
            Family::Ages,
            Family::Expiries,
        ]
        .map(size)
        .iter()
        .sum();
        Ok(StoreStats {
            rows: size(Family::Rows),
            blocks: size(Family::Blocks),
            other,
        })
    }

    /// A live view, unless that would wait for a snapshot's commit.
    pub(crate) fn try_view(&self, database: &DatabaseId) -> Option<RocksView<'_>> {
        let numbers = numbers_of(&*self.0.numbers.try_read()?, database).ok()?;
        Some(RocksView::live(&self.0.inner, numbers))
    }

    /// A database's numbers for reading. Falls back on a copy that has moved away, since a reader may have chosen this store just before
    /// the move.
    fn readable(
        &self,
        all: &BTreeMap<DatabaseId, Arc<CopyNumbers>>,
        database: &DatabaseId,
    ) -> Result<Arc<CopyNumbers>, StoreError> {
        numbers_of(all, database).or_else(|error| self.0.departures.retired(database).ok_or(error))
    }

    fn numbers(&self, database: &DatabaseId) -> Result<Arc<CopyNumbers>, StoreError> {
        numbers_of(&self.0.numbers.read(), database)
    }
}

fn numbers_of(
    all: &BTreeMap<DatabaseId, Arc<CopyNumbers>>,
    database: &DatabaseId,
) -> Result<Arc<CopyNumbers>, StoreError> {
    match all.get(database) {
        Some(numbers) if numbers.number == 0 => Err(StoreError::DamagedEntry(*database)),
        Some(numbers) => Ok(Arc::clone(numbers)),
        None => Err(StoreError::UnknownDatabase(*database)),
    }
}

impl Store for RocksStore {
    type Error = StoreError;
    type View<'a> = RocksView<'a>;

    /// Live reads, without a snapshot: each sees all commits made before it.
    fn view(&self, database: &DatabaseId) -> Result<RocksView<'_>, StoreError> {
        let numbers = self.readable(&self.0.numbers.read(), database)?;
        Ok(RocksView::live(&self.0.inner, numbers))
    }

    fn commit(&mut self, writes: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        if writes.is_empty() {
            return match durability {
                Durability::Buffered => Ok(()),
                Durability::Sync => self.0.inner.sync(),
            };
        }
        // Snapshot steps may allocate a row number, and the lock keeps it from being issued twice.
        let building = writes.iter().any(|set| !set.snapshot.is_empty());
        let _creating = building.then(|| self.0.creating.lock());
        let numbers = writes
            .iter()
            .map(|set| self.numbers(&set.database))
            .collect::<Result<smallvec::SmallVec<_, 2>, _>>()?;
        let inner = &self.0.inner;
        let mut buffers = self.0.buffers.lock();
        let mut assembly = Assembly::new(inner, writes, &mut buffers);
        let mut switches = Vec::new();
        let mut releases = shared_values::Releases::default();
        let mut linked = trash::LinkedChanges::default();
        for (set, numbers) in writes.iter().zip(&numbers) {
            if !set.snapshot.is_empty() {
                let done = inner.staging_area().run(
                    **numbers,
                    self.path(),
                    set,
                    &mut assembly,
                    &mut switches,
                );
                // Discard the partly built rows: the snapshot cannot continue with them, and they may be what filled the disk.
                done.inspect_err(|_| inner.staging_area().forget(numbers.number, self.path()))?;
            }
            if set.blocks.is_empty() && set.snapshot.is_empty() && !set.rows.is_empty() {
                // A join learns of changed rows only from the log, and its rows may name a value that this commit deletes.
                inner.staging_area().forget_join(**numbers, self.path());
            }
            let next = switches.iter().find(|new| new.number == numbers.number);
            let numbers = *next.unwrap_or(numbers);
            assembly.set(set, numbers)?;
            releases.add(set, numbers);
            if self.has_trash() {
                let stored = |key: &Key| RocksView::live(inner, Arc::new(numbers)).row(key);
                let now = crate::clock::wall_time();
                let mut lost = lost_by_commit(set, now, stored)?;
                linked.add(self, set, &mut lost, now)?;
                let mut has_gap = skips_blocks(set);
                if !lost.is_empty() && self.0.trash.is_recording() {
                    self.0.trash.note_growth();
                    let count = lost.len();
                    self.0.trash.protections.filter(&set.database, &mut lost);
                    has_gap |= lost.len() < count;
                    releases.add_lost(lost, numbers);
                } else {
                    has_gap |= !lost.is_empty();
                }
                if has_gap {
                    trash::gap::extend(inner, &mut assembly.batch, numbers.number, now);
                }
            }
            inner.expiry_gaps.before_write(set, numbers.rows);
            row_gaps::before_write(inner, set, numbers.rows);
        }
        releases.write(&mut assembly)?;
        linked.write(inner, &mut assembly.batch);
        self.0.departures.record(writes, &assembly.batch);
        let write = || {
            let write = || inner.write(assembly.batch, durability);
            self.0.conflicts.commit(inner, writes, &numbers, write)
        };
        if switches.is_empty() {
            write()?;
            row_gaps::after_write(inner, writes, &numbers);
            for (set, numbers) in writes.iter().zip(&numbers) {
                inner.expiry_gaps.after_write(inner, set, numbers);
            }
        } else {
            // Hold the lock across the write, so that a new reader sees either the old state or the new one.
            let mut current = self.0.numbers.write();
            write()?;
            for (set, old) in writes.iter().zip(numbers) {
                if let Some(at) = switches.iter().position(|new| new.number == old.number) {
                    current.insert(set.database, Arc::new(switches.swap_remove(at)));
                    inner.staging_area().switched(old);
                }
            }
        }
        Ok(())
    }

    fn write_mirror(
        &mut self,
        database: &DatabaseId,
        records: &[(bytes::Bytes, Option<bytes::Bytes>)],
    ) -> Result<(), StoreError> {
        self.write_records(database, records)
    }

    fn goes_on(&self) -> bool {
        self.failure().is_none()
    }
}

#[cfg(test)]
mod tests;
