//! A simulated disk that loses unsynced writes, fails on demand and keeps every batch so that it can be rolled back.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use crdt::testing::{MemoryStore, MemoryStoreError, MemoryView};
use crdt::{
    BlockHash, DatabaseId, Dot, Durability, Expiry, Key, KeyRange, LogEntry, Order, Projection,
    ReplicaState, RequestId, RequestRecord, Row, Staged, Stamp, Store, StoredBlock, VersionVector,
    View, WallTime, WriteSet,
};
use hoarder_proto::StoreId;
use kvdb_proto::internal::trash::TrashPurge;
use thiserror::Error;

use crate::ids::{BlockId, DatabaseKey};
use crate::trash::Trashes;

/// An injected or real error of the store.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DiskError {
    /// An error of the underlying store, not an injected one.
    #[error(transparent)]
    Memory(#[from] MemoryStoreError),
    /// A read failed.
    #[error("disk read error")]
    Read,
    /// A record does not match its checksum.
    #[error("corrupt record")]
    Damaged,
    /// No space is left; nothing was written.
    #[error("no space left on the disk")]
    Full,
    /// The sync failed; what was written may or may not be there after the next start.
    #[error("the sync failed")]
    Sync,
    /// The process ends in the middle of the commit.
    #[error("injected crash")]
    Ended,
}

/// What goes wrong next.
#[derive(Debug, Clone, Default)]
pub struct DiskFaults {
    /// The number of reads that succeed before `failing_reads` applies.
    pub good_reads: Cell<u32>,
    /// So many reads fail.
    pub failing_reads: Cell<u32>,
    /// The number of fsyncs that fail, including those of commits.
    pub failing_syncs: u32,
    /// Fsyncs report success and do nothing.
    pub lying: bool,
    /// Nothing can be written.
    pub full: bool,
    /// The process ends during the next commit, which is written but not synced.
    pub end_in_commit: bool,
    damaged_rows: BTreeSet<DatabaseKey>,
    damaged_blocks: BTreeSet<BlockId>,
}

/// One batch, as it was committed.
pub type Batch = Rc<[WriteSet]>;

/// The write sets that a deleted database had in one batch.
#[derive(Debug, Clone)]
struct DeletedSets {
    /// The batch's position in the history.
    at: usize,
    sets: Batch,
}

/// A database that was deleted.
#[derive(Debug, Clone)]
struct Deleted {
    database: DatabaseId,
    /// The number of batches before the deletion.
    at: usize,
    /// Its write sets in those batches.
    had: Vec<DeletedSets>,
}

/// A version of the store's id and opening count.
#[derive(Debug, Clone)]
struct StoreOpening {
    /// The number of batches before it.
    at: usize,
    store: StoreId,
    opening: u64,
}

/// The disk of one node.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    live: MemoryStore,
    databases: BTreeSet<DatabaseId>,
    /// Every batch of this disk since it was empty.
    history: Vec<Batch>,
    /// The number of batches that survive a power loss.
    synced: usize,
    /// The number of batches reported as synced, which is higher if the disk lies.
    said: usize,
    /// Databases that were deleted, in order.
    deleted: Vec<Deleted>,
    /// Oldest first.
    states: Vec<StoreOpening>,
    /// Only a standalone node has them.
    pub(crate) trashes: Option<Trashes>,
    /// What goes wrong.
    pub faults: DiskFaults,
}

impl SimDisk {
    /// Adds an empty database, unless it is there. On disk at once.
    pub fn create(&mut self, database: DatabaseId) {
        self.databases.insert(database);
        self.live.create(database);
    }

    /// The databases on it.
    #[must_use]
    pub fn databases(&self) -> &BTreeSet<DatabaseId> {
        &self.databases
    }

