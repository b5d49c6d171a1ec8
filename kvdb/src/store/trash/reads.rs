//! Lists the trash, and chooses the values of an undo.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use crdt::{DatabaseId, Dot, Key, KeyRange, Order, WallTime};
use kvdb_proto::format::layout::Family;
use kvdb_proto::internal::trash::{TrashKeys, TrashedValue, UndoChoice};
use kvdb_proto::purge::Selection;

use super::eviction::sum;
use crate::store::{RocksStore, RocksView, StoreError};

/// A page ends once it has this many bytes of loaded values. It therefore has under twice as many.
const PAGE_BYTES: usize = 1 << 20;

/// The entry after which a listing continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashPosition {
    /// Its key.
    pub key: Key,
    /// Its dot.
    pub dot: Dot,
}

/// The size of the trash on one or several disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrashUsage {
    /// The number of values.
    pub entries: u64,
    /// Their size, with 160 bytes and twice the key for each.
    pub bytes: u64,
    /// The limit of `bytes`.
    pub limit_bytes: u64,
    /// The size of a delete that the trash is sure to hold, counted like `bytes`; 0 while a disk is short of space.
    pub available_bytes: u64,
    /// When the oldest entry was lost.
    pub oldest: Option<WallTime>,
}

/// One page of the values that an undo puts back.
#[derive(Debug, Default)]
pub struct UndoValues {
    /// One value for each key, in key order. Only an empty page is the last.
    pub chosen: Vec<TrashedValue>,
    /// Those keys that have lost a different value with or after the chosen one.
    pub with_other_values: Vec<Key>,
    /// The trash may lack losses that the undo might have chosen.
    pub is_incomplete: bool,
}

fn range_of(keys: TrashKeys, selection: &Selection) -> Range<Vec<u8>> {
    match selection {
        Selection::Key(key) => keys.entries_of(key),
        Selection::Prefix(prefix) => keys.entries_in(&KeyRange::of(prefix)),
    }
}

/// Collects entries up to a limit, and up to [`PAGE_BYTES`].
struct TrashPage {
    entries: Vec<TrashedValue>,
    limit: usize,
    bytes: usize,
}

impl TrashPage {
    fn new(limit: usize) -> Self {
        Self {
            entries: Vec::new(),
            limit,
            bytes: 0,
        }
    }

    fn push(&mut self, lost: TrashedValue) {
        self.bytes += lost.value.as_ref().map_or(0, bytes::Bytes::len);
        self.entries.push(lost);
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= self.limit || self.bytes >= PAGE_BYTES
    }
}

impl RocksView<'_> {
    fn trashed(
        &self,
        range: Range<Vec<u8>>,
    ) -> impl Iterator<Item = Result<TrashedValue, StoreError>> {
        self.records(
            Family::Values,
            range,
            Order::Ascending,
            TrashedValue::decode,
        )
    }

    /// The value stays `None` if it was freed before a join's losses were recorded, as on a disk that was short of space just then.
    fn load(&self, mut lost: TrashedValue) -> Result<TrashedValue, StoreError> {
        if lost.value.is_none() {
            lost.value = self.stored_value(&lost.key, &lost.dot)?;
        }
        Ok(lost)
    }

    /// Reads every entry with its value.
    pub(in crate::store) fn check_trash(&self) -> Result<(), StoreError> {
        for lost in self.trashed(TrashKeys(self.numbers.values).all_entries()) {
            self.load(lost?)?;
        }
        Ok(())
    }

    /// Whether an undo that takes this loaded entry passes over a different value.
    fn has_other_value(&self, chosen: &TrashedValue) -> Result<bool, StoreError> {
        for other in self.trashed(TrashKeys(self.numbers.values).entries_of(&chosen.key)) {
            let other = other?;
            if chosen.passes_over(&other) && self.load(other)?.value != chosen.value {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl RocksStore {
    /// Up to `limit` entries, by key and dot. Only an empty page is the last.
    pub(crate) fn list_trash(
        &self,
        database: &DatabaseId,
        selection: &Selection,
        after: Option<&TrashPosition>,
        limit: usize,
        loads_values: bool,
    ) -> Result<Vec<TrashedValue>, StoreError> {
        self.clear_leftovers()?;
        let view = self.snapshot(database)?;
        let keys = TrashKeys(view.numbers.values);
        let mut range = range_of(keys, selection);
        if let Some(after) = after {
            range.start = range
                .start
                .max([keys.entry(&after.key, &after.dot), vec![0]].concat());
        }
        let mut page = TrashPage::new(limit);
        let mut entries = view.trashed(range);
        while !page.is_full()
            && let Some(lost) = entries.next().transpose()?
        {
            page.push(if loads_values { view.load(lost)? } else { lost });
        }
        Ok(page.entries)
    }

    /// The chosen value of up to `limit` keys after `after`, by key.
    pub(crate) fn choose_from_trash(
        &self,
        database: &DatabaseId,
        selection: &Selection,
        choice: UndoChoice,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<UndoValues, StoreError> {
        self.clear_leftovers()?;
        let view = self.snapshot(database)?;
        let keys = TrashKeys(view.numbers.values);
        let mut range = range_of(keys, selection);
        if let Some(after) = after {
            range.start = range.start.max(keys.entries_of(after).end);
        }
        let mut page = TrashPage::new(limit);
        let mut with_other_values = Vec::new();
        let mut entries = view.trashed(range).peekable();
        while !page.is_full()
            && let Some(first) = entries.next().transpose()?
        {
            let key = first.key.clone();
            let mut best = choice.prefers(&first, None).then_some(first);
            let mut is_alone = true;
            let has_key =
                |next: &Result<TrashedValue, _>| next.as_ref().is_ok_and(|it| it.key == key);
            while let Some(lost) = entries.next_if(has_key).transpose()? {
                is_alone = false;
                if choice.prefers(&lost, best.as_ref()) {
                    best = Some(lost);
                }
            }
            // An unreadable entry may be this key's better choice.
            entries.next_if(Result::is_err).transpose()?;
            let Some(best) = best else {
                continue;
            };
            let chosen = view.load(best)?;
            if !is_alone && view.has_other_value(&chosen)? {
                with_other_values.push(key);
            }
            page.push(chosen);
        }
        let gap = super::gap::end(&self.0.inner, view.numbers.number);
        let link = match choice {
            UndoChoice::Change(change) => change.link(),
            _ => None,
        };
        let unfinished = link.map(|link| super::links::unfinished(&self.0.inner, link));
        let lacks_batches = unfinished.transpose()?.flatten().is_some();
        Ok(UndoValues {
            is_incomplete: lacks_batches || choice.may_miss(&page.entries, gap),
            chosen: page.entries,
            with_other_values,
        })
    }

    /// Never waits for a commit, and so omits what a join has only just removed.
    pub(crate) fn trash_usage(&self) -> Result<TrashUsage, StoreError> {
        let trashes = self.trashes()?;
        let totals = sum(&trashes);
        let limit_bytes = self.trash_limit()?;
        let is_short = self.0.trash.is_short.load(Relaxed);
        Ok(TrashUsage {
            entries: totals.entries(),
            bytes: totals.bytes(),
            limit_bytes,
            available_bytes: if is_short {
                0
            } else {
                totals.available(limit_bytes)
            },
            oldest: self.oldest_loss(&trashes)?,
        })
    }
}
