//! Logs each failure of RocksDB and each malformed record where it arises, so that no caller can discard it unseen.
//!
//! A bad disk fails every call, so each distinct cause is logged once per interval, and only up to a limit.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_mins(1);
const MAX_CAUSES: usize = 16;

static RECENT: Mutex<RecentCauses> = Mutex::new(RecentCauses(Vec::new()));

struct RecentCauses(Vec<LoggedCause>);

struct LoggedCause {
    cause: String,
    at: Instant,
}

impl RecentCauses {
    /// Whether the cause is to be logged.
    fn admit(&mut self, cause: &str, now: Instant) -> bool {
        self.0.retain(|it| now.duration_since(it.at) < INTERVAL);
        let is_new = self.0.len() < MAX_CAUSES && self.0.iter().all(|it| it.cause != cause);
        if is_new {
            let cause = cause.to_owned();
            self.0.push(LoggedCause { cause, at: now });
        }
        is_new
    }
}

pub(super) fn log(cause: &str) {
    let is_new = RECENT.lock().admit(cause, crate::clock::now());
    if is_new {
        tracing::warn!(cause, "a store operation failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_cause_hides_no_other_and_returns_after_the_interval() {
        let mut recent = RecentCauses(Vec::new());
        let start = crate::clock::now();
        assert_eq!((0..100).filter(|_| recent.admit("a", start)).count(), 1);
        let others = (0..100).filter(|n| recent.admit(&n.to_string(), start));
        assert_eq!(others.count(), MAX_CAUSES - 1);
        assert!(recent.admit("a", start + INTERVAL));
    }
}
