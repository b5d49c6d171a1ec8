//! Moves a database between stores. After each step it is complete in exactly one catalogue.
//!
//! The source may commit during the copy. Replaying its puts and deletes between the chunks leaves each record
//! with its latest value.

use std::ops::ControlFlow;
use std::sync::Arc;

use crdt::{DatabaseId, DatabaseName, Durability, Order};
use kvdb_proto::format::layout::{self, Family};
use kvdb_proto::limits::BUILD_BATCH_BYTES;
use rocksdb::WriteBatch;

use super::catalog::{self, Arrival, CopyNumbers};
use super::departures::JournalEntry;
use super::error::{Locate as _, StoreError};
use super::removal::{FAMILIES, number_of};
use super::rocks::{Inner, Snapshot};
use super::{DatabaseRecord, RocksStore, StoreId};

/// A record's key, without its database or row number prefix, and its value.
#[derive(PartialEq, Eq)]
struct MovedRecord {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// A copy of a database in the target store, which is not in that store's catalogue yet.
#[derive(Debug)]
pub(crate) struct Copied {
    arrival: Arrival,
    database: DatabaseId,
    source: RocksStore,
    target: RocksStore,
    /// Keeps the source's copy readable after the move.
    pub(crate) original: Arc<CopyNumbers>,
}

impl Drop for Copied {
    fn drop(&mut self) {
        self.source.0.departures.unfollow();
    }
}

impl Copied {
    /// Replays the source's commits. Returns `false` if the copy is unusable, because commits are missing or the original is gone.
    pub(crate) fn catch_up(&self) -> Result<bool, StoreError> {
        let changes = {
            let _no_commit = self.source.0.buffers.lock();
            self.source.0.departures.take()
        };
        self.replay(changes)
    }

    fn key(&self, family: Family, suffix: &[u8]) -> Vec<u8> {
        [
            &number_of(family, numbers(&self.arrival)).to_be_bytes(),
            suffix,
        ]
        .concat()
    }

    fn replay(&self, changes: Option<Vec<JournalEntry>>) -> Result<bool, StoreError> {
        let is_same = self
            .source
            .numbers(&self.database)
            .is_ok_and(|it| Arc::ptr_eq(&it, &self.original));
        let Some(changes) = changes.filter(|_| is_same && self.source.failure().is_none()) else {
            return Ok(false);
        };
        if !changes.is_empty() {
            let inner = &self.target.0.inner;
            let mut batch = WriteBatch::default();
            for JournalEntry { family, key, value } in changes {
                let key = self.key(family, &key);
                match value {
                    Some(value) => batch.put_cf(inner.family(family), key, value),
                    None => batch.delete_cf(inner.family(family), key),
                }
            }
            inner.write(batch, Durability::Buffered)?;
        }
        Ok(true)
    }

    /// Verifies the copy against the source as of one commit, and calls `proceed` between chunks. Returns `false` if `proceed` does, or in
    /// the cases of [`Self::catch_up`].
    fn compare(
        &self,
        mut proceed: impl FnMut() -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        let here = &self.target.0.inner;
        let there = &self.source.0.inner;
        let new = numbers(&self.arrival);
        let (original, changes) = {
            let _no_commit = self.source.0.buffers.lock();
            (there.rocks().snapshot(), self.source.0.departures.take())
        };
        if !self.replay(changes)? {
            return Ok(false);
        }
        let copy = here.rocks().snapshot();
        let mut bytes = 0;
        for family in FAMILIES {
            let mut expected = pairs(there, Some(&original), family, *self.original, &[]);
            let mut found = pairs(here, Some(&copy), family, new, &[]);
            loop {
                let pair = expected.next().transpose()?;
                if pair != found.next().transpose()? {
                    return Err(layout::Malformed("the copy differs from the original")
                        .at(family, &new.number.to_be_bytes()));
                }
                let Some(MovedRecord { key, value }) = pair else {
                    break;
                };
                bytes += key.len() + value.len();
                if bytes > BUILD_BATCH_BYTES {
                    bytes = 0;
                    if !proceed()? {
                        return Ok(false);
                    }
                }
            }
        }
        here.sync()?;
        proceed()
    }
}

/// A database that has moved here from another store, which may still have its copy.
#[derive(Debug, Clone)]
pub(crate) struct Arrived {
    arrival: Arrival,
}

impl Arrived {
    pub(crate) fn name(&self) -> &DatabaseName {
        &self.arrival.name
    }

    pub(crate) fn from(&self) -> StoreId {
        self.arrival.from
    }

