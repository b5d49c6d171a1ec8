//! Encodes what a rebase keeps on disk: the image of the old copy, and the excluded writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crdt::snapshot::{Chunk, chunk_hash};
use crdt::{
    Author, DatabaseId, Expiry, Key, Prefix, ReplicaId, Row, Sibling, VersionVector, VvEntry,
};

use super::rebase::RebaseError;
use super::scope::Scope;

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

/// The first record of an image. Snapshot chunks with the rows follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The database.
    pub database: DatabaseId,
    /// Names the file of this rebase's excluded writes.
    pub number: u64,
    /// The grant when the rebase began.
    pub scope: Scope,
    /// The public keys of this replica and the others of its site.
    pub site: BTreeSet<[u8; 32]>,
    /// The old copy's version vector.
    pub writers: BTreeMap<ReplicaId, VvEntry>,
}

impl Header {
    /// The old copy's merged set.
    pub fn merged(&self) -> VersionVector {
        self.writers.iter().map(|(id, it)| (*id, it.seq)).collect()
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer
            .bytes(&self.database.0)
            .uint(self.number)
            .bytes(&self.scope.tag);
        writer.array(self.scope.prefixes.len());
        for prefix in &self.scope.prefixes {
            writer.text(prefix.as_str());
        }
        writer.array(self.site.len());
        for key in &self.site {
            writer.bytes(key);
        }
        for VvEntry { seq, author } in self.writers.values() {
            writer
                .bytes(&author.public_key)
                .uint(author.nonce)
                .uint(*seq);
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, RebaseError> {
        let mut reader = Reader::new(bytes);
        let mut header = Self {
            database: DatabaseId(reader.bytes_of("a database")?),
            number: reader.uint("a number")?,
            scope: Scope {
                tag: reader.bytes_of("a tag")?,
                ..Scope::default()
            },
            site: BTreeSet::new(),
            writers: BTreeMap::new(),
        };
        for _ in 0..reader.array("prefixes", reader.left())? {
            let text = reader.text("a prefix", MAX_KEY_BYTES)?;
            header
                .scope
                .prefixes
                .insert(Prefix::parse(str::from_utf8(&text)?)?);
        }
        for _ in 0..reader.array("keys", reader.left())? {
            header.site.insert(reader.bytes_of("a key")?);
        }
        while reader.left() > 0 {
            let author = Author {
                public_key: reader.bytes_of("a key")?,
                nonce: reader.uint("a nonce")?,
            };
            let (id, seq) = (author.replica(&header.database), reader.uint("a seq")?);
            header.writers.insert(id, VvEntry { seq, author });
        }
        Ok(header)
    }
}

/// Passes the records of an image to `write`.
///
/// # Errors
/// The view cannot be read, or `write` fails.
pub fn write_image(
    header: &Header,
    view: &impl crdt::View,
    write: &mut dyn FnMut(Bytes) -> Result<(), RebaseError>,
) -> Result<(), RebaseError> {
    write(header.encode())?;
    let (state, mut next) = (view.state()?, Some(crdt::Cursor::Rows(None)));
    while let Some(at) = next {
        let piece = crdt::snapshot::read_piece(view, &state, &at, crdt::limits::CHUNK_BYTES)?;
        write(piece.bytes)?;
        next = piece.next;
    }
    Ok(())
}

/// The rows in an image's chunks.
pub(super) struct Rows<I> {
    database: DatabaseId,
    chunks: I,
    queue: VecDeque<(Key, Row)>,
}

impl<I: Iterator<Item = Result<Bytes, RebaseError>>> Rows<I> {
    pub(super) fn new(database: DatabaseId, chunks: I) -> Self {
        let queue = VecDeque::new();
        Self {
            database,
            chunks,
            queue,
        }
    }

    pub(super) fn next_row(&mut self) -> Result<Option<(Key, Row)>, RebaseError> {
        // The last row may continue in the next chunk.
        while self.queue.len() < 2
            && let Some(bytes) = self.chunks.next().transpose()?
        {
            let chunk = Chunk::verify(&self.database, chunk_hash(&bytes), bytes)?;
            for (key, row) in chunk.rows(&self.database)? {
                let none = VersionVector::default();
                match self.queue.back_mut().filter(|(last, _)| *last == key) {
                    Some((_, start)) => *start = Row::join(start, &none, &row, &none),
                    None => self.queue.push_back((key, row)),
                }
            }
        }
        Ok(self.queue.pop_front())
    }
}
