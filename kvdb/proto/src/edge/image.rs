//! The image: the part of the old copy that a rebase saves. It consists of a header, the rows that may differ from the new copy's, and the
//! request records.

use std::collections::{BTreeSet, VecDeque};
use std::iter::Peekable;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{Manifests, keeps_expiry_of, key_hash, mirror, updates_id};
use crdt::limits::MAX_KEY_BYTES;
use crdt::snapshot::{Chunk, chunk_hash};
use crdt::{
    Block, Change, DatabaseId, Dot, Key, KeyRange, Op, Order, Prefix, Projection, ReplicaId,
    ReplicaState, RequestId, Row, Stamp, VersionVector, View, WallTime,
};

use super::in_place::{Planner, strays};
use super::rebase::RebaseError;
use super::records::{List, Records, Update, read_dot};
use super::rows::{ImageRow, is_same, with_values};
use super::unsent::{block, unsent_blocks};
use crate::access::edge::Scope;

/// The first byte of the keys in an image.
const HEADER: u8 = 0;
const ROW: u8 = 1;
const REQUEST: u8 = 2;
/// The key of the grant's add-only prefixes and the site's keys, which follow the header.
const ADD_ONLY: [u8; 2] = [HEADER, 1];
/// The key of [`Header::revision`] and [`Header::in_place`].
const SWITCH: [u8; 2] = [HEADER, 2];
/// The part of a snapshot that has the rows.
const ROWS_PART: u64 = 3;

type Found = Result<(Key, Row), RebaseError>;

/// The first record of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) database: DatabaseId,
    /// The grant when the rebase began.
    pub(super) scope: Scope,
    /// The public keys of the site.
    pub(super) site: BTreeSet<[u8; 32]>,
    /// The old copy's version vector.
    pub(super) merged: VersionVector,
    /// The writers whose unsent blocks may matter within the grant.
    pub(super) writers: BTreeSet<ReplicaId>,
    /// The writers outside the site.
    pub(super) others: BTreeSet<ReplicaId>,
    /// The writers of the site's other replicas.
    pub(super) mates: BTreeSet<ReplicaId>,
    /// Hashes of the keys changed by the site's unsent blocks that are still in history; `None` if the fleet lacks only the site's blocks.
    pub(super) own_keys: Option<BTreeSet<[u8; 8]>>,
    /// The old copy's revision, if the copy was evicted or omitted values.
    pub(super) revision: Option<u64>,
    /// Set for a rebase in place, which does not download the values that had expired by this time.
    pub(super) in_place: Option<WallTime>,
}

impl Header {
    /// Whether the copy is known to be still the old one, because its switch has failed.
    pub(super) fn is_unreplaced(&self, view: &impl View) -> Result<bool, RebaseError> {
        let Some(revision) = self.revision else {
            return Ok(false);
        };
        let next = view.log(revision + 1).next().transpose()?;
        Ok(view.state()?.meta.log_floor <= revision && next.is_none_or(|it| it.names_block()))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        // Release 0.4.0 stored the rebase's number in the position of `own_keys`, so any number decodes as `None`.
        writer.bytes(&self.database.0);
        match &self.own_keys {
            Some(keys) => writer.bytes(&keys.iter().flatten().copied().collect::<Vec<_>>()),
            None => writer.uint(0),
        };
        write_prefixes(writer.bytes(&self.scope.tag), self.scope.prefixes.iter());
        for (id, seq) in self.merged.iter() {
            let flags = u64::from(self.writers.contains(&id))
                | u64::from(self.others.contains(&id)) << 1
                | u64::from(self.mates.contains(&id)) << 2;
            writer.bytes(&id.0).uint(seq).uint(flags);
        }
        writer.into_bytes()
    }

