//! Exponential backoff. It lives in this crate because every other crate depends on it.

use std::time::Duration;

/// A retry delay that doubles up to a maximum. The caller keeps the time and adds any jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// A backoff that starts at `min` and never exceeds `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            failures: 0,
        }
    }

    /// The current delay.
    pub fn delay(&self) -> Duration {
        self.after(self.failures)
    }

    /// The initial delay doubled `failures` times, for callers that keep their own count.
    pub fn after(&self, failures: u32) -> Duration {
        self.min
            .saturating_mul(2_u32.saturating_pow(failures))
            .min(self.max)
    }

    /// Doubles the delay.
    pub fn increase(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Returns the current delay, then doubles it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay();
        self.increase();
        delay
    }

    /// Returns to the initial delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!(
            [(); 5].map(|()| backoff.next_delay().as_secs()),
            [1, 2, 4, 5, 5]
        );
        backoff.reset();
        assert_eq!(backoff.delay().as_secs(), 1);
    }

    #[test]
    fn large_delays_and_counts_saturate() {
        let backoff = Backoff::new(Duration::MAX / 3, Duration::MAX);
        assert_eq!(backoff.after(u32::MAX), Duration::MAX);
    }
}
