//! The on-disk encoding of the keys and records of each column family. Does not depend on RocksDB.
//!
//! Integers are big-endian, and every record begins with [`RECORD_VERSION`]. The keys of all families but `catalog` begin with a database's
//! number (its row number in `rows` and `expiries`, and its value number in `values`), so that a database is one key range in each family.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use crdt::{
    Author, Block, BlockHash, Check, Digest, Dot, Expiry, Head, Key, LogEntry, Meta, Projection,
    ReplicaId, RequestId, RequestRecord, Row, Sibling, Stamp, StoredBlock, VvEntry,
};

use crate::limits::MAX_INLINE_VALUE_BYTES;

/// The first byte of every record.
pub const RECORD_VERSION: u8 = 1;

/// Replaces the metadata of a copy that has lost records, so that no node serves or replicates it.
pub const INCOMPLETE_COPY: &[u8] = &[0];

/// The column families.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// The store's own record, the next number, and name → database.
    Catalog,
    /// Row number ‖ key → row.
    Rows,
    /// Value number ‖ key length ‖ key ‖ dot → value too large for its row.
    Values,
    /// Number ‖ dot → block.
    Blocks,
    /// Number ‖ tag → version vector, heads, floors, metadata.
    State,
    /// Number ‖ revision → dot, length.
    Log,
    /// Number ‖ request id → dot, ops, stamp.
    Requests,
    /// Number ‖ tag → a snapshot being received: its head, its chunks.
    Staging,
    /// Number ‖ stamp ‖ request id: the index of requests by age.
    Ages,
    /// Row number ‖ expiry ‖ key: the index of siblings by expiry.
    Expiries,
}

impl Family {
    /// All column families.
    pub const ALL: [Self; 10] = [
        Self::Catalog,
        Self::Rows,
        Self::Values,
        Self::Blocks,
        Self::State,
        Self::Log,
        Self::Requests,
        Self::Staging,
        Self::Ages,
        Self::Expiries,
    ];

    /// Whether the family's keys begin with a database's row number instead of its number. The row number changes when the rows are
    /// rebuilt. `Values` keeps an earlier row number, unless the copy is replaced.
    pub fn is_of_rows(self) -> bool {
        matches!(self, Self::Rows | Self::Values | Self::Expiries)
    }

    /// The family's name in RocksDB.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Catalog => "catalog",
            Self::Rows => "rows",
            Self::Values => "values",
            Self::Blocks => "blocks",
            Self::State => "state",
            Self::Log => "log",
            Self::Requests => "requests",
            Self::Staging => "staging",
            Self::Ages => "ages",
            Self::Expiries => "expiries",
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Why a record cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

const SHORT: Malformed = Malformed("it is too short");

/// Decodes a key or record sequentially.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Starts after the version byte.
    pub fn record(bytes: &'a [u8]) -> Result<Self, Malformed> {
        match bytes.split_first() {
            Some((&RECORD_VERSION, rest)) => Ok(Self(rest)),
            Some(_) => Err(Malformed("its version is not known")),
            None => Err(SHORT),
        }
    }

    pub fn key(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(SHORT)?;
        self.0 = rest;
        Ok(*head)
    }

    pub fn slice(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(SHORT)?;
        self.0 = rest;
        Ok(head)
    }

    pub fn u8(&mut self) -> Result<u8, Malformed> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_be_bytes)
    }

    fn u128(&mut self) -> Result<u128, Malformed> {
        self.array().map(u128::from_be_bytes)
    }

    fn dot(&mut self) -> Result<Dot, Malformed> {
        Ok(Dot {
            replica: ReplicaId(self.array()?),
            seq: self.u64()?,
        })
    }

    fn head(&mut self) -> Result<Head, Malformed> {
        Ok(Head {
            hash: BlockHash(self.array()?),
            stamp: Stamp(self.u64()?),
        })
    }

    pub fn rest(self) -> &'a [u8] {
        self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn end(self) -> Result<(), Malformed> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Malformed("it is too long"))
        }
    }
}

/// Encodes keys and records into a reusable buffer.
#[derive(Debug, Default)]
pub struct Writer(Vec<u8>);

impl Writer {
    pub fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn start(&mut self, number: u32) -> &mut Self {
        self.0.clear();
        self.put(&number.to_be_bytes())
    }

    pub fn version(&mut self) -> &mut Self {
        self.0.clear();
        self.put(&[RECORD_VERSION])
    }