    /// Also returns the number that release 0.4.0 gave the rebase.
    pub(super) fn decode(bytes: &Bytes) -> Result<(Self, u64), RebaseError> {
        let mut reader = Reader::new(bytes.clone());
        let database = DatabaseId(reader.bytes_of("a database")?);
        let mut own_keys = None;
        let mut number = 0;
        let mut ahead = Reader::new(bytes.slice(bytes.len() - reader.left()..));
        if ahead.uint("a number").is_ok() {
            number = reader.uint("a number")?;
        } else {
            let keys = reader.bytes("keys", reader.left())?;
            own_keys = Some(keys.as_chunks().0.iter().copied().collect());
        }
        let mut header = Self {
            database,
            scope: Scope {
                tag: reader.bytes_of("a tag")?,
                prefixes: read_prefixes(&mut reader)?,
                ..Scope::default()
            },
            site: BTreeSet::new(),
            merged: VersionVector::default(),
            writers: BTreeSet::new(),
            others: BTreeSet::new(),
            mates: BTreeSet::new(),
            own_keys,
            revision: None,
            in_place: None,
        };
        while reader.left() > 0 {
            let Dot { replica, seq } = read_dot(&mut reader)?;
            let flags = reader.uint("flags")?;
            header.merged.raise(replica, seq);
            header.writers.extend((flags & 1 > 0).then_some(replica));
            header.others.extend((flags & 2 > 0).then_some(replica));
            header.mates.extend((flags & 4 > 0).then_some(replica));
        }
        Ok((header, number))
    }
}

fn write_prefixes<'a>(writer: &mut Writer, prefixes: impl Iterator<Item = &'a Prefix>) {
    let prefixes: Vec<_> = prefixes.collect();
    writer.array(prefixes.len());
    for prefix in prefixes {
        writer.text(prefix.as_str());
    }
}

fn read_prefixes<T: FromIterator<Prefix>>(reader: &mut Reader) -> Result<T, RebaseError> {
    let count = reader.array("prefixes", reader.left())?;
    let read = |_| {
        let text = reader.text("a prefix", MAX_KEY_BYTES)?;
        Ok(Prefix::parse(str::from_utf8(&text)?)?)
    };
    (0..count).map(read).collect()
}

/// A request that an unsent block has applied.
pub(super) struct Record {
    /// `None` marks a record that lists no request, but the block's puts that keep the expiry of a value that the fleet has.
    pub(super) request: Option<RequestId>,
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    /// The record's keys within the grant, ascending. Empty if the block was compacted.
    pub(super) keys: Vec<Key>,
}

/// The rows of snapshot chunks.
fn chunk_rows(
    database: DatabaseId,
    mut chunks: impl Iterator<Item = Result<Bytes, RebaseError>>,
) -> impl Iterator<Item = Found> {
    let mut queue = VecDeque::<(Key, Row)>::new();
    let mut next = move || {
        // The last row may continue in the next chunk.
        while queue.len() < 2
            && let Some(bytes) = chunks.next().transpose()?
        {
            let mut reader = Reader::new(bytes.clone());
            reader.array_of("a chunk", 2)?;
            if reader.uint("a part")? != ROWS_PART {
                continue;
            }
            for (key, row) in
                Chunk::verify(&database, chunk_hash(&bytes), bytes)?.rows(&database)?
            {
                let none = VersionVector::default();
                match queue.back_mut().filter(|(last, _)| *last == key) {
                    Some((_, start)) => *start = Row::join(start, &none, &row, &none),
                    None => queue.push_back((key, row)),
                }
            }
        }
        Ok(queue.pop_front())
    };
    std::iter::from_fn(move || next().transpose())
}

fn live_rows(view: &impl View) -> impl Iterator<Item = Found> {
    let rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows);
    rows.map(|it| Ok(it?))
}

pub(super) fn row_suffix(key: &Key) -> Vec<u8> {
    [&[ROW], key.as_bytes()].concat()
}