    /// Deletes a database, synced at once.
    pub fn drop_database(&mut self, database: DatabaseId) {
        if !self.databases.remove(&database) {
            return;
        }
        if let Some(trashes) = &mut self.trashes {
            trashes.drop_database(database);
        }
        let mut had = Vec::new();
        for (at, batch) in self.history.iter_mut().enumerate() {
            let (of_it, others): (Vec<WriteSet>, Vec<WriteSet>) = batch
                .iter()
                .cloned()
                .partition(|set| set.database == database);
            if !of_it.is_empty() {
                had.push(DeletedSets {
                    at,
                    sets: of_it.into(),
                });
                *batch = others.into();
            }
        }
        self.deleted.push(Deleted {
            database,
            at: self.history.len(),
            had,
        });
        let before = std::mem::take(&mut self.live);
        self.live = self.replayed();
        for database in &self.databases {
            let all = Bytes::new()..Bytes::from_static(&[u8::MAX]);
            let records = before.view(database).into_iter();
            let records = records.flat_map(|view| {
                view.mirror_records(all.clone())
                    .flatten()
                    .collect::<Vec<_>>()
            });
            let records: Vec<_> = records.map(|(key, record)| (key, Some(record))).collect();
            // The database was just created.
            let _ = self.live.write_mirror(database, &records);
        }
    }

    /// The store's id and opening count.
    #[must_use]
    pub fn state(&self) -> Option<(StoreId, u64)> {
        self.states.last().map(|state| (state.store, state.opening))
    }

    /// Writes them down, synced.
    pub fn set_state(&mut self, store: StoreId, opening: u64) {
        self.states.push(StoreOpening {
            at: self.history.len(),
            store,
            opening,
        });
    }

    /// Restores an image from before the last opening, if there is one. Returns the number of lost batches.
    pub fn restore_opening(&mut self, which: u64) -> usize {
        let last = self.states.last().map_or(0, |it| it.at).min(self.synced);
        if last == 0 {
            return 0;
        }
        let batches = usize::try_from(which % last as u64).unwrap_or(0);
        self.states.retain(|it| it.at <= batches);
        while self
            .deleted
            .last()
            .is_some_and(|deleted| deleted.at > batches)
        {
            let Some(Deleted { database, had, .. }) = self.deleted.pop() else {
                break;
            };
            self.databases.insert(database);
            for DeletedSets { at, sets } in had {
                if let Some(batch) = self.history.get_mut(at) {
                    *batch = batch.iter().chain(sets.iter()).cloned().collect();
                }
            }
        }
        self.cut(batches)
    }

    /// Every batch since the disk was empty.
    #[must_use]
    pub fn history(&self) -> &[Batch] {
        &self.history
    }

    /// The number of batches that survive a power loss.
    #[must_use]
    pub fn synced(&self) -> usize {
        self.synced
    }

    /// The number of batches reported as synced, which is higher if the disk lies.
    #[must_use]
    pub fn said_synced(&self) -> usize {
        self.said
    }

    /// The blocks of a database that survive a power failure.
    #[must_use]
    pub fn synced_vv(&self, database: &DatabaseId) -> VersionVector {
        let synced = self.history.get(..self.synced).unwrap_or_default();
        let sets = synced
            .iter()
            .flat_map(|batch| batch.iter())
            .filter(|set| set.database == *database);
        sets.flat_map(|set| set.vv.iter().map(|(replica, entry)| (*replica, entry.seq)))
            .collect()
    }

    /// The contents, without injected read errors.
    #[must_use]
    pub fn contents(&self) -> &MemoryStore {
        &self.live
    }

    /// Begins a background fsync, and returns the number of batches that it covers.
    #[must_use]
    pub fn begin_sync(&self) -> usize {
        self.history.len()
    }

    /// Ends a sync that was begun at a mark.
    ///
    /// # Errors
    /// When it failed.
    pub fn end_sync(&mut self, mark: usize) -> Result<(), DiskError> {
        if self.faults.failing_syncs > 0 {
            self.faults.failing_syncs -= 1;
            return Err(DiskError::Sync);
        }
        self.said = self.said.max(mark.min(self.history.len()));
        if !self.faults.lying {
            self.synced = self.synced.max(mark.min(self.history.len()));
        }
        Ok(())
    }

    /// Loses power. The oldest unsynced batches survive, up to this many per thousand.
    pub fn lose_power(&mut self, kept_thousandths: u64) -> usize {
        let unsynced = self.history.len() - self.synced.min(self.history.len());
        let kept = usize::try_from(unsynced as u64 * kept_thousandths / 1_000).unwrap_or(0);
        self.cut(self.synced + kept)
    }

    /// Keeps only the first batches, and returns the number of lost ones.
    pub fn cut(&mut self, batches: usize) -> usize {
        let lost = self.history.len().saturating_sub(batches);
        self.history.truncate(batches);
        if let Some(trashes) = &mut self.trashes {
            trashes.cut(self.history.len());
        }
        self.synced = self.history.len();
        self.said = self.synced;
        if lost > 0 {
            self.live = self.replayed();
        }
        lost
    }

