//! Keeps one node's time between two readings of the fleet's time. Not part of the public API: any release may change it.
//!
//! **The rule.** The time advances with the boot clock, which cannot be set and keeps running through a suspend. Lifetimes (TTLs) are
//! counted from this time only while nothing suggests that the boot clock has missed an interval.

use std::time::Duration;

use crdt::limits::MAX_UINT;
use crdt::{Expiry, WallTime};

pub use super::elapsed::{Elapsed, Guesses, Jumps};
use crate::limits::CLOCK_TOLERANCE_MS;

/// While values are expiring, the saved time is never older than this.
pub const SAVED_AGE: Duration = Duration::from_secs(2);
/// As `SAVED_AGE`, on an edge replica, which saves less often to spare its flash memory.
pub const EDGE_SAVED_AGE: Duration = Duration::from_secs(7);
/// If the system clock gains this much on the boot clock, either it was set or a virtual machine was paused.
const JUMP_MS: u64 = 1_000;
/// The time is saved again once the saved record predicts it with a larger error than this.
const DRIFT_MS: u64 = 100;

/// The machine's clocks at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// The system clock.
    pub system: WallTime,
    /// Microseconds since the machine started.
    pub boot_us: u64,
}

/// How many milliseconds the system clocks are ahead of the fleet's time. Converts the absolute times that clients give and see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Offset(pub i64);

impl Offset {
    /// Converts a reading of the fleet's time to Unix milliseconds on the system clocks.
    pub fn to_system(self, time: u64) -> u64 {
        time.saturating_add_signed(self.0).min(MAX_UINT)
    }

    /// The inverse of [`Self::to_system`].
    pub fn to_fleet(self, unix_ms: u64) -> u64 {
        Self(self.0.saturating_neg()).to_system(unix_ms)
    }

    /// The expiry that a client sees.
    pub fn shown(self, expiry: Option<Expiry>) -> Option<u64> {
        expiry.map(|expiry| self.to_system(expiry.unix_ms()).max(1))
    }

    /// The expiry to store for one that a client has given.
    pub fn stored(self, given: Expiry) -> Expiry {
        Expiry::at_unix_ms(self.to_fleet(given.unix_ms()).max(1)).unwrap_or(given)
    }
}

/// Delays expiry after an outage whose length is only an estimate. After it ends, it still identifies that estimate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holdback {
    /// The end of the holdback, in the fleet's time.
    pub until: WallTime,
    /// The part of the estimate that no monotonic clock has measured.
    pub lag_ms: u64,
}

/// The adjustments that a node applies to the fleet's time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terms {
    /// See [`Offset`].
    pub offset: Offset,
    /// See [`Holdback`].
    pub holdback: Option<Holdback>,
}

impl Terms {
    /// The time by which values have expired.
    pub fn passed(&self, time: WallTime) -> WallTime {
        let holdback = self.holdback.filter(|it| time < it.until);
        WallTime(time.0.saturating_sub(holdback.map_or(0, |it| it.lag_ms)))
    }
}

/// The node's time by the boot clock, which runs through suspends.
#[derive(Debug, Clone, Copy)]
pub struct BootClockReading {
    /// The node's time.
    pub time: WallTime,
    /// The caller's monotonic time just after it has read `time`.
    pub at: Duration,
}

/// What a member knows about the fleet's time when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resumed {
    /// The member has no saved time. A restored backup can still supply an offset.
    Unsaved(Offset),
    /// The boot clock has measured the time since the save.
    Measured(WallTime, Terms),
    /// The machine has rebooted, so the system clock gives this estimate. The holdback delays expiry by the whole estimated downtime.
    Estimated(WallTime, Terms),
}

/// The fleet's time at one reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Anchor {
    /// The fleet's time.
    pub time: WallTime,
    /// The machine's clocks at that time.
    pub at: Reading,
    /// The terms at that time.
    pub terms: Terms,
    /// The jumps that led to that time.
    pub jumps: Jumps,
}

impl Anchor {
    /// Continues a member's saved time.
    pub fn resume(&self, is_same_boot: bool, now: Reading) -> Resumed {
        if is_same_boot && self.jumps.guesses.is_none() {
            return Resumed::Measured(WallTime(self.by_boot_clock(now)), self.terms);
        }
        let estimate = self.by_system_clock(now).max(self.time.0).min(MAX_UINT);
        let holdback = Some(Holdback {
            until: WallTime(MAX_UINT),
            lag_ms: estimate.saturating_sub(self.terms.passed(self.time).0),
        });
        Resumed::Estimated(
            WallTime(estimate),
            Terms {
                holdback,
                ..self.terms
            },
        )
    }

