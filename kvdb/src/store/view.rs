//! Reads of one database.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use crdt::Order::{Ascending, Descending};
use crdt::{
    Author, BlockHash, Dot, Expiry, Heads, Key, KeyRange, LogEntry, Meta, Order, Projection,
    ReplicaId, ReplicaState, RequestId, RequestRecord, Row, Staged, Stamp, StoredBlock, View,
    WallTime,
};
use kvdb_proto::engine::types::LogChunk;
use kvdb_proto::expiry::internal::{Gaps, IndexBound};
use kvdb_proto::format::layout::{self, Family, Malformed, StateRecord, Writer};
use kvdb_proto::internal::{PinnedGaps, omits_values, read_ages, restore_block, retained_prefix};

use super::catalog::CopyNumbers;
use super::corruption::Place;
use super::error::{Locate as _, StoreError};
use super::rocks::{Inner, NotCached, Snapshot};
use super::{mirror, row_gaps};

/// Large enough for most record keys, so that building a key allocates only once.
const KEY_CAPACITY: usize = 128;

/// Lends this thread's buffer for the key of a point lookup.
fn with_key_buffer<T>(read: impl FnOnce(&mut Writer) -> T) -> T {
    thread_local! {
        static BUFFER: std::cell::Cell<Option<Writer>> = const { std::cell::Cell::new(None) };
    }
    let mut buffer = BUFFER
        .take()
        .unwrap_or_else(|| Writer::with_capacity(KEY_CAPACITY));
    let result = read(&mut buffer);
    BUFFER.set(Some(buffer));
    result
}

/// Reads of one database: either live, where each read sees the commits made before it, or all from one snapshot.
pub struct RocksView<'a> {
    inner: &'a Inner,
    pub(super) numbers: Arc<CopyNumbers>,
    snapshot: Option<Snapshot<'a>>,
    /// The gaps of the expiry index. Only a view with a snapshot has them, because a later commit may fill a gap.
    gaps: Option<Arc<Gaps>>,
    row_gaps: Option<PinnedGaps>,
}

impl<'a> RocksView<'a> {
    pub(super) fn live(inner: &'a Inner, numbers: Arc<CopyNumbers>) -> Self {
        Self {
            inner,
            numbers,
            snapshot: None,
            gaps: None,
            row_gaps: None,
        }
    }

    pub(super) fn pinned(inner: &'a Inner, numbers: Arc<CopyNumbers>) -> Self {
        let (snapshot, gaps) = inner.expiry_gaps.pin(inner, numbers.rows);
        Self {
            inner,
            numbers,
            snapshot: Some(snapshot),
            gaps,
            row_gaps: None,
        }
    }

    /// A snapshot whose scans jump over deleted rows.
    pub(super) fn listing(inner: &'a Inner, numbers: Arc<CopyNumbers>) -> Self {
        // Held until the snapshot exists, so that no commit fills a gap in between.
        let all = inner.row_gaps.read();
        Self {
            row_gaps: Some(all.pin(numbers.rows)),
            ..Self::pinned(inner, numbers)
        }
    }

    fn note_corruption<T>(&self, read: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(error) = &read
            && error.is_corruption()
        {
            let place = Place::Copy(self.numbers.values);
            self.inner.corruption.record(place, error);
        }
        read
    }

    pub(super) fn row_gaps(&self) -> Option<&PinnedGaps> {
        self.row_gaps.as_ref()
    }

