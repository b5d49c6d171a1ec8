//! Turns values from the trash into conditional puts.
//!
//! **The rule.** An undo puts a value back if its key is absent, or with `overwrite` if the key still has the winner that the undo has
//! read. It skips every other key, and deletes none. The front end sends the puts through its ordinary write path.
//! In the undo of one change, the puts of a page are one batch, so that no reader sees a part of what that change removed.
//!
//! A file counts as one value. It ends its page, and the front end restores it by the rules of files.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crdt::WallTime;
use hoarder_proto::internal::files::{FileKey, LostFile, Restored};
use kvdb::internal::trash::{ChangeId, TrashedValue, UndoChoice, UndoValues};
use kvdb::{Batch, Database, Key, Op, ReadError, Selection};

use super::trash::{MAX_TRASH_PAGE, lost_heads};
use super::{CallError, Handle};
use crate::{WriteOptions, new_request};

/// The time from which an undo looks for losses, by the node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Since {
    /// An absolute time.
    Time(SystemTime),
    /// This long before the undo begins.
    Ago(Duration),
}

impl From<SystemTime> for Since {
    fn from(time: SystemTime) -> Self {
        Self::Time(time)
    }
}

impl From<Duration> for Since {
    fn from(age: Duration) -> Self {
        Self::Ago(age)
    }
}

impl Since {
    fn resolve(self) -> WallTime {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        WallTime(match self {
            Self::Time(time) => time.duration_since(UNIX_EPOCH).map_or(0, millis),
            Self::Ago(age) => kvdb::clock::wall_time().0.saturating_sub(millis(age)),
        })
    }
}

/// Which values an undo puts back, and where.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct UndoOptions {
    /// Takes each key's first loss since this time, instead of its last loss. The undo of a prefix requires this or `change`.
    pub since: Option<Since>,
    /// Takes the values that one batch removed, and puts them back in one batch.
    pub change: Option<ChangeId>,
    /// Also replaces the value that a key has now.
    pub overwrite: bool,
}

impl UndoOptions {
    /// Sets [`Self::since`](field@Self::since), from a `SystemTime` or a `Duration`.
    pub fn since(mut self, since: impl Into<Since>) -> Self {
        self.since = Some(since.into());
        self
    }

    /// Sets [`Self::change`](field@Self::change).
    pub fn change(mut self, change: ChangeId) -> Self {
        self.change = Some(change);
        self
    }

    /// Sets [`Self::overwrite`](field@Self::overwrite).
    pub fn overwrite(mut self) -> Self {
        self.overwrite = true;
        self
    }
}

/// Why an undo left a key as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SkipReason {
    /// The key has another value, or the same one with an expiry.
    HasValue,
    /// The key was written during the undo.
    Changed,
    /// The trash has the entry, but no longer its bytes.
    ValueMissing,
}

impl SkipReason {
    /// The word in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::HasValue => "has_value",
            Self::Changed => "changed",
            Self::ValueMissing => "value_missing",
        }
    }
}

/// A key that an undo did not restore.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedKey {
    /// The key.
    pub key: Key,
    /// Why it was skipped.
    pub reason: SkipReason,
}

/// The result of an undo. It is empty if the trash had no matching value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undone {
    /// The number of keys that got their value back.
    pub restored: u64,
    /// The number of keys that already had that value.
    pub unchanged: u64,
    /// The other keys.
    pub skipped: Vec<SkippedKey>,
    /// The keys for which the trash also has a different value, lost with or after the one that the undo chose.
    pub other_values: Vec<Key>,
    /// The trash may lack losses of that time, as after an eviction, a purge or a catch-up, so keys may be missing or have older values.
    pub incomplete: bool,
}

impl Undone {
    /// Adds the result of a page.
    pub(crate) fn include(&mut self, page: Self) {
        self.restored += page.restored;
        self.unchanged += page.unchanged;
        self.skipped.extend(page.skipped);
        self.other_values.extend(page.other_values);
        self.incomplete |= page.incomplete;
    }

