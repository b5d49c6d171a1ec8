//! Correcting a wrong system clock.
//!
//! On `/kvdb/clock/1`: the responder sends its time in Unix milliseconds as a u64, and closes the stream. From release 0.5.0, an
//! i64 follows the time: how many milliseconds the members' system clocks are ahead of it.

mod elapsed;
#[doc(hidden)]
pub mod internal;

use crdt::WallTime;

use crate::limits::CLOCK_TOLERANCE_MS;

/// The protocol on which a peer writes its time, as Unix milliseconds in eight bytes.
pub const PROTOCOL: &str = "/kvdb/clock/1";

/// The time to use: the system clock's, unless that is far from the time that other nodes agree on.
#[must_use]
pub fn correct(system: WallTime, reference: Option<WallTime>) -> WallTime {
    let is_far = |reference: &WallTime| reference.0.abs_diff(system.0) > CLOCK_TOLERANCE_MS;
    reference.filter(is_far).unwrap_or(system)
}