    /// Whether a restart would compute the same time from this anchor as from `later`. False if a clock was set between the two.
    pub fn predicts(&self, later: &Self) -> bool {
        let times = [self.by_boot_clock(later.at), self.by_system_clock(later.at)];
        (self.terms, self.jumps) == (later.terms, later.jumps)
            && times.iter().all(|it| it.abs_diff(later.time.0) <= DRIFT_MS)
    }

    fn by_boot_clock(&self, now: Reading) -> u64 {
        let elapsed_ms = now.boot_us.saturating_sub(self.at.boot_us) / 1_000;
        self.time.0.saturating_add(elapsed_ms)
    }

    fn by_system_clock(&self, now: Reading) -> u64 {
        let sum = self.time.0.saturating_add(now.system.0);
        sum.saturating_sub(self.at.system.0)
    }

    /// The later time that the system clock suggests, if it has jumped ahead of the boot clock. `None` if it was merely set to the fleet's
    /// time.
    fn jumped_to(&self, now: Reading) -> Option<WallTime> {
        let time = self.by_boot_clock(now);
        let later = self.by_system_clock(now);
        let error = now.system.0.abs_diff(self.terms.offset.to_system(time));
        let has_jumped = later.saturating_sub(time) > JUMP_MS && error > JUMP_MS;
        has_jumped.then_some(WallTime(later))
    }
}

/// A node's time. By default it is the system clock's.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeTime {
    anchor: Option<Anchor>,
    /// A time that was already used. After a small backward correction, the time pauses here instead of stepping back.
    floor: WallTime,
    terms: Terms,
    is_doubted: bool,
}

impl NodeTime {
    /// Continues an edge replica's saved time. Across a reboot, only the system clock shows the downtime. That clock is trusted if it was
    /// correct at the save, has not gone back, and `has_battery`; without a battery it may have resumed where it stopped.
    pub fn resume(saved: Anchor, is_same_boot: bool, has_battery: bool, now: Reading) -> Self {
        let offset = saved.terms.offset;
        let error = offset.to_system(saved.time.0).abs_diff(saved.at.system.0);
        let is_believed =
            has_battery && error <= CLOCK_TOLERANCE_MS && now.system >= saved.at.system;
        let time = saved
            .by_system_clock(now)
            .min(offset.to_fleet(now.system.0));
        // The uptime has certainly passed. Adding it covers the values that expired between the last save and the shutdown.
        let uptime = Duration::from_micros(now.boot_us).min(EDGE_SAVED_AGE);
        let uptime_ms = uptime.as_secs() * 1_000 * u64::from(!is_believed);
        let time = WallTime(time.max(saved.time.0.saturating_add(uptime_ms)));
        let jumps = if is_believed {
            Jumps::learnt(time)
        } else {
            saved.jumps.with_guess(saved.time, time)
        };
        let anchor = if is_same_boot {
            saved
        } else {
            Anchor {
                time,
                at: now,
                jumps,
                ..saved
            }
        };
        Self {
            anchor: Some(anchor),
            floor: saved.time,
            terms: saved.terms,
            is_doubted: anchor.jumps.guesses.is_some(),
        }
    }

    /// Adopts the fleet's time or, with `None`, the system clock minus the offset.
    pub fn set(&mut self, time: Option<WallTime>, terms: Terms, now: Reading) {
        let is_small =
            |old: &WallTime| time.is_some_and(|new| old.0.abs_diff(new.0) <= CLOCK_TOLERANCE_MS);
        let floor = self.anchor.and(self.trusted(now)).filter(is_small);
        let earlier = floor.and(self.anchor);
        *self = Self {
            anchor: time.map(|time| Anchor {
                time,
                at: now,
                terms,
                jumps: earlier.map_or(Jumps::learnt(time), |it| it.jumps),
            }),
            floor: floor.unwrap_or_default(),
            terms,
            is_doubted: false,
        };
    }

    /// Changes only the offset.
    pub fn set_offset(&mut self, offset: Offset) {
        self.terms.offset = offset;
        if let Some(anchor) = &mut self.anchor {
            anchor.terms.offset = offset;
        }
    }

    /// Marks the time as untrusted until the next [`Self::set`], so that no lifetime counts from it. A node that never had the fleet's time
    /// uses `guess` meanwhile.
    pub fn doubt(&mut self, guess: Option<WallTime>, terms: Terms, now: Reading) {
        if self.floor == WallTime(0) {
            self.set(guess, terms, now);
        }
        self.is_doubted = true;
    }

    /// The terms in force.
    pub fn terms(&self) -> Terms {
        self.terms
    }

