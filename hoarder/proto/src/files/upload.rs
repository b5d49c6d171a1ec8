//! Writes a version, and resumes an interrupted upload.

use std::cmp::Reverse;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use crdt::Dot;
use futures::future::{Either, select};
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kvdb_db::Op;
use sha2::{Digest as _, Sha256};

use super::head::Head;
use super::inventory::{Inventory, Stored};
use super::layout::{CHUNK_BYTES, Checksum, ChunkName, MAX_FILE_BYTES, checksum};
use super::read::{Chunks, is_intact};
use super::remove::{BATCH_OPS, check, replace};
use super::{FileError, FileKey, FileStore, UploadId};

/// The chunks that an upload writes at once, so that they share commits.
pub const CHUNKS_IN_FLIGHT: usize = 8;
/// The most uploads that [`prepare`] reads.
const MAX_OFFERS: usize = 3;

/// The start of a file that an unfinished upload has stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resume {
    /// The upload.
    pub id: UploadId,
    /// The length of that start.
    pub offset: u64,
    /// Its SHA-256.
    pub sha256: [u8; 32],
}

/// The arguments of a put.
#[derive(Debug, Clone, Copy, Default)]
pub struct Put {
    /// The length of the whole file, if it is known.
    pub length: Option<u64>,
    /// The source begins at this offset, and the caller's bytes before it have this hash.
    pub resume: Option<Resume>,
}

/// The result of storing a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Uploaded {
    /// The id of the new version.
    pub id: String,
    /// Its length in bytes.
    pub length: u64,
    /// The SHA-256 of its content.
    pub sha256: [u8; 32],
    /// The bytes that an earlier attempt had stored.
    pub resumed: u64,
    /// The dot of its head.
    pub dot: Option<Dot>,
}

/// Refuses a file that cannot be stored. Otherwise returns this node's uploads that can resume, longest first, once they have the
/// caller's durability. The caller must compare their hashes with its source. A source of unknown length cannot resume.
pub async fn prepare<S: FileStore>(
    store: &S,
    file: &FileKey,
    length: Option<u64>,
) -> Result<Vec<Resume>, S::Error> {
    check_length(length)?;
    let inventory = Inventory::read(store, file).await?;
    let mut offers = Vec::new();
    if let Some(length) = length {
        let mut uploads = Vec::from_iter(&inventory.uploads);
        uploads
            .retain(|(id, stored)| id.owner == store.uploader().owner() && stored.finish.is_none());
        uploads.sort_by_key(|(_, stored)| Reverse(stored.latest));
        uploads.truncate(MAX_OFFERS);
        for (id, stored) in uploads {
            let mut upload = Upload::new(store, file, *id);
            upload.adopt(stored, length).await?;
            offers.extend((upload.length > 0).then(|| upload.position()));
        }
    }
    offers.sort_by_key(|offer| Reverse(offer.offset));
    let stored = offers.first().map_or(0, |offer| offer.offset);
    let has_version = !inventory.finished().is_empty();
    store
        .admit(file, length.unwrap_or(0) - stored, has_version)
        .await?;
    if !offers.is_empty() {
        // A client loses the response to an upload that fails midway, and learns the cause here.
        store.confirm(file).await.map_err(S::before_head)?;
    }
    Ok(offers)
}

/// Stores the bytes of `source` as a new version. It reads none of them before the checks have passed. After an error, the chunks remain
/// as an unfinished upload.
pub async fn put<S: FileStore>(
    store: &S,
    file: &FileKey,
    put: Put,
    source: impl Stream<Item = Result<Bytes, S::Error>> + Unpin,
) -> Result<Uploaded, S::Error> {
    check_length(put.length)?;
    let resumed = put.resume.map_or(0, |resume| resume.offset);
    let needed = put.length.unwrap_or(0).saturating_sub(resumed);
    let seen = Inventory::read(store, file).await?;
    let replaced = seen.finished();
    store.admit(file, needed, !replaced.is_empty()).await?;
    let mut upload = Upload::begin(store, file);
    if let Some(resume) = put.resume {
        upload.id = resume.id;
        let stored = seen.uploads.get(&resume.id);
        if let Some(stored) = stored.filter(|_| resume.id.owner == store.uploader().owner()) {
            upload.adopt(stored, resume.offset).await?;
        }
        // Only the last chunk may be short.
        let is_at_boundary =
            resume.offset.is_multiple_of(CHUNK_BYTES as u64) || put.length == Some(resume.offset);
        if upload.length == 0 || !is_at_boundary || upload.position() != resume {
            return Err(FileError::CannotResume(resume.id).into());
        }
    }
    upload.write_chunks(source, put.length).await?;
    let uploaded = upload.finish(&replaced).await?;
    Ok(Uploaded {
        resumed,
        ..uploaded
    })
}

fn check_length(length: Option<u64>) -> Result<(), FileError> {
    match length {
        Some(length) if length > MAX_FILE_BYTES => Err(FileError::TooLarge),
        _ => Ok(()),
    }
}

