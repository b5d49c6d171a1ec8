//! Clock access outside the drivers.

pub(crate) mod node;
pub(crate) mod saved;
pub(crate) mod setbacks;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crdt::WallTime;

pub(crate) use node::Clock;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The time at [`START`] according to [`set_reference`], or 0.
static REFERENCE: AtomicU64 = AtomicU64::new(0);

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The system clock's time. A time before 1970 reads as 1970; stamps still increase, because they continue from the stored stamp.
pub(crate) fn system_time() -> WallTime {
    WallTime(millis(since_epoch()))
}

/// As [`system_time`], at the clock's full precision.
pub(crate) fn since_epoch() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// The system clock in Unix ms, within the range of stored numbers.
pub(crate) fn wall_ms() -> u64 {
    system_time().0 & (u64::MAX >> 1)
}

/// The system clock's time, unless [`set_reference`] corrects it. Nodes in a fleet use [`Node::time`](crate::Node::time) instead.
pub fn wall_time() -> WallTime {
    kvdb_proto::clock::correct(system_time(), reference())
}

fn reference() -> Option<WallTime> {
    let at_start = Some(REFERENCE.load(Relaxed)).filter(|it| *it > 0)?;
    Some(WallTime(at_start.saturating_add(millis(START.elapsed()))))
}

/// Corrects the system clock for the whole process, if it is over 5 s from this time. The time then advances with the monotonic clock.
pub fn set_reference(time: Option<WallTime>) {
    let at_start = |time: WallTime| time.0.saturating_sub(millis(START.elapsed()));
    REFERENCE.store(time.map_or(0, at_start), Relaxed);
}

/// The monotonic time.
pub(crate) fn now() -> Instant {
    Instant::now()
}
