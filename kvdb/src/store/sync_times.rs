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
    /// When each of the latest syncs began, and how long it took.
    recent: Mutex<VecDeque<(Instant, Duration)>>,
}

impl SyncTimes {
    pub(super) fn ended(&self, began: Instant) {
        let took = began.elapsed();
        self.all.observe(took);
        let mut recent = self.recent.lock();
        recent.truncate(RECENT_SYNCS - 1);
        recent.push_front((began, took));
    }

    /// The median of the latest syncs; `None` if the last minute had too few.
    pub(super) fn median(&self) -> Option<Duration> {
        let recent = self.recent.lock();
        let fresh = recent.iter().filter(|(began, _)| began.elapsed() < MAX_AGE);
        let mut times: Vec<_> = fresh.map(|(_, took)| *took).collect();
        times.sort_unstable();
        (times.len() == RECENT_SYNCS).then(|| times.swap_remove(RECENT_SYNCS / 2))
    }
}
