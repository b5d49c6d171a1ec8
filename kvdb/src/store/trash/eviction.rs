//! Removes entries from the trash: by its limits, for a purge, or at a user's request.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use crdt::{DatabaseId, WallTime};
use kvdb_proto::format::layout::Family;
use kvdb_proto::internal::trash::{
    DISK_SHARE, MAX_AGE_MS, Queue, QueuedEntry, TrashKeys, TrashPurge, TrashTotals, TrashedValue,
    encode_horizon,
};

use super::edits::totals;
use super::erased_horizon;
use crate::store::catalog::CopyNumbers;
use crate::store::sweep::{BATCH_RECORDS, Sweep};
use crate::store::{DatabaseRecord, RocksStore, StoreError};

/// The trash of each database that has entries.
pub(super) type Trashes = BTreeMap<DatabaseId, (CopyNumbers, TrashTotals)>;

pub(super) fn sum(trashes: &Trashes) -> TrashTotals {
    let mut all = TrashTotals::default();
    for (_, totals) in trashes.values() {
        all.include(totals);
    }
    all
}

/// A database's queue during one trim.
struct TrimmedQueue {
    database: DatabaseId,
    queue: Queue,
    bytes: u64,
    /// The key of the last protected entry that the trim has passed.
    passed: Option<Vec<u8>>,
}

impl TrimmedQueue {
    fn new(database: DatabaseId, queue: Queue, totals: &TrashTotals) -> Self {
        Self {
            database,
            queue,
            bytes: totals.of(queue).bytes,
            passed: None,
        }
    }
}

/// The size of an eviction.
#[derive(Clone, Copy)]
enum Amount {
    /// The entries that were lost before this time.
    Before(WallTime),
    /// At least this many bytes.
    Bytes(u64),
}

impl RocksStore {
    /// The copies whose catalogue entries are readable.
    pub(super) fn copies(&self) -> BTreeMap<DatabaseId, CopyNumbers> {
        let all = self.0.numbers.read();
        let readable = all.iter().filter(|(_, numbers)| numbers.number != 0);
        readable
            .map(|(database, numbers)| (*database, **numbers))
            .collect()
    }

    pub(super) fn trashes(&self) -> Result<Trashes, StoreError> {
        let mut trashes = Trashes::new();
        for (database, numbers) in self.copies() {
            let totals = totals(&self.0.inner, TrashKeys(numbers.values))?;
            if totals.entries() > 0 {
                trashes.insert(database, (numbers, totals));
            }
        }
        Ok(trashes)
    }

    pub(crate) fn trash_limit(&self) -> Result<u64, StoreError> {
        let (_, total) = crate::fs::capacity(self.path()).map_err(StoreError::directory)?;
        Ok(if total == 0 {
            u64::MAX
        } else {
            total / DISK_SHARE
        })
    }

    /// Whether entries were added since the last trim. Performs no I/O.
    pub(crate) fn has_trash_grown(&self) -> bool {
        self.0.trash.has_grown.load(Relaxed)
    }

    /// Applies the limits, and evicts at least `shortfall` bytes if there are that many.
    pub(crate) fn trim_trash(&self, shortfall: u64, now: WallTime) -> Result<(), StoreError> {
        if !self.has_trash() {
            return Ok(());
        }
        self.clear_leftovers()?;
        super::links::forget_old(&self.0.inner, now)?;
        self.0.trash.has_grown.store(false, Relaxed);
        let limit = self.trash_limit()?;
        if shortfall == 0 {
            return self.trim_trash_to(limit, now);
        }
        let before = sum(&self.trashes()?);
        let limit = limit.min(before.bytes().saturating_sub(shortfall));
        self.trim_trash_to(limit, now)?;
        let remaining = sum(&self.trashes()?).entries();
        let erased = before.entries().saturating_sub(remaining);
        if erased > 0 {
            tracing::warn!(
                erased,
                remaining,
                "disk space is low, so values were erased from the trash"
            );
        }
        Ok(())
    }

    pub(in crate::store) fn trim_trash_to(
        &self,
        limit: u64,
        now: WallTime,
    ) -> Result<(), StoreError> {
        self.trim_trash_before(&TrashTotals::default(), limit, now)
    }

