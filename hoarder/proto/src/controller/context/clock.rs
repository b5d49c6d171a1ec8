//! The fleet's time: the median of the clocks in the heartbeats, which one wrong clock among three cannot move.
//!
//! Each clock is kept as an offset from this node's monotonic clock. Two clocks that are far apart decide nothing: the last agreed
//! offset then stays valid while either supports it.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::limits::MAX_CLOCK_DRIFT_MS;
use crdt::mutation::Defect;
use crdt::{Expiry, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::limits::CLOCK_TOLERANCE_MS;

use crate::Moment;
use crate::limits::SETTLE_WINDOW;

/// How long a heartbeat's clock counts, beyond two heartbeat intervals.
const SAMPLE_AGE: Duration = Duration::from_secs(10);
/// How long the others must seem to be behind before that is believed. Delayed heartbeats look the same.
const DISSENT: Duration = Duration::from_secs(3);

/// The time that a member should use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FleetTime {
    /// The current time, which overrides a system clock that is far from it. `None` if nothing is known.
    pub reference: Option<WallTime>,
    /// The clocks disagree, or are not known yet. Nothing that depends on the time may be done.
    pub is_disputed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct FleetClock {
    own: Option<i128>,
    samples: BTreeMap<PeerId, (Moment, i128)>,
    agreed: Option<i128>,
    /// The median itself, while it is within the tolerance of `agreed`.
    median: Option<i128>,
    behind_since: Option<Moment>,
    /// The own clock has jumped forward, and no heartbeat has shown yet whether this node was suspended.
    has_jumped: bool,
    is_disputed: bool,
}

fn offset(wall_ms: u64, now: Moment) -> i128 {
    i128::from(wall_ms) - now.as_millis().cast_signed()
}

fn is_near(one: i128, other: i128) -> bool {
    one.abs_diff(other) <= u128::from(CLOCK_TOLERANCE_MS)
}

impl FleetClock {
    /// Records the own clock, and returns how far it has jumped in either direction.
    pub(crate) fn observe(&mut self, wall_ms: u64, now: Moment) -> Duration {
        let own = offset(wall_ms, now);
        let jump = own - self.own.replace(own).unwrap_or(own);
        if jump > i128::from(CLOCK_TOLERANCE_MS) {
            self.samples.clear();
            self.has_jumped = true;
        }
        Duration::from_millis(u64::try_from(jump.unsigned_abs()).unwrap_or(u64::MAX))
    }

    pub(crate) fn sample(&mut self, peer: PeerId, wall_ms: u64, now: Moment) {
        self.samples.insert(peer, (now, offset(wall_ms, now)));
        self.has_jumped = false;
    }

    /// Renews the sample of a member that reports only steps of its clock.
    pub(crate) fn keep(&mut self, peer: &PeerId, now: Moment) {
        if let Some((at, _)) = self.samples.get_mut(peer) {
            *at = now;
        }
    }

    /// Decides on the time, given the number of other members and how many of them are live.
    pub(crate) fn review(&mut self, others: usize, live: usize, interval: Duration, now: Moment) {
        let Some(own) = self.own else { return };
        if others == 0 || Defect::ClockTrusted.is_active() {
            (self.agreed, self.has_jumped, self.is_disputed) = (Some(own), false, false);
            self.median = None;
            return;
        }
        self.samples
            .retain(|_, (at, _)| now < *at + SAMPLE_AGE + interval * 2);
        let mut all: Vec<i128> = self.samples.values().map(|it| it.1).chain([own]).collect();
        all.sort_unstable();

        let median = match *all.as_slice() {
            [_] => None,
            [earlier, later] if earlier.abs_diff(later) > u128::from(MAX_CLOCK_DRIFT_MS) => None,
            _ => all.get((all.len() - 1) / 2).copied(),
        };
        let exact = median;
        let median = median.map(|median| if is_near(own, median) { own } else { median });
        let seems_behind = |it: &i128| {
            *it != own
                && self
                    .agreed
                    .is_some_and(|old| *it < old && !is_near(*it, old))
        };
        self.behind_since = median
            .filter(seems_behind)
            .map(|_| self.behind_since.unwrap_or(now));
        if self.behind_since.is_none_or(|since| now >= since + DISSENT) {
            self.agreed = median.or(self.agreed);
        }
        self.median = exact.filter(|it| self.agreed.is_some_and(|agreed| is_near(*it, agreed)));
        self.is_disputed = match self.agreed {
            Some(agreed) => {
                self.has_jumped
                    || (all.len() > 1
                        && median.is_none()
                        && !all.iter().any(|it| is_near(*it, agreed)))
            }
            // A member that stays alone has no better clock than its own.
            None => all.len() > 1 || live > 0 || now < SETTLE_WINDOW,
        };
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Whether another member has confirmed the time, or there is none.
    pub(crate) fn is_agreed(&self) -> bool {
        self.agreed.is_some() && !self.is_disputed
    }

    /// In a dispute this is the earliest candidate, by which no live value has expired.
    pub(crate) fn time(&self, now: Moment) -> FleetTime {
        let offset = if self.is_disputed {
            self.candidates().min()
        } else {
            self.agreed
        };
        FleetTime {
            reference: offset.map(|it| wall(it, now)),
            is_disputed: self.is_disputed,
        }
    }

    fn candidates(&self) -> impl Iterator<Item = i128> {
        self.samples
            .values()
            .map(|it| it.1)
            .chain(self.own)
            .chain(self.agreed)
    }

    /// Whether a value with this expiry is alive by every clock that may be right.
    pub(crate) fn is_surely_before(&self, expiry: Expiry, now: Moment) -> bool {
        let is_known = !self.samples.is_empty() || self.agreed.is_some();
        is_known
            && self
                .candidates()
                .all(|it| wall(it, now).0 < expiry.unix_ms())
    }

    /// The corrected time at a moment.
    pub(crate) fn at(&self, moment: Moment) -> Option<WallTime> {
        let own = wall(self.own?, moment);
        Some(kvdb_proto::clock::correct(own, self.time(moment).reference))
    }

    /// As [`Self::at`], but also corrects errors within the tolerance, so that different members' readings can be compared.
    pub(crate) fn median_at(&self, moment: Moment) -> Option<WallTime> {
        let median = self.median.filter(|_| !self.is_disputed);
        median
            .map(|it| wall(it, moment))
            .or_else(|| self.at(moment))
    }

    /// What is wrong with the clocks, if anything.
    pub(crate) fn problem(&self) -> Option<String> {
        if self.is_disputed && !self.samples.is_empty() {
            return Some("this node's clock disagrees with the other members', and there is no third clock to decide; calls that involve a TTL fail here until the clocks are synchronized".to_owned());
        }
        let (own, agreed) = self
            .own
            .zip(self.agreed)
            .filter(|(own, it)| !is_near(*own, *it))?;
        let seconds = own.abs_diff(agreed) / 1_000;
        let side = if own > agreed { "ahead of" } else { "behind" };
        Some(format!(
            "this node's clock is {seconds} s {side} the fleet's, whose time it uses instead; synchronize it"
        ))
    }
}

fn wall(offset: i128, now: Moment) -> WallTime {
    WallTime(u64::try_from(offset + now.as_millis().cast_signed()).unwrap_or(0))
}
