//! Duty cycles that keep all searches of a process within half of its cores.
//!
//! A search reads many rows for each that it returns, so its reader applies no backpressure. Searches pause instead of queuing,
//! so a short one never waits for a long one.

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::clock::now;

/// How often a paused search checks whether it was cancelled or may continue.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

static SEARCHES: AtomicU32 = AtomicU32::new(0);
static CORES: LazyLock<u32> = LazyLock::new(|| {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    u32::try_from(cores / 2).unwrap_or(u32::MAX).max(1)
});

/// Throttles one search. Holds the start of the current slice of work, or `None` while the search is not counted in `SEARCHES`.
#[derive(Default)]
pub(super) struct Pacer(Cell<Option<Instant>>);

impl Pacer {
    /// Blocks in proportion to the work since the last call. Returns whether the search is still wanted.
    pub(super) fn pause(&self, wanted: impl Fn() -> bool) -> bool {
        let paused = now();
        let began = self.0.get().unwrap_or_else(|| {
            SEARCHES.fetch_add(1, Relaxed);
            paused
        });
        while wanted() {
            let pause = pause_after(paused - began, SEARCHES.load(Relaxed), *CORES);
            match pause.saturating_sub(paused.elapsed()) {
                Duration::ZERO => break,
                left => thread::sleep(left.min(CHECK_INTERVAL)),
            }
        }
        self.0.set(Some(now()));
        wanted()
    }

    /// Stops counting the search as active until its next `pause`. Call this before waiting for the reader.
    pub(super) fn rest(&self) {
        if self.0.take().is_some() {
            SEARCHES.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        self.rest();
    }
}

fn pause_after(work: Duration, searches: u32, cores: u32) -> Duration {
    work.saturating_mul(searches.saturating_sub(cores)) / cores
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_together_use_their_cores_and_no_more() {
        let work = Duration::from_millis(12);
        for (searches, cores) in [(1, 1), (2, 4), (45, 1), (64, 3)] {
            let cycle = work + pause_after(work, searches, cores);
            assert_eq!(work * searches, cycle * cores.min(searches));
        }
    }
}
