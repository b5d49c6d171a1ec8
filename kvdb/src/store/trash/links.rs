//! Keeps the linked changes of which some batches have yet to arrive.

use std::collections::BTreeMap;

use crdt::{Durability, WallTime, WriteSet};
use kvdb_proto::format::layout::{Family, Writer};
use kvdb_proto::internal::trash::{
    DeleteBatch, Extent, Link, LinkedChange, MAX_AGE_MS, TrashedValue,
};
use rocksdb::WriteBatch;

use crate::store::rocks::Inner;
use crate::store::{RocksStore, StoreError};

/// The changes that one commit continues.
#[derive(Default)]
pub(in crate::store) struct LinkedChanges(BTreeMap<Link, LinkedChange>);

/// `None` if the change is whole or has not begun.
pub(super) fn unfinished(inner: &Inner, link: Link) -> Result<Option<LinkedChange>, StoreError> {
    inner.get(
        Family::Catalog,
        &LinkedChange::key(link),
        LinkedChange::decode,
    )
}

impl LinkedChanges {
    /// Counts a write set's batches of deletes, and sets the extent of the values that those have removed.
    pub(in crate::store) fn add(
        &mut self,
        store: &RocksStore,
        set: &WriteSet,
        lost: &mut [TrashedValue],
        now: WallTime,
    ) -> Result<(), StoreError> {
        let mut extents = BTreeMap::new();
        for deletes in DeleteBatch::all(set) {
            let extent = match deletes.linked {
                Some(batch) => {
                    let earlier = match self.0.get(&batch.link) {
                        Some(change) => Some(*change),
                        None => unfinished(&store.0.inner, batch.link)?,
                    };
                    let change = LinkedChange::with(earlier, batch, &deletes, now);
                    if earlier.is_some() || !change.is_whole() {
                        self.0.insert(batch.link, change);
                    }
                    change.extent()
                }
                None => store.0.trash.unlinked.lock().extent_of(&deletes),
            };
            if extent != Extent::Batch {
                extents.insert((deletes.revision, deletes.request), extent);
            }
        }
        for value in lost {
            if let Some(extent) = extents.get(&(value.revision, value.request)) {
                value.extent = *extent;
            }
        }
        Ok(())
    }

    pub(in crate::store) fn write(self, inner: &Inner, batch: &mut WriteBatch) {
        for (link, change) in self.0 {
            let family = inner.family(Family::Catalog);
            if change.is_whole() {
                batch.delete_cf(family, LinkedChange::key(link));
            } else {
                let mut record = Writer::default();
                change.encode(&mut record);
                batch.put_cf(family, LinkedChange::key(link), record.bytes());
            }
        }
    }
}

/// Deletes the records of interrupted changes that are older than any entry.
pub(super) fn forget_old(inner: &Inner, now: WallTime) -> Result<(), StoreError> {
    let decode = |key: &[u8], record: &[u8]| Ok((key.to_vec(), LinkedChange::decode(record)?));
    let mut batch = WriteBatch::default();
    for record in inner.scan(Family::Catalog, LinkedChange::all_keys(), decode) {
        let (key, change) = record?;
        if change.began().0.saturating_add(MAX_AGE_MS) < now.0 {
            batch.delete_cf(inner.family(Family::Catalog), key);
        }
    }
    if batch.is_empty() {
        return Ok(());
    }
    inner.write(batch, Durability::Buffered)
}
