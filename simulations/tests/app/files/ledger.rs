//! Records what the users have done, outside all nodes, and checks reads against it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use crdt::{Dot, Key};
use hoarder_proto::internal::files::{FileKey, UploadId, find};
use simulations::app::Result;

use super::store::Store;

pub(super) const WHOLE: Range<usize> = 0..usize::MAX;

/// A situation that some seed must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mark {
    CrashInUpload,
    Resume,
    Abort,
    WholeRead,
    RangeRead,
    Resolution,
    Removal,
    ConflictAfterHealing,
}

impl Mark {
    pub(super) const ALL: [Self; 8] = [
        Self::CrashInUpload,
        Self::Resume,
        Self::Abort,
        Self::WholeRead,
        Self::RangeRead,
        Self::Resolution,
        Self::Removal,
        Self::ConflictAfterHealing,
    ];
}

/// A version whose writer was told that it is stored.
#[derive(Clone)]
pub(super) struct Confirmed {
    pub(super) file: FileKey,
    pub(super) id: String,
    pub(super) head: Dot,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The source of each upload that has tried to write its head, by its id.
    pub(super) contents: BTreeMap<String, Bytes>,
    pub(super) confirmed: Vec<Confirmed>,
    /// The heads that a put or removal saw when it began, if it went on to write.
    pub(super) replaced: BTreeSet<Dot>,
    /// The files that a user has tried to remove.
    pub(super) removed: BTreeSet<Key>,
    pub(super) marks: BTreeSet<Mark>,
}

/// Reads a range of the latest or the wanted version. A success must have exactly the bytes of that version's source.
pub(super) async fn checked_read(
    store: &Store,
    file: &FileKey,
    wanted: Option<&str>,
    range: Range<usize>,
) -> Result<Bytes> {
    let upload = wanted.map(str::parse::<UploadId>).transpose()?;
    let offsets = range.start as u64..range.end as u64;
    let (found, mut download) = find(store, file, upload, |_| offsets.clone()).await?;
    let mut bytes = Vec::new();
    while let Some(piece) = download.next().await? {
        bytes.extend_from_slice(&piece);
    }
    let id = wanted.unwrap_or(&found.version.id);
    let content = store.ledger.borrow().contents[id].clone();
    let length = content.len();
    let expected = content.slice(range.start.min(length)..range.end.min(length));
    if found.version.length != length as u64 || expected != bytes {
        let key = file.key();
        return Err(format!("version {id} of {key} has wrong bytes in {range:?}").into());
    }
    Ok(expected)
}

/// After healing, a peer has each confirmed version that nobody has replaced, and a version of each file that nobody has removed.
pub(super) async fn check_nothing_is_lost(store: &Store) -> Result {
    let node = store.node.id();
    let confirmed = store.ledger.borrow().confirmed.clone();
    let replaced = store.ledger.borrow().replaced.clone();
    let mut checked = BTreeSet::new();
    for Confirmed { file, id, head } in &confirmed {
        if replaced.contains(head) {
            continue;
        }
        let key = file.key();
        if let Err(error) = checked_read(store, file, Some(id.as_str()), WHOLE).await {
            return Err(format!("version {id} of {key} is lost on n{node}: {error}").into());
        }
        if !checked.insert(key) {
            store.mark(Mark::ConflictAfterHealing);
        }
    }
    let mut skipped = store.ledger.borrow().removed.clone();
    for Confirmed { file, .. } in &confirmed {
        let key = file.key();
        if skipped.insert(key.clone())
            && let Err(error) = checked_read(store, file, None, WHOLE).await
        {
            return Err(format!("{key} has no readable version on n{node}: {error}").into());
        }
    }
    Ok(())
}
