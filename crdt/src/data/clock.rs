//! A hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014) that bounds the drift caused by remote stamps.

use std::fmt;

use crate::data::limits::{MAX_CLOCK_DRIFT_MS, MAX_UINT};
use crate::util::mutation::{Mutation, active};

/// Two members' readings of the fleet's time can differ by this much through rounding alone.
const ROUNDING_MS: u64 = 2;

/// A clock reading: 48 bits of Unix milliseconds, 16 bits of counter; below 2^63.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(pub u64);

impl Stamp {
    /// The milliseconds since the Unix epoch.
    #[must_use]
    pub fn unix_ms(self) -> u64 {
        self.0 >> 16
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.unix_ms(), self.0 & 0xffff)
    }
}

impl fmt::Debug for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The local wall clock in Unix milliseconds, passed as an argument to keep decisions deterministic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WallTime(pub u64);

impl WallTime {
    pub(crate) fn stamp(self) -> u64 {
        // After the year 6429, the stamp saturates instead of wrapping.
        (self.0.min(MAX_UINT >> 16)) << 16
    }
}

/// A hybrid logical clock: the latest stamp issued or observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Clock {
    last: Stamp,
}

impl Clock {
    /// A clock that continues from a stored reading.
    #[must_use]
    pub fn resume(last: Stamp) -> Self {
        Self { last }
    }

    /// The latest stamp issued or observed. Persist it with every commit.
    #[must_use]
    pub fn last(&self) -> Stamp {
        self.last
    }

    /// The stamp of a new block.
    pub fn tick(&mut self, now: WallTime) -> Stamp {
        self.tick_from(now, now)
    }

    /// The stamp of a block whose writes began at `began`. That time may come from another clock
    /// than the local `now`.
    pub(crate) fn tick_from(&mut self, began: WallTime, now: WallTime) -> Stamp {
        let drift = if active(Mutation::ClockUnbounded) {
            u64::MAX
        } else {
            MAX_CLOCK_DRIFT_MS
        };
        let ceiling = WallTime(now.0.saturating_add(drift)).stamp();
        let next = (self.last.0.min(ceiling) + 1)
            .max(began.stamp().min(ceiling))
            .min(MAX_UINT);
        self.last = self.last.max(Stamp(next));
        Stamp(next)
    }

    /// The stamp of a holder's attempts that began at `began`. It exceeds `siblings`, the highest
    /// stamp at their keys.
    ///
    /// It ignores the stamps of other blocks that were merged while the attempts waited. For
    /// example, if a put stalls here, is retried elsewhere and then overwritten, an unrelated newer
    /// block must not raise the stalled attempt's stamp above the overwrite.
    pub(crate) fn stamp_attempts(
        mut self,
        began: WallTime,
        siblings: Stamp,
        now: WallTime,
    ) -> Stamp {
        let earlier = Stamp(WallTime(began.0.saturating_add(ROUNDING_MS)).stamp());
        self.last = self.last.min(earlier).max(siblings);
        self.tick_from(began, now)
    }

    /// Observes a merged block's stamp.
    pub fn observe(&mut self, stamp: Stamp) {
        self.last = self.last.max(stamp);
    }
}

/// The start time for a holder's blocks that no client requested, which makes their stamp the
/// successor of the last stamp.
///
/// Otherwise one holder with a fast clock would advance the stamps of all holders, and stamps would
/// not reflect the order of writes until real time caught up.
pub(crate) const UNTIMED: WallTime = WallTime(0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_rise_while_the_clock_stands_or_steps_back() {
        let mut clock = Clock::default();
        let first = clock.tick(WallTime(1_000));
        assert_eq!(first.unix_ms(), 1_000);
        assert!(clock.tick(WallTime(1_000)) > first);
        assert!(clock.tick(WallTime(1)) > first);
    }

    #[test]
    fn a_stamp_far_ahead_pushes_this_clock_by_the_drift_at_most() {
        let mut clock = Clock::default();
        clock.observe(Stamp(MAX_UINT));
        assert_eq!(clock.last(), Stamp(MAX_UINT));
        let next = clock.tick(WallTime(5_000));
        assert_eq!(next.unix_ms(), 5_000 + MAX_CLOCK_DRIFT_MS);
        assert_eq!(clock.last(), Stamp(MAX_UINT));
        assert!(clock.tick(WallTime(u64::MAX)).0 <= MAX_UINT);
    }
}
