//! Incoming snapshots: stages chunks in `staging`, builds merged rows under a new row number, then switches to it.
//!
//! The rows are sorted and not yet visible, so they are ingested as SST files. Out-of-line values sort differently and use
//! ordinary batches. A join adds them to the live values, and a replacement stores them under its row number. An unused row number stays in the catalogue until its rows are deleted, so startup can clean up after a
//! crash at any point.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use crdt::snapshot::Purpose;
use crdt::{Dot, Durability, Expiry, Key, LogEntry, Row, SnapshotWrite, View as _, WriteSet};
use kvdb_proto::format::catalog::local_record_key;
use kvdb_proto::format::layout::{self, Family, Malformed, Writer};
use kvdb_proto::limits::{BUILD_BATCH_BYTES, BUILD_FILE_BYTES};
use parking_lot::Mutex;
use rocksdb::{IngestExternalFileOptions, SstFileWriter, WriteBatch};

use super::catalog::{self, CopyNumbers, StoreId};
use super::commit::Assembly;
use super::error::{Locate as _, StoreError};
use super::options::row_files;
use super::rocks::Inner;
use super::shared_values::delete_all_retained;
use super::view::RocksView;
use kvdb_proto::internal::leftovers::LeftoverKind;

/// The extension of SST files that have not been ingested yet.
const BUILDING: &str = "building";
/// The most batches of rows that may queue for the writer thread.
const RECORDS_WAITING: usize = 4;

/// The rows being built for incoming snapshots, by database number, and the row numbers that are no longer in use.
#[derive(Default)]
pub(super) struct StagingArea {
    built: Mutex<BTreeMap<u32, Built>>,
    /// Row numbers whose rows are to be removed once they have no readers.
    garbage: Mutex<Vec<Arc<CopyNumbers>>>,
}

/// The rows of one database as they are built.
struct Built {
    numbers: CopyNumbers,
    files: Files,
    sealed: bool,
}

/// A row as it is stored.
struct EncodedRow {
    key: Vec<u8>,
    record: Vec<u8>,
}

/// Writes SST files of rows on a separate thread, because compressing the rows takes as long as merging them.
struct Files {
    records: Option<SyncSender<Vec<EncodedRow>>>,
    writer: Option<JoinHandle<Result<Vec<PathBuf>, StoreError>>>,
}

impl Files {
    /// Starts the writer thread. Its files go into `directory` and are named after the row number.
    fn begin(directory: &Path, rows: u32) -> Result<Self, StoreError> {
        let (records, received) = sync_channel(RECORDS_WAITING);
        let directory = directory.to_owned();
        let writer = std::thread::Builder::new().name("kvdb-build".to_owned());
        let writer = writer
            .spawn(move || write_files(&directory, rows, &received))
            .map_err(|error| StoreError::Thread(error.to_string()))?;
        Ok(Self {
            records: Some(records),
            writer: Some(writer),
        })
    }

    fn append(&mut self, records: Vec<EncodedRow>) -> Result<(), StoreError> {
        let sent = self
            .records
            .as_ref()
            .is_some_and(|sender| sender.send(records).is_ok());
        // The writer ends early only with an error.
        if sent {
            Ok(())
        } else {
            self.end().and(Err(NOTHING_BUILT))
        }
    }

    /// Waits for the writer thread to finish its files, and returns their paths.
    fn end(&mut self) -> Result<Vec<PathBuf>, StoreError> {
        drop(self.records.take());
        self.writer.take().map_or(Ok(Vec::new()), |writer| {
            writer
                .join()
                .unwrap_or_else(|_| Err(StoreError::Thread("it panicked".to_owned())))
        })
    }
}