    /// As [`View::scan`], with the `limit` of [`Inner::scan_within`].
    pub(super) fn scan_rows(
        &self,
        range: KeyRange,
        order: Order,
        projection: Projection,
        limit: Option<u64>,
    ) -> impl Iterator<Item = Result<(Key, Row), StoreError>> {
        let read = move |range: KeyRange| {
            let bound = |bytes: &[u8]| [&self.numbers.rows.to_be_bytes(), bytes].concat();
            let part = bound(&range.start)..bound(&range.end);
            let decode = move |key: &[u8], record: &[u8]| {
                let key = layout::read_row_key(key)?;
                Ok((key, layout::read_row(record, projection)?))
            };
            self.inner.scan_within(
                self.snapshot.as_ref(),
                Family::Rows,
                part,
                order,
                limit,
                decode,
            )
        };
        let (mut plain, mut jumping) = match &self.row_gaps {
            None => (Some(read(range)), None),
            Some(gaps) => (
                None,
                Some(row_gaps::scan(self.inner, gaps, range, order, read)),
            ),
        };
        std::iter::from_fn(move || match &mut plain {
            Some(plain) => plain.next(),
            None => jumping.as_mut()?.next(),
        })
        .map(|it| self.note_corruption(it))
    }

    fn get<T>(
        &self,
        family: Family,
        key: impl FnOnce(&mut Writer),
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        with_key_buffer(|buffer| {
            key(buffer);
            let snapshot = self.snapshot.as_ref();
            self.note_corruption(self.inner.get_at(snapshot, family, buffer.bytes(), decode))
        })
    }

    /// The latest row, without disk I/O.
    pub(crate) fn cached_row(&self, key: &Key) -> Result<Row, NotCached> {
        let decode = |bytes: &[u8]| layout::read_row(bytes, Projection::Rows);
        let row = with_key_buffer(|buffer| {
            let key = buffer.row_key(self.numbers.rows, key).bytes();
            self.inner.get_cached(Family::Rows, key, decode)
        });
        Ok(row?.unwrap_or_default())
    }

    /// A value stored apart from its row, without disk I/O. May fail if it has been replaced.
    pub(crate) fn cached_value(&self, key: &Key, dot: &Dot) -> Result<Bytes, NotCached> {
        let mut buffer = Writer::with_capacity(KEY_CAPACITY);
        buffer.value_key(self.numbers.values, key, dot);
        self.inner
            .get_cached(Family::Values, buffer.bytes(), layout::read_value)?
            .ok_or(NotCached)
    }

    pub(super) fn records<T>(
        &self,
        family: Family,
        range: Range<Vec<u8>>,
        order: Order,
        decode: impl FnMut(&[u8], &[u8]) -> Result<T, Malformed>,
    ) -> impl Iterator<Item = Result<T, StoreError>> {
        self.inner
            .scan_at(self.snapshot.as_ref(), family, range, order, decode)
            .map(|it| self.note_corruption(it))
    }

    /// A range of the expiry index. Ends after the first error.
    fn expiries(
        &self,
        range: Range<IndexBound>,
        order: Order,
    ) -> impl Iterator<Item = Result<(Expiry, Key), StoreError>> {
        let mut parts = match &self.gaps {
            Some(gaps) => gaps.occupied(range),
            None => vec![range],
        };
        if order == Descending {
            parts.reverse();
        }
        let entries = parts.into_iter().flat_map(move |part| {
            let range = part.start.encode(self.numbers.rows)..part.end.encode(self.numbers.rows);
            self.records(Family::Expiries, range, order, layout::read_expiry)
        });
        let mut failed = false;
        entries.take_while(move |entry| !std::mem::replace(&mut failed, entry.is_err()))
    }

    /// The range between the index entries on both sides of a bound.
    pub(super) fn gap_around(&self, bound: IndexBound) -> Result<Range<IndexBound>, StoreError> {
        let nearest = |range, order| self.expiries(range, order).next().transpose();
        let previous = nearest(IndexBound::MIN..bound.clone(), Descending)?;
        let next = nearest(bound..IndexBound::MAX, Ascending)?;
        let start = previous.map_or(IndexBound::MIN, |(expiry, key)| {
            IndexBound::around(expiry, key).end
        });
        let end = next.map_or(IndexBound::MAX, |(expiry, key)| {
            IndexBound::around(expiry, key).start
        });
        Ok(start..end)
    }