    /// Whether `record` has the name and generation of the moved database.
    pub(crate) fn is(&self, record: &DatabaseRecord) -> bool {
        record.name == self.arrival.name && record.generation == self.arrival.generation
    }
}

impl RocksStore {
    /// Copies a database from another store, and verifies the copy. The copy is not in the catalogue yet, so the next start removes it
    /// after a crash. `None` if `on_bytes` cancelled the copy or [`Copied::catch_up`] failed. Only one copy may run at a time.
    pub(crate) fn copy_from(
        &self,
        from: &Self,
        record: &DatabaseRecord,
        on_bytes: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<Option<Copied>, StoreError> {
        let here = &self.0.inner;
        let there = &from.0.inner;
        let copy = Copied {
            // This fails for a corrupt catalogue entry, whose records could not be found and whose copy would be empty.
            original: from.numbers(&record.id)?,
            arrival: {
                let _creating = self.0.creating.lock();
                catalog::begin_arrival(here, record, from.0.id)?
            },
            database: record.id,
            source: from.clone(),
            target: self.clone(),
        };
        {
            let _no_commit = from.0.buffers.lock();
            from.0.departures.follow(there, record.id, *copy.original);
            // The join cannot continue in the other store, which would never free the values that it has added.
            there.staging_area().forget(record.number, from.path());
        }
        from.clear_leftovers()?;
        let mut proceed =
            |bytes| Ok::<_, StoreError>(on_bytes(bytes).is_continue() && copy.catch_up()?);
        let mut copied = 0;
        for family in FAMILIES {
            let mut next = Some(Vec::new());
            // Each chunk needs a new iterator, so that it is not older than the changes already replayed.
            while let Some(start) = next.take() {
                let mut batch = WriteBatch::default();
                for pair in pairs(there, None, family, *copy.original, &start) {
                    let MovedRecord { key, value } = pair?;
                    if batch.size_in_bytes() > BUILD_BATCH_BYTES {
                        next = Some(key);
                        break;
                    }
                    copied += (key.len() + value.len()) as u64;
                    batch.put_cf(here.family(family), copy.key(family, &key), value);
                }
                here.write(batch, Durability::Buffered)?;
                if next.is_some() && !proceed(copied)? {
                    return Ok(None);
                }
            }
        }
        Ok(copy.compare(|| proceed(copied))?.then_some(copy))
    }

    /// Queues incomplete copies for removal. No copy may be in progress.
    pub(crate) fn abandon_arrivals(&self) -> Result<(), StoreError> {
        clean(&self.0.inner)
    }

    /// Adds a copy to the catalogue, in one synced write.
    pub(crate) fn arrive(&self, copied: &Copied) -> Result<Arrived, StoreError> {
        let record = catalog::arrive(&self.0.inner, &copied.arrival, self.0.id)?;
        let mut all = self.0.numbers.write();
        all.insert(record.id, Arc::new(CopyNumbers::initial(record.number)));
        Ok(Arrived {
            arrival: Arrival {
                whole: true,
                ..copied.arrival.clone()
            },
        })
    }

    /// The databases that have moved here from other stores, which may still have their copies.
    pub(crate) fn arrived(&self) -> Result<Vec<Arrived>, StoreError> {
        let whole = catalog::arrivals(&self.0.inner)?
            .into_iter()
            .filter(|arrival| arrival.whole);
        Ok(whole.map(|arrival| Arrived { arrival }).collect())
    }

    /// Unlinks this store's copy of a database that has moved elsewhere, in one synced write. Its records are removed later. Idempotent.
    pub(crate) fn give_up(&self, arrived: &Arrived) -> Result<(), StoreError> {
        let found = catalog::find(&self.0.inner, arrived.name())?;
        let Some(record) = found.filter(|record| arrived.is(record)) else {
            return Ok(());
        };
        if let Ok(numbers) = self.numbers(&record.id) {
            self.0.departures.retire(record.id, &numbers);
        }
        catalog::unlink_moved(&self.0.inner, &record)?;
        self.0.numbers.write().remove(&record.id);
        Ok(())
    }

    /// Completes a move, once the source store has unlinked its copy.
    pub(crate) fn end_arrival(&self, arrived: &Arrived) -> Result<(), StoreError> {
        catalog::end_arrival(&self.0.inner, &arrived.arrival)
    }
}

/// Queues the incomplete copies of interrupted moves for removal.
pub(super) fn clean(inner: &Inner) -> Result<(), StoreError> {
    let arrivals = catalog::arrivals(inner)?.into_iter();
    arrivals
        .filter(|arrival| !arrival.whole)
        .try_for_each(|arrival| catalog::end_arrival(inner, &arrival))
}

fn numbers(arrival: &Arrival) -> CopyNumbers {
    CopyNumbers::initial(arrival.number)
}

/// A database's records in one family from `start` on, without the number.
fn pairs<'a>(
    inner: &'a Inner,
    snapshot: Option<&'a Snapshot<'a>>,
    family: Family,
    numbers: CopyNumbers,
    start: &[u8],
) -> impl Iterator<Item = Result<MovedRecord, StoreError>> {
    let mut range = layout::number_range(number_of(family, numbers));
    range.start.extend(start);
    inner.scan_at(snapshot, family, range, Order::Ascending, |key, value| {
        Ok(MovedRecord {
            key: key.get(4..).unwrap_or_default().to_vec(),
            value: value.to_vec(),
        })
    })
}