/// An upload in progress.
pub(super) struct Upload<'a, S> {
    store: &'a S,
    file: &'a FileKey,
    pub(super) id: UploadId,
    length: u64,
    hasher: Sha256,
    /// Of the chunks that have the caller's durability.
    checksums: Vec<Checksum>,
}

impl<'a, S: FileStore> Upload<'a, S> {
    fn new(store: &'a S, file: &'a FileKey, id: UploadId) -> Self {
        Self {
            store,
            file,
            id,
            length: 0,
            hasher: Sha256::new(),
            checksums: Vec::new(),
        }
    }

    pub(super) fn begin(store: &'a S, file: &'a FileKey) -> Self {
        let id = UploadId {
            owner: store.uploader().owner(),
            random: store.random(),
        };
        Self::new(store, file, id)
    }

    fn position(&self) -> Resume {
        Resume {
            id: self.id,
            offset: self.length,
            sha256: self.hasher.clone().finalize().into(),
        }
    }

    async fn hash(&mut self, bytes: Bytes) -> Result<(), S::Error> {
        self.length += bytes.len() as u64;
        let mut hasher = self.hasher.clone();
        let update = move || {
            hasher.update(&bytes);
            hasher
        };
        self.hasher = self.store.compute(update).await?;
        Ok(())
    }

    /// Takes over the stored chunks within `limit` bytes, up to the first that is missing or corrupt. A short one must end at `limit`.
    async fn adopt(&mut self, stored: &Stored, limit: u64) -> Result<(), S::Error> {
        let mut chunks = Chunks::open(self.store, self.file, self.id, 0).await?;
        for name in stored.chunks.keys() {
            let expected = (limit - self.length).min(CHUNK_BYTES as u64);
            if name.index != self.checksums.len() || expected == 0 {
                break;
            }
            let Some(bytes) = chunks.take(&self.file.chunk(self.id, *name)).await? else {
                break;
            };
            if bytes.len() as u64 != expected || !is_intact(self.store, *name, &bytes).await? {
                break;
            }
            self.checksums.push(name.checksum);
            self.hash(bytes).await?;
        }
        Ok(())
    }

    /// Returns once every chunk has the caller's durability. If the source fails, the chunks in flight are still written, for a resume.
    pub(super) async fn write_chunks(
        &mut self,
        source: impl Stream<Item = Result<Bytes, S::Error>> + Unpin,
        length: Option<u64>,
    ) -> Result<(), S::Error> {
        let store = self.store;
        let file = self.file;
        let id = self.id;
        let mut chunker = Chunker::new(source);
        let mut writes = FuturesOrdered::new();
        let mut checksums = std::mem::take(&mut self.checksums);
        let ended = loop {
            let mut next = pin!(self.next_chunk(&mut chunker, length));
            let next = loop {
                if writes.is_empty() {
                    break next.await;
                }
                match select(writes.next(), next.as_mut()).await {
                    Either::Left((written, _)) => {
                        let written: Option<Result<Checksum, S::Error>> = written;
                        checksums.extend(written.transpose()?);
                    }
                    Either::Right((next, _)) => break next,
                }
            };
            let bytes = match next {
                Ok(Some(bytes)) => bytes,
                ended => break ended,
            };
            let index = checksums.len() + writes.len();
            writes.push_back(write_chunk(store, file, id, index, bytes));
            if writes.len() >= CHUNKS_IN_FLIGHT {
                checksums.extend(writes.try_next().await?);
            }
        };
        while let Some(written) = writes.try_next().await? {
            checksums.push(written);
        }
        self.checksums = checksums;
        ended.map(drop)
    }

    async fn next_chunk(
        &mut self,
        chunker: &mut Chunker<impl Stream<Item = Result<Bytes, S::Error>> + Unpin>,
        length: Option<u64>,
    ) -> Result<Option<Bytes>, S::Error> {
        let bytes = chunker.next().await?;
        let total = self.length + bytes.len() as u64;
        let is_last = bytes.len() < CHUNK_BYTES;
        check_length(Some(total))?;
        if let Some(length) = length
            && (total > length || (is_last && total < length))
        {
            return Err(FileError::WrongLength(length).into());
        }
        if bytes.is_empty() {
            return Ok(None);
        }
        self.hash(bytes.clone()).await?;
        Ok(Some(bytes))
    }

    fn head(&self) -> Head {
        Head {
            length: self.length,
            sha256: self.hasher.clone().finalize().into(),
            checksums: self.checksums.clone(),
        }
    }

    fn describe(&self, dot: Option<Dot>) -> Uploaded {
        Uploaded {
            id: self.id.to_string(),
            length: self.length,
            sha256: self.hasher.clone().finalize().into(),
            resumed: 0,
            dot,
        }
    }

    fn taken(&self) -> FileError {
        FileError::UploadTaken(self.file.key().clone())
    }