    /// Counts the keys of a batch that succeeded, or whose condition failed.
    #[doc(hidden, alias = "internal")]
    pub fn record(&mut self, keys: Vec<Key>, is_written: bool) {
        for key in keys {
            if is_written {
                self.restored += 1;
            } else {
                self.skip(key, SkipReason::Changed);
            }
        }
    }

    /// Counts a file.
    #[doc(hidden, alias = "internal")]
    pub fn record_file(&mut self, lost: &LostFile, restored: Restored) {
        let key = lost.file.key().clone();
        if lost.has_other_versions || restored == Restored::WrittenInPart {
            self.other_values.push(key.clone());
        }
        match restored {
            Restored::NothingLost => {}
            Restored::Written | Restored::WrittenInPart => self.restored += 1,
            Restored::Unchanged => self.unchanged += 1,
            Restored::HasVersion => self.skip(key, SkipReason::HasValue),
            Restored::Changed => self.skip(key, SkipReason::Changed),
            Restored::NotWhole => self.skip(key, SkipReason::ValueMissing),
        }
    }

    fn skip(&mut self, key: Key, reason: SkipReason) {
        self.skipped.push(SkippedKey { key, reason });
    }
}

/// An undo in progress.
#[derive(Debug, Clone)]
pub struct Undo {
    /// The keys.
    pub selection: Selection,
    /// Fixed at the start, so that all pages use the same time.
    pub since: Option<WallTime>,
    /// See [`UndoOptions`].
    pub change: Option<ChangeId>,
    /// See [`UndoOptions`].
    pub overwrite: bool,
    /// [`UndoPage::next`] of the previous page.
    pub after: Option<Key>,
}

impl Undo {
    /// An undo that begins now.
    pub fn new(selection: Selection, options: UndoOptions) -> Self {
        Self {
            selection,
            since: options.since.map(Since::resolve),
            change: options.change,
            overwrite: options.overwrite,
            after: None,
        }
    }

    fn choice(&self) -> Result<UndoChoice, CallError> {
        match (self.since, self.change, &self.selection) {
            (Some(_), Some(_), _) => Err(CallError::UndoHasTimeAndChange),
            (Some(since), None, _) => Ok(UndoChoice::FirstSince(since)),
            (None, Some(change), _) => Ok(UndoChoice::Change(change)),
            (None, None, Selection::Key(_)) => Ok(UndoChoice::Last),
            (None, None, Selection::Prefix(_)) => Err(CallError::UndoNeedsTime),
        }
    }
}

/// One page of an undo, before its writes.
#[derive(Debug, Default)]
pub struct UndoPage {
    /// The keys of each batch in `puts`.
    pub keys: Vec<Vec<Key>>,
    /// Batches of conditional puts.
    pub puts: Vec<Batch>,
    /// The file to restore after those puts.
    pub file: Option<LostFile>,
    /// The result for the keys that get no write.
    pub undone: Undone,
    /// `None` on the last page.
    pub next: Option<Key>,
}

impl UndoPage {
    /// Reads the current value of each key, and so blocks.
    fn plan(copy: &Database, values: UndoValues, undo: &Undo) -> Result<Self, ReadError> {
        let mut page = Self::default();
        page.undone.other_values = values.with_other_values;
        for TrashedValue { key, value, .. } in values.chosen {
            page.next = Some(key.clone());
            let Some(value) = value else {
                page.undone.skip(key, SkipReason::ValueMissing);
                continue;
            };
            let put = match copy.get(&key)? {
                None => Op::put(key.clone(), value).if_absent(),
                Some(winner) if winner.value == value && winner.expiry.is_none() => {
                    page.undone.unchanged += 1;
                    continue;
                }
                Some(winner) if undo.overwrite => Op::put(key.clone(), value)
                    .if_match(winner.dot)
                    .seen([winner.dot]),
                Some(_) => {
                    page.undone.skip(key, SkipReason::HasValue);
                    continue;
                }
            };
            if undo.change.is_some()
                && let Some(keys) = page.keys.last_mut()
                && let Some(batch) = page.puts.pop()
            {
                keys.push(key);
                page.puts.push(batch.op(put));
            } else {
                page.keys.push(vec![key]);
                page.puts.push(put.into());
            }
        }
        Ok(page)
    }
}

