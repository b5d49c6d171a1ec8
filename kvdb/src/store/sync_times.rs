//! How long a store's syncs take.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kvdb_proto::histogram::Histogram;
use parking_lot::Mutex;

/// A median of this many syncs ignores a few slow ones.
const RECENT_SYNCS: usize = 9;
const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct SyncTimes {
    pub(super) all: Histogram,
    recent: Mutex<VecDeque<TimedSync>>,
}

struct TimedSync {
    began: Instant,
    took: Duration,
}

impl SyncTimes {
    pub(super) fn ended(&self, began: Instant) {
        let took = began.elapsed();
        self.all.observe(took);
        let mut recent = self.recent.lock();
        recent.truncate(RECENT_SYNCS - 1);
        recent.push_front(TimedSync { began, took });
    }

    /// The median of the latest syncs; `None` if the last minute had too few.
    pub(super) fn median(&self) -> Option<Duration> {
        let recent = self.recent.lock();
        let fresh = recent.iter().filter(|it| it.began.elapsed() < MAX_AGE);
        let mut times: Vec<_> = fresh.map(|it| it.took).collect();
        times.sort_unstable();
        (times.len() == RECENT_SYNCS).then(|| times.swap_remove(RECENT_SYNCS / 2))
    }
}