    /// The log revision at which a retained block was merged. `None` if the block is not merged, or is at or below its writer's floor. A
    /// merged block that is missing above the floor is reported as corruption.
    pub(super) fn revision_of(&self, dot: &Dot) -> Result<Option<u64>, StoreError> {
        let key = |key: &mut Writer| _ = key.block_key(self.numbers.number, dot);
        let found = self.get(Family::Blocks, key, |bytes| {
            layout::read_block(bytes).map(|block| block.revision)
        })?;
        // Read the floor after the block. A commit that discards a block raises the floor in the same batch, so a concurrent truncation is
        // not mistaken for corruption.
        if found.is_none()
            && self.seq(&dot.replica)? >= dot.seq
            && self.floor(&dot.replica)? < dot.seq
        {
            return Err(self.missing(dot));
        }
        Ok(found)
    }

    fn missing(&self, dot: &Dot) -> StoreError {
        self.corrupt(dot, Malformed("a merged block is missing"))
    }

    fn corrupt(&self, dot: &Dot, fault: Malformed) -> StoreError {
        let mut key = Writer::with_capacity(KEY_CAPACITY);
        let key = key.block_key(self.numbers.number, dot);
        fault.at(Family::Blocks, key.bytes())
    }

    /// Reads a large value, even if only the history or the trash has it.
    pub(super) fn stored_value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, StoreError> {
        let write_key = |buffer: &mut Writer| _ = buffer.value_key(self.numbers.values, key, dot);
        self.get(Family::Values, write_key, layout::read_value)
    }

    /// Completes the stored bytes of a block with its large values. `None` if the block has been discarded since it was read.
    fn whole(&self, dot: &Dot, stored: Bytes) -> Result<Option<Bytes>, StoreError> {
        if !omits_values(&stored) {
            return Ok(Some(stored));
        }
        match restore_block(&stored, |key| self.stored_value(key, dot))? {
            Ok(block) => Ok(Some(block)),
            Err(_) if self.floor(&dot.replica)? >= dot.seq => Ok(None),
            Err(fault) => Err(self.corrupt(dot, fault)),
        }
    }

    /// A block as its record has it, which may omit large values.
    fn stored_block(&self, dot: &Dot) -> Result<Option<StoredBlock>, StoreError> {
        let key = |key: &mut Writer| _ = key.block_key(self.numbers.number, dot);
        self.get(Family::Blocks, key, |bytes| {
            layout::read_block(bytes).map(|block| block.to_stored())
        })
    }

    /// A writer's floor: the `seq` up to which its blocks have been discarded.
    pub(super) fn floor(&self, replica: &ReplicaId) -> Result<u64, StoreError> {
        let record = self.state_record(|key| _ = key.floor_key(self.numbers.number, replica))?;
        Ok(match record {
            Some(StateRecord::Floor(_, seq)) => seq,
            _ => 0,
        })
    }

    /// The database's metadata as of the last commit.
    pub(super) fn meta(&self) -> Result<Meta, StoreError> {
        let record = self.state_record(|key| _ = key.meta_key(self.numbers.number))?;
        Ok(match record {
            Some(StateRecord::Meta(meta)) => meta,
            _ => Meta::default(),
        })
    }

    fn state_record(
        &self,
        write_key: impl FnOnce(&mut Writer),
    ) -> Result<Option<StateRecord>, StoreError> {
        let mut key = Writer::with_capacity(KEY_CAPACITY);
        write_key(&mut key);
        let decode = |record: &[u8]| layout::read_state(key.bytes(), record);
        let snapshot = self.snapshot.as_ref();
        self.note_corruption((self.inner).get_at(snapshot, Family::State, key.bytes(), decode))
    }

    /// The number of requests whose outcomes are kept.
    pub(crate) fn requests(&self) -> Result<u64, StoreError> {
        Ok(self.meta()?.requests)
    }

    /// A writer's version vector entry; 0 if it has none.
    pub(crate) fn seq(&self, replica: &ReplicaId) -> Result<u64, StoreError> {
        let record = self.state_record(|key| _ = key.vv_key(self.numbers.number, replica))?;
        Ok(match record {
            Some(StateRecord::Vv(_, entry)) => entry.seq,
            _ => 0,
        })
    }

