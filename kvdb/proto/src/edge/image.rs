//! Encodes what a rebase keeps on disk: the image of the old copy, and the excluded writes.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{keeps_expiry_of, updates_id};
use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crdt::snapshot::{Chunk, chunk_hash};
use crdt::{
    Change, DatabaseId, Dot, Expiry, Key, Prefix, ReplicaId, RequestId, Row, Sibling, Stamp,
    VersionVector, View,
};

use super::rebase::RebaseError;
use super::scope::Scope;
use super::unsent::block;

/// A write of an edge replica that its grant kept out of the fleet. `Debug` hides the value.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExcludedWrite {
    /// The key.
    pub key: Key,
    /// The value that was put or touched; `None` for a delete.
    pub value: Option<Bytes>,
    /// The value's expiry.
    pub expiry: Option<Expiry>,
}

impl std::fmt::Debug for ExcludedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ExcludedWrite({:?}, ..)", self.key)
    }
}

impl ExcludedWrite {
    pub(super) fn of(key: &Key, sibling: Option<&Sibling>) -> Self {
        Self {
            key: key.clone(),
            value: sibling.and_then(|it| it.value.clone()),
            expiry: sibling.and_then(|it| it.expiry),
        }
    }
}

/// An excluded write's stored form.
pub fn encode_excluded(write: &ExcludedWrite) -> Bytes {
    let mut writer = Writer::default();
    writer.bytes(write.key.as_bytes());
    match &write.value {
        Some(value) => writer.bytes(value),
        None => writer.null(),
    };
    writer.uint(write.expiry.map_or(0, Expiry::unix_ms));
    writer.into_bytes()
}

/// Reverses [`encode_excluded`].
///
/// # Errors
/// The bytes are malformed.
pub fn decode_excluded(bytes: Bytes) -> Result<ExcludedWrite, RebaseError> {
    let mut reader = Reader::new(bytes);
    Ok(ExcludedWrite {
        key: Key::from_stored(&reader.bytes("a key", MAX_KEY_BYTES)?)?,
        value: reader.bytes_or_null("a value", MAX_VALUE_BYTES)?,
        expiry: Expiry::at_unix_ms(reader.uint("an expiry")?),
    })
}

/// The first record of an image. Snapshot chunks with the rows follow, then a separator, and the requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub(super) database: DatabaseId,
    /// Names the file of this rebase's excluded writes.
    pub number: u64,
    /// The grant when the rebase began.
    pub(super) scope: Scope,
    /// The old copy's version vector.
    pub merged: VersionVector,
    /// The writers whose unsent blocks may matter within the grant.
    pub(super) writers: BTreeSet<ReplicaId>,
}

/// No chunk is this short.
const END_OF_ROWS: Bytes = Bytes::from_static(&[0]);

impl Header {
    fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer
            .bytes(&self.database.0)
            .uint(self.number)
            .bytes(&self.scope.tag);
        writer.array(self.scope.prefixes.len());
        for prefix in &self.scope.prefixes {
            writer.text(prefix.as_str());
        }
        for (id, seq) in self.merged.iter() {
            writer
                .bytes(&id.0)
                .uint(seq)
                .uint(self.writers.contains(&id).into());
        }
        writer.into_bytes()
    }

    /// Takes it from the records of an image.
    ///
    /// # Errors
    /// It is unreadable or malformed.
    pub fn read(
        mut records: impl Iterator<Item = Result<Bytes, RebaseError>>,
    ) -> Result<Self, RebaseError> {
        let mut reader = Reader::new(records.next().ok_or("the image is empty")??);
        let mut header = Self {
            database: DatabaseId(reader.bytes_of("a database")?),
            number: reader.uint("a number")?,
            scope: Scope {
                tag: reader.bytes_of("a tag")?,
                ..Scope::default()
            },
            merged: VersionVector::default(),
            writers: BTreeSet::new(),
        };
        for _ in 0..reader.array("prefixes", reader.left())? {
            let text = reader.text("a prefix", MAX_KEY_BYTES)?;
            header
                .scope
                .prefixes
                .insert(Prefix::parse(str::from_utf8(&text)?)?);
        }
        while reader.left() > 0 {
            let id = ReplicaId(reader.bytes_of("a writer")?);
            header.merged.raise(id, reader.uint("a seq")?);
            header
                .writers
                .extend((reader.uint("a flag")? > 0).then_some(id));
        }
        Ok(header)
    }
}

