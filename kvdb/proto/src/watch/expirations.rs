//! A watcher's cursor in the expiry index.
//!
//! Values expire by the reader's clock, without a write, so the log cannot announce them. Each watcher scans the index when its next entry
//! is due. A renewal only makes that scan find nothing, so watchers need not be notified of it. Unwatched databases cost nothing.
//!
//! If the clock is set back, an expired value that has no tombstone yet is *revived*: reads show it again. The watcher then scans the
//! interval by which the clock went back, and reports those values. A touch may have moved one out of that interval first, so the watcher
//! also reads the log since its last round.

use std::collections::BTreeMap;

use crdt::{Dot, Expiry, Key, Row, View, WallTime};

use crate::limits::{MAX_WATCH_EXPIRED_BYTES, MAX_WATCH_KEYS, WATCH_EXPIRY_INTERVAL_MS};
use crate::purge::Selection;

/// Minimum milliseconds from a scan to one that only looks for shortened lifetimes.
const RESCAN_INTERVAL_MS: u64 = 500;
/// Milliseconds between the scans that check whether expired values still await their tombstones. A driver reads the clock only while
/// a scan is scheduled.
const EXPIRED_INTERVAL_MS: u64 = 60_000;

/// The part of the index whose values had expired before the clock was set back, and that is still to be scanned.
#[derive(Debug)]
struct Revival {
    from: WallTime,
    key: Option<Key>,
    until: WallTime,
}

/// A position in the expiry index: at an entry or, without a key, before all entries of a time.
#[derive(Debug)]
struct IndexPosition {
    time: WallTime,
    key: Option<Key>,
}

impl IndexPosition {
    fn before(time: WallTime) -> Self {
        Self { time, key: None }
    }
}

#[derive(Debug)]
pub(super) struct Expirations {
    /// The first index position that has not been scanned.
    cursor: IndexPosition,
    /// When to scan next; `None` while nothing is known to expire.
    due: Option<WallTime>,
    /// The clock reading against which expiry was last evaluated.
    pub(super) judged: WallTime,
    /// The reader may take the values that expire up to this time for deleted.
    hidden: WallTime,
    revival: Option<Revival>,
    /// The last scan found revived values, or has not finished looking for them.
    pub(super) is_reviving: bool,
    /// Whether the expiry of a losing sibling is reported too.
    pub(super) with_losers: bool,
    /// The winner last reported for each key whose expired value awaits its tombstone, so that the tombstone does not repeat the event.
    reported: BTreeMap<Key, Option<Dot>>,
    reported_bytes: usize,
}

impl Expirations {
    /// Tracks the values that expire after `time`.
    pub(super) fn after(time: WallTime) -> Self {
        Self {
            cursor: IndexPosition::before(WallTime(time.0.saturating_add(1))),
            due: Some(WallTime(0)),
            judged: time,
            hidden: time,
            revival: None,
            is_reviving: false,
            with_losers: false,
            reported: BTreeMap::new(),
            reported_bytes: 0,
        }
    }

    pub(super) fn due(&self) -> Option<WallTime> {
        self.due
    }

    /// Looks for the next expiry again soon, because a touch has shortened a lifetime.
    pub(super) fn reschedule(&mut self) {
        self.due = self.rescan().or(self.due);
    }

    /// The time to which [`Self::reschedule`] would advance the next scan, if at all.
    pub(super) fn rescan(&self) -> Option<WallTime> {
        let WallTime(scanned) = self.cursor.time;
        let soon = WallTime(scanned.saturating_add(RESCAN_INTERVAL_MS));
        self.due.is_none_or(|due| soon < due).then_some(soon)
    }

    /// Whether a scan is due. A scheduled scan becomes due at once if the clock was set back.
    pub(super) fn is_due(&self, now: WallTime) -> bool {
        self.due.is_some_and(|due| due <= now || now < self.judged)
    }

    /// Whether a scan has stopped at its limit, perhaps among values that expire together.
    pub(super) fn is_scanning(&self) -> bool {
        self.cursor.key.is_some()
    }

    /// Whether revived values remain to be scanned.
    pub(super) fn has_revival(&self) -> bool {
        self.revival.is_some()
    }

    /// Makes the next scan report the values that had expired by `latest`, if they are visible.
    pub(super) fn revive_until(&mut self, latest: WallTime) {
        self.judged = latest;
        self.hidden = latest;
    }

    /// Whether the clock has gone back before an expiry that the reader may have seen. Returns `true` once for each such step.
    pub(super) fn take_setback(&mut self, now: WallTime) -> bool {
        let is_set_back = now < self.hidden;
        self.hidden = self.hidden.min(now);
        is_set_back
    }

    fn judge_at(&mut self, now: WallTime) {
        let before = std::mem::replace(&mut self.judged, now);
        if now < before {
            let from = WallTime(now.0.saturating_add(1));
            let until = self
                .revival
                .as_ref()
                .map_or(before, |it| it.until.max(before));
            self.revival = Some(Revival {
                from,
                key: None,
                until,
            });
            if from <= self.cursor.time {
                self.cursor = IndexPosition::before(from);
            }
            self.due = Some(WallTime(0));
        }
    }

