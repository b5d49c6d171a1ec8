//! Undo for files. It is a put whose source is the trash, so each restored version has a new id and its own chunks. A damaged
//! version only gets its missing chunks back.

use std::cmp::Reverse;
use std::pin::pin;

use bytes::Bytes;
use crdt::Key;
use futures::stream;
use kvdb_db::Op;
use kvdb_proto::internal::trash::{TrashedValue, UndoChoice};

use super::head::Head;
use super::inventory::{Inventory, Whole};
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
    /// The heads that were lost together, latest first. Without any, the undo can only repair the file.
    pub heads: Vec<TrashedValue>,
    /// The file has lost a different version after those.
    pub has_other_versions: bool,
}

impl LostFile {
    /// The choice among a file's lost heads, for an undo that has chosen one of its parts. A version loses its chunks in later changes
    /// than its head, and each of those changes stands for the loss of that head.
    pub fn choice_for(part: &Key, heads: &[TrashedValue], choice: UndoChoice) -> UndoChoice {
        let UndoChoice::Change(change) = choice else {
            return choice;
        };
        let upload = |key| Part::parse(key).map(|part| part.id);
        let own = heads
            .iter()
            .filter(|head| upload(&head.key) == upload(part));
        let earlier = own.map(TrashedValue::change).filter(|it| *it <= change);
        UndoChoice::Change(earlier.max().unwrap_or(change))
    }

    /// Chooses among a file's lost heads as among a key's lost values.
    pub fn choose(file: FileKey, mut heads: Vec<TrashedValue>, choice: UndoChoice) -> Self {
        let mut best = None;
        for head in &heads {
            if choice.prefers(head, best) {
                best = Some(head);
            }
        }
        let Some(best) = best.cloned() else {
            return Self {
                file,
                heads: Vec::new(),
                has_other_versions: false,
            };
        };
        let differs = |other: &TrashedValue| other.value.is_none() || other.value != best.value;
        let mut others = heads.iter().filter(|other| other.revision > best.revision);
        let has_other_versions = others.any(differs);
        heads.retain(|head| head.revision == best.revision);
        heads.sort_by_key(|head| (Reverse((head.stamp, head.dot)), head.key.clone()));
        Self {
            file,
            heads,
            has_other_versions,
        }
    }
}

/// What an undo may do with a file.
#[derive(Debug, Clone, Copy)]
pub struct RestoreMode {
    /// It replaces the file's versions.
    pub overwrite: bool,
    /// It writes nothing, and returns the result that the writes would have.
    pub is_dry_run: bool,
}

/// What an undo has done with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restored {
    /// The file has lost no version, and has no damaged one.
    NothingLost,
    /// It has put the versions back, or repaired one.
    Written,
    /// It has put back only some of the versions, because the trash lacks a part of the others.
    WrittenInPart,
    /// The file already had that content.
    Unchanged,
    /// The file has another version.
    HasVersion,
    /// The file got a version during the undo.
    Changed,
    /// The trash lacks a part of every version.
    NotWhole,
}

/// Puts the lost versions back if the file has none, or with `overwrite` in place of those that it has now. Unless it replaces them
/// in that way, it first tries to repair the damaged ones, and stops if that succeeds. A repair also needs `overwrite` beside a whole version.
pub async fn restore<S: TrashStore>(
    store: &S,
    lost: &LostFile,
    mode: RestoreMode,
) -> Result<Restored, S::Error> {
    let file = &lost.file;
    let overwrite = mode.overwrite;
    let mut seen = Inventory::read(store, file).await?;
    let versions = seen.versions(store).await?;
    if lost.heads.is_empty() || !overwrite {
        let mode = RestoreMode {
            overwrite: versions.is_empty() || overwrite,
            ..mode
        };
        let repaired = repair(store, &seen, mode).await?;
        if lost.heads.is_empty() || repaired == Restored::Written {
            return Ok(repaired);
        }
    }
    let mut sources = Vec::new();
    for candidate in &lost.heads {
        sources.extend(LostVersion::load(store, file, candidate).await?);
    }
    if sources.is_empty() {
        return Ok(Restored::NotWhole);
    }
    if starts_with(&versions, &sources) {
        store.confirm(file).await?;
        return Ok(Restored::Unchanged);
    }
    if !versions.is_empty() && !overwrite {
        return Ok(Restored::HasVersion);
    }
    let mut whole = Vec::new();
    for source in sources {
        let names: Vec<_> = source.head.chunks().collect();
        if source.has_chunks(&names).await? {
            whole.push(source);
        }
    }
    if whole.is_empty() {
        return Ok(Restored::NotWhole);
    }
    let restored = if mode.is_dry_run {
        Restored::Written
    } else {
        put_back(store, file, &whole, &seen.finished()).await?
    };
    Ok(match restored {
        Restored::Written if whole.len() < lost.heads.len() => Restored::WrittenInPart,
        restored => restored,
    })
}

