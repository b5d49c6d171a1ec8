//! The source's side of a move: the commits that the target has yet to replay, and the copies that readers still use.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crdt::{DatabaseId, WriteSet};
use kvdb_proto::format::layout::Family;
use parking_lot::Mutex;
use rocksdb::{WriteBatch, WriteBatchIteratorCf};

use super::catalog::CopyNumbers;
use super::removal::{FAMILIES, number_of};
use super::rocks::Inner;

/// A move starts over if its target falls this far behind.
const MAX_JOURNAL_BYTES: usize = 64 << 20;

/// A put or delete.
#[derive(Debug)]
pub(super) struct JournalEntry {
    pub(super) family: Family,
    /// The key without the database's number.
    pub(super) key: Vec<u8>,
    /// `None` for a delete.
    pub(super) value: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct Departures {
    journal: Mutex<Option<Journal>>,
    moved: Mutex<Vec<MovedCopy>>,
}

#[derive(Debug)]
struct MovedCopy {
    database: DatabaseId,
    numbers: Weak<CopyNumbers>,
}

/// A column family, and the database's key prefix in it.
#[derive(Debug)]
struct FamilyPrefix {
    family: Family,
    prefix: [u8; 4],
}

#[derive(Debug)]
struct Journal {
    database: DatabaseId,
    /// Keyed by RocksDB's column family id.
    families: BTreeMap<u32, FamilyPrefix>,
    changes: Vec<JournalEntry>,
    bytes: usize,
}

/// Visits the puts and deletes of a batch, and counts them.
struct Visitor<F> {
    each: F,
    count: usize,
}

impl<F: FnMut(u32, &[u8], Option<&[u8]>)> WriteBatchIteratorCf for Visitor<F> {
    fn put_cf(&mut self, family: u32, key: &[u8], value: &[u8]) {
        (self.each)(family, key, Some(value));
        self.count += 1;
    }

    fn delete_cf(&mut self, family: u32, key: &[u8]) {
        (self.each)(family, key, None);
        self.count += 1;
    }

    fn merge_cf(&mut self, _: u32, _: &[u8], _: &[u8]) {}
}

/// Calls `each` for every put and delete. Returns `false` if the batch also has other operations, such as range deletes.
fn visit(batch: &WriteBatch, each: impl FnMut(u32, &[u8], Option<&[u8]>)) -> bool {
    let mut visitor = Visitor { each, count: 0 };
    batch.iterate_cf(&mut visitor);
    visitor.count == batch.len()
}

impl Departures {
    /// Journals this database from now on. No commit may be in progress.
    pub(super) fn follow(&self, inner: &Inner, database: DatabaseId, numbers: CopyNumbers) {
        let mut families = BTreeMap::new();
        for family in FAMILIES {
            // The only way to learn a column family's id is to read it back from a write batch.
            let mut probe = WriteBatch::default();
            let prefix = number_of(family, numbers).to_be_bytes();
            probe.delete_cf(inner.family(family), prefix);
            visit(&probe, |id, _, _| {
                families.insert(id, FamilyPrefix { family, prefix });
            });
        }
        *self.journal.lock() = Some(Journal {
            database,
            families,
            changes: Vec::new(),
            bytes: 0,
        });
    }

    pub(super) fn unfollow(&self) {
        *self.journal.lock() = None;
    }

    /// Journals a commit. If the commit cannot be replayed from its batch, discards the journal, so that the move starts over.
    pub(super) fn record(&self, sets: &[WriteSet], batch: &WriteBatch) {
        // A snapshot's steps also write outside the batch.
        let is_whole = |database: &DatabaseId| {
            let set = sets.iter().find(|it| it.database == *database);
            set.map(|it| it.snapshot.is_empty())
        };
        self.record_batch(is_whole, batch);
    }

    /// Journals a batch. `is_whole` returns `None` if the batch does not affect a database, and otherwise whether it contains all of the
    /// commit's changes to that database.
    pub(super) fn record_batch(
        &self,
        is_whole: impl Fn(&DatabaseId) -> Option<bool>,
        batch: &WriteBatch,
    ) {
        self.journal.lock().take_if(|journal| {
            let Some(is_whole) = is_whole(&journal.database) else {
                return false;
            };
            let is_complete = visit(batch, |id, key, value| {
                if let Some(FamilyPrefix { family, prefix }) = journal.families.get(&id)
                    && let Some(key) = key.strip_prefix(prefix)
                {
                    journal.bytes +=
                        size_of::<JournalEntry>() + key.len() + value.map_or(0, <[u8]>::len);
                    journal.changes.push(JournalEntry {
                        family: *family,
                        key: key.to_vec(),
                        value: value.map(<[u8]>::to_vec),
                    });
                }
            });
            !is_complete || !is_whole || journal.bytes > MAX_JOURNAL_BYTES
        });
    }

    /// The changes since the last call; `None` if any are missing. No commit may be in progress.
    pub(super) fn take(&self) -> Option<Vec<JournalEntry>> {
        self.journal.lock().as_mut().map(|journal| {
            journal.bytes = 0;
            std::mem::take(&mut journal.changes)
        })
    }

    /// Keeps a moved copy readable for as long as a reader holds its `CopyNumbers`.
    pub(super) fn retire(&self, database: DatabaseId, numbers: &Arc<CopyNumbers>) {
        self.moved.lock().push(MovedCopy {
            database,
            numbers: Arc::downgrade(numbers),
        });
    }

    pub(super) fn retired(&self, database: &DatabaseId) -> Option<Arc<CopyNumbers>> {
        self.moved
            .lock()
            .iter()
            .rfind(|it| it.database == *database)?
            .numbers
            .upgrade()
    }

    pub(super) fn has_unused(&self) -> bool {
        self.moved
            .lock()
            .iter()
            .any(|it| it.numbers.strong_count() == 0)
    }

    /// The database numbers of the moved copies that are still being read. Forgets the other moved copies.
    pub(super) fn in_use(&self) -> Vec<u32> {
        let mut used = Vec::new();
        self.moved.lock().retain(|copy| {
            copy.numbers
                .upgrade()
                .inspect(|it| used.push(it.number))
                .is_some()
        });
        used
    }
}