    /// Forgets what was reported, because the reader starts from a listing.
    pub(super) fn restart(&mut self) {
        self.hidden = self.judged;
        self.due = Some(WallTime(0));
        self.is_reviving = false;
        self.reported.clear();
        self.reported_bytes = 0;
    }

    /// Scans a bounded part of the index, if due, and returns the keys whose winner has expired or is visible again.
    pub(super) fn scan<V: View>(
        &mut self,
        view: &V,
        scope: &Selection,
        now: WallTime,
    ) -> Result<Vec<Key>, V::Error> {
        let mut keys = Vec::new();
        self.judge_at(now);
        self.is_reviving = false;
        if !self.is_due(now) {
            return Ok(keys);
        }
        if let Some(revival) = self.revival.take() {
            keys = self.scan_revived(revival, view, scope)?;
            self.is_reviving = !keys.is_empty() || self.revival.is_some();
            return Ok(keys);
        }
        self.due = None;
        let end = IndexPosition::before(WallTime(now.0.saturating_add(1)));
        let IndexPosition { time, key } = std::mem::replace(&mut self.cursor, end);
        for (scanned, entry) in view.expiring_from(time, key).enumerate() {
            let (expiry, key) = entry?;
            let time = WallTime(expiry.unix_ms());
            if time > now {
                self.schedule(expiry, now);
                break;
            }
            if scanned == MAX_WATCH_KEYS {
                self.cursor = IndexPosition {
                    time,
                    key: Some(key),
                };
                self.due = Some(time);
                break;
            }
            if scope.covers(&key) {
                let row = view.row(&key)?;
                let winner = row.winner(WallTime(time.0.saturating_sub(1)));
                if self.with_losers || winner.is_some_and(|winner| winner.expiry == Some(expiry)) {
                    keys.push(key);
                }
            }
        }
        if self.due.is_none()
            && view
                .expiring_from(WallTime(0), None)
                .next()
                .transpose()?
                .is_some()
        {
            self.await_tombstones();
        }
        Ok(keys)
    }

    /// Scans a bounded part of the revived interval. Leaves `due` unchanged, so that another scan follows at once.
    fn scan_revived<V: View>(
        &mut self,
        revival: Revival,
        view: &V,
        scope: &Selection,
    ) -> Result<Vec<Key>, V::Error> {
        let Revival { from, key, until } = revival;
        let mut keys = Vec::new();
        for (scanned, entry) in view.expiring_from(from, key).enumerate() {
            let (expiry, key) = entry?;
            let from = WallTime(expiry.unix_ms());
            if from > until {
                break;
            }
            if scanned == MAX_WATCH_KEYS {
                self.revival = Some(Revival {
                    from,
                    key: Some(key),
                    until,
                });
                break;
            }
            if scope.covers(&key)
                && (self.with_losers
                    || view
                        .row(&key)?
                        .winner(self.judged)
                        .is_some_and(|it| it.expiry == Some(expiry)))
            {
                keys.push(key);
            }
        }
        Ok(keys)
    }

    fn await_tombstones(&mut self) {
        self.due
            .get_or_insert(WallTime(self.judged.0.saturating_add(EXPIRED_INTERVAL_MS)));
    }

    /// Records that a row is being reported. Returns `false` if the reader already has this winner.
    pub(super) fn report(&mut self, key: &Key, row: &Row, now: WallTime) -> bool {
        self.judge_at(now);
        let winner = row.winner(now);
        let watched = if self.with_losers { usize::MAX } else { 1 };
        for expiry in row.visible(now).take(watched).filter_map(|it| it.expiry) {
            self.schedule(expiry, now);
        }
        let expired = row.siblings().iter().filter(|it| it.is_expired(now));
        for expiry in expired.filter_map(|it| it.expiry) {
            self.hidden = self.hidden.max(WallTime(expiry.unix_ms()));
        }
        let winner = winner.map(|winner| winner.dot);
        if row.dots().next() != winner {
            self.await_tombstones();
        }
        let cost = key.as_bytes().len() + size_of::<(Key, Option<Dot>)>();
        let previous = self.reported.remove(key);
        if previous.is_some() {
            self.reported_bytes -= cost;
        }
        // Deleting the first sibling always counts as a change, which removes the entry again.
        if row.dots().next() != winner && self.reported_bytes + cost <= MAX_WATCH_EXPIRED_BYTES {
            self.reported.insert(key.clone(), winner);
            self.reported_bytes += cost;
        }
        previous != Some(winner)
    }

    fn schedule(&mut self, expiry: Expiry, now: WallTime) {
        let time = WallTime(expiry.unix_ms());
        if time <= self.cursor.time {
            // The clock was set back.
            self.cursor = IndexPosition::before(time);
        }
        let due = time.max(WallTime(now.0.saturating_add(WATCH_EXPIRY_INTERVAL_MS)));
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }
}