    pub fn put(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn u32(&mut self, int: u32) -> &mut Self {
        self.put(&int.to_be_bytes())
    }

    pub fn u64(&mut self, int: u64) -> &mut Self {
        self.put(&int.to_be_bytes())
    }

    fn dot(&mut self, dot: &Dot) -> &mut Self {
        self.put(&dot.replica.0).u64(dot.seq)
    }

    fn head(&mut self, head: &Head) -> &mut Self {
        self.put(&head.hash.0).u64(head.stamp.0)
    }
}

/// The range of one database in a family.
pub fn number_range(number: u32) -> Range<Vec<u8>> {
    // `u32::MAX` is never assigned, so the end of the range does not overflow.
    number.to_be_bytes().to_vec()..number.saturating_add(1).to_be_bytes().to_vec()
}

// Rows.

const INLINE: u8 = 0;
const APART: u8 = 1;
/// Precedes the generation of a touched sibling, from format version 2.
const TOUCHED: u8 = 0x80;

/// Whether a value of this length is stored in a separate record instead of inline in its row.
pub fn is_apart(len: u32) -> bool {
    usize::try_from(len).map_or(true, |len| len > MAX_INLINE_VALUE_BYTES)
}

impl Writer {
    pub fn row_key(&mut self, rows: u32, key: &Key) -> &mut Self {
        self.start(rows).put(key.as_bytes())
    }

    /// Encodes a row with its inline values. Large values have separate records.
    pub fn row(&mut self, row: &Row) -> &mut Self {
        self.version();
        for sibling in row.siblings() {
            let value = sibling.value.as_ref().filter(|_| !is_apart(sibling.len));
            // A missing inline value means that the row was read without values. Writing it would lose data.
            assert!(
                value.is_some() || is_apart(sibling.len),
                "a row without its values was written"
            );
            let place = if value.is_some() { INLINE } else { APART };
            match row.generation(&sibling.dot) {
                0 => self.put(&[place]),
                generation => self.put(&[TOUCHED]).u64(generation).put(&[place]),
            };
            self.dot(&sibling.dot)
                .u64(sibling.stamp.0)
                .u64(sibling.expiry.map_or(0, Expiry::unix_ms))
                .u32(sibling.len)
                .put(&sibling.check.0.to_be_bytes())
                .put(value.map_or(&[], |value| value));
        }
        self
    }

    pub fn value_key(&mut self, rows: u32, key: &Key, dot: &Dot) -> &mut Self {
        // A key has at most 1,024 bytes.
        let len = u16::try_from(key.as_bytes().len()).unwrap_or(u16::MAX);
        self.start(rows)
            .put(&len.to_be_bytes())
            .put(key.as_bytes())
            .dot(dot)
    }

    pub fn value(&mut self, value: &[u8]) -> &mut Self {
        self.version().put(value)
    }
}

pub fn read_row_key(bytes: &[u8]) -> Result<Key, Malformed> {
    let mut reader = Reader::key(bytes);
    reader.u32()?;
    Key::from_stored(reader.rest()).map_err(|_| Malformed("its key is not in normal form"))
}

pub fn read_row(bytes: &[u8], projection: Projection) -> Result<Row, Malformed> {
    let mut reader = Reader::record(bytes)?;
    let mut siblings = smallvec::SmallVec::new();
    let mut generations = Vec::new();
    while !reader.is_empty() {
        let (generation, place) = match reader.u8()? {
            TOUCHED => (Some(reader.u64()?), reader.u8()?),
            place => (None, place),
        };
        let sibling = read_sibling(&mut reader, place, projection)?;
        generations.extend(generation.map(|generation| (sibling.dot, generation)));
        siblings.push(sibling);
    }
    if siblings.is_empty() {
        Err(Malformed("the row is empty"))
    } else {
        Ok(Row::from_siblings(siblings).with_generations(generations))
    }
}

fn read_sibling(
    reader: &mut Reader<'_>,
    place: u8,
    projection: Projection,
) -> Result<Sibling, Malformed> {
    let dot = reader.dot()?;
    let stamp = Stamp(reader.u64()?);
    let expiry = match reader.u64()? {
        0 => None,
        ms => Some(Expiry::at_unix_ms(ms).ok_or(Malformed("an expiry is out of range"))?),
    };
    let len = reader.u32()?;
    let check = Check(reader.u128()?);
    let value = match (place, is_apart(len)) {
        (INLINE, false) => {
            let bytes = reader.slice(usize::try_from(len).map_err(|_| SHORT)?)?;
            (projection == Projection::Rows).then(|| Bytes::copy_from_slice(bytes))
        }
        (APART, true) => None,
        (INLINE | APART, _) => {
            return Err(Malformed("a value's place does not follow from its length"));
        }
        _ => return Err(Malformed("a value's place is not known")),
    };
    Ok(Sibling {
        dot,
        stamp,
        expiry,
        len,
        check,
        value,
    })
}

pub fn read_value(bytes: &[u8]) -> Result<Bytes, Malformed> {
    Reader::record(bytes).map(|reader| Bytes::copy_from_slice(reader.rest()))
}

// Blocks and log.

impl Writer {
    pub fn block_key(&mut self, number: u32, dot: &Dot) -> &mut Self {
        self.start(number).dot(dot)
    }

