//! Removes entries from the trash: by its limits, for a purge, or at a user's request.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use crdt::{DatabaseId, WallTime};
use kvdb_proto::format::layout::Family;
use kvdb_proto::internal::trash::{
    DISK_SHARE, Queue, QueuedEntry, TrashKeys, TrashPurge, TrashTotals, TrashedValue,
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

/// The oldest entry of a queue on the disk.
pub(super) struct OldestEntry {
    database: DatabaseId,
    pub(super) lost_at: WallTime,
    /// The time of the oldest entry of any other database.
    runner_up: WallTime,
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

    pub(super) fn trash_limit(&self) -> Result<u64, StoreError> {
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

    /// Applies the limits, and evicts at least `shortfall` bytes if there are that many. Evicts nothing while the limits are suspended.
    pub(crate) fn trim_trash(&self, shortfall: u64, now: WallTime) -> Result<(), StoreError> {
        if !self.has_trash() {
            return Ok(());
        }
        self.clear_leftovers()?;
        if self.0.trash.are_limits_suspended(now) {
            return Ok(());
        }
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
        let mut trashes = self.trashes()?;
        for queue in Queue::ALL {
            while !self.is_stopping()
                && let Some(oldest) = self.oldest_entry(&trashes, queue)?
            {
                let mut all = sum(&trashes);
                let must_evict = |lost: &TrashedValue| {
                    let must = all.must_evict(queue, lost.lost_at, limit, now);
                    all.remove(lost);
                    must
                };
                if self.evict(&oldest, queue, must_evict)? == 0 {
                    break;
                }
                trashes = self.trashes()?;
            }
        }
        Ok(())
    }

    pub(super) fn oldest_entry(
        &self,
        trashes: &Trashes,
        queue: Queue,
    ) -> Result<Option<OldestEntry>, StoreError> {
        let mut heads = Vec::new();
        for (database, (numbers, totals)) in trashes {
            if totals.of(queue).entries > 0
                && let Some(first) = self.queued(*numbers, totals, queue).next().transpose()?
            {
                heads.push((first.lost_at, *database));
            }
        }
        heads.sort_unstable();
        Ok(heads.first().map(|&(lost_at, database)| OldestEntry {
            database,
            lost_at,
            runner_up: heads.get(1).map_or(WallTime(u64::MAX), |(time, _)| *time),
        }))
    }

    fn queued(
        &self,
        numbers: CopyNumbers,
        totals: &TrashTotals,
        queue: Queue,
    ) -> impl Iterator<Item = Result<QueuedEntry, StoreError>> {
        let range = TrashKeys(numbers.values).queue(queue, totals.of(queue).since_ms);
        self.0
            .inner
            .scan(Family::Values, range, |key, _| QueuedEntry::decode(key))
    }

    /// Evicts one batch from the database with the oldest entry, and returns the number of entries.
    fn evict(
        &self,
        oldest: &OldestEntry,
        queue: Queue,
        mut must_evict: impl FnMut(&TrashedValue) -> bool,
    ) -> Result<u64, StoreError> {
        /// Databases whose losses alternate take turns by this much, rather than by single entries.
        const TURN_MS: u64 = 1_000;
        let _no_commit = self.0.buffers.lock();
        let Ok(numbers) = self.numbers(&oldest.database) else {
            return Ok(0);
        };
        let mut sweep = Sweep::new(&self.0.inner, oldest.database, *numbers)?;
        let totals = sweep.trash.totals;
        let mut evicted = 0;
        for queued in self.queued(*numbers, &totals, queue).take(BATCH_RECORDS) {
            let QueuedEntry { lost_at, dot, key } = queued?;
            let Some(lost) = sweep.trash.find(&key, &dot)? else {
                continue;
            };
            if lost_at.0 > oldest.runner_up.0.saturating_add(TURN_MS) || !must_evict(&lost) {
                break;
            }
            sweep.evict(&lost)?;
            sweep.trash.totals.starts_at(queue, lost_at);
            evicted += 1;
        }
        sweep.write(self).map(|()| evicted)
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
