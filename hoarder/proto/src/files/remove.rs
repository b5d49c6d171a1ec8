//! Deletes versions and unfinished uploads.
//!
//! An upload's head and the removal of that unfinished upload exclude each other: the head needs the first chunks to exist, and the removal
//! needs the head to be absent. A member's call without a quorum has neither condition.

use crdt::{Dot, Key};
use kvdb_db::Op;

use super::inventory::Inventory;
use super::{FileKey, FileStore, UploadId};

/// With the longest keys and the largest head, such a batch stays below the limit of a block.
pub(super) const BATCH_OPS: usize = 2_048;

/// What a removal deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The uploads that have a head.
    Versions,
    /// This node's uploads without a head.
    OwnUnfinished,
    /// All uploads without a head. This destroys a file that is still arriving, on every node.
    Unfinished,
    /// Versions and all unfinished uploads.
    Everything,
}

impl Removal {
    /// The removal that the flags of the API select.
    pub fn of(only_unfinished: bool, force: bool) -> Self {
        match (only_unfinished, force) {
            (false, false) => Self::Versions,
            (true, false) => Self::OwnUnfinished,
            (true, true) => Self::Unfinished,
            (false, true) => Self::Everything,
        }
    }
}

/// The result of removing a file or its unfinished uploads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemovedFile {
    /// The number of deleted versions.
    pub versions: usize,
    /// The number of deleted unfinished uploads.
    pub unfinished: usize,
    /// The number of unfinished uploads that remain.
    pub kept: usize,
}

/// Deletes what this node has of the selected uploads.
pub async fn remove<S: FileStore>(
    store: &S,
    file: &FileKey,
    removal: Removal,
) -> Result<RemovedFile, S::Error> {
    let inventory = Inventory::read(store, file).await?;
    let mut removed = RemovedFile::default();
    let mut ids = Vec::new();
    for (id, stored) in &inventory.uploads {
        let is_finished = stored.finish.is_some();
        let is_selected = match removal {
            Removal::Versions => is_finished,
            Removal::OwnUnfinished => !is_finished && store.uploader().owns(*id),
            Removal::Unfinished => !is_finished,
            Removal::Everything => true,
        };
        ids.extend(is_selected.then_some(*id));
        match (is_selected, is_finished) {
            (true, true) => removed.versions += 1,
            (true, false) => removed.unfinished += 1,
            (false, false) => removed.kept += 1,
            (false, true) => {}
        }
    }
    if ids.is_empty() {
        store.confirm(file).await?;
    } else {
        replace(store, &inventory, Vec::new(), &ids).await?;
    }
    Ok(removed)
}

/// An op that changes nothing, and only carries a condition.
pub(super) fn check(key: Key) -> Op {
    Op::delete(key).seen([])
}

/// Applies the ops `first`, and deletes uploads. The first batch has the heads and then the lowest chunks, so what a crash leaves behind
/// is neither a version nor an upload that can resume.
pub(super) async fn replace<S: FileStore>(
    store: &S,
    inventory: &Inventory,
    mut first: Vec<Op>,
    ids: &[UploadId],
) -> Result<Option<Dot>, S::Error> {
    let file = &inventory.file;
    let mut keys = Vec::new();
    let has_conditions = store.uploader().has_conditions();
    for (id, stored) in &inventory.uploads {
        if ids.contains(id) {
            if stored.finish.is_some() || has_conditions {
                keys.push((None, *id));
            }
            keys.extend(stored.chunks.keys().map(|name| (Some(*name), *id)));
        }
    }
    keys.sort_unstable();
    let finished = inventory.finished();
    let mut batches = keys.chunks(BATCH_OPS);
    let deletes = |batch: &[(Option<_>, UploadId)]| -> Vec<Op> {
        let ops = batch.iter().map(|(chunk, id)| match chunk {
            Some(name) => Op::delete(file.chunk(*id, *name)),
            None if finished.contains(id) => Op::delete(file.head(*id)),
            None => check(file.head(*id)).if_absent(),
        });
        ops.collect()
    };
    first.extend(deletes(batches.next().unwrap_or_default()));
    let dot = store.write(first).await?;
    for batch in batches {
        store.write(deletes(batch)).await.map_err(S::after_head)?;
    }
    Ok(dot)
}
