//! Finds the versions and unfinished uploads of files, without reading their chunks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crdt::{Dot, Key, Prefix, Stamp};
use futures::TryStreamExt as _;
use kvdb_db::Entry;

use super::head::Head;
use super::layout::{ChunkName, Part};
use super::{FileError, FileKey, FileStore, Scan, UploadId};

/// How often a read starts over because its file has changed.
pub(super) const MAX_READ_ATTEMPTS: usize = 8;

/// A version of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileVersion {
    /// The id of its upload.
    pub id: String,
    /// Its length in bytes.
    pub length: u64,
    /// The SHA-256 of its content.
    pub sha256: [u8; 32],
    /// When its upload finished, by the writer's clock.
    pub modified: SystemTime,
}

/// Chunks that are no readable version: an upload that is running, interrupted or still arriving, or the rest of a removed version.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnfinishedUpload {
    /// Its id.
    pub id: String,
    /// The bytes that are stored.
    pub stored: u64,
    /// When its latest key was written, by the writer's clock.
    pub modified: SystemTime,
    /// It began on this node, or with a quorum on any member if this node is one.
    pub is_own: bool,
    /// It has a head, but some of its keys were deleted or overwritten.
    pub is_damaged: bool,
}

/// What is stored for a file's key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileInfo {
    /// The key.
    pub key: Key,
    /// The version that a read returns, followed by those of concurrent puts.
    pub versions: Vec<FileVersion>,
    /// The other uploads.
    pub unfinished: Vec<UnfinishedUpload>,
}

/// Part of a listing of files.
#[derive(Debug, Default)]
pub struct FilePage {
    /// The files, in the order of their stored keys.
    pub files: Vec<FileInfo>,
    /// The last file, unless the listing is complete.
    pub next: Option<FileKey>,
}

/// The write of a head. The greater one is the later version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finish {
    stamp: Stamp,
    dot: Dot,
}

/// The keys of one upload.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) finish: Option<Finish>,
    /// The length of each chunk.
    pub(super) chunks: BTreeMap<ChunkName, u32>,
    pub(super) latest: Stamp,
    pub(super) expires: bool,
}

impl Stored {
    fn has_chunk(&self, head: &Head, name: ChunkName) -> bool {
        let length = self.chunks.get(&name).copied().map(u64::from);
        length == Some(head.chunk_length(name.index))
    }

    pub(super) fn has_chunks_of(&self, head: &Head) -> bool {
        head.chunks().all(|name| self.has_chunk(head, name))
    }

    pub(super) fn missing_chunks(&self, head: &Head) -> Vec<ChunkName> {
        head.chunks()
            .filter(|name| !self.has_chunk(head, *name))
            .collect()
    }
}

/// A version that has all its chunks.
#[derive(Debug, Clone)]
pub(super) struct Whole {
    pub(super) id: UploadId,
    pub(super) head: Head,
    pub(super) expires: bool,
    finish: Finish,
}

impl Whole {
    pub(super) fn describe(&self) -> FileVersion {
        FileVersion {
            id: self.id.to_string(),
            length: self.head.length,
            sha256: self.head.sha256,
            modified: time_of(self.finish.stamp),
        }
    }
}

fn time_of(stamp: Stamp) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(stamp.unix_ms())
}

/// The keys of one file, from one snapshot.
#[derive(Debug)]
pub(super) struct Inventory {
    pub(super) file: FileKey,
    pub(super) uploads: BTreeMap<UploadId, Stored>,
}

impl Inventory {
    fn new(file: FileKey) -> Self {
        let uploads = BTreeMap::new();
        Self { file, uploads }
    }

    fn add(&mut self, part: &Part, entry: &Entry) {
        let stored = self.uploads.entry(part.id).or_default();
        stored.latest = stored.latest.max(entry.stamp);
        stored.expires |= entry.expiry.is_some();
        if let Some(name) = part.chunk {
            stored.chunks.insert(name, entry.len);
        } else {
            let Entry { stamp, dot, .. } = *entry;
            stored.finish = Some(Finish { stamp, dot });
        }
    }