    /// The author that writes under a replica id; `None` if the id is not in the version vector.
    pub(super) fn author(&self, replica: &ReplicaId) -> Result<Option<Author>, StoreError> {
        let record = self.state_record(|key| _ = key.vv_key(self.numbers.number, replica))?;
        Ok(match record {
            Some(StateRecord::Vv(_, entry)) => Some(entry.author),
            _ => None,
        })
    }

    /// Reads blocks in log order from revision `from`, up to `max_bytes`, omitting those for which `skip` is true.
    pub(super) fn read_log(
        &self,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, StoreError> {
        let mut chunk = LogChunk {
            next: from,
            ..LogChunk::default()
        };
        let mut bytes = 0;
        let last = self.meta()?.revision;
        let log = self.log(from);
        // Open this cursor after the log's, so that in a live view it sees every block that the log lists.
        let mut blocks = self.inner.seeker(
            self.snapshot.as_ref(),
            Family::Blocks,
            layout::number_range(self.numbers.number),
        );
        let mut key = Writer::with_capacity(KEY_CAPACITY);
        for entry in log {
            let entry = entry?;
            let revision = entry.revision;
            let dot = entry.dot;
            self.check_gap(chunk.next, revision)?;
            if !skip(&dot) {
                if !chunk.blocks.is_empty() && bytes + entry.bytes as usize > max_bytes {
                    return Ok(chunk);
                }
                key.block_key(self.numbers.number, &dot);
                let stored = blocks.get(key.bytes(), |record| {
                    Ok(Bytes::copy_from_slice(layout::read_block(record)?.bytes))
                });
                let stored = self.note_corruption(stored)?;
                match stored.map_or(Ok(None), |it| self.whole(&dot, it))? {
                    // The block was discarded after the log was read.
                    None if self.floor(&dot.replica)? >= dot.seq => {}
                    None => return Err(self.missing(&dot)),
                    Some(block) => {
                        bytes += block.len();
                        chunk.blocks.push((revision, dot, block));
                    }
                }
            }
            chunk.next = revision + 1;
        }
        self.check_gap(chunk.next, last + 1)?;
        // Advance past discarded revisions, so that the next call does not look for them again.
        chunk.next = chunk.next.max(last + 1);
        chunk.end = true;
        Ok(chunk)
    }

    /// Checks a gap `from..to` in the log. Missing revisions are corruption unless they are at or below the log floor.
    fn check_gap(&self, from: u64, to: u64) -> Result<(), StoreError> {
        if from.max(1) < to && self.meta()?.log_floor + 1 < to {
            let mut key = Writer::with_capacity(KEY_CAPACITY);
            return Err(Malformed("an entry of the log is missing")
                .at(Family::Log, key.log_key(self.numbers.number, from).bytes()));
        }
        Ok(())
    }
}

impl View for RocksView<'_> {
    type Error = StoreError;

    fn row(&self, key: &Key) -> Result<Row, StoreError> {
        let write_key = |buffer: &mut Writer| _ = buffer.row_key(self.numbers.rows, key);
        let row = self.get(Family::Rows, write_key, |bytes| {
            layout::read_row(bytes, Projection::Rows)
        })?;
        Ok(row.unwrap_or_default())
    }

    fn rows_at(&self, keys: &[&Key]) -> Result<Vec<Row>, StoreError> {
        let mut buffer = Writer::with_capacity(KEY_CAPACITY);
        let mut all = BytesMut::with_capacity(
            keys.iter()
                .map(|key| size_of::<u32>() + key.as_bytes().len())
                .sum(),
        );
        let encode = |key: &&Key| {
            all.extend_from_slice(buffer.row_key(self.numbers.rows, key).bytes());
            all.split()
        };
        let keys: Vec<_> = keys.iter().map(encode).collect();
        let decode = |bytes: &[u8]| layout::read_row(bytes, Projection::Rows);
        let snapshot = self.snapshot.as_ref();
        let rows =
            self.note_corruption(self.inner.get_many(snapshot, Family::Rows, &keys, decode))?;
        Ok(rows.into_iter().map(Option::unwrap_or_default).collect())
    }

