//! Reads a version, or a range of it, from one snapshot.

use std::ops::Range;

use bytes::Bytes;
use crdt::Key;
use futures::TryStreamExt as _;

use super::head::Head;
use super::inventory::{Inventory, MAX_READ_ATTEMPTS};
use super::layout::{CHUNK_BYTES, ChunkName, checksum};
use super::{FileError, FileKey, FileStore, FileVersion, Scan, UploadId};

/// The version that a read has chosen.
#[derive(Debug, Clone)]
pub struct Found {
    /// Its description.
    pub version: FileVersion,
    /// The number of the file's whole versions.
    pub versions: usize,
    file: FileKey,
    id: UploadId,
    head: Head,
}

/// Chooses the latest whole version, or the wanted one, and opens the bytes that `range` selects in it. The first chunk is read already,
/// so a later change of the file does not affect the download.
pub async fn find<S: FileStore>(
    store: &S,
    file: &FileKey,
    wanted: Option<UploadId>,
    range: impl Fn(&FileVersion) -> Range<u64>,
) -> Result<(Found, Download<S>), S::Error> {
    for _ in 0..MAX_READ_ATTEMPTS {
        let found = choose(store, file, wanted).await?;
        let mut download = Download::open(store, &found, range(&found.version)).await?;
        if download.fetch().await? {
            return Ok((found, download));
        }
    }
    Err(FileError::Changed(file.key().clone()).into())
}

async fn choose<S: FileStore>(
    store: &S,
    file: &FileKey,
    wanted: Option<UploadId>,
) -> Result<Found, S::Error> {
    let mut inventory = Inventory::read(store, file).await?;
    let versions = inventory.versions(store).await?;
    let count = versions.len();
    let is_wanted = |id: &UploadId| wanted.is_none_or(|wanted| wanted == *id);
    if let Some(whole) = versions.into_iter().find(|whole| is_wanted(&whole.id)) {
        return Ok(Found {
            version: whole.describe(),
            versions: count,
            file: file.clone(),
            id: whole.id,
            head: whole.head,
        });
    }
    let key = file.key().clone();
    Err(match wanted {
        _ if inventory.finished().iter().any(is_wanted) => FileError::Incomplete(key),
        Some(id) => FileError::NoVersion(key, id),
        None if inventory.uploads.is_empty() => FileError::NotFound(key),
        None => FileError::Unfinished(key),
    }
    .into())
}

/// Reads the chunks of one upload in order, from one snapshot.
pub(super) struct Chunks<S: FileStore> {
    entries: S::Entries,
}

impl<S: FileStore> Chunks<S> {
    pub(super) async fn open(
        store: &S,
        file: &FileKey,
        id: UploadId,
        first: usize,
    ) -> Result<Self, S::Error> {
        let scan = Scan {
            prefix: file.prefix(),
            after: Some(file.before_chunk(id, first)),
            keys_only: false,
        };
        let entries = store.scan(scan).await?;
        Ok(Self { entries })
    }

    /// Skips to a key, and returns its value if the snapshot has one.
    pub(super) async fn take(&mut self, key: &Key) -> Result<Option<Bytes>, S::Error> {
        while let Some(entry) = self.entries.try_next().await? {
            if entry.key >= *key {
                return Ok((entry.key == *key).then_some(entry.value));
            }
        }
        Ok(None)
    }
}

pub(super) async fn is_intact<S: FileStore>(
    store: &S,
    name: ChunkName,
    bytes: &Bytes,
) -> Result<bool, S::Error> {
    let bytes = bytes.clone();
    let check = move || checksum(&bytes) == name.checksum;
    store.compute(check).await
}

/// The bytes of a range. Each has been checked against the head before it is returned.
pub struct Download<S: FileStore> {
    store: S,
    found: Found,
    /// What is not fetched yet.
    left: Range<u64>,
    /// `None` once nothing is left, which releases the snapshot.
    chunks: Option<Chunks<S>>,
    fetched: Option<Bytes>,
}

impl<S: FileStore> Download<S> {
    async fn open(store: &S, found: &Found, range: Range<u64>) -> Result<Self, S::Error> {
        let left = range.start..range.end.min(found.head.length);
        let mut chunks = None;
        if !left.is_empty() {
            let first = index_of(left.start);
            chunks = Some(Chunks::open(store, &found.file, found.id, first).await?);
        }
        Ok(Self {
            store: store.clone(),
            found: found.clone(),
            left,
            chunks,
            fetched: None,
        })
    }

    /// The next bytes; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Bytes>, S::Error> {
        if self.fetched.is_none() && !self.fetch().await? {
            return Err(FileError::Changed(self.found.file.key().clone()).into());
        }
        Ok(self.fetched.take())
    }

    /// Fetches the next chunk, if any is left. Returns `false` if the snapshot lacks it.
    async fn fetch(&mut self) -> Result<bool, S::Error> {
        if self.left.is_empty() {
            return Ok(true);
        }
        let Found { file, id, head, .. } = &self.found;
        let index = index_of(self.left.start);
        let (Some(chunks), Some(name)) = (&mut self.chunks, head.chunk(index)) else {
            return Ok(false);
        };
        let chunk = file.chunk(*id, name);
        let Some(bytes) = chunks.take(&chunk).await? else {
            return Ok(false);
        };
        let has_length = bytes.len() as u64 == head.chunk_length(index);
        if !has_length || !is_intact(&self.store, name, &bytes).await? {
            let key = file.key().clone();
            return Err(FileError::Corrupt { key, chunk }.into());
        }
        let start = index as u64 * CHUNK_BYTES as u64;
        let end = self.left.end.min(start + bytes.len() as u64);
        let within = |offset: u64| usize::try_from(offset - start).unwrap_or(CHUNK_BYTES);
        self.fetched = Some(bytes.slice(within(self.left.start)..within(end)));
        self.left.start = end;
        if self.left.is_empty() {
            self.chunks = None;
        }
        Ok(true)
    }
}

fn index_of(offset: u64) -> usize {
    usize::try_from(offset / CHUNK_BYTES as u64).unwrap_or(usize::MAX)
}