fn write_files(
    directory: &Path,
    rows: u32,
    received: &Receiver<Vec<EncodedRow>>,
) -> Result<Vec<PathBuf>, StoreError> {
    let mut paths = Vec::new();
    let mut file: Option<SstFileWriter<'_>> = None;
    for EncodedRow { key, record } in received.iter().flatten() {
        let writer = match &mut file {
            Some(writer) => writer,
            None => {
                let path = directory.join(format!("{rows}-{}.{BUILDING}", paths.len()));
                // No file of an abandoned build can have this name, because row numbers are never reused.
                let writer = SstFileWriter::create(row_files());
                writer.open(&path)?;
                paths.push(path);
                file.insert(writer)
            }
        };
        writer.put(key, record)?;
        if writer.file_size() >= BUILD_FILE_BYTES {
            writer.finish()?;
            file = None;
        }
    }
    file.map_or(Ok(()), |mut writer| writer.finish())?;
    Ok(paths)
}

/// Moves SST files of rows into RocksDB.
fn ingest(inner: &Inner, directory: &Path, files: Vec<PathBuf>) -> Result<(), StoreError> {
    if files.is_empty() {
        return Ok(());
    }
    let rocks = inner.rocks();
    let rows = inner.family(Family::Rows);
    if super::files::has_hard_links(directory) {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        return Ok(rocks.ingest_external_file_cf_opts(rows, &options, files)?);
    }
    // One at a time, so that the copies need the space of only one file.
    for file in files {
        rocks.ingest_external_file_cf(rows, vec![&file])?;
        std::fs::remove_file(file).map_err(StoreError::directory)?;
    }
    Ok(())
}

impl StagingArea {
    /// Runs the snapshot steps of one write set. Steps that must be atomic with the commit are added to its batch, and the others are
    /// written at once. `switches` receives the numbers that apply once the batch is written.
    pub(super) fn run(
        &self,
        numbers: CopyNumbers,
        directory: &Path,
        set: &WriteSet,
        assembly: &mut Assembly<'_>,
        switches: &mut Vec<CopyNumbers>,
    ) -> Result<(), StoreError> {
        let inner = assembly.inner;
        let number = numbers.number;
        let mut apart = Apart {
            inner,
            live: numbers,
            batch: WriteBatch::default(),
        };
        for write in &set.snapshot {
            match write {
                SnapshotWrite::Discard => {
                    assembly.staging_discard(number)?;
                    self.forget(number, directory);
                }
                SnapshotWrite::Begin { head } => {
                    assembly.staging_discard(number)?;
                    assembly.staging_head(number, head);
                    self.forget(number, directory);
                }
                SnapshotWrite::Chunk { index, next, bytes } => {
                    assembly.staging_chunk(number, *index, next, bytes);
                    assembly.note_staged(number);
                }
                SnapshotWrite::Build => {
                    self.forget(number, directory);
                    let rows = catalog::take_row_number(inner)?;
                    let values = if is_replacement(inner, number)? {
                        rows
                    } else {
                        let leftover = numbers.leftover(LeftoverKind::Added, rows);
                        apart.batch.put_cf(
                            inner.family(Family::Catalog),
                            leftover.key(),
                            leftover.encode().bytes(),
                        );
                        numbers.values
                    };
                    let built = Built {
                        numbers: CopyNumbers {
                            number,
                            rows,
                            values,
                        },
                        files: Files::begin(directory, rows)?,
                        sealed: false,
                    };
                    self.built.lock().insert(number, built);
                }
                SnapshotWrite::Value { key, dot, value } => {
                    apart.put(self.numbers(number)?, key, dot, value)?;
                }
                SnapshotWrite::Copy { key, dot } => {
                    apart.copy(self.numbers(number)?, key, dot)?;
                }
                SnapshotWrite::Append(rows) => self.append(number, rows, &mut apart)?,
                SnapshotWrite::Seal => {
                    let mut built = self.built.lock();
                    let built = built.get_mut(&number).ok_or(NOTHING_BUILT)?;
                    ingest(inner, directory, built.files.end()?)?;
                    built.sealed = true;
                }
                SnapshotWrite::Patch(rows) => assembly.patch(rows, self.numbers(number)?),
                SnapshotWrite::Switch { revision } if set.switches_in_place() => {
                    assembly.log_switch(number, *revision);
                }
                SnapshotWrite::Replace { revision } if set.switches_in_place() => {
                    delete_all_retained(assembly, numbers)?;
                    assembly.pass_on_horizon(numbers, numbers, set);
                    assembly.clear_replica(number);
                    assembly.switch(numbers, numbers, *revision, Some(StoreId(rand::random())))?;
                }
                SnapshotWrite::Switch { revision } | SnapshotWrite::Replace { revision } => {
                    let new = self.numbers(number)?;
                    let replaces = matches!(write, SnapshotWrite::Replace { .. });
                    // The staged head has decided where the values went.
                    if replaces == (new.values == numbers.values) {
                        return Err(NOTHING_BUILT);
                    }
                    if replaces {
                        assembly.clear_replica(number);
                        assembly.pass_on_horizon(numbers, new, set);
                        assembly.leave(LeftoverKind::Trash, numbers, *revision);
                    } else {
                        assembly.leave(LeftoverKind::Replaced, numbers, *revision);
                    }
                    let store = replaces.then(|| StoreId(rand::random()));
                    assembly.switch(numbers, new, *revision, store)?;
                    switches.push(new);
                }
            }
        }
        apart.flush()
    }

