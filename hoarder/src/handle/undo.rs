//! The options and the result of an undo. [`pages`] plans its writes.

pub(crate) mod file;
pub(crate) mod pages;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crdt::WallTime;
use kvdb::internal::trash::{ChangeId, UndoChoice};
use kvdb::{Key, Selection};

use super::CallError;
use super::trash::LostValue;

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
    /// Covers only the values that the node has lost since this time. With `overwrite`, each key gets its latest value from before that
    /// time. The undo of a prefix requires this or `change`.
    pub since: Option<Since>,
    /// Takes the values that one batch or prefix deletion removed.
    pub change: Option<ChangeId>,
    /// Also replaces the value that a key has now.
    pub overwrite: bool,
    /// Discards the replaced values if the trash cannot hold them. Without it, such an undo fails before it writes.
    pub force: bool,
    /// Writes nothing, and fills [`Undone::would_restore`].
    pub dry_run: bool,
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

    /// Sets [`Self::force`](field@Self::force).
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets [`Self::dry_run`](field@Self::dry_run).
    pub fn dry_run(mut self) -> Self {
        self.dry_run = true;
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
    /// The key has a value, and the trash has none that was written before the undo's time.
    TooNew,
}

impl SkipReason {
    /// The word in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::HasValue => "has_value",
            Self::Changed => "changed",
            Self::ValueMissing => "value_missing",
            Self::TooNew => "too_new",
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
    /// The trash may lack losses of that time or change, as after an eviction, a purge or a catch-up, so keys may be missing or have older
    /// values.
    pub incomplete: bool,
    /// In a dry run, the values that would return, without their bytes. A file is one entry.
    pub would_restore: Vec<LostValue>,
}

impl Undone {
    /// Adds the result of a page.
    pub(crate) fn include(&mut self, page: Self) {
        self.restored += page.restored;
        self.unchanged += page.unchanged;
        self.skipped.extend(page.skipped);
        self.other_values.extend(page.other_values);
        self.incomplete |= page.incomplete;
        self.would_restore.extend(page.would_restore);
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
    /// See [`UndoOptions`].
    pub force: bool,
    /// See [`UndoOptions`].
    pub is_dry_run: bool,
    /// [`UndoPage::next`](pages::UndoPage::next) of the previous page.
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
            force: options.force,
            is_dry_run: options.dry_run,
            after: None,
        }
    }

    fn choice(&self) -> Result<UndoChoice, CallError> {
        match (self.since, self.change, &self.selection) {
            (Some(_), Some(_), _) => Err(CallError::UndoHasTimeAndChange),
            (Some(since), None, _) if self.overwrite => Ok(UndoChoice::AsOf(since)),
            (Some(since), None, _) => Ok(UndoChoice::LastSince(since)),
            (None, Some(change), _) => Ok(UndoChoice::Change(change)),
            (None, None, Selection::Key(_)) => Ok(UndoChoice::Last),
            (None, None, Selection::Prefix(_)) => Err(CallError::UndoNeedsTime),
        }
    }
}
