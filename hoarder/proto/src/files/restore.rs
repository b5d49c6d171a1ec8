//! Undo for files. It is a put whose source is the trash, so the restored version has a new id and its own chunks.

use std::cmp::Reverse;
use std::pin::pin;

use bytes::Bytes;
use crdt::Key;
use futures::stream;
use kvdb_proto::internal::trash::{TrashedValue, UndoChoice};

use super::head::Head;
use super::inventory::Inventory;
use super::layout::{ChunkName, Part};
use super::read::is_intact;
use super::remove::replace;
use super::upload::Upload;
use super::{FileError, FileKey, FileStore, UploadId};

/// A database with a trash.
#[expect(async_fn_in_trait, reason = "as for `FileStore`")]
pub trait TrashStore: FileStore {
    /// The values that a key has lost.
    async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, Self::Error>;
}

/// The loss of a file that an undo reverses.
#[derive(Debug, Clone)]
pub struct LostFile {
    /// The file.
    pub file: FileKey,
    /// The heads that were lost together, latest first. The first whole one is the version that readers had.
    pub heads: Vec<TrashedValue>,
    /// The file has lost a different version with or after that one.
    pub has_other_versions: bool,
}

impl LostFile {
    /// Chooses among a file's lost heads as among a key's lost values. Chunks without a lost head are never restored.
    pub fn choose(file: FileKey, mut heads: Vec<TrashedValue>, choice: UndoChoice) -> Option<Self> {
        let mut best = None;
        for head in &heads {
            if choice.prefers(head, best) {
                best = Some(head);
            }
        }
        let best = best?.clone();
        let differs = |other: &TrashedValue| other.value.is_none() || other.value != best.value;
        let mut others = heads.iter().filter(|other| best.passes_over(other));
        let has_other_versions = others.any(differs);
        heads.retain(|head| head.revision == best.revision);
        heads.sort_by_key(|head| Reverse((head.stamp, head.dot)));
        Some(Self {
            file,
            heads,
            has_other_versions,
        })
    }
}

/// What an undo has done with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restored {
    /// It has put the version back.
    Written,
    /// The file already had that content.
    Unchanged,
    /// The file has another version.
    HasVersion,
    /// The file got a version during the undo.
    Changed,
    /// The trash lacks a part of the version.
    NotWhole,
}

/// Puts a lost version back if the file has none, or with `overwrite` in place of those that it has now.
pub async fn restore<S: TrashStore>(
    store: &S,
    lost: &LostFile,
    overwrite: bool,
) -> Result<Restored, S::Error> {
    let file = &lost.file;
    let mut seen = Inventory::read(store, file).await?;
    let versions = seen.versions(store).await?;
    for candidate in &lost.heads {
        let Some(source) = LostVersion::load(store, file, candidate).await? else {
            continue;
        };
        match versions.first() {
            Some(current) if current.head == source.head && !current.expires => {
                store.confirm(file).await?;
                return Ok(Restored::Unchanged);
            }
            Some(_) if !overwrite => return Ok(Restored::HasVersion),
            _ if source.is_whole().await? => return source.put(seen.finished()).await,
            _ => {}
        }
    }
    Ok(Restored::NotWhole)
}

struct LostVersion<'a, S> {
    store: &'a S,
    file: &'a FileKey,
    id: UploadId,
    head: Head,
}

impl<'a, S: TrashStore> LostVersion<'a, S> {
    async fn load(
        store: &'a S,
        file: &'a FileKey,
        lost: &TrashedValue,
    ) -> Result<Option<Self>, S::Error> {
        let values = store.lost_values(&lost.key).await?;
        let loaded = values.into_iter().find(|value| value.dot == lost.dot);
        let head = loaded.and_then(|loaded| Head::decode(&loaded.value?));
        let parsed = Part::parse(&lost.key).zip(head);
        Ok(parsed.map(|(part, head)| Self {
            store,
            file,
            id: part.id,
            head,
        }))
    }

    /// A chunk is in the trash, or still in place if the removal was interrupted.
    async fn chunk(&self, name: ChunkName) -> Result<Option<Bytes>, S::Error> {
        let key = self.file.chunk(self.id, name);
        let mut values = Vec::from_iter(self.store.get(&key).await?.map(|entry| entry.value));
        for lost in self.store.lost_values(&key).await? {
            values.extend(lost.value);
        }
        for bytes in values {
            if is_intact(self.store, name, &bytes).await? {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    async fn is_whole(&self) -> Result<bool, S::Error> {
        let names: Vec<_> = self.head.chunks().collect();
        for name in names {
            if self.chunk(name).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// One step of the stream of its chunks.
    async fn chunk_at(&self, index: usize) -> Result<Option<(Bytes, usize)>, S::Error> {
        let Some(name) = self.head.chunk(index) else {
            return Ok(None);
        };
        match self.chunk(name).await? {
            Some(bytes) => Ok(Some((bytes, index + 1))),
            None => Err(FileError::Incomplete(self.file.key().clone()).into()),
        }
    }

    async fn put(&self, seen: Vec<UploadId>) -> Result<Restored, S::Error> {
        self.store.admit(self.file, self.head.length).await?;
        let source = pin!(stream::try_unfold(0, |index| self.chunk_at(index)));
        let mut upload = Upload::begin(self.store, self.file);
        upload.write_chunks(source, Some(self.head.length)).await?;
        let now = Inventory::read(self.store, self.file).await?;
        if now.finished().iter().any(|id| !seen.contains(id)) {
            replace(self.store, &now, Vec::new(), &[upload.id]).await?;
            return Ok(Restored::Changed);
        }
        let ops = upload.head_ops(&now)?;
        replace(self.store, &now, ops, &seen).await?;
        Ok(Restored::Written)
    }
}
