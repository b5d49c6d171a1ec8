//! When to try again to free a lock that no caller owns any more, without I/O.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::waiter::Waiter;
use crate::ClientError;

/// After this, a server may no longer know the request id of the put.
const MAX_TIME: Duration = Duration::from_secs(3_600);
/// Each takes a thread or a task. Further locks expire after their TTL.
const MAX_ORPHANS: usize = 128;
static ORPHANS: AtomicUsize = AtomicUsize::new(0);

pub(crate) struct Orphan(Waiter);

impl Orphan {
    /// Takes over after a failed attempt, unless another is futile or the process has too many.
    pub(crate) fn after(attempt: &Result<(), ClientError>) -> Option<Self> {
        attempt.as_ref().err().filter(|it| it.retry)?;
        let others = ORPHANS.fetch_add(1, Relaxed);
        let orphan = Self(Waiter::new(MAX_TIME));
        (others < MAX_ORPHANS).then_some(orphan)
    }

    /// The pause before the next attempt, if there is to be one.
    pub(crate) fn pause(&mut self, attempt: Result<(), ClientError>) -> Option<Duration> {
        self.0.failed(attempt.err()?).ok()
    }
}

impl Drop for Orphan {
    fn drop(&mut self) {
        ORPHANS.fetch_sub(1, Relaxed);
    }
}