    fn is_corruption(error: &StoreError) -> bool {
        error.is_corruption()
    }

    fn value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, StoreError> {
        let retained = [&retained_prefix(self.numbers.values, dot), key.as_bytes()].concat();
        let snapshot = self.snapshot.as_ref();
        let found = (self.inner).get_at(snapshot, Family::Values, &retained, |_| Ok(()));
        match self.note_corruption(found)? {
            Some(()) => Ok(None),
            None => self.stored_value(key, dot),
        }
    }

    fn scan(
        &self,
        range: KeyRange,
        order: Order,
        projection: Projection,
    ) -> impl Iterator<Item = Result<(Key, Row), StoreError>> {
        self.scan_rows(range, order, projection, None)
    }

    fn expired(&self, until: WallTime) -> impl Iterator<Item = Result<(Expiry, Key), StoreError>> {
        let end = IndexBound::before(until.0.saturating_add(1), None);
        self.expiries(IndexBound::MIN..end, Ascending)
    }

    fn expiring_from(
        &self,
        time: WallTime,
        key: Option<Key>,
    ) -> impl Iterator<Item = Result<(Expiry, Key), StoreError>> {
        self.expiries(IndexBound::before(time.0, key)..IndexBound::MAX, Ascending)
    }

    fn block_hash(&self, dot: &Dot) -> Result<Option<BlockHash>, StoreError> {
        let key = |key: &mut Writer| _ = key.block_key(self.numbers.number, dot);
        self.get(Family::Blocks, key, |bytes| {
            layout::read_block(bytes).map(|block| block.hash)
        })
    }

    fn block(&self, dot: &Dot) -> Result<Option<StoredBlock>, StoreError> {
        let Some(stored) = self.stored_block(dot)? else {
            return Ok(None);
        };
        let whole = self.whole(dot, stored.bytes)?;
        Ok(whole.map(|bytes| StoredBlock { bytes, ..stored }))
    }

    fn log(&self, from: u64) -> impl Iterator<Item = Result<LogEntry, StoreError>> {
        // Start above the log floor, so that the cursor does not step through the tombstones of discarded entries.
        let (from, failed) = match self.meta() {
            Ok(meta) => (from.max(meta.log_floor.saturating_add(1)), None),
            Err(error) => (u64::MAX, Some(Err(error))),
        };
        let mut range = layout::number_range(self.numbers.number);
        range.start.extend_from_slice(&from.to_be_bytes());
        let entries = self.records(Family::Log, range, Ascending, layout::read_log);
        failed.into_iter().chain(entries)
    }

    fn state(&self) -> Result<ReplicaState, StoreError> {
        let range = layout::number_range(self.numbers.number);
        let mut state = ReplicaState::default();
        let mut heads = Vec::new();
        // One iterator sees one state, even in a live view.
        for record in self.records(Family::State, range, Ascending, layout::read_state) {
            match record? {
                StateRecord::Meta(meta) => state.meta = meta,
                StateRecord::Heads(packed) => heads.extend(packed),
                StateRecord::Head(dot, head) => heads.push((dot, head)),
                StateRecord::Vv(replica, entry) => {
                    state.vv.insert(replica, entry);
                }
                StateRecord::Floor(replica, seq) => state.floors.raise(replica, seq),
            }
        }
        state.heads = heads.into_iter().collect::<Heads>();
        Ok(state)
    }

    fn oldest_requests(&self) -> impl Iterator<Item = Result<(Stamp, RequestId), StoreError>> {
        self.requests_since(Stamp(0))
    }

