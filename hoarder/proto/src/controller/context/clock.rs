//! The fleet's time: Cristian's algorithm between members, steered by the majority of their system clocks.
//!
//! 1. A member that has the time advances it with its monotonic clock, and keeps it at the upper median of the members that have it.
//! 2. The system clocks move it only if a majority of them is ahead, or behind.
//! 3. A member that has just started, or may have been suspended, takes the time from those that have it. If none has, the median
//!    of their guesses becomes the time.
//! 4. A time that rests on one clock is provisional. When a third member arrives, or both clocks of a pair disagree with it, it is
//!    fixed if a lifetime counts from it, and otherwise given up. Beside a fixed time, a provisional one is only a guess. No member
//!    replaces it while another that may have it is silent.
//!
//! Every clock is kept as an offset from this node's monotonic clock, in microseconds. `tests.rs` is the model.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::limits::MAX_UINT;
use crdt::mutation::Defect;
use crdt::{Expiry, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::limits::CLOCK_TOLERANCE_MS;

use crate::Moment;
use crate::limits::{SETTLE_WINDOW, SUSPEND_THRESHOLD};
use crate::wire::{Standing, TimeReport};

/// The number of members that the others ask for the time.
pub(crate) const SOURCES: usize = 5;
const MS: i128 = 1_000;
/// The time runs fast or slow by at most one part in this many.
const SLEW: i128 = 1_000;
/// Clocks within this distance are synchronized.
const CLOSE: i128 = 100 * MS;
/// A system clock that is further from the fleet's time is reported.
const SKEWED: i128 = 500 * MS;
/// The time steps to a majority that is further ahead, and two guesses that are further apart decide nothing.
const FAR: i128 = CLOCK_TOLERANCE_MS as i128 * MS;
/// The latter limit in a fleet of two, where no third clock will come.
const FAR_IN_PAIR: i128 = 60_000 * MS;
/// How long a member without the time waits for more responses.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long members keep a challenged provisional time while they wait for a third clock.
const THIRD_CLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// A slower response counts only if the next is slow too, since it may have waited for a link to heal.
const SLOW_RESPONSE: Duration = Duration::from_millis(250);

/// The time that a member should use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FleetTime {
    /// The current time. `None` if the system clock is the only source.
    pub reference: Option<WallTime>,
    /// The clocks disagree, or are not known yet. Nothing that depends on the time may be done.
    pub is_disputed: bool,
}

/// The bounds of an offset.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    low: i128,
    high: i128,
}

impl Bounds {
    fn exactly(offset: i128) -> Self {
        Self {
            low: offset,
            high: offset,
        }
    }

    /// The bounds of the `rank`th lowest offset, from 0.
    fn ranked(all: &[Self], rank: usize) -> Option<Self> {
        let nth = |bound: fn(&Self) -> i128| {
            let mut sorted: Vec<_> = all.iter().map(bound).collect();
            sorted.sort_unstable();
            sorted.get(rank).copied()
        };
        Some(Self {
            low: nth(|it| it.low)?,
            high: nth(|it| it.high)?,
        })
    }

    /// The offset if it may be right. Otherwise the lower bound, because others follow a member that is ahead.
    fn choose(self, offset: i128) -> i128 {
        if (self.low..=self.high).contains(&offset) {
            offset
        } else {
            self.low
        }
    }
}

/// Another member's clocks, read between two moments.
#[derive(Debug, Clone, Copy)]
struct Sample {
    report: TimeReport,
    asked: Moment,
    received: Moment,
}