    /// Makes all writes durable.
    pub fn settle(&mut self) {
        self.synced = self.history.len();
        self.said = self.synced;
        self.sync_trashes();
    }

    fn sync_trashes(&mut self) {
        if let Some(trashes) = &mut self.trashes {
            trashes.sync(self.history.len());
        }
    }

    /// Erases the entries that a purge covers, without a sync. `None` if the disk has no trash for the database.
    pub(crate) fn purge_trash(&mut self, database: DatabaseId, purge: &TrashPurge) -> Option<()> {
        self.databases.get(&database)?;
        let trashes = self.trashes.as_mut()?;
        trashes.purge(database, purge, self.history.len());
        Some(())
    }

    /// Everything is lost.
    pub fn wipe(&mut self) {
        *self = Self::default();
    }

    /// Corrupts a row until it is rewritten.
    pub fn damage_row(&mut self, database: DatabaseId, key: Key) {
        self.faults
            .damaged_rows
            .insert(DatabaseKey { database, key });
    }

    /// Corrupts a block.
    pub fn damage_block(&mut self, database: DatabaseId, dot: Dot) {
        self.faults.damaged_blocks.insert(BlockId { database, dot });
    }

    /// Whether any record is corrupt.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        !self.faults.damaged_rows.is_empty() || !self.faults.damaged_blocks.is_empty()
    }

    fn replayed(&self) -> MemoryStore {
        let mut store = MemoryStore::default();
        for database in &self.databases {
            store.create(*database);
        }
        for batch in &self.history {
            // It succeeded before, on the same databases.
            let _ = store.commit(batch, Durability::Sync);
        }
        store
    }

    /// A copy of the contents, for a snapshot.
    pub(crate) fn copy(&self) -> MemoryStore {
        self.live.clone()
    }

    fn read(&self) -> Result<(), DiskError> {
        match self.faults.failing_reads.get() {
            0 => Ok(()),
            _ if self.faults.good_reads.get() > 0 => {
                self.faults.good_reads.set(self.faults.good_reads.get() - 1);
                Ok(())
            }
            left => {
                self.faults.failing_reads.set(left - 1);
                Err(DiskError::Read)
            }
        }
    }
}

impl Store for SimDisk {
    type Error = DiskError;
    type View<'a> = SimView<'a>;

    fn view(&self, database: &DatabaseId) -> Result<SimView<'_>, DiskError> {
        Ok(SimView {
            inner: self.live.view(database)?,
            disk: self,
            database: *database,
        })
    }

    /// A loss of power or a restore loses these records, which the next pass must tolerate.
    fn write_mirror(
        &mut self,
        database: &DatabaseId,
        records: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), DiskError> {
        if self.faults.full {
            return Err(DiskError::Full);
        }
        Ok(self.live.write_mirror(database, records)?)
    }

    fn commit(&mut self, writes: &[WriteSet], durability: Durability) -> Result<(), DiskError> {
        if self.faults.full {
            return Err(DiskError::Full);
        }
        if !writes.is_empty() {
            match &mut self.trashes {
                Some(trashes) => {
                    trashes.commit(&mut self.live, writes, durability, self.history.len())?;
                }
                None => self.live.commit(writes, durability)?,
            }
            self.history.push(writes.into());
            if !self.faults.damaged_rows.is_empty() {
                for (set, row) in writes
                    .iter()
                    .flat_map(|set| set.rows.iter().map(move |row| (set, row)))
                {
                    self.faults
                        .damaged_rows
                        .remove(&DatabaseKey::new(set.database, row.key.clone()));
                }
            }
        }
        if std::mem::take(&mut self.faults.end_in_commit) {
            return Err(DiskError::Ended);
        }
        if durability == Durability::Sync {
            self.end_sync(self.history.len())?;
            if !self.faults.lying {
                self.sync_trashes();
            }
        }
        Ok(())
    }
}

/// Reads of one database.
#[derive(Debug, Clone, Copy)]
pub struct SimView<'a> {
    inner: MemoryView<'a>,
    disk: &'a SimDisk,
    database: DatabaseId,
}