    pub fn block(&mut self, revision: u64, block: &Block) -> &mut Self {
        self.block_record(revision, &block.hash(), block.bytes())
    }

    fn block_record(&mut self, revision: u64, hash: &BlockHash, bytes: &[u8]) -> &mut Self {
        self.version().u64(revision).put(&hash.0).put(bytes)
    }

    pub fn log_key(&mut self, number: u32, revision: u64) -> &mut Self {
        self.start(number).u64(revision)
    }

    pub fn log(&mut self, dot: &Dot, bytes: usize) -> &mut Self {
        // A block has at most 4 MiB.
        self.version()
            .dot(dot)
            .u32(u32::try_from(bytes).unwrap_or(u32::MAX))
    }
}

/// A decoded block record. It borrows the block's bytes, which may be large.
pub struct BlockHeader<'a> {
    pub revision: u64,
    pub hash: BlockHash,
    pub bytes: &'a [u8],
}

impl BlockHeader<'_> {
    pub fn to_stored(&self) -> StoredBlock {
        StoredBlock {
            revision: self.revision,
            hash: self.hash,
            bytes: Bytes::copy_from_slice(self.bytes),
        }
    }
}

pub fn read_block(bytes: &[u8]) -> Result<BlockHeader<'_>, Malformed> {
    let mut reader = Reader::record(bytes)?;
    Ok(BlockHeader {
        revision: reader.u64()?,
        hash: BlockHash(reader.array()?),
        bytes: reader.rest(),
    })
}

pub fn read_log(key: &[u8], record: &[u8]) -> Result<LogEntry, Malformed> {
    let mut key = Reader::key(key);
    key.u32()?;
    let revision = key.u64()?;
    key.end()?;
    let mut reader = Reader::record(record)?;
    let dot = reader.dot()?;
    let bytes = reader.u32()?;
    reader.end()?;
    Ok(LogEntry {
        revision,
        dot,
        bytes,
    })
}

// State.

const META: u8 = 1;
const HEADS: u8 = 2;
const HEAD: u8 = 3;
const VV: u8 = 4;
const FLOOR: u8 = 5;

/// One record of the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateRecord {
    Meta(Meta),
    Heads(Vec<(Dot, Head)>),
    Head(Dot, Head),
    Vv(ReplicaId, VvEntry),
    Floor(ReplicaId, u64),
}

impl Writer {
    pub fn meta_key(&mut self, number: u32) -> &mut Self {
        self.start(number).put(&[META])
    }

    pub fn meta(&mut self, meta: &Meta) -> &mut Self {
        self.version()
            .u64(meta.clock.0)
            .put(&meta.digest.0.to_be_bytes());
        self.u64(meta.revision)
            .u64(meta.keys)
            .u64(meta.log_floor)
            .u64(meta.history_bytes)
            .u64(meta.requests)
    }

    pub fn heads_key(&mut self, number: u32) -> &mut Self {
        self.start(number).put(&[HEADS])
    }

    pub fn heads(&mut self, heads: &[(Dot, Head)]) -> &mut Self {
        self.version();
        for (dot, head) in heads {
            self.dot(dot).head(head);
        }
        self
    }

    pub fn head_key(&mut self, number: u32, dot: &Dot) -> &mut Self {
        self.start(number).put(&[HEAD]).dot(dot)
    }

    pub fn single_head(&mut self, head: &Head) -> &mut Self {
        self.version().head(head)
    }

    pub fn vv_key(&mut self, number: u32, replica: &ReplicaId) -> &mut Self {
        self.start(number).put(&[VV]).put(&replica.0)
    }

    pub fn vv(&mut self, entry: &VvEntry) -> &mut Self {
        self.version()
            .u64(entry.seq)
            .put(&entry.author.public_key)
            .u64(entry.author.nonce)
    }

    pub fn floor_key(&mut self, number: u32, replica: &ReplicaId) -> &mut Self {
        self.start(number).put(&[FLOOR]).put(&replica.0)
    }

    pub fn floor(&mut self, seq: u64) -> &mut Self {
        self.version().u64(seq)
    }
}