/// A request that an unsent block has applied.
pub(super) struct Record {
    /// `None` stands for the block's puts that keep the expiry of a value that the fleet has.
    pub(super) request: Option<RequestId>,
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    /// Those within the grant, ascending. Empty if the block is compacted.
    pub(super) keys: Vec<Key>,
}

/// What an image is made for.
#[derive(Debug)]
pub struct ImagePlan {
    /// The database.
    pub database: DatabaseId,
    /// See [`Header::number`].
    pub number: u64,
    /// The grant.
    pub scope: Scope,
    /// The public keys of this replica and the others of its site.
    pub site: BTreeSet<[u8; 32]>,
    /// Blocks that the new copy will have.
    pub fleet: VersionVector,
}

type Sink<'a> = &'a mut dyn FnMut(Bytes) -> Result<(), RebaseError>;

impl ImagePlan {
    /// Passes the records of an image to `write`.
    ///
    /// # Errors
    /// The view cannot be read, or `write` fails.
    pub fn write(&self, view: &impl View, write: Sink<'_>) -> Result<(), RebaseError> {
        let (state, mut next) = (view.state()?, Some(crdt::Cursor::Rows(None)));
        let merged = state.merged();
        let header = Header {
            database: self.database,
            number: self.number,
            scope: self.scope.clone(),
            writers: self.writers(view, &merged)?,
            merged,
        };
        write(header.encode())?;
        while let Some(at) = next {
            let piece = crdt::snapshot::read_piece(view, &state, &at, crdt::limits::CHUNK_BYTES)?;
            write(piece.bytes)?;
            next = piece.next;
        }
        write(END_OF_ROWS)?;
        for found in view.requests(None) {
            let (request, record) = found?;
            let writer = state
                .vv
                .get(&record.dot.replica)
                .filter(|it| it.seq >= record.dot.seq);
            if writer.is_some_and(|it| self.site.contains(&it.author.public_key))
                && !self.fleet.covers(&record.dot)
            {
                self.record(view, request, &record)?
                    .map_or(Ok(()), &mut *write)?;
            }
        }
        Ok(())
    }

    /// After a restore, most of the lost writers are other sites', which manifests need not list.
    fn writers(
        &self,
        view: &impl View,
        merged: &VersionVector,
    ) -> Result<BTreeSet<ReplicaId>, RebaseError> {
        let matters = |op: &crdt::Op| op.key.is_reserved() || self.scope.covers(&op.key);
        let mut writers = BTreeSet::new();
        for (replica, last) in merged.beyond(&self.fleet).iter() {
            for seq in self.fleet.get(&replica) + 1..=last {
                let block = block(view, &Dot { replica, seq })?;
                // A reissue also speaks for the keys that it leaves out.
                if block.is_none_or(|it| it.parents().is_empty() || it.ops().iter().any(matters)) {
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
        let (dot, mut writer) = (record.dot, Writer::default());
        let (stored, is_request) = (block(view, &dot)?, request != updates_id(dot));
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

/// Reads an image after its header.
#[derive(Debug)]
pub(super) struct Image<I> {
    database: DatabaseId,
    records: I,
    queue: VecDeque<(Key, Row)>,
    has_chunks: bool,
}

impl<I: Iterator<Item = Result<Bytes, RebaseError>>> Image<I> {
    pub(super) fn new(database: DatabaseId, records: I) -> Self {
        Self {
            database,
            records,
            queue: VecDeque::new(),
            has_chunks: true,
        }
    }

    pub(super) fn next_row(
        &mut self,
        is_wanted: fn(&Key) -> bool,
    ) -> Result<Option<(Key, Row)>, RebaseError> {
        // The last row may continue in the next chunk.
        while self.queue.len() < 2 && self.has_chunks {
            let bytes = self.records.next().ok_or("the image is incomplete")??;
            if bytes == END_OF_ROWS {
                self.has_chunks = false;
                break;
            }
            let chunk = Chunk::verify(&self.database, chunk_hash(&bytes), bytes)?;
            for (key, row) in chunk.rows(&self.database)? {
                let none = VersionVector::default();
                match self.queue.back_mut().filter(|(last, _)| *last == key) {
                    Some((_, start)) => *start = Row::join(start, &none, &row, &none),
                    None => self.queue.push_back((key, row)),
                }
            }
        }
        let is_wanted = self.queue.front().is_some_and(|it| is_wanted(&it.0));
        Ok(is_wanted.then(|| self.queue.pop_front()).flatten())
    }

    /// Call it after the last row.
    pub(super) fn next_record(&mut self) -> Result<Option<Record>, RebaseError> {
        let Some(mut reader) = self.records.next().transpose()?.map(Reader::new) else {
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
