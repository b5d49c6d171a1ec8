//! Names from release 0.1.

use std::time::Duration;

use crate::Client;
pub use crate::WatchEvent as Told;
pub use crate::limits::{
    IDLE_TIMEOUT as ANSWER_SILENCE, RESPONSE_TIMEOUT as ANSWER_TIMEOUT,
    WATCH_IDLE_TIMEOUT as WATCH_SILENCE,
};

impl Client {
    #[doc(hidden)]
    #[must_use]
    pub fn with_patience(self, answer: Duration, silence: Duration) -> Self {
        self.with_timeouts(answer, silence)
    }
}
