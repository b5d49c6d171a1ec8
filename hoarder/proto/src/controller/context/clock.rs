//! The fleet's time: Cristian's algorithm between members, on a saved clock that never steps.
//!
//! 1. A member that has the time advances it with its monotonic clock, and keeps it at the upper median of the members that have it.
//! 2. A majority of the system clocks slews it. If they are far from it, only the offset for clients' absolute times changes.
//! 3. A member that has just started, or may have been suspended, takes the time from those that have it. If none has, it continues
//!    from the saved times: by a boot clock, or else as far as a majority of the system clocks has come.
//! 4. For a minute after such an estimate, values expire only by the time that has certainly passed. Members that missed the
//!    estimate follow those that made it.
//!
//! Every clock is kept as an offset from this node's monotonic clock, in microseconds. `tests.rs` is the model.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::limits::MAX_UINT;
use crdt::mutation::Defect;
use crdt::{Expiry, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::clock::internal::{BootClockReading, Holdback, Offset, Resumed, SAVED_AGE, Terms};
use kvdb_proto::limits::CLOCK_TOLERANCE_MS;

use crate::Moment;
use crate::limits::{SETTLE_WINDOW, SUSPEND_THRESHOLD};
use crate::registry::{half, majority};
use crate::wire::{ReportedTerms, Standing, TimeReport};

/// The number of members that the others ask for the time.
pub(crate) const SOURCES: usize = 5;
const MS: i128 = 1_000;
const SECOND: i128 = 1_000 * MS;
/// Slewing speeds up or slows down the fleet's time by at most one part in this many.
const SLEW: i128 = 1_000;
/// Clocks within this distance are synchronized.
const CLOSE: i128 = 100 * MS;
/// A system clock that is further than this from the fleet's time is reported as a problem.
const SKEWED: i128 = 500 * MS;
/// If a majority of the system clocks is further away than this, the offset changes instead of the time being slewed (rule 2).
const FAR: i128 = CLOCK_TOLERANCE_MS as i128 * MS;
/// How long rule 4 applies. Within this period, the owner of a lock whose lifetime is no longer than this either renews the lock or stops
/// relying on it.
const HOLDBACK: i128 = 60 * SECOND;
/// How long a member without the time waits for more responses.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(2);
/// A response slower than this may have waited for a link to heal, so it counts only if a later request gets a slow response too.
const SLOW_RESPONSE: Duration = Duration::from_millis(250);

/// The time that a member should use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FleetTime {
    /// The current time. `None` if the system clock is the only source.
    pub reference: Option<WallTime>,
    /// The member has yet to confirm the time with other members, and must do nothing that depends on the time.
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

    /// The bounds of the offset at index `rank` in ascending order.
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

    /// Keeps `offset` if it is within the bounds. Otherwise returns the lower bound, because a member that runs ahead pulls the others
    /// along.
    fn choose(self, offset: i128) -> i128 {
        if (self.low..=self.high).contains(&offset) {
            offset
        } else {
            self.low
        }
    }
}

/// Another member's clock readings, taken at some moment between `asked` and `received`.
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
    /// The member has only its system clock.
    #[default]
    Unsaved,
    /// The machine has rebooted, so the time is estimated from the saved time and the system clock.
    Estimated(i128),
    /// The member had the fleet's time before a restart or suspend, but its monotonic and boot clocks may have fallen behind since.
    Measured(i128),
    Agreed(i128),
}

/// The facts about the fleet that the clock's rules need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Census {
    /// The number of members, including this one.
    pub(crate) members: usize,
    pub(crate) is_alone: bool,
    /// The maximum age of a usable sample.
    pub(crate) sample_age: Duration,
}

/// A reading of the system clock.
#[derive(Debug, Clone, Copy)]
struct SystemReading {
    /// The system clock minus the monotonic clock, in microseconds.
    offset: i128,
    at: Moment,
}

#[derive(Debug, Default)]
pub(crate) struct FleetClock {
    state: State,
    system: Option<SystemReading>,
    samples: BTreeMap<PeerId, Sample>,
    /// When the first of each member's current run of slow responses arrived.
    slow: BTreeMap<PeerId, Moment>,
    /// When the time was last put in doubt. Responses to earlier requests are ignored, since they may predate a suspend.
    doubted: Moment,
    /// When the first sample since `doubted` arrived.
    first_sample: Option<Moment>,
    reviewed: Moment,
    /// Since when a majority of the system clocks has been more than `FAR` from the fleet's time plus its offset.
    far_since: Option<Moment>,
    /// A majority of the system clocks agrees with this one.
    is_synchronized: bool,
    terms: Terms,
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

fn millis(micros: i128) -> i64 {
    i64::try_from(micros / MS).unwrap_or_default()
}

impl FleetClock {
    /// Continues from the time that the member saved before it stopped.
    pub(crate) fn resume(&mut self, resumed: Resumed, now: Moment) {
        match resumed {
            Resumed::Unsaved(offset) => self.terms.offset = offset,
            Resumed::Measured(time, terms) => {
                self.state = State::Measured(offset(time, now));
                self.terms = terms;
            }
            Resumed::Estimated(time, terms) => {
                self.state = State::Estimated(offset(time, now));
                self.terms = terms;
            }
        }
    }