pub fn read_state(key: &[u8], record: &[u8]) -> Result<StateRecord, Malformed> {
    if record == INCOMPLETE_COPY {
        return Err(Malformed("the database lost records to corruption"));
    }
    let mut key = Reader::key(key);
    key.u32()?;
    let tag = key.u8()?;
    let mut reader = Reader::record(record)?;
    let record = match tag {
        META => StateRecord::Meta(Meta {
            clock: Stamp(reader.u64()?),
            digest: Digest(reader.u128()?),
            revision: reader.u64()?,
            keys: reader.u64()?,
            log_floor: reader.u64()?,
            history_bytes: reader.u64()?,
            requests: reader.u64()?,
        }),
        HEADS => {
            let mut heads = Vec::new();
            while !reader.is_empty() {
                heads.push((reader.dot()?, reader.head()?));
            }
            StateRecord::Heads(heads)
        }
        HEAD => StateRecord::Head(key.dot()?, reader.head()?),
        VV => {
            let replica = ReplicaId(key.array()?);
            let seq = reader.u64()?;
            let author = Author {
                public_key: reader.array()?,
                nonce: reader.u64()?,
            };
            StateRecord::Vv(replica, VvEntry { seq, author })
        }
        FLOOR => StateRecord::Floor(ReplicaId(key.array()?), reader.u64()?),
        _ => return Err(Malformed("its tag is not known")),
    };
    key.end()?;
    reader.end()?;
    Ok(record)
}

// Requests.

impl Writer {
    pub fn request_key(&mut self, number: u32, request: &RequestId) -> &mut Self {
        self.start(number).put(&request.0)
    }

    pub fn request(&mut self, record: &RequestRecord) -> &mut Self {
        self.version().dot(&record.dot).u64(record.stamp.0);
        for op in &record.ops {
            self.u32(*op);
        }
        self
    }
}

pub fn read_request(record: &[u8]) -> Result<RequestRecord, Malformed> {
    let mut reader = Reader::record(record)?;
    let dot = reader.dot()?;
    let stamp = Stamp(reader.u64()?);
    let mut ops = Vec::new();
    while !reader.is_empty() {
        ops.push(reader.u32()?);
    }
    Ok(RequestRecord { dot, ops, stamp })
}

/// Decodes the request id from the key of a request record.
pub fn read_request_key(bytes: &[u8]) -> Result<RequestId, Malformed> {
    let mut key = Reader::key(bytes);
    key.u32()?;
    let request = RequestId(key.array()?);
    key.end()?;
    Ok(request)
}

// Staging.

const STAGING_HEAD: u8 = 0;
const STAGING_CHUNK: u8 = 1;

impl Writer {
    pub fn staging_head_key(&mut self, number: u32) -> &mut Self {
        self.start(number).put(&[STAGING_HEAD])
    }

    pub fn staging_head(&mut self, head: &[u8]) -> &mut Self {
        self.version().put(head)
    }

    pub fn staging_chunk_key(&mut self, number: u32, index: u64) -> &mut Self {
        self.start(number).put(&[STAGING_CHUNK]).u64(index)
    }

    pub fn staging_chunk(&mut self, next: &[u8], bytes: &[u8]) -> &mut Self {
        // `next` is a snapshot position, whose key has at most 1,024 bytes.
        let len = u16::try_from(next.len()).unwrap_or(u16::MAX);
        self.version().put(&len.to_be_bytes()).put(next).put(bytes)
    }
}

pub fn read_staging_head(record: &[u8]) -> Result<Bytes, Malformed> {
    Reader::record(record).map(|reader| Bytes::copy_from_slice(reader.rest()))
}

/// Decodes a chunk's index from its key.
pub fn read_staging_chunk_key(bytes: &[u8]) -> Result<u64, Malformed> {
    let mut key = Reader::key(bytes);
    key.u32()?;
    if key.u8()? != STAGING_CHUNK {
        return Err(Malformed("its tag is not known"));
    }
    let index = key.u64()?;
    key.end()?;
    Ok(index)
}

/// Returns the snapshot position that follows a chunk, and the chunk's bytes.
pub fn read_staging_chunk(record: &[u8]) -> Result<(&[u8], &[u8]), Malformed> {
    let mut reader = Reader::record(record)?;
    let len = u16::from_be_bytes(reader.array()?);
    let next = reader.slice(usize::from(len))?;
    Ok((next, reader.rest()))
}

// Indexes by time. All their data is in the key; the record is only a version byte.

impl Writer {
    pub fn age_key(&mut self, number: u32, stamp: Stamp, request: &RequestId) -> &mut Self {
        self.start(number).u64(stamp.0).put(&request.0)
    }

