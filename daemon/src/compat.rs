//! Released names that the daemon no longer uses.

use std::time::Duration;

pub const FORWARD_AGAIN: Duration = Duration::from_millis(100);
pub const FORWARD_SILENCE: Duration = Duration::from_secs(300);
pub const MAX_FORWARDS: usize = 4;
pub const PLACE_WAIT: Duration = Duration::from_secs(2);
