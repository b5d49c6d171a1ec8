//! Suspends the periodic jobs while nothing happens, so that an idle process sleeps.
//!
//! A job waits with [`pause`], and the source of each event that concerns a job calls [`note_activity`]. The state is shared by the
//! nodes of a process, as their threads are.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout_at};

use crate::clock::now;

/// How long the jobs run after an event, since one job's result can be another's input.
const LINGER: Duration = Duration::from_secs(5);
/// An idle process runs all its jobs together at this interval. The cleanup would take a gap of over a minute for a clock step.
pub(crate) const ROUND: Duration = Duration::from_secs(50);

static START: LazyLock<Instant> = LazyLock::new(now);
/// In whole seconds since [`START`], so that a busy process seldom writes it.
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

/// Waits for an interval, and in an idle process also for the next activity or round.
pub async fn pause(interval: Duration) {
    let (due, resumed) = (now() + interval, RESUMED.notified());
    if is_idle() {
        let round = (START.elapsed().as_secs() + 1).next_multiple_of(ROUND.as_secs());
        drop(timeout_at((*START + Duration::from_secs(round)).into(), resumed).await);
    }
    sleep_until(due.into()).await;
}
