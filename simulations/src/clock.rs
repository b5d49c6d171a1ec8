//! A node's wall clock, with offset, steps and drift. Its monotonic clock is virtual time, and stops only in a suspend.

use crdt::WallTime;
use kvdb_proto::clock::internal::{Anchor, NodeTime, Offset, Reading, Resumed, SAVED_AGE};

use crate::time::Time;

/// The start of the simulation in Unix milliseconds, late enough for negative offsets.
const BEGINNING_MS: i128 = 1_767_225_600_000;

/// The time on a node's disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SavedTime {
    pub(crate) anchor: Anchor,
    /// The machine has run since without a restart.
    pub(crate) is_same_boot: bool,
}

/// One node's wall clock.
#[derive(Debug, Clone, Copy)]
pub struct NodeClock {
    offset_us: i64,
    drift_ppm: i64,
    /// When the offset was last updated.
    since: Time,
    /// The time of the running process.
    pub(crate) time: NodeTime,
    pub(crate) saved: Option<SavedTime>,
}

impl NodeClock {
    /// A clock with an offset in milliseconds and a drift in parts per million.
    #[must_use]
    pub fn new(ahead_ms: i64, drift_ppm: i64) -> Self {
        Self {
            offset_us: ahead_ms.saturating_mul(1_000),
            drift_ppm,
            since: Time::ZERO,
            time: NodeTime::default(),
            saved: None,
        }
    }

    /// The time that the node uses, after any correction by its fleet.
    #[must_use]
    pub fn read(&self, now: Time) -> WallTime {
        self.time.now(self.reading(now))
    }

    /// The time, if a lifetime may count from it.
    pub(crate) fn trusted(&self, now: Time) -> Option<WallTime> {
        self.time.trusted(self.reading(now))
    }

    /// Saves the time as rarely as a real member may.
    pub(crate) fn save(&mut self, now: Time) {
        let Some(anchor) = self.time.to_save(self.reading(now)) else {
            return;
        };
        let is_current = |old: SavedTime| {
            old.is_same_boot
                && old.anchor.predicts(&anchor)
                && now < Time(old.anchor.at.boot_us) + Time::from_duration(SAVED_AGE / 2)
        };
        if !self.saved.is_some_and(is_current) {
            self.saved = Some(SavedTime {
                anchor,
                is_same_boot: true,
            });
        }
    }

    pub(crate) fn resumed(&self, now: Time) -> Resumed {
        self.saved.map_or(Resumed::Unsaved(Offset(0)), |saved| {
            saved.anchor.resume(saved.is_same_boot, self.reading(now))
        })
    }

    pub(crate) fn reading(&self, now: Time) -> Reading {
        Reading {
            system: self.system(now),
            boot_us: now.0,
        }
    }

    /// What it shows.
    pub(crate) fn system(&self, now: Time) -> WallTime {
        let us = i128::from(now.0) + i128::from(self.offset(now)) + BEGINNING_MS * 1_000;
        WallTime(u64::try_from(us / 1_000).unwrap_or(0))
    }

    /// Steps it forwards or backwards.
    pub fn step(&mut self, now: Time, by_ms: i64) {
        self.offset_us = self.offset(now).saturating_add(by_ms.saturating_mul(1_000));
        self.since = now;
    }

    /// Gives it another drift.
    pub fn drift(&mut self, now: Time, ppm: i64) {
        self.offset_us = self.offset(now);
        self.since = now;
        self.drift_ppm = ppm;
    }

    fn offset(&self, now: Time) -> i64 {
        let drifted = i128::from(now.since(self.since).0) * i128::from(self.drift_ppm) / 1_000_000;
        self.offset_us
            .saturating_add(i64::try_from(drifted).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_ahead_steps_and_drifts() {
        let start = NodeClock::new(0, 0).read(Time::ZERO).0;
        let mut clock = NodeClock::new(3_600_000, 1_000);
        assert_eq!(clock.read(Time::ZERO).0 - start, 3_600_000);
        assert_eq!(
            clock.read(Time::secs(1_000)).0 - start,
            3_600_000 + 1_001_000
        );
        clock.step(Time::secs(1_000), -7_200_000);
        clock.drift(Time::secs(1_000), 0);
        assert_eq!(
            start + 1_001_000 - clock.read(Time::secs(1_000)).0,
            3_600_000
        );
    }
}