/// The file that ends a page.
struct PageFile {
    file: FileKey,
    /// The key by which the undo has reached it.
    part: Key,
}

/// Ends a page before the first key that belongs to a file, and returns that file. The undo of one key also covers the file at that key.
/// If it names a chunk, it restores that chunk alone, which repairs a file after a stray write.
fn split_off_file(selection: &Selection, values: &mut UndoValues) -> Option<PageFile> {
    let found = |file, part: &Key| PageFile {
        file,
        part: part.clone(),
    };
    let (end, file) = match selection {
        Selection::Key(key) => match FileKey::of_head(key) {
            Some(file) => (0, found(file, key)),
            None => return Some(found(FileKey::new(key.clone()).ok()?, key)),
        },
        Selection::Prefix(_) => {
            let mut chosen = values.chosen.iter().enumerate();
            chosen
                .find_map(|(at, lost)| Some((at, found(FileKey::of_part(&lost.key)?, &lost.key))))?
        }
    };
    values.chosen.truncate(end);
    let last = values.chosen.last().map(|lost| &lost.key);
    values.with_other_values.retain(|key| Some(key) <= last);
    Some(file)
}

impl Handle<'_> {
    /// Plans the next page of an undo. It takes the partitions in turn, and [`Undo::after`] shows which one it has reached.
    ///
    /// # Errors
    /// The node has no trash, a prefix has neither a time nor a change, or a read fails.
    pub async fn undo_page(
        &self,
        undo: &Undo,
        options: WriteOptions,
    ) -> Result<UndoPage, CallError> {
        self.all.check_trash()?;
        let is_prefix = matches!(undo.selection, Selection::Prefix(_));
        let choice = undo.choice()?;
        let barrier = self.barrier(&options, false)?;
        let parts = self.parts()?;
        let mut after = undo.after.clone();
        let mut is_incomplete = false;
        let reached = after.as_ref().map(|key| parts.of_key(key));
        let remaining = parts.of(&undo.selection).iter();
        for part in remaining.skip_while(|part| reached.is_some_and(|name| name != *part)) {
            let copy = self.all.copies.open(part).await?;
            let selection = undo.selection.clone();
            let values = copy.choose_from_trash(selection, choice, after.take(), MAX_TRASH_PAGE);
            let mut values = values.await?;
            let file = split_off_file(&undo.selection, &mut values);
            is_incomplete |= values.is_incomplete;
            if values.chosen.is_empty() && file.is_none() {
                continue;
            }
            let options = undo.clone();
            let reader = copy.clone();
            let plan = move || UndoPage::plan(&reader, values, &options);
            let planned = kvdb::task::spawn_blocking(plan).await;
            let mut page = planned.map_err(|_| ReadError::Closed)??;
            // Only these puts replace values.
            if undo.overwrite {
                let node = &self.all.copies.node;
                let puts = page.puts.into_iter();
                page.puts = puts.map(|batch| node.as_one_change(batch)).collect();
            }
            if let Some(PageFile { file, part }) = file {
                page.next = Some(file.end());
                let heads = lost_heads(&copy, &file).await?;
                let choice = LostFile::choice_for(&part, &heads, choice);
                page.file = Some(LostFile::choose(file, heads, choice));
            }
            let lost_head = page.file.as_ref().and_then(|lost| lost.heads.first());
            // The undo's own writes could otherwise evict what it has yet to restore, or what it replaces.
            if !page.puts.is_empty() || lost_head.is_some() {
                copy.suspend_trash_limits().await?;
            }
            if let Some(head) = lost_head {
                let head = copy.choose_from_trash(head.key.clone().into(), choice, None, 1);
                is_incomplete |= head.await?.is_incomplete;
            }
            page.next = page.next.filter(|_| is_prefix);
            page.undone.incomplete = is_incomplete;
            // These values may come from an earlier undo that timed out before other nodes had them.
            if let Some(barrier) = barrier.filter(|_| page.undone.unchanged > 0) {
                let me = self.all.copies.node.peer_id();
                barrier.confirm(&copy, me, None, new_request()).await?;
            }
            return Ok(page);
        }
        let mut last = UndoPage::default();
        last.undone.incomplete = is_incomplete;
        Ok(last)
    }
}