    /// The numbers under which a database's new rows are being built.
    pub(super) fn building(&self, number: u32) -> Option<CopyNumbers> {
        self.built.lock().get(&number).map(|built| built.numbers)
    }

    fn numbers(&self, number: u32) -> Result<CopyNumbers, StoreError> {
        self.building(number).ok_or(NOTHING_BUILT)
    }

    /// As [`Self::building`], once the rows are sealed and therefore readable.
    pub(super) fn sealed(&self, number: u32) -> Option<CopyNumbers> {
        self.built
            .lock()
            .get(&number)
            .filter(|built| built.sealed)
            .map(|built| built.numbers)
    }

    fn append(
        &self,
        number: u32,
        rows: &[(Key, Row)],
        apart: &mut Apart<'_>,
    ) -> Result<(), StoreError> {
        let mut all = self.built.lock();
        let built = all.get_mut(&number).ok_or(NOTHING_BUILT)?;
        let mut key = Writer::with_capacity(1 << 7);
        let mut record = Writer::with_capacity(1 << 10);
        let mut records = Vec::with_capacity(rows.len());
        for (at, row) in rows {
            for expiry in row.siblings().iter().filter_map(|sibling| sibling.expiry) {
                apart.expires(built.numbers.rows, expiry, at)?;
            }
            for sibling in row
                .siblings()
                .iter()
                .filter(|sibling| layout::is_apart(sibling.len))
            {
                if let Some(value) = &sibling.value {
                    apart.put(built.numbers, at, &sibling.dot, value)?;
                }
            }
            key.row_key(built.numbers.rows, at);
            record.row(row);
            records.push(EncodedRow {
                key: key.bytes().to_vec(),
                record: record.bytes().to_vec(),
            });
        }
        built.files.append(records)
    }

    /// Discards the rows being built for the database with this number.
    pub(super) fn forget(&self, number: u32, directory: &Path) {
        let built = self.built.lock().remove(&number);
        if let Some(mut built) = built {
            // Ignore the result: a failed writer may have left files too, so they are removed by name.
            drop(built.files.end());
            remove_files(directory, &format!("{}-", built.numbers.rows));
            let unused = CopyNumbers::initial(built.numbers.rows);
            self.discard(Arc::new(CopyNumbers { number, ..unused }));
        }
    }

    /// As [`Self::forget`], if the built rows share their values with the live ones.
    pub(super) fn forget_join(&self, live: CopyNumbers, directory: &Path) {
        let built = self.building(live.number);
        if built.is_some_and(|it| it.values == live.values) {
            self.forget(live.number, directory);
        }
    }

    /// Discards the rows being built for all databases.
    pub(super) fn forget_all(&self, directory: &Path) {
        let numbers: Vec<u32> = self.built.lock().keys().copied().collect();
        for number in numbers {
            self.forget(number, directory);
        }
    }