    fn mirror_records(
        &self,
        range: Range<Bytes>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> {
        let key = |key: &[u8]| {
            with_key_buffer(|buffer| mirror::key(buffer, self.numbers.number, key).to_vec())
        };
        self.records(
            Family::Staging,
            key(&range.start)..key(&range.end),
            Ascending,
            mirror::read,
        )
    }

    fn mirror_record(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let key = |buffer: &mut Writer| _ = mirror::key(buffer, self.numbers.number, key);
        self.get(Family::Staging, key, layout::read_staging_head)
    }

    fn requests_since(
        &self,
        stamp: Stamp,
    ) -> impl Iterator<Item = Result<(Stamp, RequestId), StoreError>> {
        let mut range = layout::number_range(self.numbers.number);
        range.start.extend_from_slice(&stamp.0.to_be_bytes());
        let groups = self.records(Family::Ages, range, Ascending, read_ages);
        groups.flat_map(|group| match group {
            Ok(group) => group
                .iter()
                .map(|age| Ok((age.stamp, age.request)))
                .collect(),
            Err(error) => vec![Err(error)],
        })
    }

    fn request(&self, request: &RequestId) -> Result<Option<RequestRecord>, StoreError> {
        let key = |key: &mut Writer| _ = key.request_key(self.numbers.number, request);
        self.get(Family::Requests, key, layout::read_request)
    }

    fn requests(
        &self,
        after: Option<RequestId>,
    ) -> impl Iterator<Item = Result<(RequestId, RequestRecord), StoreError>> {
        let mut range = layout::number_range(self.numbers.number);
        if let Some(after) = after {
            range.start.extend_from_slice(&after.0);
            range.start.push(0);
        }
        self.records(Family::Requests, range, Ascending, |key, record| {
            Ok((
                layout::read_request_key(key)?,
                layout::read_request(record)?,
            ))
        })
    }

    fn staged(&self) -> Result<Option<Staged>, StoreError> {
        let number = self.numbers.number;
        let head = self.get(
            Family::Staging,
            |key| _ = key.staging_head_key(number),
            layout::read_staging_head,
        )?;
        let Some(head) = head else { return Ok(None) };
        let mut first = Writer::default();
        let range =
            first.staging_chunk_key(number, 0).bytes().to_vec()..layout::number_range(number).end;
        let decode = |key: &[u8], record: &[u8]| {
            let next = Bytes::copy_from_slice(layout::read_staging_chunk(record)?.0);
            Ok((layout::read_staging_chunk_key(key)?, next))
        };
        let mut last = self.records(Family::Staging, range, Descending, decode);
        let (index, next) = last.next().transpose()?.unzip();
        let chunks = index.map_or(0, |index| index + 1);
        Ok(Some(Staged { head, chunks, next }))
    }

    fn staged_chunk(&self, index: u64) -> Result<Option<(Bytes, Bytes)>, StoreError> {
        let key = |key: &mut Writer| _ = key.staging_chunk_key(self.numbers.number, index);
        self.get(Family::Staging, key, |record| {
            let (next, bytes) = layout::read_staging_chunk(record)?;
            Ok((Bytes::copy_from_slice(next), Bytes::copy_from_slice(bytes)))
        })
    }

    fn built_value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, StoreError> {
        let built = self.inner.staging_area().sealed(self.numbers.number);
        let built = built.ok_or(StoreError::NothingBuilt)?;
        let write_key = |buffer: &mut Writer| _ = buffer.value_key(built.values, key, dot);
        self.get(Family::Values, write_key, layout::read_value)
    }

    fn built(&self, key: &Key) -> Result<Row, StoreError> {
        let built = self
            .inner
            .staging_area()
            .sealed(self.numbers.number)
            .ok_or(StoreError::NothingBuilt)?;
        let row = self.get(
            Family::Rows,
            |buffer| _ = buffer.row_key(built.rows, key),
            |bytes| layout::read_row(bytes, Projection::Rows),
        )?;
        Ok(row.unwrap_or_default())
    }
}

impl std::fmt::Debug for RocksView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksView")
            .field("numbers", &self.numbers)
            .field("pinned", &self.snapshot.is_some())
            .finish_non_exhaustive()
    }
}
