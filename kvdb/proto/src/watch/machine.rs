//! The watcher state machine: turns changed keys into events, without clocks, locks or tasks.

use std::collections::BTreeSet;

use crdt::mutation::{Mutation, active};
use crdt::{Block, Expiry, Key, LogEntry, Prefix, Row, View, WallTime};

use super::expirations::Expirations;
use super::token::Seen;
use super::{Position, Recent, VvSum, WatchChange, WatchEvent, WatchPut, WatchToken};
use crate::error::{ReadError, read_error};
use crate::limits::{
    MAX_WATCH_BATCH_BYTES, MAX_WATCH_BATCH_EVENTS, MAX_WATCH_KEYS, MAX_WATCH_LOG_BYTES,
    MAX_WATCH_VALUE_BYTES,
};
use crate::list;
use crate::purge::Selection;

/// A watcher's position and pending changes.
///
/// Runs in two phases so that no lock is held during store reads: [`Watcher::look`] collects the engine's recent changes,
/// then [`Watcher::read`] builds events from a view *opened after that call*.
#[derive(Debug)]
pub struct Watcher {
    scope: Selection,
    keys_only: bool,
    /// All changes up to here have been reported.
    at: Position,
    /// Keys whose current state is still to be reported.
    keys: BTreeSet<Key>,
    /// The position once `keys` are reported.
    to: Position,
    /// The position up to which the log must be read, because `Recent` does not have all the changes.
    behind: Option<Position>,
    /// The end of the log at the last call to `look`.
    latest: Position,
    /// The latest position whose values were reported.
    seen: Option<Seen>,
    /// The value of `Recent::resets` that this watcher has already handled.
    resets: u64,
    reset: bool,
    /// [`Recent::minor_changes`] at the last look.
    minor_changes: u64,
    /// A round, which reports the current `keys`, is partly done. No keys are added until it ends, so that the position can advance.
    in_round: bool,
    expirations: Option<Expirations>,
    losers: Losers,
    source: Source,
    /// The position after the last round that left no revived value unreported. A value is revived when the clock is set back before its
    /// expiry. Tokens stay at this position until all such values are reported.
    settled: Position,
}

/// Where a watcher finds the changed keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Recent,
    /// The watcher's time is ahead of the engine's, so [`Recent`] omits the touches that revive a value only for the watcher.
    Log,
}

/// How a watcher treats the siblings that do not win. [`Recent`] only counts their changes, so their keys come from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Losers {
    Ignored,
    Reported,
    /// As `Reported`, and the log after the watcher's position may contain such changes.
    InLog,
}

impl Watcher {
    /// Creates a watcher for the changes after this position.
    #[must_use]
    pub fn new(prefix: Prefix, keys_only: bool, at: Position, recent: &Recent) -> Self {
        let resets = recent.resets();
        let latest = recent.latest();
        Self {
            scope: prefix.into(),
            keys_only,
            at,
            keys: BTreeSet::new(),
            to: at,
            behind: None,
            latest,
            seen: None,
            resets,
            reset: false,
            minor_changes: recent.minor_changes(),
            in_round: false,
            expirations: None,
            losers: Losers::Ignored,
            source: Source::Recent,
            settled: at,
        }
    }

    /// Reports this key instead of the keys below the prefix.
    #[must_use]
    pub fn only(mut self, key: Key) -> Self {
        self.scope = key.into();
        self
    }

    /// Also reports values that expire after `time`. The driver must call [`Watcher::read`] at [`Watcher::deadline`].
    #[must_use]
    pub fn expiring_after(mut self, time: WallTime) -> Self {
        self.expirations = Some(Expirations::after(time));
        self
    }

    /// When a value may have expired, so that [`Watcher::read`] has events even without a write.
    #[must_use]
    pub fn deadline(&self) -> Option<WallTime> {
        self.expirations.as_ref()?.due()
    }

    /// Whether the deadline has passed.
    #[must_use]
    pub fn is_due(&self, now: WallTime) -> bool {
        self.expirations.as_ref().is_some_and(|it| it.is_due(now))
    }