    /// Queues the old rows for removal after a switch has been committed. They are removed once they have no readers.
    pub(super) fn switched(&self, old: Arc<CopyNumbers>) {
        self.built.lock().remove(&old.number);
        self.discard(old);
    }

    fn discard(&self, numbers: Arc<CopyNumbers>) {
        self.garbage.lock().push(numbers);
    }

    /// Queues for removal the rows that an earlier run was building or had replaced. Their database is unknown, so it is given as number 0.
    pub(super) fn recover(&self, inner: &Inner) -> Result<(), StoreError> {
        for rows in catalog::unused_rows(inner) {
            self.discard(Arc::new(CopyNumbers {
                number: 0,
                ..CopyNumbers::initial(rows?)
            }));
        }
        Ok(())
    }

    /// The discarded row numbers without readers. Every reader holds its `Arc`.
    pub(super) fn removable(&self) -> Vec<CopyNumbers> {
        let garbage = self.garbage.lock();
        let unread = garbage
            .iter()
            .filter(|numbers| Arc::strong_count(numbers) == 1);
        unread.map(|numbers| **numbers).collect()
    }

    /// Whether these rows are waiting for their removal.
    pub(super) fn is_discarded(&self, rows: u32) -> bool {
        self.garbage.lock().iter().any(|it| it.rows == rows)
    }

    pub(super) fn removed(&self, rows: u32) {
        self.garbage.lock().retain(|numbers| numbers.rows != rows);
    }

    /// Whether discarded rows remain, or rows are being built for the database with this number.
    pub(super) fn has_copies(&self, number: Option<u32>) -> bool {
        number.is_some_and(|number| self.built.lock().contains_key(&number))
            || !self.garbage.lock().is_empty()
    }
}

/// The key of the record that holds RocksDB's sequence number at a database's last staged chunk, or at the end of its last mirror. The
/// record outlives the staged data, whose bytes stay in the files until a purge erases them.
pub(super) fn last_chunk_key(number: u32) -> Vec<u8> {
    local_record_key(&format!("last-chunk-{number}"))
}

fn is_replacement(inner: &Inner, number: u32) -> Result<bool, StoreError> {
    let mut key = Writer::default();
    let key = key.staging_head_key(number).bytes();
    let head = inner.get(Family::Staging, key, layout::read_staging_head)?;
    Ok(head.is_some_and(|head| Purpose::unwrap(head).is_ok_and(|(it, _)| it.replaces())))
}

const NOTHING_BUILT: StoreError = StoreError::NothingBuilt;

/// Removes the SST files that were not ingested and whose names begin with `start`.
pub(super) fn remove_files(directory: &Path, start: &str) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let leftover = path
            .extension()
            .is_some_and(|extension| extension == BUILDING);
        if leftover && entry.file_name().to_string_lossy().starts_with(start) {
            // A failure only wastes space, and the next start tries again.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Writes the large values and expiry index entries of the rows being built, in batches of bounded size.
struct Apart<'a> {
    inner: &'a Inner,
    live: CopyNumbers,
    batch: WriteBatch,
}