impl Update<'_> {
    /// Saves a row in the image. Values that are not inline in the row are read from `view`.
    fn save_row(&mut self, key: &Key, row: &Row, view: &impl View) -> Result<(), RebaseError> {
        let row = ImageRow::of(with_values(key, row, view)?);
        self.put(List::Image, &row_suffix(key), row.encode())
    }

    /// Starts an image with the old rows that differ from the new ones, or that a manifest refers to.
    fn save_differences<V: View>(
        &mut self,
        mut old: impl Iterator<Item = Found>,
        mut new: impl Iterator<Item = Found>,
        view: &V,
        mut planner: Option<Planner<'_, V>>,
    ) -> Result<(), RebaseError> {
        self.clear(List::Patch, &[]);
        self.clear(List::Image, &[]);
        let mut next = [None, None];
        let mut all = Manifests::default();
        loop {
            for (next, rows) in next
                .iter_mut()
                .zip([&mut old as &mut dyn Iterator<Item = _>, &mut new])
            {
                if next.is_none() {
                    *next = rows.next().transpose()?;
                }
            }
            let Some(key) = next.iter().flatten().map(|(key, _)| key.clone()).min() else {
                return Ok(());
            };
            let [before, after] = next.each_mut().map(|slot| {
                slot.take_if(|(pending, _)| *pending == key)
                    .unwrap_or((key.clone(), Row::default()))
                    .1
            });
            if key.is_reserved() {
                all.read(&before, view)?;
                all.read(&after, view)?;
            }
            if key.is_reserved()
                || !is_same(&before, &after)
                || before.dots().any(|it| all.concerns(it))
            {
                match &mut planner {
                    Some(it) => it.save(self, &key, [&before, &after], false)?,
                    None => self.save_row(&key, &before, view)?,
                }
            }
        }
    }

    /// Converts the records of an image file of release 0.4.0, which has all rows. Returns the number of its rebase.
    ///
    /// # Errors
    /// The file or the view cannot be read, or the store cannot be written.
    pub fn import_image(
        &mut self,
        mut file: impl Iterator<Item = Result<Bytes, RebaseError>>,
        view: &impl View,
    ) -> Result<u64, RebaseError> {
        let (header, number) = Header::decode(&file.next().ok_or("the image is empty")??)?;
        let chunks = file
            .by_ref()
            .take_while(|chunk| !chunk.as_ref().is_ok_and(|it| **it == [0]));
        self.save_differences(
            chunk_rows(header.database, chunks.fuse()),
            live_rows(view),
            view,
            None,
        )?;
        for (index, request) in (0..).zip(file) {
            self.save_request(index, request?)?;
        }
        self.put(List::Image, &[HEADER], header.encode())?;
        Ok(number)
    }

    fn save_request(&mut self, index: u64, bytes: Bytes) -> Result<(), RebaseError> {
        self.put(
            List::Image,
            &[&[REQUEST], &index.to_be_bytes()[..]].concat(),
            bytes,
        )
    }
}

/// Starts the image of a copy that has staged a whole snapshot, while writes continue. Returns the revision of the view, which must
/// not change meanwhile. A rebase in place restores about `refill_bytes` of the omitted values.
///
/// # Errors
/// The view cannot be read, or the store cannot be written.
pub fn prepare_image(
    records: &dyn Records,
    database: DatabaseId,
    view: &impl View,
    refill_bytes: u64,
) -> Result<u64, RebaseError> {
    const DISCARDED: &str = "the download was discarded";
    let staged = view.staged()?.ok_or(DISCARDED)?;
    let mut update = Update::new(records, database);
    if let Some(mirror::Header { goal, merged, .. }) = mirror::Header::decode(&staged.head) {
        let merged = &merged;
        let mirror = mirror::Mirror { view, goal, merged };
        let current = view.state()?.merged();
        let mut planner = Planner::open(view, &current)?;
        if let Some(it) = &mut planner {
            it.refill_bytes = refill_bytes;
        }
        update.save_differences(
            live_rows(view),
            mirror.rows().map(|it| Ok(it?)),
            view,
            planner,
        )?;
    } else if staged.is_complete() {
        let chunk = |index| Ok(view.staged_chunk(index)?.ok_or("a chunk is missing")?.1);
        let rows = chunk_rows(database, (0..staged.chunks).map(chunk));
        update.save_differences(live_rows(view), rows, view, None)?;
    } else {
        return Err(DISCARDED.into());
    }
    update.flush()?;
    Ok(view.state()?.meta.revision)
}