impl SimView<'_> {
    fn row_read(&self, key: &Key) -> Result<(), DiskError> {
        self.disk.read()?;
        let damaged = &self.disk.faults.damaged_rows;
        if !damaged.is_empty() && damaged.contains(&DatabaseKey::new(self.database, key.clone())) {
            Err(DiskError::Damaged)
        } else {
            Ok(())
        }
    }

    /// The items, or an injected error of the first read.
    fn read_first<T>(
        &self,
        items: impl Iterator<Item = Result<T, MemoryStoreError>>,
    ) -> impl Iterator<Item = Result<T, DiskError>> {
        let failed = self.disk.read().err();
        let good = failed.is_none();
        failed.into_iter().map(Err).chain(
            items
                .map(|item| item.map_err(DiskError::from))
                .take_while(move |_| good),
        )
    }

    fn block_read(&self, dot: &Dot) -> Result<(), DiskError> {
        self.disk.read()?;
        let damaged = &self.disk.faults.damaged_blocks;
        if damaged.contains(&BlockId::new(self.database, *dot)) {
            Err(DiskError::Damaged)
        } else {
            Ok(())
        }
    }
}

impl View for SimView<'_> {
    type Error = DiskError;

    fn row(&self, key: &Key) -> Result<Row, DiskError> {
        self.row_read(key)?;
        Ok(self.inner.row(key)?)
    }

    fn value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, DiskError> {
        self.row_read(key)?;
        Ok(self.inner.value(key, dot)?)
    }

    fn scan(
        &self,
        range: KeyRange,
        order: Order,
        projection: Projection,
    ) -> impl Iterator<Item = Result<(Key, Row), DiskError>> {
        let mut ended = false;
        let rows = self.inner.scan(range, order, projection).map(|row| {
            let (key, row) = row?;
            self.row_read(&key)?;
            Ok((key, row))
        });
        // Ends after the first error, as the contract says.
        rows.take_while(move |row| !std::mem::replace(&mut ended, row.is_err()))
    }

    fn block_hash(&self, dot: &Dot) -> Result<Option<BlockHash>, DiskError> {
        self.block_read(dot)?;
        Ok(self.inner.block_hash(dot)?)
    }

    fn block(&self, dot: &Dot) -> Result<Option<StoredBlock>, DiskError> {
        self.block_read(dot)?;
        Ok(self.inner.block(dot)?)
    }

    fn log(&self, from: u64) -> impl Iterator<Item = Result<LogEntry, DiskError>> {
        self.read_first(self.inner.log(from))
    }

    fn expired(&self, until: WallTime) -> impl Iterator<Item = Result<(Expiry, Key), DiskError>> {
        self.read_first(self.inner.expired(until))
    }

    fn state(&self) -> Result<ReplicaState, DiskError> {
        self.disk.read()?;
        Ok(self.inner.state()?)
    }

    fn request(&self, request: &RequestId) -> Result<Option<RequestRecord>, DiskError> {
        self.disk.read()?;
        Ok(self.inner.request(request)?)
    }

    fn requests(
        &self,
        after: Option<RequestId>,
    ) -> impl Iterator<Item = Result<(RequestId, RequestRecord), DiskError>> {
        let failed = self.disk.read().err().map(Err);
        failed
            .into_iter()
            .chain(self.inner.requests(after).map(|item| Ok(item?)))
    }

    fn staged(&self) -> Result<Option<Staged>, DiskError> {
        self.disk.read()?;
        Ok(self.inner.staged()?)
    }

    fn staged_chunk(&self, index: u64) -> Result<Option<(Bytes, Bytes)>, DiskError> {
        self.disk.read()?;
        Ok(self.inner.staged_chunk(index)?)
    }

    fn mirror_records(
        &self,
        range: std::ops::Range<Bytes>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), DiskError>> {
        self.read_first(self.inner.mirror_records(range))
    }

    fn mirror_record(&self, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        self.disk.read()?;
        Ok(self.inner.mirror_record(key)?)
    }

    fn built_value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, DiskError> {
        Ok(self.inner.built_value(key, dot)?)
    }

    fn built(&self, key: &Key) -> Result<Row, DiskError> {
        self.row_read(key)?;
        Ok(self.inner.built(key)?)
    }

    fn oldest_requests(&self) -> impl Iterator<Item = Result<(Stamp, RequestId), DiskError>> {
        self.read_first(self.inner.oldest_requests())
    }
}