    pub fn expiry_key(&mut self, rows: u32, expiry: Expiry, key: &Key) -> &mut Self {
        self.start(rows).u64(expiry.unix_ms()).put(key.as_bytes())
    }
}

pub fn read_age(key: &[u8], record: &[u8]) -> Result<(Stamp, RequestId), Malformed> {
    Reader::record(record)?.end()?;
    let mut key = Reader::key(key);
    key.u32()?;
    let age = (Stamp(key.u64()?), RequestId(key.array()?));
    key.end()?;
    Ok(age)
}

pub fn read_expiry(key: &[u8], record: &[u8]) -> Result<(Expiry, Key), Malformed> {
    Reader::record(record)?.end()?;
    let mut key = Reader::key(key);
    key.u32()?;
    let expiry = Expiry::at_unix_ms(key.u64()?).ok_or(Malformed("an expiry is out of range"))?;
    let key =
        Key::from_stored(key.rest()).map_err(|_| Malformed("its key is not in normal form"))?;
    Ok((expiry, key))
}

/// Fuzzing entry point: asserts that whatever decodes also encodes to the same bytes. Returns the number of decodings that succeeded.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(key: &[u8], record: &[u8]) -> usize {
    let number = key
        .first_chunk()
        .map_or(0, |number| u32::from_be_bytes(*number));
    let mut writer = Writer::default();
    let mut kinds = 0;
    let mut read = |is_same: bool| {
        assert!(
            is_same,
            "another record is written than was read: {key:?}, {record:?}"
        );
        kinds += 1;
    };
    if let Ok(path) = read_row_key(key) {
        read(writer.row_key(number, &path).bytes() == key);
    }
    if let Ok(row) = read_row(record, Projection::Rows) {
        // Compare rows instead of bytes, because the input's siblings may be in any order.
        read(!row.is_empty() && read_row(writer.row(&row).bytes(), Projection::Rows) == Ok(row));
        assert!(read_row(record, Projection::Keys).is_ok());
    }
    if let Ok(value) = read_value(record) {
        read(writer.value(&value).bytes() == record);
    }
    if let Ok(block) = read_block(record) {
        let value = |_: &Key| Ok::<_, ()>(Some(Bytes::copy_from_slice(key)));
        drop(super::shared_values::restore_block(block.bytes, value));
        read(
            writer
                .block_record(block.revision, &block.hash, block.bytes)
                .bytes()
                == record,
        );
    }
    if let Ok(LogEntry {
        revision,
        dot,
        bytes,
    }) = read_log(key, record)
    {
        read(writer.log_key(number, revision).bytes() == key);
        read(writer.version().dot(&dot).u32(bytes).bytes() == record);
    }
    if let Ok(state) = read_state(key, record) {
        let again = match &state {
            StateRecord::Meta(_) => writer.meta_key(number),
            StateRecord::Heads(_) => writer.heads_key(number),
            StateRecord::Head(dot, _) => writer.head_key(number, dot),
            StateRecord::Vv(replica, _) => writer.vv_key(number, replica),
            StateRecord::Floor(replica, _) => writer.floor_key(number, replica),
        };
        read(again.bytes() == key);
        let again = match &state {
            StateRecord::Meta(meta) => writer.meta(meta),
            StateRecord::Heads(heads) => writer.heads(heads),
            StateRecord::Head(_, head) => writer.single_head(head),
            StateRecord::Vv(_, entry) => writer.vv(entry),
            StateRecord::Floor(_, seq) => writer.floor(*seq),
        };
        read(again.bytes() == record);
    }
    if let Ok(request) = read_request_key(key) {
        read(writer.request_key(number, &request).bytes() == key);
    }
    if let Ok(request) = read_request(record) {
        read(writer.request(&request).bytes() == record);
    }
    if let Ok(head) = read_staging_head(record) {
        read(writer.staging_head(&head).bytes() == record);
    }
    if let Ok(index) = read_staging_chunk_key(key) {
        read(writer.staging_chunk_key(number, index).bytes() == key);
    }
    if let Ok((next, bytes)) = read_staging_chunk(record) {
        read(writer.staging_chunk(next, bytes).bytes() == record);
    }
    if let Ok((stamp, request)) = read_age(key, record) {
        read(writer.age_key(number, stamp, &request).bytes() == key);
    }
    if let Ok((expiry, path)) = read_expiry(key, record) {
        read(writer.expiry_key(number, expiry, &path).bytes() == key);
    }
    kinds
}

#[cfg(test)]
mod tests;