    /// The time that a lifetime would count from.
    pub fn current(&self, now: Reading) -> WallTime {
        let time = self
            .anchor
            .map(|anchor| WallTime(anchor.by_boot_clock(now)));
        time.unwrap_or(WallTime(self.terms.offset.to_fleet(now.system.0)))
            .max(self.floor)
    }

    /// The time for stamps and expiry.
    pub fn now(&self, now: Reading) -> WallTime {
        self.terms().passed(self.current(now))
    }

    /// The latest time that may be correct, allowing for a jump of the system clock.
    pub fn latest(&self, now: Reading) -> WallTime {
        let jumped = self.anchor.and_then(|it| it.jumped_to(now));
        jumped.unwrap_or_default().max(self.current(now))
    }

    /// The time, if a lifetime may count from it.
    pub fn trusted(&self, now: Reading) -> Option<WallTime> {
        let time = self.current(now);
        (!self.is_doubted && self.latest(now) == time).then_some(time)
    }

    /// Lower bounds on the time that has passed on an edge replica; `None` if it never had the fleet's time.
    pub fn elapsed(&self, now: Reading) -> Option<Elapsed> {
        let time = self.now(now);
        let jumps = self.anchor?.jumps;
        Some(Elapsed { time, jumps })
    }

    /// The anchor to save. `None` if the node follows the system clock, or if the time is untrusted for a reason that the anchor does not
    /// record, so that a restart would trust it again.
    pub fn to_save(&self, at: Reading) -> Option<Anchor> {
        let time = self.current(at);
        let anchor = self.anchor?;
        let is_wanted = anchor.jumps.guesses.is_some() || self.trusted(at).is_some();
        is_wanted.then_some(Anchor { time, at, ..anchor })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1 << 40;
    const HOUR: i64 = 3_600_000;

    fn time(ms: i64) -> WallTime {
        WallTime(START.saturating_add_signed(ms))
    }

    fn reading(system: i64, boot: i64) -> Reading {
        Reading {
            system: time(system),
            boot_us: boot.unsigned_abs() * 1_000,
        }
    }

    fn synced(error: i64) -> NodeTime {
        let mut node = NodeTime::default();
        node.set(Some(time(0)), Terms::default(), reading(error, 0));
        node
    }

    #[test]
    fn time_follows_the_boot_clock_whatever_the_system_clock_shows() {
        // A constant error, a step back, and corrections from both sides.
        for (before, after) in [(4_000, 4_000), (0, -HOUR), (-HOUR, 0), (HOUR, 0)] {
            let now = reading(8 * HOUR + after, 8 * HOUR);
            assert_eq!(synced(before).trusted(now), Some(time(8 * HOUR)));
        }
    }

    #[test]
    fn jump_that_the_boot_clock_missed_refuses_lifetimes() {
        let node = synced(0);
        let now = reading(8 * HOUR, 10);
        assert_eq!(
            (node.trusted(now), node.now(now), node.latest(now)),
            (None, time(10), time(8 * HOUR))
        );
    }

    #[test]
    fn small_correction_holds_the_time_still() {
        let mut node = synced(0);
        node.set(Some(time(900)), Terms::default(), reading(1_000, 1_000));
        let times = [1_000, 1_050, 1_200].map(|ms| node.now(reading(ms, ms)));
        assert_eq!(times, [1_000, 1_000, 1_100].map(time));
    }

    #[test]
    fn value_that_expired_after_the_last_save_stays_expired_after_a_reboot() {
        let saved = synced(0).to_save(reading(0, 0)).unwrap();
        for (uptime, passed) in [(20_000, 7_000), (3_000, 3_000)] {
            let now = reading(-HOUR, uptime);
            let node = NodeTime::resume(saved, false, false, now);
            assert_eq!(node.now(now), time(passed));
        }
    }

    #[test]
    fn restart_trusts_only_a_plausible_clock() {
        for (error, is_same_boot, has_battery, system, trusted) in [
            (0, true, false, -HOUR, true),
            (0, true, true, 2 * HOUR, false),
            (0, false, true, HOUR, true),
            (0, false, false, 1_000, false),
            (0, false, true, -1, false),
            (HOUR, false, true, 2 * HOUR, false),
        ] {
            let saved = Anchor {
                time: time(0),
                at: reading(error, 0),
                terms: Terms::default(),
                jumps: Jumps::default(),
            };
            let now = reading(system, HOUR);
            let node = NodeTime::resume(saved, is_same_boot, has_battery, now);
            assert_eq!(node.trusted(now), trusted.then_some(time(HOUR)));
            assert!(node.now(now) >= saved.time);
        }
    }
}
