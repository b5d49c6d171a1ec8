//! When a waiter tries a lock again, without I/O.
//!
//! Only the end of the wait, or an error that is not retryable, stops a waiter.
//!
//! The waiter watches the lock's key from a listing, so it cannot miss a release. The watch only ends a wait: the conditional put
//! alone decides who owns the lock. If the watch fails, as with a token that cannot read, the waiter polls.

use std::time::{Duration, Instant};

use crdt::Backoff;

use crate::{ClientError, WatchEvent};

/// Bounds the delay that a stalled watch can cause. Shorter than the interval of keep-alives, which restart an idle timeout.
const MAX_WATCH: Duration = Duration::from_secs(10);
const POLLING: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

pub(crate) struct Waiter {
    started: Instant,
    wait: Duration,
    backoff: Backoff,
    /// The events that the current watch has delivered.
    events: usize,
}

impl Waiter {
    pub(crate) fn new(wait: Duration) -> Self {
        Self {
            started: Instant::now(),
            wait,
            backoff: POLLING,
            events: 0,
        }
    }

    pub(crate) fn left(&self) -> Duration {
        self.wait.saturating_sub(self.started.elapsed())
    }

    /// Begins a watch and returns its time limit, or `None` once the wait is over.
    pub(crate) fn watch(&mut self) -> Option<Duration> {
        self.events = 0;
        Some(self.left().min(MAX_WATCH)).filter(|limit| !limit.is_zero())
    }

    /// Returns the pause before the next attempt, or `None` to keep watching.
    pub(crate) fn received(&mut self, event: Result<WatchEvent, ClientError>) -> Option<Duration> {
        self.events += 1;
        let Ok(WatchEvent::Event { kind, .. }) = event else {
            return Some(self.pause());
        };
        match (self.events, kind.as_str()) {
            (1, "put") | (2, "listed") => None,
            (3, _) => {
                self.backoff = POLLING;
                Some(Duration::ZERO)
            }
            _ => Some(self.pause()),
        }
    }

    /// Returns the pause after a failed attempt, or the error if it ends the wait.
    pub(crate) fn failed(&mut self, error: ClientError) -> Result<Duration, ClientError> {
        if error.retry && !self.left().is_zero() {
            Ok(self.pause())
        } else {
            Err(error)
        }
    }

    /// The pause after a watch that reported no change.
    pub(crate) fn pause(&mut self) -> Duration {
        let share = rand::random_range(0.5..1.0);
        self.backoff.next_delay().mul_f64(share).min(self.left())
    }
}