    /// Trims the trash so that it stays within the limits once `incoming` has arrived.
    pub(super) fn trim_trash_before(
        &self,
        incoming: &TrashTotals,
        limit: u64,
        now: WallTime,
    ) -> Result<(), StoreError> {
        let oldest_kept = WallTime(now.0.saturating_sub(MAX_AGE_MS));
        for (database, (_, totals)) in self.trashes()? {
            for queue in Queue::ALL {
                if totals.of(queue).entries > 0 && totals.of(queue).since_ms < oldest_kept.0 {
                    let mut trimmed = TrimmedQueue::new(database, queue, &totals);
                    self.evict(&mut trimmed, Amount::Before(oldest_kept))?;
                }
            }
        }
        for queue in Queue::ALL {
            let trashes = self.trashes()?;
            let mut all = sum(&trashes);
            all.include(incoming);
            let excess = all.excess(queue, limit);
            if excess > 0 {
                self.evict_from_largest(&trashes, queue, excess)?;
            }
        }
        Ok(())
    }

    /// Evicts `excess` bytes from a queue, always from the database that has the most there.
    fn evict_from_largest(
        &self,
        trashes: &Trashes,
        queue: Queue,
        mut excess: u64,
    ) -> Result<(), StoreError> {
        /// Databases of equal size take turns by this fraction of it, rather than by single entries.
        const TURN_SHARE: u64 = 32;
        let of_each = trashes.iter();
        let mut queues: Vec<_> = of_each
            .map(|(database, (_, totals))| TrimmedQueue::new(*database, queue, totals))
            .collect();
        while excess > 0 {
            queues.sort_by_key(|it| it.bytes);
            let Some(mut largest) = queues.pop() else {
                break;
            };
            let lead = largest.bytes - queues.last().map_or(0, |it| it.bytes);
            let turn = excess.min(lead + largest.bytes / TURN_SHARE).max(1);
            let evicted = self.evict(&mut largest, Amount::Bytes(turn))?;
            excess = excess.saturating_sub(evicted);
            if evicted >= turn {
                queues.push(largest);
            }
        }
        Ok(())
    }

    /// When the oldest entry on the disk was lost.
    pub(super) fn oldest_loss(&self, trashes: &Trashes) -> Result<Option<WallTime>, StoreError> {
        let mut times = Vec::new();
        for (numbers, totals) in trashes.values() {
            for queue in Queue::ALL {
                if totals.of(queue).entries > 0 {
                    let range = TrashKeys(numbers.values).queue(queue, totals.of(queue).since_ms);
                    let decode = |key: &[u8], _: &[u8]| QueuedEntry::decode(key);
                    let first = self.0.inner.scan(Family::Values, range, decode).next();
                    times.extend(first.transpose()?.map(|it| it.lost_at));
                }
            }
        }
        Ok(times.into_iter().min())
    }

    /// Evicts a queue's oldest entries, except those that an undo protects, and returns their bytes.
    fn evict(&self, trimmed: &mut TrimmedQueue, amount: Amount) -> Result<u64, StoreError> {
        let database = trimmed.database;
        let queue = trimmed.queue;
        let mut evicted = 0;
        let mut has_more = true;
        while has_more && !self.is_stopping() {
            let _no_commit = self.0.buffers.lock();
            let Ok(numbers) = self.numbers(&database) else {
                break;
            };
            let mut sweep = Sweep::new(&self.0.inner, database, *numbers)?;
            let since_ms = sweep.trash.totals.of(queue).since_ms;
            let mut range = TrashKeys(numbers.values).queue(queue, since_ms);
            if let Some(passed) = &trimmed.passed {
                range.start = range.start.max([passed, &[0][..]].concat());
            }
            let decode = |key: &[u8], _: &[u8]| Ok((key.to_vec(), QueuedEntry::decode(key)?));
            let records = self.0.inner.scan(Family::Values, range, decode);
            has_more = false;
            for (record, count) in records.zip(1..=BATCH_RECORDS) {
                let (at, QueuedEntry { lost_at, dot, key }) = record?;
                if trimmed.passed.is_none() {
                    sweep.trash.totals.starts_at(queue, lost_at);
                }
                match amount {
                    Amount::Before(time) if lost_at >= time => break,
                    Amount::Bytes(bytes) if evicted >= bytes => break,
                    _ => has_more = count == BATCH_RECORDS,
                }
                if !self.0.trash.protections.protects(&database, &key, &dot)
                    && let Some(lost) = sweep.trash.find(&key, &dot)?
                {
                    sweep.evict(&lost)?;
                    evicted += lost.cost();
                } else {
                    trimmed.passed = Some(at);
                }
            }
            sweep.write(self)?;
        }
        trimmed.bytes = trimmed.bytes.saturating_sub(evicted);
        Ok(evicted)
    }

