//! One node's time between two readings of its fleet's. No part of the API: any release may change it.
//!
//! **The rule.** The time advances with the boot clock, which nobody sets and which runs through a suspend. Lifetimes count from
//! it only while nothing suggests that the boot clock has missed time.

use crdt::WallTime;

use crate::limits::CLOCK_TOLERANCE_MS;

/// If the system clock gains this much on the boot clock, either it was set or a virtual machine was paused.
const JUMP_MS: u64 = 1_000;

/// The machine's clocks at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// The system clock.
    pub system: WallTime,
    /// Microseconds since the machine started.
    pub boot_us: u64,
}

/// The fleet's time at one reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Anchor {
    /// The fleet's time.
    pub time: WallTime,
    /// The machine's clocks at that time.
    pub at: Reading,
}

impl Anchor {
    fn by_boot_clock(&self, now: Reading) -> u64 {
        let elapsed_ms = now.boot_us.saturating_sub(self.at.boot_us) / 1_000;
        self.time.0.saturating_add(elapsed_ms)
    }

    fn by_system_clock(&self, now: Reading) -> u64 {
        let sum = self.time.0.saturating_add(now.system.0);
        sum.saturating_sub(self.at.system.0)
    }

    /// The later time that the system clock suggests. One that was set to the fleet's time suggests none.
    fn jumped_to(&self, now: Reading) -> Option<WallTime> {
        let (time, later) = (self.by_boot_clock(now), self.by_system_clock(now));
        let has_jumped =
            later.saturating_sub(time) > JUMP_MS && now.system.0.abs_diff(time) > JUMP_MS;
        has_jumped.then_some(WallTime(later))
    }
}

/// A node's time. By default it is the system clock's.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeTime {
    anchor: Option<Anchor>,
    /// A time that was in use. After a small correction, the time stands still here instead of stepping back.
    floor: WallTime,
    is_doubted: bool,
}

impl NodeTime {
    /// Continues from a saved anchor. Across a reboot only the system clock shows the downtime, and it is believed if it was right
    /// and has not gone back.
    pub fn resume(saved: Anchor, is_same_boot: bool, now: Reading) -> Self {
        let was_right = saved.time.0.abs_diff(saved.at.system.0) <= CLOCK_TOLERANCE_MS;
        let time = WallTime(saved.by_system_clock(now))
            .min(now.system)
            .max(saved.time);
        Self {
            anchor: Some(if is_same_boot {
                saved
            } else {
                Anchor { time, at: now }
            }),
            floor: saved.time,
            is_doubted: !(is_same_boot || was_right && now.system >= saved.at.system),
        }
    }

    /// Adopts the fleet's time, or the system clock's.
    pub fn set(&mut self, time: Option<WallTime>, now: Reading) {
        let is_small =
            |old: &WallTime| time.is_some_and(|new| old.0.abs_diff(new.0) <= CLOCK_TOLERANCE_MS);
        let floor = self.anchor.and(self.trusted(now)).filter(is_small);
        *self = Self {
            anchor: time.map(|time| Anchor { time, at: now }),
            floor: floor.unwrap_or_default(),
            is_doubted: false,
        };
    }

    /// Refuses lifetimes until the next [`Self::set`]. A node that never had the fleet's time uses `guess` meanwhile.
    pub fn doubt(&mut self, guess: Option<WallTime>, now: Reading) {
        if self.floor == WallTime(0) {
            self.set(guess, now);
        }
        self.is_doubted = true;
    }

    /// The time for stamps and expiry.
    pub fn now(&self, now: Reading) -> WallTime {
        let time = self.anchor.map(|it| WallTime(it.by_boot_clock(now)));
        time.unwrap_or(now.system).max(self.floor)
    }

    /// The latest time that may be right.
    pub fn latest(&self, now: Reading) -> WallTime {
        let jumped = self.anchor.and_then(|it| it.jumped_to(now));
        jumped.unwrap_or_default().max(self.now(now))
    }

    /// The time, if a lifetime may count from it.
    pub fn trusted(&self, now: Reading) -> Option<WallTime> {
        let time = self.now(now);
        (!self.is_doubted && self.latest(now) == time).then_some(time)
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
        node.set(Some(time(0)), reading(error, 0));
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
        let (node, now) = (synced(0), reading(8 * HOUR, 10));
        assert_eq!(
            (node.trusted(now), node.now(now), node.latest(now)),
            (None, time(10), time(8 * HOUR))
        );
    }

    #[test]
    fn small_correction_holds_the_time_still() {
        let mut node = synced(0);
        node.set(Some(time(900)), reading(1_000, 1_000));
        let times = [1_000, 1_050, 1_200].map(|ms| node.now(reading(ms, ms)));
        assert_eq!(times, [1_000, 1_000, 1_100].map(time));
    }

    #[test]
    fn restart_trusts_only_a_plausible_clock() {
        for (error, is_same_boot, system, trusted) in [
            (0, true, -HOUR, true),
            (0, true, 2 * HOUR, false),
            (0, false, HOUR, true),
            (0, false, -1, false),
            (HOUR, false, 2 * HOUR, false),
        ] {
            let saved = Anchor {
                time: time(0),
                at: reading(error, 0),
            };
            let now = reading(system, HOUR);
            let node = NodeTime::resume(saved, is_same_boot, now);
            assert_eq!(node.trusted(now), trusted.then_some(time(HOUR)));
            assert!(node.now(now) >= saved.time);
        }
    }
}