    /// Whether the token is valid: the log has its block at the same revision with the same predecessors, and all delivered
    /// changes. Read `latest` before opening the view. Scans the log after the token.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn can_resume<V: View>(
        token: &WatchToken,
        latest: Position,
        view: &V,
    ) -> Result<bool, ReadError> {
        let WatchToken { at, seen } = *token;
        let mut log = view.log(at.revision);
        if let Some(dot) = at.dot
            && log
                .next()
                .transpose()
                .map_err(|error| read_error(&error))?
                .map(|entry| (entry.revision, entry.dot))
                != Some((at.revision, dot))
        {
            return Ok(false);
        }
        let agrees = |revision: u64, sum: VvSum| {
            let told = seen.is_none_or(|(told, then)| told != revision || then == sum);
            told && (revision != latest.revision || sum == latest.sum)
        };
        if latest.revision < seen.map_or(at.revision, |(revision, _)| revision)
            || !agrees(at.revision, at.sum)
        {
            return Ok(false);
        }
        let mut reached = at.revision;
        let mut sum = at.sum;
        for (revision, entry) in (at.revision + 1..=latest.revision).zip(log) {
            let entry = entry.map_err(|error| read_error(&error))?;
            if entry.revision != revision {
                return Ok(false);
            }
            if entry.dot.seq == 0 {
                // An entry without a block marks a replacement of all rows, which invalidates earlier tokens.
                return Ok(active(Mutation::TokenAcrossReset));
            }
            reached = revision;
            sum = sum.with(&entry.dot);
            if !agrees(revision, sum) {
                return Ok(false);
            }
        }
        // If the history after the token was discarded, the loop ended before `latest`.
        Ok(reached == latest.revision)
    }

    /// Resumes from the token, with one event for each key changed or touched since.
    #[must_use]
    pub fn resume(prefix: Prefix, keys_only: bool, token: WatchToken, recent: &Recent) -> Self {
        let mut watcher = Self::new(prefix, keys_only, token.at, recent);
        watcher.seen = token.seen;
        // At another replica, the reader may have seen a value that never won here, or an expiry that a touch prevented here.
        // `Recent` omits such keys; the log has them.
        watcher.behind = Some(watcher.latest).filter(|it| it.revision > token.at.revision);
        watcher
    }

    /// The position through which all changes have been delivered.
    #[must_use]
    pub fn position(&self) -> Position {
        self.at
    }

    /// The token for resuming from the current position, if that position has one.
    #[must_use]
    pub fn token(&self) -> Option<WatchToken> {
        self.token_at(self.at)
    }

    /// The token after [`Self::skip_to`].
    pub(super) fn token_at(&self, to: Position) -> Option<WatchToken> {
        let at = if self.expirations.as_ref().is_some_and(|it| it.is_reviving) {
            self.settled
        } else if to.revision > self.at.revision && self.source == Source::Recent {
            to
        } else {
            self.at
        };
        let seen = self.seen.filter(|(revision, _)| *revision > at.revision);
        at.token().map(|token| WatchToken { seen, ..token })
    }

    /// Skips commits that changed no key in the scope. Nothing may be pending.
    pub(super) fn skip_to(&mut self, to: Position) {
        if to.revision > self.at.revision && self.source == Source::Recent {
            self.at = to;
            self.to = to;
        }
    }

    pub(super) fn scope(&self) -> &Selection {
        &self.scope
    }

    /// Whether the watcher must wake for a change that keeps the winner: a shortened lifetime that would advance its deadline, or a losing
    /// sibling.
    pub(super) fn awaits_minor_change(&self) -> bool {
        self.losers != Losers::Ignored
            || self
                .expirations
                .as_ref()
                .is_some_and(|expirations| expirations.rescan().is_some())
    }

    /// Whether values are left out.
    pub fn keys_only(&self) -> bool {
        self.keys_only
    }

    /// Continues from this position, because a listing has reported everything before it.
    pub fn restart(&mut self, at: Position) {
        self.keys.clear();
        self.in_round = false;
        if let Some(expirations) = &mut self.expirations {
            expirations.restart();
        }
        self.behind = None;
        self.seen = None;
        self.at = at;
        self.to = at;
        self.settled = at;
    }

    /// Collects recent changes and returns whether to call [`Watcher::read`].
    pub fn look(&mut self, recent: &Recent) -> bool {
        if recent.resets() != self.resets {
            self.resets = recent.resets();
            self.start_over(recent.latest());
        }
        if self.minor_changes != recent.minor_changes() {
            self.minor_changes = recent.minor_changes();
            if let Some(expirations) = &mut self.expirations {
                expirations.reschedule();
            }
            if self.losers == Losers::Reported {
                self.losers = Losers::InLog;
            }
        }
        if self.reset || self.behind.is_some() || !self.keys.is_empty() {
            return true;
        }
        let latest = recent.latest();
        self.latest = latest;
        let mut needs_log = self
            .expirations
            .as_ref()
            .is_some_and(Expirations::has_revival);
        if self.losers == Losers::InLog {
            self.losers = Losers::Reported;
            needs_log = true;
        }
        if latest.revision <= self.at.revision {
            return false;
        }
        match recent
            .since(self.at.revision)
            .filter(|_| !needs_log && self.source == Source::Recent)
        {
            Some(keys) => {
                self.keys
                    .extend(keys.filter(|key| self.scope.covers(key)).cloned());
                self.to = latest;
                if self.keys.is_empty() {
                    self.at = latest;
                }
            }
            None => self.behind = Some(latest),
        }
        self.behind.is_some() || !self.keys.is_empty()
    }

    /// The next events, possibly none. Call `look` again afterwards. The last event of a round carries a later token than the others.
    ///
    /// # Errors
    /// The view cannot be read. The watcher is then unusable; a new one can resume from the last event's token.
    pub fn read<V: View>(&mut self, view: &V, now: WallTime) -> Result<Vec<WatchEvent>, ReadError> {
        let events = self.read_with_expiry(view, now)?;
        Ok(events.into_iter().map(|(event, _)| event).collect())
    }

    /// As [`Watcher::read`], with the expiry of each put, and of the value that a deletion reports as expired.
    ///
    /// # Errors
    /// As [`Watcher::read`].
    pub fn read_with_expiry<V: View>(
        &mut self,
        view: &V,
        now: WallTime,
    ) -> Result<EventsWithExpiry, ReadError> {
        Ok(self.read_checked(view, now, now)?.events)
    }

    /// As [`Self::read_with_expiry`], for a replica that may lack the touches confirmed after `checked`. Stops at a value that expired
    /// after that time. The driver then runs a quorum check and reads again, passing the check's start as both `now` and `checked`, which
    /// guarantees progress.
    ///
    /// # Errors
    /// As [`Self::read`].
    #[doc(hidden, alias = "internal")]
    pub fn read_checked<V: View>(
        &mut self,
        view: &V,
        now: WallTime,
        checked: WallTime,
    ) -> Result<Events, ReadError> {
        if !self.in_round
            && !self.reset
            && let Some(expirations) = &mut self.expirations
            && expirations.take_setback(now)
        {
            self.rewind(view)?;
        }
        if self.keys.is_empty()
            && let Some(latest) = self.behind
            && !self.gather(view, latest)?
        {
            self.start_over(latest);
        }
        if std::mem::take(&mut self.reset) {
            let event = WatchEvent {
                change: WatchChange::Reset,
                token: self.at.token(),
            };
            return Ok(Events {
                events: vec![(event, None)],
                needs_check: false,
                has_expired: false,
            });
        }
        if !self.in_round
            && let Some(expirations) = &mut self.expirations
        {
            let expired = expirations.scan(view, &self.scope, now);
            self.keys
                .extend(expired.map_err(|error| read_error(&error))?);
        }
        if !self.keys.is_empty() {
            self.seen = Some(end_of(view, self.latest)?);
        }
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut needs_check = false;
        let mut has_expired = false;
        while events.len() < MAX_WATCH_BATCH_EVENTS && bytes < MAX_WATCH_BATCH_BYTES {
            let Some(key) = self.keys.pop_first() else {
                break;
            };
            let row = view.row(&key).map_err(|error| read_error(&error))?;
            if row.winner(checked).is_some_and(|it| it.is_expired(now)) {
                self.keys.insert(key);
                needs_check = true;
                break;
            }
            has_expired |= row.siblings().iter().any(|it| it.is_expired(now));
            if let Some(expirations) = &mut self.expirations
                && !expirations.report(&key, &row, now)
                && (self.losers == Losers::Ignored || row.winner(now).is_none())
            {
                continue;
            }
            let change = self.change(view, key, &row, now)?;
            if let WatchChange::Put(WatchPut {
                value: Some(value), ..
            }) = &change
            {
                bytes += value.len();
            }
            let token = self.token();
            let expiry = row
                .winner(now)
                .or(row.siblings().first())
                .and_then(|it| it.expiry);
            events.push((WatchEvent { change, token }, expiry));
        }
        self.in_round = !self.keys.is_empty();
        if self.keys.is_empty() {
            self.at = self.to;
            if let Some(expirations) = &mut self.expirations {
                expirations.is_reviving = expirations.has_revival();
                if !expirations.is_reviving {
                    self.settled = self.at;
                }
            }
            if let Some((last, _)) = events.last_mut() {
                last.token = self.token();
            }
        }
        Ok(Events {
            events,
            needs_check,
            has_expired,
        })
    }

    /// Takes the changes since the last round from the log, up to the view's end, because [`Recent`] omits touches.
    fn rewind<V: View>(&mut self, view: &V) -> Result<(), ReadError> {
        let (revision, sum) = end_of(view, self.latest)?;
        if revision > self.settled.revision {
            self.keys.clear();
            self.at = self.settled;
            self.to = self.settled;
            self.behind = Some(Position {
                revision,
                dot: None,
                sum,
            });
        }
        Ok(())
    }

    /// Restarts at this position, and emits a `Reset` event next because changes were missed.
    fn start_over(&mut self, at: Position) {
        self.restart(at);
        self.reset = true;
    }

    /// Collects changed keys from the log. Returns `false` if the log lacks a block that the watcher needs.
    fn gather<V: View>(&mut self, view: &V, latest: Position) -> Result<bool, ReadError> {
        let mut bytes = 0;
        self.to = self.at;
        for entry in view.log(self.at.revision + 1) {
            let LogEntry { revision, dot, .. } = entry.map_err(|error| read_error(&error))?;
            if revision != self.to.revision + 1 {
                return Ok(false);
            }
            if dot.seq == 0 && active(Mutation::TokenAcrossReset) {
                self.to = Position {
                    revision,
                    dot: None,
                    sum: self.to.sum,
                };
                continue;
            }
            if dot.seq == 0 {
                // An entry without a block marks a replacement of all rows.
                return Ok(false);
            }
            let stored = view.block(&dot).map_err(|error| read_error(&error))?;
            if stored.is_none()
                && (view.state().map_err(|error| read_error(&error))?.floors).covers(&dot)
            {
                // A catch-up raised the floor past this block, and its entry comes later in the log. This is not corruption.
                return Ok(false);
            }
            // Compaction deletes a log entry and its block in one batch, so a missing block means corruption.
            let stored = stored.ok_or_else(|| ReadError::Store {
                cause: format!("the block {dot} of the log is missing"),
            })?;
            bytes += stored.bytes.len();
            let block = Block::from_store(stored.bytes).map_err(|error| read_error(&error))?;
            // Touches count too: the log does not say whether one revived a value that the reader has seen expire.
            for op in block.ops() {
                if self.scope.covers(&op.key) {
                    self.keys.insert(op.key.clone());
                }
            }
            self.to = Position {
                revision,
                dot: Some(dot),
                sum: self.to.sum.with(&dot),
            };
            if revision >= latest.revision {
                break;
            }
            if self.keys.len() >= MAX_WATCH_KEYS || bytes >= MAX_WATCH_LOG_BYTES {
                return Ok(true);
            }
        }
        self.behind = None;
        Ok(self.to.revision >= latest.revision)
    }

    fn change<V: View>(
        &self,
        view: &V,
        key: Key,
        row: &Row,
        now: WallTime,
    ) -> Result<WatchChange, ReadError> {
        let Some(winner) = row.winner(now) else {
            return Ok(WatchChange::Deleted(key));
        };
        let short = usize::try_from(winner.len).is_ok_and(|len| len <= MAX_WATCH_VALUE_BYTES);
        let value = if self.keys_only || !short {
            None
        } else {
            Some(list::value(view, &key, winner)?)
        };
        let siblings = row.visible(now).count();
        Ok(WatchChange::Put(WatchPut {
            dot: winner.dot,
            stamp: winner.stamp,
            siblings,
            len: winner.len,
            value,
            key,
        }))
    }

    /// Makes a watcher also report a key's winner again when a losing sibling arrives, expires or is removed. Call it after
    /// [`Self::expiring_after`].
    #[doc(hidden, alias = "internal")]
    pub fn report_losers(&mut self) {
        self.losers = Losers::InLog;
        if let Some(expirations) = &mut self.expirations {
            expirations.with_losers = true;
        }
    }

    /// As [`Self::look`]. `is_ahead` says that the watcher judges expiry by a later time than the engine does.
    #[doc(hidden, alias = "internal")]
    pub fn look_ahead(&mut self, recent: &Recent, is_ahead: bool) -> bool {
        let needs_log = is_ahead && self.deadline().is_some();
        if needs_log {
            self.source = Source::Log;
        }
        let has_changes = self.look(recent);
        if !needs_log && !has_changes {
            self.source = Source::Recent;
        }
        has_changes
    }

    /// Whether the clock was set back and the watcher has yet to scan for values that are visible again. Its token must not advance until
    /// then.
    #[doc(hidden, alias = "internal")]
    pub fn is_set_back(&self, now: WallTime) -> bool {
        self.expirations
            .as_ref()
            .is_some_and(|expirations| expirations.due().is_some() && now < expirations.judged)
    }

    /// Whether the events so far are exactly the changes up to one position, so that their reader has no part of a batch without the rest.
    ///
    /// The end of a round is not enough. If one batch changes `/a` and `/b`, and the next changes `/b` and `/c`, then the first round can
    /// read the second batch's `/b`, while `/c` waits for the next round.
    #[doc(hidden, alias = "internal")]
    pub fn has_whole_batches(&self) -> bool {
        let is_exact = |(revision, _): Seen| revision <= self.at.revision;
        let is_scanning = self
            .expirations
            .as_ref()
            .is_some_and(Expirations::is_scanning);
        self.keys.is_empty() && self.seen.is_none_or(is_exact) && !is_scanning
    }

    /// Makes a resumed watcher report the values that had expired by `latest`, and that a corrected clock shows again.
    #[doc(hidden, alias = "internal")]
    pub fn report_revived(&mut self, latest: WallTime) {
        if let Some(expirations) = &mut self.expirations {
            expirations.revive_until(latest);
        }
    }
}

/// The result of [`Watcher::read_with_expiry`].
type EventsWithExpiry = Vec<(WatchEvent, Option<Expiry>)>;

/// The result of [`Watcher::read_checked`].
#[derive(Debug)]
pub struct Events {
    /// As from [`Watcher::read_with_expiry`].
    pub events: Vec<(WatchEvent, Option<Expiry>)>,
    /// The next event depends on an expiry later than the last quorum check.
    pub needs_check: bool,
    /// A reported key has an expired value.
    pub has_expired: bool,
}

/// The end of the log in a view that was opened after `latest` was read. If a snapshot has replaced the rows meanwhile, the checksum is
/// wrong: no replica accepts a token with it, and the next `look` causes a reset.
fn end_of<V: View>(view: &V, latest: Position) -> Result<Seen, ReadError> {
    let mut end = (latest.revision, latest.sum);
    for entry in view.log(latest.revision + 1) {
        let LogEntry { revision, dot, .. } = entry.map_err(|error| read_error(&error))?;
        end = (revision, end.1.with(&dot));
    }
    Ok(end)
}