    /// Whether a database's trash is large enough to justify a rewrite of the files once it is emptied.
    pub(crate) fn has_large_trash(&self, database: &DatabaseId) -> Result<bool, StoreError> {
        const MIN_BYTES: u64 = 1 << 20;
        /// A rewrite may move all of the store's large values.
        const MAX_MOVED_RATIO: u64 = 100;
        let keys = TrashKeys(self.numbers(database)?.values);
        let (live, _) = self.blob_bytes()?;
        Ok(totals(&self.0.inner, keys)?.bytes() >= MIN_BYTES.max(live / MAX_MOVED_RATIO))
    }

    /// Durably removes a database's entries, and returns their number.
    pub(crate) fn empty_trash(&self, database: &DatabaseId) -> Result<u64, StoreError> {
        // Later entries stay, so that the call ends under constant writes.
        let through = self.meta(database)?.revision;
        let erased = self.erase_entries(database, |lost| lost.revision <= through, |_| Ok(()))?;
        self.0.inner.sync().map(|()| erased)
    }

    /// Removes the entries that a purge covers. The purge then syncs the store, and rewrites its files. The horizon is stored only if
    /// the purge was planned for the present copy.
    pub(crate) fn purge_trash(
        &self,
        database: &DatabaseId,
        purge: &TrashPurge,
        is_for_copy: impl Fn(&DatabaseRecord) -> bool,
    ) -> Result<(), StoreError> {
        let values = self.numbers(database)?.values;
        // A database that was moved while the node was stopped can bring entries to a store without a trash.
        if !self.has_trash() && totals(&self.0.inner, TrashKeys(values))?.entries() == 0 {
            return Ok(());
        }
        if !purge.is_due(&erased_horizon(&self.0.inner, values)?) {
            return Ok(());
        }
        let family = self.0.inner.family(Family::Values);
        let note_horizon = |sweep: &mut Sweep<'_>| {
            let records = self.databases()?;
            if records
                .iter()
                .any(|record| record.id == *database && is_for_copy(record))
            {
                let key = TrashKeys(values).horizon();
                sweep
                    .batch
                    .put_cf(family, key, encode_horizon(&purge.horizon).bytes());
            }
            Ok(())
        };
        let erased = self.erase_entries(database, |lost| purge.covers(lost), note_horizon)?;
        if erased > 0 {
            tracing::warn!(%database, erased, "a purge has erased this database's trash");
        }
        Ok(())
    }

    /// `finish` adds to the last batch.
    fn erase_entries(
        &self,
        database: &DatabaseId,
        is_erased: impl Fn(&TrashedValue) -> bool,
        finish: impl FnOnce(&mut Sweep<'_>) -> Result<(), StoreError>,
    ) -> Result<u64, StoreError> {
        let values = self.numbers(database)?.values;
        self.clear_leftovers()?;
        let mut range = TrashKeys(values).all_entries();
        let mut erased = 0;
        loop {
            let _no_commit = self.0.buffers.lock();
            let numbers = *self.numbers(database)?;
            if self.is_stopping() || numbers.values != values {
                return Err(StoreError::interrupted());
            }
            let mut sweep = Sweep::new(&self.0.inner, *database, numbers)?;
            let entries = self
                .0
                .inner
                .scan(Family::Values, range.clone(), TrashedValue::decode);
            let entries = entries.take(BATCH_RECORDS).collect::<Result<Vec<_>, _>>()?;
            for lost in entries.iter().filter(|it| is_erased(it)) {
                sweep.evict(lost)?;
                erased += 1;
            }
            let Some(last) = entries.last() else {
                finish(&mut sweep)?;
                return sweep.write(self).map(|()| erased);
            };
            range.start = [TrashKeys(values).entry(&last.key, &last.dot), vec![0]].concat();
            sweep.write(self)?;
        }
    }
}