/// Writes the missing chunks of each version whose head is in place, if the trash has all of them.
async fn repair<S: TrashStore>(
    store: &S,
    seen: &Inventory,
    mode: RestoreMode,
) -> Result<Restored, S::Error> {
    let file = &seen.file;
    let mut outcome = Restored::NothingLost;
    for (id, stored) in &seen.uploads {
        if stored.finish.is_none() {
            continue;
        }
        let entry = store.get(&file.head(*id)).await?;
        let Some(head) = entry.and_then(|entry| Head::decode(&entry.value)) else {
            continue;
        };
        let missing = stored.missing_chunks(&head);
        if missing.is_empty() {
            continue;
        }
        let version = LostVersion {
            store,
            file,
            id: *id,
            head,
        };
        if version.has_chunks(&missing).await? {
            if !mode.overwrite {
                return Ok(Restored::HasVersion);
            }
            if !mode.is_dry_run {
                version.rewrite(&missing).await?;
            }
            outcome = Restored::Written;
        } else if outcome == Restored::NothingLost {
            outcome = Restored::NotWhole;
        }
    }
    Ok(outcome)
}

/// Whether the file's latest versions have the contents of the lost ones, without an expiry.
fn starts_with<S>(versions: &[Whole], lost: &[LostVersion<'_, S>]) -> bool {
    let mut pairs = versions.iter().zip(lost);
    versions.len() >= lost.len()
        && pairs.all(|(version, lost)| version.head == lost.head && !version.expires)
}

/// Writes all heads in one batch, so that no reader sees an earlier version alone. `sources` has the latest first.
async fn put_back<S: TrashStore>(
    store: &S,
    file: &FileKey,
    sources: &[LostVersion<'_, S>],
    replaced: &[UploadId],
) -> Result<Restored, S::Error> {
    let bytes: u64 = sources.iter().map(|source| source.head.length).sum();
    store.admit(file, bytes, !replaced.is_empty()).await?;
    let mut uploads: Vec<_> = sources.iter().map(|_| Upload::begin(store, file)).collect();
    uploads.sort_by_key(|upload| upload.id);
    for (source, upload) in sources.iter().zip(&mut uploads) {
        source.copy_to(upload).await?;
    }
    let now = Inventory::read(store, file).await?;
    if now.finished().iter().any(|id| !replaced.contains(id)) {
        let ids: Vec<_> = uploads.iter().map(|upload| upload.id).collect();
        replace(store, &now, Vec::new(), &ids).await?;
        return Ok(Restored::Changed);
    }
    let mut ops = Vec::new();
    for upload in &uploads {
        ops.extend(upload.head_ops(&now)?);
    }
    replace(store, &now, ops, replaced).await?;
    Ok(Restored::Written)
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

    async fn has_chunks(&self, names: &[ChunkName]) -> Result<bool, S::Error> {
        for name in names {
            if self.chunk(*name).await?.is_none() {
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
        let bytes = self.chunk(name).await?.ok_or_else(|| self.incomplete())?;
        Ok(Some((bytes, index + 1)))
    }

    fn incomplete(&self) -> FileError {
        FileError::Incomplete(self.file.key().clone())
    }

    /// Writes chunks back to their own keys.
    async fn rewrite(&self, names: &[ChunkName]) -> Result<(), S::Error> {
        for name in names {
            let bytes = self.chunk(*name).await?.ok_or_else(|| self.incomplete())?;
            let put = Op::put(self.file.chunk(self.id, *name), bytes);
            self.store.write(vec![put]).await?;
        }
        Ok(())
    }

    async fn copy_to(&self, upload: &mut Upload<'_, S>) -> Result<(), S::Error> {
        let source = pin!(stream::try_unfold(0, |index| self.chunk_at(index)));
        upload.write_chunks(source, Some(self.head.length)).await
    }
}