    /// Records a reading of the system clock, and returns how far that clock has jumped in either direction. A jump may mean a suspend.
    /// `by_boot_clock` is then asked for the node's time by the boot clock, which runs through suspends, and for the monotonic time just
    /// after that reading.
    pub(crate) fn observe(
        &mut self,
        wall_ms: u64,
        now: Moment,
        by_boot_clock: impl FnOnce() -> Option<BootClockReading>,
    ) -> Duration {
        let system = offset(WallTime(wall_ms), now);
        let reading = SystemReading {
            offset: system,
            at: now,
        };
        let before = self.system.replace(reading).unwrap_or(reading);
        let jump = (system - before.offset).abs();
        // A step back may hide a suspend. A monotonic clock that leaps looks like a long pause.
        if jump > micros(SUSPEND_THRESHOLD) || micros(now.saturating_sub(before.at)) > FAR {
            if let State::Agreed(time) | State::Measured(time) = self.state {
                let measured = by_boot_clock().map(|reading| offset(reading.time, reading.at));
                let suspended = measured.filter(|it| it - time > micros(SUSPEND_THRESHOLD));
                self.state = State::Measured(suspended.unwrap_or(time));
            }
            self.doubted = now;
            self.first_sample = None;
            self.is_disputed = true;
            self.samples.clear();
        }
        Duration::from_micros(u64::try_from(jump).unwrap_or(u64::MAX))
    }