    /// The ops that write the head. `now` is a snapshot from after the last chunk.
    pub(super) fn head_ops(&self, now: &Inventory) -> Result<Vec<Op>, FileError> {
        let head = self.head();
        let nothing = Stored::default();
        let stored = now.uploads.get(&self.id).unwrap_or(&nothing);
        if !stored.has_chunks_of(&head) {
            return Err(self.taken());
        }
        let put = Op::put(self.file.head(self.id), head.encode());
        if !self.store.uploader().has_conditions() {
            return Ok(vec![put]);
        }
        // A removal begins with the lowest chunk that it has listed, which is one of these.
        let first = head.chunks().take(CHUNKS_IN_FLIGHT);
        let first = first.map(|name| check(self.file.chunk(self.id, name)).if_expiry(None));
        let mut ops: Vec<_> = first.collect();
        ops.push(put.if_absent());
        Ok(ops)
    }

    /// Writes the head, and deletes the `replaced` versions.
    async fn finish(&self, replaced: &[UploadId]) -> Result<Uploaded, S::Error> {
        let now = Inventory::read(self.store, self.file).await?;
        let ops = self.head_ops(&now)?;
        if !now.finished().contains(&self.id) {
            match replace(self.store, &now, ops, replaced).await {
                Err(error) if S::is_condition_failure(&error) => {}
                written => return Ok(self.describe(written?)),
            }
        }
        // Another call has finished or removed this upload.
        let Some(earlier) = self.store.get(&self.file.head(self.id)).await? else {
            return Err(self.taken().into());
        };
        let winner = Head::decode(&earlier.value).ok_or_else(|| self.taken())?;
        if winner != self.head() {
            return Box::pin(self.finish_as_copy(&winner, replaced)).await;
        }
        // The retry of a resumed put finds its own head. Any other version is concurrent with that, and must stay.
        self.store.confirm(self.file).await?;
        Ok(self.describe(Some(earlier.dot)))
    }

    /// Moves the chunks to a new upload, because a source with the same start has finished this one with the head `winner`.
    async fn finish_as_copy(
        &self,
        winner: &Head,
        replaced: &[UploadId],
    ) -> Result<Uploaded, S::Error> {
        let has_version = !replaced.is_empty();
        self.store
            .admit(self.file, self.length, has_version)
            .await?;
        let source = pin!(stream::try_unfold(0, |index| self.chunk_at(index)));
        let mut copy = Self::begin(self.store, self.file);
        copy.write_chunks(source, Some(self.length)).await?;
        let now = Inventory::read(self.store, self.file).await?;
        let ops = copy.head_ops(&now)?;
        let dot = replace(self.store, &now, ops, replaced).await?;
        let mut surplus = Vec::new();
        for name in self.head().chunks() {
            if winner.chunk(name.index) != Some(name) {
                surplus.push(Op::delete(self.file.chunk(self.id, name)));
            }
        }
        for batch in surplus.chunks(BATCH_OPS) {
            let deleted = self.store.write(batch.to_vec()).await;
            deleted.map_err(S::after_head)?;
        }
        Ok(copy.describe(dot))
    }

    /// One step of the stream of its stored chunks.
    async fn chunk_at(&self, index: usize) -> Result<Option<(Bytes, usize)>, S::Error> {
        let Some(checksum) = self.checksums.get(index).copied() else {
            return Ok(None);
        };
        let name = ChunkName { index, checksum };
        let entry = self.store.get(&self.file.chunk(self.id, name)).await?;
        let bytes = entry.ok_or_else(|| self.taken())?.value;
        if !is_intact(self.store, name, &bytes).await? {
            return Err(self.taken().into());
        }
        Ok(Some((bytes, index + 1)))
    }
}

async fn write_chunk<S: FileStore>(
    store: &S,
    file: &FileKey,
    id: UploadId,
    index: usize,
    bytes: Bytes,
) -> Result<Checksum, S::Error> {
    let hashed = bytes.clone();
    let checksum = store.compute(move || checksum(&hashed)).await?;
    let key = file.chunk(id, ChunkName { index, checksum });
    let written = store.write(vec![Op::put(key, bytes)]).await;
    written.map_err(S::before_head)?;
    Ok(checksum)
}

/// Cuts a source into chunks.
struct Chunker<T> {
    /// `None` after its end.
    source: Option<T>,
    rest: Bytes,
}

impl<E, T: Stream<Item = Result<Bytes, E>> + Unpin> Chunker<T> {
    fn new(source: T) -> Self {
        Self {
            source: Some(source),
            rest: Bytes::new(),
        }
    }

    /// A chunk is short or empty only at the end of the source.
    async fn next(&mut self) -> Result<Bytes, E> {
        let mut chunk = BytesMut::new();
        while chunk.len() < CHUNK_BYTES {
            if !self.rest.is_empty() {
                let missing = CHUNK_BYTES - chunk.len();
                chunk.reserve(missing);
                chunk.extend_from_slice(&self.rest.split_to(missing.min(self.rest.len())));
                continue;
            }
            let Some(source) = &mut self.source else {
                break;
            };
            match source.next().await {
                Some(bytes) => self.rest = bytes?,
                None => self.source = None,
            }
        }
        Ok(chunk.freeze())
    }
}