impl Sample {
    fn bounds(&self, reading: WallTime, now: Moment) -> Bounds {
        let slewed = micros(now.saturating_sub(self.asked)) / SLEW;
        Bounds {
            low: offset(reading, self.received) - slewed,
            high: offset(reading, self.asked) + MS + slewed,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
enum State {
    /// The member has just started.
    #[default]
    Unknown,
    /// The member had the time `last`, but its monotonic clock may since have missed what its system clock has `gained`.
    Doubted {
        last: i128,
        gained: i128,
    },
    Agreed(i128),
}

/// The phases of rule 4.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Basis {
    #[default]
    Provisional,
    /// The member searches for lifetimes, and grants none.
    Challenged,
    /// It had found none by then.
    Unused(Moment),
    /// It waits for the others to give the time up too.
    GivenUp,
    Fixed,
}

/// The fleet, as far as it matters for the time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Census {
    /// Including this one.
    pub(crate) members: usize,
    pub(crate) is_alone: bool,
    /// How long a sample counts.
    pub(crate) sample_age: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct FleetClock {
    state: State,
    /// The system clock, and when it was read.
    system: Option<(i128, Moment)>,
    samples: BTreeMap<PeerId, Sample>,
    /// When the first of each member's current run of slow responses arrived.
    slow: BTreeMap<PeerId, Moment>,
    /// Earlier requests may have been answered before a suspend.
    doubted: Moment,
    /// When the first sample since then arrived.
    first_sample: Option<Moment>,
    reviewed: Moment,
    /// Since when a majority seems far ahead.
    ahead_since: Option<Moment>,
    /// How far the time is ahead of the majority of the clocks.
    drift: i128,
    basis: Basis,
    /// The members that may have a provisional time, and lifetimes that count from it.
    awaited: BTreeSet<PeerId>,
    is_single: bool,
    is_disputed: bool,
}

fn micros(time: Duration) -> i128 {
    time.as_micros().cast_signed()
}

fn offset(reading: WallTime, at: Moment) -> i128 {
    i128::from(reading.0) * MS - micros(at)
}

fn wall(offset: i128, at: Moment) -> WallTime {
    let ms = u64::try_from((offset + micros(at)) / MS);
    WallTime(ms.unwrap_or(0).min(MAX_UINT))
}

impl FleetClock {
    /// Records the system clock, and returns how far it has jumped in either direction.
    pub(crate) fn observe(&mut self, wall_ms: u64, now: Moment) -> Duration {
        let system = offset(WallTime(wall_ms), now);
        let (before, at) = self.system.replace((system, now)).unwrap_or((system, now));
        let jump = system - before;
        let has_jumped = jump.abs() > micros(SUSPEND_THRESHOLD);
        // A step back may hide a suspend. A monotonic clock that leaps looks like a long pause.
        if has_jumped || micros(now.saturating_sub(at)) > FAR {
            self.doubt();
            (self.doubted, self.first_sample, self.is_disputed) = (now, None, true);
            self.samples.clear();
        }
        if let (State::Doubted { gained, .. }, true) = (&mut self.state, has_jumped) {
            *gained = (*gained + jump).max(0);
        }
        Duration::from_micros(u64::try_from(jump.abs()).unwrap_or(u64::MAX))
    }

    fn doubt(&mut self) {
        if let State::Agreed(last) = self.state {
            self.state = State::Doubted { last, gained: 0 };
        }
    }

    /// Records a member's response to a request that was sent at `asked`.
    pub(crate) fn sample(&mut self, peer: PeerId, report: TimeReport, asked: Moment, now: Moment) {
        if now <= asked + SLOW_RESPONSE {
            self.slow.remove(&peer);
        } else if asked < *self.slow.entry(peer).or_insert(now) {
            return;
        }
        if asked >= self.doubted {
            match report.standing {
                Standing::Guess => _ = self.awaited.remove(&peer),
                Standing::Provisional => self.await_verdict_of(peer),
                Standing::Fixed => {}
            }
            let received = now;
            self.samples.insert(
                peer,
                Sample {
                    report,
                    asked,
                    received,
                },
            );
            self.first_sample.get_or_insert(now);
        }
    }

    /// Records a member that may have a provisional time.
    pub(crate) fn await_verdict_of(&mut self, peer: PeerId) {
        self.awaited.insert(peer);
    }

    pub(crate) fn retain_members(&mut self, is_member: impl Fn(&PeerId) -> bool) {
        self.awaited.retain(is_member);
    }

    /// The members whose verdict is needed.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = &PeerId> {
        self.awaited.iter().filter(|_| self.basis != Basis::Fixed)
    }

    /// A member whose verdict is needed, and that has not responded recently.
    fn silent(&self) -> Option<&PeerId> {
        self.awaited().find(|it| !self.samples.contains_key(it))
    }

    /// Another member is reachable, so this one may no longer go by its own clock.
    pub(crate) fn heard(&mut self) {
        self.is_disputed |= self.system.is_some() && !self.is_agreed();
    }

    /// The response to another member's request.
    pub(crate) fn report(&self, now: Moment) -> Option<TimeReport> {
        Some(TimeReport {
            system: wall(self.system?.0, now),
            time: wall(self.guess()?, now),
            standing: match (self.last().is_some(), self.basis == Basis::Fixed) {
                (false, _) => Standing::Guess,
                (true, false) => Standing::Provisional,
                (true, true) => Standing::Fixed,
            },
            is_agreed: self.is_agreed(),
        })
    }

    fn guess(&self) -> Option<i128> {
        match self.state {
            State::Unknown => self.system.map(|it| it.0),
            State::Doubted { last, gained } => Some(last + gained),
            State::Agreed(time) => Some(time),
        }
    }

    /// The latest time that the fleet is known to have reached.
    fn last(&self) -> Option<i128> {
        match self.state {
            State::Unknown => None,
            State::Doubted { last, .. } | State::Agreed(last) => Some(last),
        }
    }

    /// Applies the rules to the current samples.
    pub(crate) fn review(&mut self, census: Census, now: Moment) {
        self.samples
            .retain(|_, it| now < it.received + census.sample_age);
        self.is_single = census.members == 1;
        if self.awaits_verdict(census.members, now) {
            self.is_disputed = !census.is_alone;
            return;
        }
        let Some(((system, _), guess)) = self.system.zip(self.guess()) else {
            return;
        };
        let agreed = self.agreed(match self.basis {
            Basis::Fixed => Standing::Fixed,
            _ => Standing::Provisional,
        });
        let mut times: Vec<_> = agreed.map(|it| it.bounds(it.report.time, now)).collect();
        times.extend(self.is_agreed().then_some(Bounds::exactly(guess)));
        let time = match (self.state, Bounds::ranked(&times, times.len() / 2)) {
            _ if self.is_single || Defect::ClockTrusted.is_active() => Some(system),
            (State::Agreed(time), Some(median)) => {
                Some(self.steer(time, median, census.members, now))
            }
            (_, Some(median)) => Some(
                median
                    .choose(guess)
                    .max(median.choose(self.last().unwrap_or(guess))),
            ),
            // Its own two clocks agree, which a guess from a system clock alone cannot refute.
            (State::Doubted { last, gained }, None)
                if gained <= CLOSE && !self.samples.is_empty() =>
            {
                Some(last)
            }
            (_, None) => self.found(guess, census.members, now),
        };
        self.state = time.map_or(self.state, State::Agreed);
        self.reviewed = now;
        if self.is_agreed() && self.basis == Basis::GivenUp {
            self.basis = Basis::Fixed;
        }
        // A member that stays alone has no better clock than its own.
        self.is_disputed = match self.state {
            // A lifetime must not begin just before a step.
            State::Agreed(_) => self.ahead_since.is_some() && !self.is_single,
            _ if !census.is_alone || !self.samples.is_empty() => true,
            State::Doubted { gained, .. } => gained > FAR || now < self.doubted + DOUBT_TIMEOUT,
            State::Unknown => now < SETTLE_WINDOW,
        };
    }

    /// The samples of the members that have a time of this standing, and do not doubt it.
    fn agreed(&self, standing: Standing) -> impl Iterator<Item = &Sample> {
        let all = self.samples.values();
        all.filter(move |it| it.report.is_agreed && it.report.standing == standing)
    }

    fn has_sample(&self, standing: Standing) -> bool {
        self.samples
            .values()
            .any(|it| it.report.standing == standing)
    }

    /// Advances rule 4, and returns whether a challenged time is still neither fixed nor given up by all.
    fn awaits_verdict(&mut self, members: usize, now: Moment) -> bool {
        let clocks = self
            .samples
            .values()
            .map(|it| it.bounds(it.report.system, now));
        let clocks = clocks.chain(self.system.map(|it| Bounds::exactly(it.0)));
        let confirms = |it: &Bounds| {
            self.last()
                .is_some_and(|time| (it.low - CLOSE..=it.high + CLOSE).contains(&time))
        };
        if clocks.filter(confirms).count() > 1 {
            self.basis = Basis::Fixed;
        }
        if self.basis != Basis::Fixed && self.agreed(Standing::Fixed).next().is_some() {
            self.basis = Basis::Fixed;
            self.doubt();
        }
        let has_heard_all = self.samples.len() + 1 >= members.min(SOURCES);
        match self.basis {
            Basis::Provisional if members > 2 || self.drift.abs() > SKEWED => {
                self.basis = self.last().map_or(Basis::GivenUp, |_| Basis::Challenged);
            }
            // An older sample may predate a lifetime.
            Basis::Unused(since)
                if self.samples.values().all(|it| it.asked >= since)
                    && !self.has_sample(Standing::Fixed)
                    && self.silent().is_none()
                    && (has_heard_all && self.has_sample(Standing::Guess)
                        || now >= since + THIRD_CLOCK_TIMEOUT) =>
            {
                (self.basis, self.state) = (Basis::GivenUp, State::Unknown);
                (self.first_sample, self.ahead_since) = (self.first_sample.and(Some(now)), None);
            }
            _ => {}
        }
        match self.basis {
            Basis::Provisional | Basis::Fixed => false,
            Basis::Challenged | Basis::Unused(_) => true,
            Basis::GivenUp => !self.awaited.is_empty(),
        }
    }

    /// Whether the clock waits for [`Self::searched`].
    pub(crate) fn is_challenged(&self) -> bool {
        self.basis == Basis::Challenged
    }

    /// Records whether a lifetime may count from the challenged time.
    pub(crate) fn searched(&mut self, is_used: bool, now: Moment) {
        if self.is_challenged() {
            self.basis = if is_used {
                Basis::Fixed
            } else {
                Basis::Unused(now)
            };
        }
    }

    /// Rules 1 and 2.
    fn steer(&mut self, time: i128, median: Bounds, members: usize, now: Moment) -> i128 {
        let Some(majority) = self.majority(members, Moment::ZERO, now) else {
            (self.ahead_since, self.drift) = (None, 0);
            return time.max(median.low).min(median.high);
        };
        // The others may not have taken a step yet that this member has.
        let has_stepped =
            majority.low - median.high > CLOSE && (time - majority.low).abs() <= CLOSE;
        let time = if has_stepped {
            time
        } else {
            time.max(median.low).min(median.high)
        };
        let target = time.max(majority.low).min(majority.high);
        self.drift = time - target;
        // A step cannot be undone, so it needs fresh samples: older ones may show two clocks that were wrong in turn.
        self.ahead_since = (target - time > FAR).then(|| self.ahead_since.unwrap_or(now));
        match self
            .ahead_since
            .and_then(|since| self.majority(members, since, now))
        {
            Some(fresh) if fresh.low - time > FAR => fresh.low,
            _ => {
                let most = micros(now.saturating_sub(self.reviewed)) / SLEW;
                time + (target - time).clamp(-most, most)
            }
        }
    }

    /// A majority of the system clocks has reached `low`, and a majority has not passed `high`. Only samples since `since` count.
    fn majority(&self, members: usize, since: Moment, now: Moment) -> Option<Bounds> {
        let fresh = self.samples.values().filter(|it| it.asked >= since);
        let mut clocks: Vec<_> = fresh.map(|it| it.bounds(it.report.system, now)).collect();
        let (low, _) = self.system?;
        clocks.push(Bounds {
            low,
            high: low + MS,
        });
        let majority = members.min(SOURCES).max(clocks.len()) / 2 + 1;
        Some(Bounds {
            low: Bounds::ranked(&clocks, clocks.len().checked_sub(majority)?)?.low,
            high: Bounds::ranked(&clocks, majority - 1)?.high,
        })
    }

    /// Rule 3, when no member has the time.
    fn found(&self, guess: i128, members: usize, now: Moment) -> Option<i128> {
        let others = self
            .samples
            .values()
            .map(|it| it.bounds(it.report.time, now));
        let guesses: Vec<_> = others.chain([Bounds::exactly(guess)]).collect();
        let limit = match members {
            ..=2 => FAR_IN_PAIR,
            _ if now >= self.first_sample? + DOUBT_TIMEOUT => FAR,
            _ => CLOSE,
        };
        let is_near = |it: &Bounds, own| (it.low - limit..=it.high + limit).contains(&own);
        let own = match guesses.as_slice() {
            [_] => return None,
            [other, _] => [guess]
                .into_iter()
                .chain(self.last())
                .find(|own| is_near(other, *own))?,
            _ => guess,
        };
        let time = Bounds::ranked(&guesses, (guesses.len() - 1) / 2)?.choose(own);
        let reached = self.last().filter(|last| last - time <= FAR);
        Some(time.max(reached.unwrap_or(time)))
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Whether another member has confirmed the time, or there is none.
    pub(crate) fn is_agreed(&self) -> bool {
        matches!(self.state, State::Agreed(_))
    }

    /// Without any earlier time, this is the earliest guess, by which no live value has expired.
    pub(crate) fn time(&self, now: Moment) -> FleetTime {
        let earliest = || {
            self.candidates(now)
                .min()
                .filter(|_| !self.samples.is_empty())
        };
        let time = self.last().or_else(earliest).filter(|_| !self.is_single);
        let is_tolerated = |it: &i128| {
            Defect::SmallSkewKept.is_active()
                && self.system.is_some_and(|own| (own.0 - it).abs() <= FAR)
        };
        FleetTime {
            reference: time.filter(|it| !is_tolerated(it)).map(|it| wall(it, now)),
            is_disputed: self.is_disputed,
        }
    }

    fn candidates(&self, now: Moment) -> impl Iterator<Item = i128> {
        let others = self
            .samples
            .values()
            .map(move |it| it.bounds(it.report.time, now).low);
        others.chain(self.guess())
    }

    /// Whether a value with this expiry is alive by every clock that may be right.
    pub(crate) fn is_surely_before(&self, expiry: Expiry, now: Moment) -> bool {
        let is_known = !self.samples.is_empty() || self.last().is_some();
        is_known
            && self
                .candidates(now)
                .all(|it| wall(it, now).0 < expiry.unix_ms())
    }

    /// The time at a moment.
    pub(crate) fn at(&self, moment: Moment) -> Option<WallTime> {
        let system = wall(self.system?.0, moment);
        Some(self.time(moment).reference.unwrap_or(system))
    }

    /// The time at a moment, if other members count from the same one.
    pub(crate) fn shared(&self, moment: Moment) -> Option<WallTime> {
        let time = self.last().and(self.guess());
        time.filter(|_| self.basis == Basis::Fixed)
            .map(|it| wall(it, moment))
    }

    /// What is wrong with the clocks, if anything.
    pub(crate) fn problem(&self) -> Option<String> {
        if self.is_disputed && !self.samples.is_empty() {
            if let Some(peer) = self.silent() {
                return Some(format!(
                    "the fleet's time depends on member {peer}, which does not respond; calls that involve a TTL fail here until it returns or is forgotten"
                ));
            }
            return Some("this node's clock disagrees with the other members', and there is no third clock to decide; calls that involve a TTL fail here until the clocks are synchronized".to_owned());
        }
        let ahead = self.system?.0 - self.last()?;
        let seconds = (ahead.abs() + 500 * MS) / (1_000 * MS);
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        (ahead.abs() > SKEWED).then(|| {
            if self.drift.abs() > SKEWED {
                return format!("most members' clocks differ from the fleet's time, and this one is {seconds} s {side} it; the time follows them by 3.6 s an hour, or at once if all members are stopped and started, which shifts running lifetimes");
            }
            format!("this node's clock is {seconds} s {side} the fleet's, whose time it uses instead; synchronize it")
        })
    }
}