    /// Records a member's response to a request that was sent at `asked`.
    pub(crate) fn sample(&mut self, peer: PeerId, report: TimeReport, asked: Moment, now: Moment) {
        if now <= asked + SLOW_RESPONSE {
            self.slow.remove(&peer);
        } else if asked < *self.slow.entry(peer).or_insert(now) {
            return;
        }
        if asked >= self.doubted {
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

    /// Records that another member is reachable, so this member may no longer rely on its own clock alone.
    pub(crate) fn heard(&mut self) {
        self.is_disputed |= self.system.is_some() && !self.is_agreed();
    }

    /// The response to another member's time request. After a reboot it is `None` for `SAVED_AGE`, until the resumed time has passed every
    /// time that this member may have used before.
    pub(crate) fn report(&self, now: Moment) -> Option<TimeReport> {
        let time = wall(self.guess()?, now);
        Some(TimeReport {
            system: wall(self.system?.offset, now),
            time,
            standing: match self.state {
                State::Unsaved => Standing::Unsaved,
                State::Estimated(_) if now < SAVED_AGE => return None,
                State::Estimated(_) => Standing::Estimated,
                State::Measured(_) | State::Agreed(_) => Standing::Measured,
            },
            is_agreed: self.is_agreed(),
            terms: ReportedTerms::of(time, self.terms),
        })
    }

    fn guess(&self) -> Option<i128> {
        match self.state {
            State::Unsaved => Some(self.system?.offset - self.shift()),
            State::Estimated(time) | State::Measured(time) | State::Agreed(time) => Some(time),
        }
    }

    fn shift(&self) -> i128 {
        i128::from(self.terms.offset.0) * MS
    }

    /// Applies the rules to the current samples.
    pub(crate) fn review(&mut self, census: Census, now: Moment) {
        self.samples
            .retain(|_, it| now < it.received + census.sample_age);
        let Some((system, guess)) = self.system.map(|it| it.offset).zip(self.guess()) else {
            return;
        };
        let agreed = self.samples.values().filter(|it| it.report.is_agreed);
        let holdbacks = agreed.clone().filter_map(|it| it.report.holdback());
        let is_measured = matches!(self.state, State::Measured(_) | State::Agreed(_));
        let own = self.terms.holdback.filter(|_| is_measured);
        let latest = holdbacks
            .chain(own)
            .max_by_key(|holdback| (holdback.until, holdback.lag_ms));
        // Ignore members that missed the latest estimate: lifetimes since then count from the estimate, not from their time.
        let current = agreed.filter(|it| it.report.holdback() == latest);
        // A member that has no agreed time yet adopts the others' offset. Afterwards it adopts only an offset that is one second lower, so
        // that two roundings of the same offset converge.
        let own_offset = self.terms.offset.0;
        let offsets = current.clone().map(|it| it.report.offset().0);
        let offsets = offsets.filter(|offset| {
            !self.is_agreed() || own_offset.checked_sub(*offset) == Some(millis(SECOND))
        });
        self.terms.offset = Offset(offsets.min().unwrap_or(own_offset));
        let mut times: Vec<_> = current
            .map(|sample| sample.bounds(sample.report.time, now))
            .collect();
        times.extend((self.is_agreed() && own == latest).then_some(Bounds::exactly(guess)));
        let result = match Bounds::ranked(&times, times.len() / 2) {
            _ if Defect::ClockTrusted.is_active() => Some((system, None)),
            Some(median) if self.is_agreed() => {
                Some((guess.max(median.low).min(median.high), latest))
            }
            Some(median) => Some((median.choose(guess), latest)),
            None => self.found(census.members, now),
        };
        if let Some((time, holdback)) = result {
            let time = self.steer(time, census.members, now);
            self.state = State::Agreed(time);
            self.terms.holdback = holdback;
        }
        self.reviewed = now;
        let clocks = self
            .samples
            .values()
            .map(|sample| sample.bounds(sample.report.system, now));
        let close =
            clocks.filter(|bounds| (bounds.low - SKEWED..=bounds.high + SKEWED).contains(&system));
        let asked = census.members.min(SOURCES).max(self.samples.len() + 1);
        self.is_synchronized = close.count() + 1 >= majority(asked);
        // A member that stays alone has no better clock than its own.
        self.is_disputed = match self.state {
            State::Agreed(_) => false,
            _ if !census.is_alone || !self.samples.is_empty() => true,
            State::Unsaved => now < SETTLE_WINDOW,
            State::Estimated(_) | State::Measured(_) => now < self.doubted + DOUBT_TIMEOUT,
        };
    }

    /// Applies rule 2: slews `time` towards the majority of the system clocks, or changes the offset if that majority is far away.
    fn steer(&mut self, time: i128, members: usize, now: Moment) -> i128 {
        let shown = time + self.shift();
        let error = |clocks: Bounds| shown.max(clocks.low).min(clocks.high) - shown;
        let current = self.majority(members, Moment::ZERO, now).map_or(0, error);
        if current.abs() <= FAR {
            self.far_since = None;
            let most = micros(now.saturating_sub(self.reviewed)) / SLEW;
            return time + current.clamp(-most, most) * i128::from(self.is_agreed());
        }
        // Use only samples taken since the divergence was noticed. Older ones could combine clocks that were wrong at different times into
        // a false majority.
        let since = if self.is_agreed() { now } else { self.doubted };
        let since = *self.far_since.get_or_insert(since);
        if let Some(fresh) = self.majority(members, since, now).map(error)
            && fresh.abs() > FAR
        {
            // Whole seconds, so that all members convert alike.
            let shift = (self.shift() + fresh + SECOND / 2).div_euclid(SECOND) * SECOND;
            self.terms.offset = Offset(if shift.abs() > FAR { millis(shift) } else { 0 });
        }
        time
    }

    /// A majority of the system clocks has reached `low`, and a majority has not passed `high`. Only samples since `since` count.
    fn majority(&self, members: usize, since: Moment, now: Moment) -> Option<Bounds> {
        let fresh = self.samples.values().filter(|it| it.asked >= since);
        let mut clocks: Vec<_> = fresh
            .map(|sample| sample.bounds(sample.report.system, now))
            .collect();
        let low = self.system?.offset;
        clocks.push(Bounds {
            low,
            high: low + MS,
        });
        let majority = majority(members.min(SOURCES).max(clocks.len()));
        Some(Bounds {
            low: Bounds::ranked(&clocks, clocks.len().checked_sub(majority)?)?.low,
            high: Bounds::ranked(&clocks, majority - 1)?.high,
        })
    }

    /// Establishes the time by rules 3 and 4 when no member has it. Only the members with the best `Standing` decide, and the others follow
    /// them.
    fn found(&self, members: usize, now: Moment) -> Option<(i128, Option<Holdback>)> {
        let own = self.report(now)?;
        let guess = self.guess()?;
        // A measured time is void if the member has missed a later estimate.
        let rank = |report: &TimeReport| (report.standing, report.holdback().map(|it| it.until));
        let lag =
            |report: &TimeReport| report.holdback().map_or(0, |it| i128::from(it.lag_ms) * MS);
        let mut guesses = vec![Bounds::exactly(guess)];
        let mut passed = guess - lag(&own);
        let mut is_confirmed = false;
        for sample in self.samples.values() {
            let report = sample.report;
            let bounds = sample.bounds(sample.report.time, now);
            if rank(&report) > rank(&own) {
                return None;
            } else if rank(&report) == rank(&own) {
                is_confirmed |= (bounds.low - CLOSE..=bounds.high + CLOSE).contains(&guess);
                passed = passed.max(bounds.low - lag(&report));
                guesses.push(bounds);
            } else if own.standing == Standing::Estimated {
                let Bounds { low, high } = sample.bounds(report.system, now);
                let low = low - self.shift();
                let high = high - self.shift();
                guesses.push(Bounds { low, high });
            }
        }
        // Wait for more responses, since a silent member may have the time. Requiring half of the sources costs no availability: a rebooted
        // member cannot serve without half of the members anyway.
        let heard = self.samples.len() + 1;
        let sources = members.min(SOURCES);
        let needed = match own.standing {
            Standing::Estimated => half(sources).max(2),
            Standing::Unsaved | Standing::Measured => 2,
        };
        let has_waited = self
            .first_sample
            .is_some_and(|it| now >= it + DOUBT_TIMEOUT);
        let is_sure = is_confirmed && own.standing == Standing::Measured;
        if heard < sources && !is_sure && !(has_waited && heard >= needed) {
            return None;
        }
        Some(match own.standing {
            Standing::Unsaved => {
                let median = Bounds::ranked(&guesses, (guesses.len() - 1) / 2)?;
                (median.choose(guess), None)
            }
            Standing::Measured => (guesses.iter().map(|it| it.low).max()?, own.holdback()),
            Standing::Estimated => {
                let doubters = guesses.len().saturating_sub(majority(sources.max(heard)));
                let time = Bounds::ranked(&guesses, doubters)?
                    .choose(guess)
                    .max(passed);
                let lag = (time - passed) * i128::from(!Defect::OutageTrusted.is_active());
                let until = wall(time + HOLDBACK, now);
                let lag_ms = millis(lag).unsigned_abs();
                (time, Some(Holdback { until, lag_ms }))
            }
        })
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Whether this member has established the time with the other members, or is the only member.
    pub(crate) fn is_agreed(&self) -> bool {
        matches!(self.state, State::Agreed(_))
    }

    pub(crate) fn terms(&self) -> Terms {
        self.terms
    }

    /// The time to use now. A member without a saved time uses the earliest candidate, so that no live value expires too soon.
    pub(crate) fn time(&self, now: Moment) -> FleetTime {
        let time = match self.state {
            State::Unsaved if self.samples.is_empty() && self.shift() == 0 => None,
            State::Unsaved => self.candidates(now).min(),
            _ => self.guess(),
        };
        let is_tolerated = |time: &i128| {
            Defect::SmallSkewKept.is_active()
                && self
                    .system
                    .is_some_and(|own| (own.offset - time).abs() <= FAR)
        };
        FleetTime {
            reference: time.filter(|it| !is_tolerated(it)).map(|it| wall(it, now)),
            is_disputed: self.is_disputed,
        }
    }

    fn candidates(&self, now: Moment) -> impl Iterator<Item = i128> {
        let others = self.samples.values();
        others
            .map(move |sample| sample.bounds(sample.report.time, now).low)
            .chain(self.guess())
    }

    /// Whether a value with this expiry is alive by every clock that may be right.
    pub(crate) fn is_surely_before(&self, expiry: Expiry, now: Moment) -> bool {
        let is_known = !self.samples.is_empty() || matches!(self.state, State::Measured(_));
        is_known
            && self
                .candidates(now)
                .all(|candidate| wall(candidate, now).0 < expiry.unix_ms())
    }

    /// The time from which a lifetime that starts at `moment` counts.
    pub(crate) fn current(&self, moment: Moment) -> Option<WallTime> {
        let system = wall(self.system?.offset, moment);
        Some(self.time(moment).reference.unwrap_or(system))
    }

    /// The time for stamps and expiry at a moment.
    pub(crate) fn at(&self, moment: Moment) -> Option<WallTime> {
        Some(self.terms.passed(self.current(moment)?))
    }

    /// The fleet's time at `moment`, or `None` if this member's time may not be comparable with the others'.
    pub(crate) fn shared(&self, moment: Moment) -> Option<WallTime> {
        match self.state {
            State::Agreed(time) | State::Measured(time) => Some(wall(time, moment)),
            State::Unsaved | State::Estimated(_) => None,
        }
    }

    /// Describes this node's clock skew, if any. A skew that a majority shares is not reported, since the fleet's time then follows
    /// by rule 2.
    pub(crate) fn problem(&self) -> Option<String> {
        let ahead = self.system?.offset - self.guess()? - self.shift();
        let seconds = (ahead.abs() + SECOND / 2) / SECOND;
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        (ahead.abs() > SKEWED && !self.is_synchronized).then(|| {
            format!("this node's clock is {seconds} s {side} the fleet's, whose time it uses instead; synchronize it")
        })
    }
}
