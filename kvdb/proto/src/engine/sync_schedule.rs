//! Schedules the disk syncs that precede acknowledgements of received blocks.

use std::time::Duration;

use crate::limits::{SYNC_DELAY, SYNC_SHARE};

/// Rate limiter for disk syncs. After an idle period a sync starts immediately. Under load, syncs are batched and limited to
/// a share of the time, measured over [`SYNC_DELAY`]. A sync with no concurrent commits is not charged, so a sequential
/// writer waits only for the disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct SyncSchedule {
    /// The earliest time at which another sync stays within the allowed share of time.
    due: Duration,
}

impl SyncSchedule {
    /// Delay before a sync requested now, at most [`SYNC_DELAY`].
    #[must_use]
    pub fn wait(&self, now: Duration) -> Duration {
        self.due.saturating_sub(now).min(SYNC_DELAY)
    }

    /// Records a completed sync. `beside` is whether to charge it; see
    /// [`Engine::has_only_background_commits`](super::machine::Engine::has_only_background_commits).
    pub fn synced(&mut self, began: Duration, took: Duration, beside: bool) {
        if !beside {
            return;
        }
        self.due = self
            .due
            .max(began.saturating_sub(SYNC_DELAY))
            .saturating_add(took.saturating_mul(SYNC_SHARE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Syncs one after the other, each begun as soon as it may be; when the last has ended.
    fn busy(pace: &mut SyncSchedule, mut now: Duration, took: Duration, syncs: u32) -> Duration {
        for _ in 0..syncs {
            now += pace.wait(now);
            pace.synced(now, took, true);
            now += took;
        }
        now
    }

    #[test]
    fn the_first_sync_comes_at_once_and_many_take_no_more_than_their_share() {
        let mut pace = SyncSchedule::default();
        let hour = Duration::from_secs(3_600);
        let ms = Duration::from_millis(1);
        assert_eq!(pace.wait(hour), Duration::ZERO, "nothing came before");
        pace.synced(hour, ms, true);
        assert_eq!(
            pace.wait(hour + ms),
            Duration::ZERO,
            "one does not make a load"
        );
        // A thousand syncs of 1 ms take twice that, less what was not used in the quiet time before.
        let ended = busy(&mut pace, 2 * hour, ms, 1_000);
        let full = 2 * hour + 1_000 * ms * SYNC_SHARE;
        assert!(
            ended <= full && ended + SYNC_DELAY + 2 * ms >= full,
            "{ended:?}"
        );
        // And after a quiet time it is as at first, however much there was.
        assert_eq!(pace.wait(3 * hour), Duration::ZERO);
    }

    #[test]
    fn writes_one_after_the_other_never_wait_for_the_sync_before_theirs() {
        let mut pace = SyncSchedule::default();
        let mut now = Duration::from_secs(1);
        let ms = Duration::from_millis(1);
        for _ in 0..1_000 {
            assert_eq!(pace.wait(now), Duration::ZERO);
            pace.synced(now, ms, false);
            now += ms;
        }
    }

    #[test]
    fn no_debt_waits_longer_than_the_limit_however_slow_the_disk_is() {
        let mut pace = SyncSchedule::default();
        let begin = Duration::from_secs(10);
        let slow = Duration::from_secs(30);
        pace.synced(begin, slow, true);
        assert_eq!(pace.wait(begin + slow), SYNC_DELAY);
        pace.synced(begin, Duration::MAX, true);
        assert_eq!(pace.wait(begin + slow), SYNC_DELAY);
    }
}