/// The inputs for completing an image.
#[derive(Debug)]
pub struct ImagePlan {
    /// The database.
    pub database: DatabaseId,
    /// The grant.
    pub scope: Scope,
    /// The public keys of this replica and the others of its site.
    pub site: BTreeSet<[u8; 32]>,
    /// This replica's public key.
    pub me: [u8; 32],
    /// Blocks that the new copy will have.
    pub fleet: VersionVector,
}

impl ImagePlan {
    /// Completes what [`prepare_image`] has started at a revision. The copy must not change until it is replaced.
    ///
    /// # Errors
    /// The view cannot be read, or the store cannot be written.
    pub fn complete(
        &self,
        update: &mut Update<'_>,
        view: &impl View,
        revision: u64,
    ) -> Result<(), RebaseError> {
        const COMPACTED: &str = "the latest history was compacted";
        let state = view.state()?;
        let mut log = view.log(revision + 1);
        let mut keys = BTreeSet::new();
        for revision in revision + 1..=state.meta.revision {
            let entry = log.next().transpose()?.filter(|it| it.revision == revision);
            let block = block(view, &entry.ok_or(COMPACTED)?.dot)?.ok_or(COMPACTED)?;
            keys.extend(block.ops().iter().map(|it| it.key.clone()));
        }
        let merged = state.merged();
        let mut planner = Planner::open(view, &merged)?;
        for key in keys {
            let row = view.row(&key)?;
            match &mut planner {
                Some(it) => it.save(update, &key, [&row, &it.mirror.row(&key)?], true)?,
                None => update.save_row(&key, &row, view)?,
            }
        }
        if planner.is_some() || update.lacks_values()? {
            let mut switch = Writer::default();
            switch.uint(state.meta.revision);
            if let Some(it) = planner {
                switch.uint(it.horizon.0);
            }
            update.put(List::Image, &SWITCH, switch.into_bytes())?;
        }
        for (index, found) in (0..).zip(view.requests(None)) {
            let (request, record) = found?;
            let writer = state
                .vv
                .get(&record.dot.replica)
                .filter(|it| it.seq >= record.dot.seq);
            if writer.is_some_and(|it| self.site.contains(&it.author.public_key))
                && !self.fleet.covers(&record.dot)
                && let Some(bytes) = self.record(view, request, &record)?
            {
                update.save_request(index, bytes)?;
            }
        }
        let signed_by = |is_meant: &dyn Fn(&[u8; 32]) -> bool| {
            let found = state
                .vv
                .iter()
                .filter(|(_, entry)| is_meant(&entry.author.public_key));
            found.map(|(id, _)| *id).collect()
        };
        let header = Header {
            database: self.database,
            scope: self.scope.clone(),
            site: self.site.clone(),
            writers: self.writers(view, &state.merged())?,
            others: signed_by(&|it| !self.site.contains(it)),
            mates: signed_by(&|author| self.site.contains(author) && *author != self.me),
            own_keys: self.own_keys(view, &state)?,
            merged: state.merged(),
            revision: None,
            in_place: None,
        };
        let mut add_only = Writer::default();
        write_prefixes(&mut add_only, self.scope.add_only.prefixes());
        for key in &self.site {
            add_only.bytes(key);
        }
        update.put(List::Image, &ADD_ONLY, add_only.into_bytes())?;
        update.put(List::Image, &[HEADER], header.encode())
    }

