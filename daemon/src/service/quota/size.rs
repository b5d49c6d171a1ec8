//! The size that counts against a quota: each live value with its key and a fixed overhead.

use std::collections::BTreeMap;

use crdt::internal::Action;
use futures::TryStreamExt as _;
use hoarder::read::{ReadFailure, Reader};
use kvdb::{Batch, Dot, Entry, Key, ListItem, ListOptions, Prefix};

/// What a value costs besides its key and its bytes, so that empty values count too.
const VALUE_OVERHEAD_BYTES: usize = 64;

pub(super) async fn total(reader: &Reader) -> Result<usize, ReadFailure> {
    let mut keys = ListOptions::new(Prefix::root());
    keys.keys_only = true;
    let mut items = reader.list(keys).await?.value;
    let mut total = 0;
    while let Some(ListItem::Entry(entry)) = items.try_next().await? {
        total += stored(reader, &entry, None).await?;
    }
    Ok(total)
}

/// The size of a batch's puts.
pub(super) fn added(batch: &Batch) -> usize {
    let ops = batch.as_write().ops.iter();
    let sizes = ops.filter_map(|op| {
        Some(op.key.as_str().len() + op.action.value()?.len() + VALUE_OVERHEAD_BYTES)
    });
    sizes.sum()
}

/// How much a batch adds beyond what it replaces or deletes.
pub(super) async fn growth(reader: &Reader, batch: &Batch) -> Result<usize, ReadFailure> {
    // The last op on a key overrides the others.
    let changes = batch
        .as_write()
        .ops
        .iter()
        .filter(|op| !matches!(op.action, Action::Touch(_)));
    let ops: BTreeMap<_, _> = changes.map(|op| (&op.key, op)).collect();
    let keys: Vec<Key> = ops.keys().copied().cloned().collect();
    let mut growth = added(batch);
    let mut read = 0;
    while growth > 0
        && let Some(rest @ [_, ..]) = keys.get(read..)
    {
        let entries = reader.get_many(rest).await?.value;
        read += entries.len().max(1);
        for entry in entries.into_iter().flatten() {
            let seen = ops.get(&entry.key).and_then(|op| op.seen.as_deref());
            growth = growth.saturating_sub(stored(reader, &entry, seen).await?);
        }
    }
    Ok(growth)
}

/// The size of the values at a key: all, or those with the given dots.
async fn stored(
    reader: &Reader,
    winner: &Entry,
    dots: Option<&[Dot]>,
) -> Result<usize, ReadFailure> {
    let is_counted = |entry: &&Entry| dots.is_none_or(|dots| dots.contains(&entry.dot));
    let size = |entry: &Entry| entry.key.as_str().len() + entry.len as usize + VALUE_OVERHEAD_BYTES;
    if winner.siblings == 1 {
        return Ok(Some(winner).filter(is_counted).map_or(0, size));
    }
    let siblings = reader.siblings(&winner.key).await?.value;
    let entries = siblings.iter().map(|it| &it.entry);
    Ok(entries.filter(is_counted).map(size).sum())
}
