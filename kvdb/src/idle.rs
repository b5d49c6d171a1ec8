//! Suspends the periodic jobs while nothing happens, so that an idle process sleeps.
//!
//! A job waits with [`pause`], and any code that may create work for a job calls [`note_activity`]. All nodes of a process share this
//! state, because they also share threads.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout_at};

use crate::clock::now;

/// How long the jobs run after an event, since one job's result can be another's input.
const LINGER: Duration = Duration::from_secs(5);
/// An idle process runs all its jobs together at this interval. It must be under a minute, because the expiry cleanup treats a longer gap
/// as a jump of the clock.
pub(crate) const ROUND: Duration = Duration::from_secs(50);

static START: LazyLock<Instant> = LazyLock::new(now);
/// When the process becomes idle, in seconds since [`START`]. Whole seconds keep writes to this variable rare in a busy process.
static ACTIVE_UNTIL: AtomicU64 = AtomicU64::new(0);
static RESUMED: Notify = Notify::const_new();

/// Resumes the jobs. Cheap enough for every request.
pub fn note_activity() {
    stay_active(Duration::ZERO);
}

/// As [`note_activity`], for an activity that lasts this long.
pub(crate) fn stay_active(time: Duration) {
    let until = (START.elapsed() + time + LINGER).as_secs();
    if ACTIVE_UNTIL.load(SeqCst) < until {
        ACTIVE_UNTIL.fetch_max(until, SeqCst);
        RESUMED.notify_waiters();
    }
}

pub(crate) fn is_idle() -> bool {
    START.elapsed().as_secs() >= ACTIVE_UNTIL.load(SeqCst)
}

/// Sleeps for `interval`. In an idle process, the sleep also lasts until the next activity or the next periodic wake-up of all jobs.
pub async fn pause(interval: Duration) {
    let due = now() + interval;
    let resumed = RESUMED.notified();
    if is_idle() {
        let round = (START.elapsed().as_secs() + 1).next_multiple_of(ROUND.as_secs());
        drop(timeout_at((*START + Duration::from_secs(round)).into(), resumed).await);
    }
    sleep_until(due.into()).await;
}