    pub(super) async fn read<S: FileStore>(store: &S, file: &FileKey) -> Result<Self, S::Error> {
        let scan = Scan {
            prefix: file.prefix(),
            after: Some(file.start()),
            keys_only: true,
        };
        let end = file.end();
        let mut entries = store.scan(scan).await?;
        let mut inventory = Self::new(file.clone());
        while let Some(entry) = entries.try_next().await?
            && entry.key < end
        {
            if let Some(part) = Part::parse(&entry.key) {
                inventory.add(&part, &entry);
            }
        }
        Ok(inventory)
    }

    /// The uploads that have a head.
    pub(super) fn finished(&self) -> Vec<UploadId> {
        let uploads = self.uploads.iter();
        let finished = uploads.filter(|(_, stored)| stored.finish.is_some());
        finished.map(|(id, _)| *id).collect()
    }

    /// Reads the heads, and returns the whole versions, latest first. A head that has gone since the snapshot shows that the file has
    /// changed, and perhaps to a version that the snapshot lacks, so this then takes a new snapshot.
    pub(super) async fn versions<S: FileStore>(
        &mut self,
        store: &S,
    ) -> Result<Vec<Whole>, S::Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            if let Some(versions) = self.read_heads(store).await? {
                return Ok(versions);
            }
            *self = Self::read(store, &self.file).await?;
        }
        Err(FileError::Changed(self.file.key().clone()).into())
    }

    async fn read_heads<S: FileStore>(&self, store: &S) -> Result<Option<Vec<Whole>>, S::Error> {
        let mut versions = Vec::new();
        for (id, stored) in &self.uploads {
            let Some(finish) = stored.finish else {
                continue;
            };
            let Some(entry) = store.get(&self.file.head(*id)).await? else {
                return Ok(None);
            };
            if let Some(head) = Head::decode(&entry.value)
                && stored.has_chunks_of(&head)
            {
                versions.push(Whole {
                    id: *id,
                    head,
                    expires: stored.expires,
                    finish,
                });
            }
        }
        // An undo writes several heads at once, and gives the lowest id to the latest.
        versions.sort_by_key(|version| (Reverse(version.finish), version.id));
        Ok(Some(versions))
    }

    /// `None` if the file has gone meanwhile.
    async fn describe<S: FileStore>(mut self, store: &S) -> Result<Option<FileInfo>, S::Error> {
        let versions = self.versions(store).await?;
        if self.uploads.is_empty() {
            return Ok(None);
        }
        for version in &versions {
            self.uploads.remove(&version.id);
        }
        let unfinished = self.uploads.iter().map(|(id, stored)| UnfinishedUpload {
            id: id.to_string(),
            stored: stored.chunks.values().copied().map(u64::from).sum(),
            modified: time_of(stored.latest),
            is_own: store.uploader().owns(*id),
            is_damaged: stored.finish.is_some(),
        });
        Ok(Some(FileInfo {
            key: self.file.key().clone(),
            versions: versions.iter().map(Whole::describe).collect(),
            unfinished: unfinished.collect(),
        }))
    }
}

/// Lists up to `limit` files at or below a prefix.
pub async fn list<S: FileStore>(
    store: &S,
    prefix: Prefix,
    after: Option<FileKey>,
    limit: usize,
) -> Result<FilePage, S::Error> {
    let scan = Scan {
        prefix,
        after: after.as_ref().map(FileKey::end),
        keys_only: true,
    };
    let mut entries = store.scan(scan).await?;
    let mut page = FilePage::default();
    let mut current: Option<Inventory> = None;
    while let Some(entry) = entries.try_next().await? {
        let Some(part) = Part::parse(&entry.key) else {
            continue;
        };
        if let Some(previous) = current.take_if(|inventory| inventory.file != part.file) {
            let file = previous.file.clone();
            page.files.extend(previous.describe(store).await?);
            if page.files.len() >= limit {
                page.next = Some(file);
                return Ok(page);
            }
        }
        let inventory = current.get_or_insert_with(|| Inventory::new(part.file.clone()));
        inventory.add(&part, &entry);
    }
    if let Some(last) = current {
        page.files.extend(last.describe(store).await?);
    }
    Ok(page)
}
