//! Wakes and rate-limits the thread that makes received blocks durable.

use std::time::{Duration, Instant};

use kvdb_proto::engine::sync_schedule::SyncSchedule;
use parking_lot::{Condvar, Mutex};

#[derive(Default)]
pub(super) struct Syncer {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    owed: bool,
    closed: bool,
}

/// When a sync began, and how long it took.
pub(super) struct SyncTiming {
    pub(super) began: Instant,
    pub(super) took: Duration,
    /// Whether the sync counts toward the rate limit.
    pub(super) is_rate_limited: bool,
}

impl Syncer {
    /// Asks for a sync soon.
    pub(super) fn owe(&self) {
        if !std::mem::replace(&mut self.state.lock().owed, true) {
            self.changed.notify_one();
        }
    }

    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_all();
    }

    /// Calls `sync` whenever a sync is due, until the syncer is closed.
    pub(super) fn run(&self, sync: impl Fn() -> Option<SyncTiming>) {
        let started = Instant::now();
        let mut schedule = SyncSchedule::default();
        loop {
            let mut state = self.state.lock();
            self.changed
                .wait_while(&mut state, |state| !state.owed && !state.closed);
            let pause = schedule.wait(started.elapsed());
            self.changed
                .wait_while_for(&mut state, |it| !it.closed, pause);
            if state.closed {
                return;
            }
            // Clear the request before syncing, so that a failing sync is not retried in a loop.
            state.owed = false;
            drop(state);
            if let Some(timing) = sync() {
                let began = timing.began.saturating_duration_since(started);
                schedule.synced(began, timing.took, timing.is_rate_limited);
            }
        }
    }
}