    /// Computes `Header::own_keys`. Once its block is compacted, a delete or touch has no known author. It counts as the site's only if the
    /// fleet lacks no other node's blocks, so that writes lost in a restore never fail a wait for the site's writes.
    fn own_keys(
        &self,
        view: &impl View,
        state: &ReplicaState,
    ) -> Result<Option<BTreeSet<[u8; 8]>>, RebaseError> {
        let unsent = unsent_blocks(state, &self.fleet, &self.site);
        if unsent.dominates(&state.merged().beyond(&self.fleet)) {
            return Ok(None);
        }
        let is_add =
            |op: &Op| op.change != Change::Tombstone && self.scope.add_only.covers(&op.key);
        let mut keys = BTreeSet::new();
        for (replica, last) in unsent.iter() {
            for seq in self.fleet.get(&replica).max(state.floors.get(&replica)) + 1..=last {
                let block = block(view, &Dot { replica, seq })?;
                let ops = block.iter().flat_map(Block::ops);
                keys.extend(ops.filter(|it| !is_add(it)).map(|it| key_hash(&it.key)));
            }
        }
        Ok(Some(keys))
    }

    /// Computes `Header::writers`. After a restore, most writers that the fleet has lost belong to other sites, and manifests need not list
    /// them.
    fn writers(
        &self,
        view: &impl View,
        merged: &VersionVector,
    ) -> Result<BTreeSet<ReplicaId>, RebaseError> {
        let matters = |op: &Op| op.key.is_reserved() || self.scope.covers(&op.key);
        let mut writers = BTreeSet::new();
        for (replica, last) in merged.beyond(&self.fleet).iter() {
            for seq in self.fleet.get(&replica) + 1..=last {
                let block = block(view, &Dot { replica, seq })?;
                // A block without parents may be a reissue, which also implies that the keys it leaves out were deleted.
                if block.is_none_or(|block| {
                    block.parents().is_empty() || block.ops().iter().any(matters)
                }) {
                    writers.insert(replica);
                    break;
                }
            }
        }
        Ok(writers)
    }

    /// Encodes a [`Record`], unless the grant excludes all its keys.
    fn record(
        &self,
        view: &impl View,
        request: RequestId,
        record: &crdt::RequestRecord,
    ) -> Result<Option<Bytes>, RebaseError> {
        let dot = record.dot;
        let mut writer = Writer::default();
        let stored = block(view, &dot)?;
        let is_request = request != updates_id(dot);
        let op = |at: &u32| stored.as_ref()?.ops().get(usize::try_from(*at).ok()?);
        let ops = record.ops.iter().filter_map(op);
        let puts: Vec<_> = ops
            .clone()
            .filter(|it| it.change != Change::Tombstone)
            .map(|it| &it.key)
            .collect();
        writer
            .uint(is_request.into())
            .bytes(&self.scope.request(request, &puts).0);
        writer
            .bytes(&dot.replica.0)
            .uint(dot.seq)
            .uint(record.stamp.0);
        let (granted, excluded): (Vec<_>, Vec<_>) =
            ops.map(|it| &it.key).partition(|it| self.scope.covers(it));
        if granted.is_empty() && !excluded.is_empty() {
            return Ok(None);
        }
        for key in granted {
            if is_request
                || view.row(key)?.dots().any(|it| it == dot)
                    && keeps_expiry_of(key, dot, &self.fleet, |it| block(view, it))?
            {
                writer.bytes(key.as_bytes());
            }
        }
        Ok(Some(writer.into_bytes()))
    }
}

/// A stored record of an image.
struct ImageEntry {
    /// Its key, without the list and the database.
    suffix: Vec<u8>,
    value: Bytes,
}

/// Reads an image.
pub(super) struct Image<'a>(Peekable<super::records::RecordScan<'a>>);