impl Apart<'_> {
    /// Stores a value for the built rows, unless they share it with a live row. A join marks it in the same batch, so that an abandoned
    /// join can free it.
    fn put(
        &mut self,
        built: CopyNumbers,
        key: &Key,
        dot: &Dot,
        value: &[u8],
    ) -> Result<(), StoreError> {
        let mut at = Writer::with_capacity(1 << 7);
        let mut record = Writer::default();
        if built.values == self.live.values {
            let row = RocksView::live(self.inner, Arc::new(self.live)).row(key)?;
            if row.dots().any(|it| it == *dot) {
                return Ok(());
            }
            at.value_key(built.rows, key, dot);
            record
                .version()
                .u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
            self.batch.put_cf(
                self.inner.family(Family::Values),
                at.bytes(),
                record.bytes(),
            );
        }
        at.value_key(built.values, key, dot);
        self.add(Family::Values, &at, record.value(value))
    }

    /// Adds a built row to the expiry index.
    fn expires(&mut self, rows: u32, expiry: Expiry, key: &Key) -> Result<(), StoreError> {
        let mut at = Writer::with_capacity(1 << 7);
        let mut record = Writer::with_capacity(1);
        at.expiry_key(rows, expiry, key);
        self.add(Family::Expiries, &at, record.version())
    }

    fn add(&mut self, family: Family, key: &Writer, record: &Writer) -> Result<(), StoreError> {
        self.batch
            .put_cf(self.inner.family(family), key.bytes(), record.bytes());
        if self.batch.size_in_bytes() > BUILD_BATCH_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn copy(&mut self, built: CopyNumbers, key: &Key, dot: &Dot) -> Result<(), StoreError> {
        if built.values == self.live.values {
            return Ok(());
        }
        let mut at = Writer::with_capacity(1 << 7);
        at.value_key(self.live.values, key, dot);
        let value = self
            .inner
            .get(Family::Values, at.bytes(), layout::read_value)?;
        let value = value.ok_or_else(|| {
            Malformed("the value of a row is missing").at(Family::Values, at.bytes())
        })?;
        self.put(built, key, dot, &value)
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let batch = std::mem::take(&mut self.batch);
        // No sync is needed here: the final switch is synced, which covers all earlier writes.
        if batch.is_empty() {
            Ok(())
        } else {
            self.inner.write(batch, Durability::Buffered)
        }
    }
}

impl Assembly<'_> {
    fn staging_clear(&mut self, number: u32) {
        let range = layout::number_range(number);
        self.batch
            .delete_range_cf(self.inner.family(Family::Staging), &range.start, &range.end);
    }

    /// Discards the staged data. It is first recorded with `note_staged`, because a mirror's values stay in the files and a purge must
    /// erase them again.
    fn staging_discard(&mut self, number: u32) -> Result<(), StoreError> {
        let head = self.key.staging_head_key(number).bytes();
        if self.inner.get(Family::Staging, head, |_| Ok(()))?.is_some() {
            self.note_staged(number);
        }
        self.staging_clear(number);
        Ok(())
    }

    fn note_staged(&mut self, number: u32) {
        let sequence = self.inner.rocks().latest_sequence_number();
        self.record.version().put(&sequence.to_be_bytes());
        let catalog = self.inner.family(Family::Catalog);
        let key = last_chunk_key(number);
        self.batch.put_cf(catalog, key, self.record.bytes());
    }

    fn staging_head(&mut self, number: u32, head: &[u8]) {
        self.key.staging_head_key(number);
        self.record.staging_head(head);
        self.put(self.inner.family(Family::Staging));
    }

    fn staging_chunk(&mut self, number: u32, index: u64, next: &[u8], bytes: &[u8]) {
        self.key.staging_chunk_key(number, index);
        self.record.staging_chunk(next, bytes);
        self.put(self.inner.family(Family::Staging));
    }

    /// Deletes a database's blocks, log and replica state. Rows, staged data and request outcomes are kept.
    fn clear_replica(&mut self, number: u32) {
        let range = layout::number_range(number);
        for family in [Family::Blocks, Family::Log, Family::State] {
            self.batch
                .delete_range_cf(self.inner.family(family), &range.start, &range.end);
        }
    }

    fn switch(
        &mut self,
        old: CopyNumbers,
        new: CopyNumbers,
        revision: u64,
        store: Option<StoreId>,
    ) -> Result<(), StoreError> {
        self.staging_clear(new.number);
        self.log_switch(new.number, revision);
        catalog::switch_rows(self.inner, &mut self.batch, old, new, store)
    }

    fn log_switch(&mut self, number: u32, revision: u64) {
        self.key.log_key(number, revision);
        self.record.log(&LogEntry::switch(revision).dot, 0);
        self.put(self.inner.family(Family::Log));
    }
}
