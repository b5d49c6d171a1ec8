//! Detects steps of a node's time, by comparing it with the monotonic clock.

use std::time::{Duration, Instant};

use kvdb::Node;

use crate::driver;

/// The smallest deviation that counts as a step. It exceeds a tick, because the time may stand still while a fleet holds back expiry.
const MIN_STEP: Duration = Duration::from_secs(2);

pub(super) struct ClockSteps {
    /// The number of steps so far. It includes a clock correction before the watch began, because the watch's cursors may predate it.
    pub(super) count: u64,
    time: Duration,
    read_at: Instant,
}

impl ClockSteps {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            time: Duration::from_millis(node.time().0),
            read_at: driver::now(),
            count: node.is_clock_set_back().into(),
        }
    }

    /// Whether the time has stepped since the last call.
    pub(super) fn has_stepped(&mut self, node: &Node) -> bool {
        let expected = self.time + self.read_at.elapsed();
        self.time = Duration::from_millis(node.time().0);
        self.read_at = driver::now();
        let has_stepped = self.time.abs_diff(expected) >= MIN_STEP;
        self.count += u64::from(has_stepped);
        has_stepped
    }
}