impl<'a> Image<'a> {
    pub(super) fn open(
        records: &'a dyn Records,
        database: &DatabaseId,
    ) -> Result<(Header, Self), RebaseError> {
        let mut this = Self(records.scan(List::Image.key(database, &[])).peekable());
        let header = this
            .next(|it| it == [HEADER])?
            .ok_or("the image is incomplete")?;
        let mut header = Header::decode(&header.value)?.0;
        if let Some(prefixes) = this.next(|it| it == ADD_ONLY)? {
            let mut reader = Reader::new(prefixes.value);
            header.scope.add_only = read_prefixes(&mut reader)?;
            while reader.left() > 0 {
                header.site.insert(reader.bytes_of("a public key")?);
            }
        }
        if let Some(mut reader) = this
            .next(|it| it == SWITCH)?
            .map(|it| Reader::new(it.value))
        {
            header.revision = Some(reader.uint("a revision")?);
            if reader.left() > 0 {
                header.in_place = Some(WallTime(reader.uint("a time")?));
            }
        }
        Ok((header, this))
    }

    /// The next record, if `is_wanted` accepts the suffix of its key.
    fn next(
        &mut self,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<ImageEntry>, RebaseError> {
        let suffix = |key: &[u8]| {
            key.get(1 + size_of::<DatabaseId>()..)
                .unwrap_or_default()
                .to_vec()
        };
        let next = self.0.next_if(|record| {
            record
                .as_ref()
                .map_or(true, |(key, _)| is_wanted(&suffix(key)))
        });
        Ok(next.transpose()?.map(|(key, value)| ImageEntry {
            suffix: suffix(&key),
            value,
        }))
    }

    pub(super) fn next_row(
        &mut self,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<Option<(Key, ImageRow)>, RebaseError> {
        let key_of = |suffix: &[u8]| Some(Key::from_stored(suffix.strip_prefix(&[ROW])?));
        let wanted = |suffix: &[u8]| {
            key_of(suffix).is_some_and(|parsed| parsed.map_or(true, |it| is_wanted(&it)))
        };
        let Some((key, bytes)) = self
            .next(wanted)?
            .and_then(|entry| Some((key_of(&entry.suffix)?, entry.value)))
        else {
            return Ok(None);
        };
        Ok(Some((key?, ImageRow::decode(bytes)?)))
    }

    /// The remaining rows, in key order. For a rebase in place they include the view's strays: unsent values that were left in the live
    /// rows.
    pub(super) fn rows<V: View>(
        &mut self,
        header: &Header,
        view: &V,
    ) -> Result<impl Iterator<Item = Result<(Key, ImageRow), RebaseError>>, RebaseError> {
        let strays = header.in_place.map(|_| strays(view, None)).transpose()?;
        let mut strays = strays.into_iter().flatten().peekable();
        let mut next = move || {
            let limit = strays.peek().and_then(|stray| stray.as_ref().ok());
            if let Some(saved) = self.next_row(|key| limit.is_none_or(|it| *key <= it.key))? {
                strays.next_if(|stray| stray.as_ref().is_ok_and(|it| it.key == saved.0));
                return Ok(Some(saved));
            }
            let stray = strays.next().transpose()?;
            Ok(stray.map(|stray| (stray.key, ImageRow::of(stray.strays))))
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }

    /// The next request record. Call this only after reading the last row.
    pub(super) fn next_record(&mut self) -> Result<Option<Record>, RebaseError> {
        let Some(mut reader) = self.next(|_| true)?.map(|it| Reader::new(it.value)) else {
            return Ok(None);
        };
        let mut record = Record {
            request: (reader.uint("a flag")? > 0)
                .then_some(RequestId(reader.bytes_of("a request")?)),
            dot: Dot {
                replica: ReplicaId(reader.bytes_of("a writer")?),
                seq: reader.uint("a seq")?,
            },
            stamp: Stamp(reader.uint("a stamp")?),
            keys: Vec::new(),
        };
        while reader.left() > 0 {
            record
                .keys
                .push(Key::from_stored(&reader.bytes("a key", MAX_KEY_BYTES)?)?);
        }
        Ok(Some(record))
    }
}
