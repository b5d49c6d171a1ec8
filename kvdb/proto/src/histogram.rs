//! A lock-free latency histogram with fixed buckets.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const BOUNDS_MICROS: [u64; 16] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 2_000_000, 5_000_000, 10_000_000,
];

/// Counts durations in buckets from 100 µs to 10 s. A clone is a snapshot.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Histogram {
    /// Records a duration, rounded up to a microsecond.
    pub fn observe(&self, duration: Duration) {
        let micros = duration
            .as_secs()
            .saturating_mul(1_000_000)
            .saturating_add(duration.subsec_nanos().div_ceil(1_000).into());
        let bucket = BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Relaxed);
            self.sum_micros.fetch_add(micros, Relaxed);
        }
    }

    /// Each bucket's inclusive upper bound and its own count. The last bucket has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let bounds = BOUNDS_MICROS.map(|micros| Some(Duration::from_micros(micros)));
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        bounds.into_iter().chain([None]).zip(counts)
    }

    /// The sum of all recorded durations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_micros.load(Relaxed))
    }
}

impl Clone for Histogram {
    fn clone(&self) -> Self {
        let copy = |value: &AtomicU64| AtomicU64::new(value.load(Relaxed));
        Self {
            counts: self.counts.each_ref().map(copy),
            sum_micros: copy(&self.sum_micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_the_last_bucket_takes_the_rest() {
        let histogram = Histogram::default();
        for nanos in [0, 100_000, 100_001, 11_000_000_000] {
            histogram.observe(Duration::from_nanos(nanos));
        }
        let used: Vec<_> = histogram
            .buckets()
            .filter(|(_, count)| *count > 0)
            .collect();
        let micros = Duration::from_micros;
        assert_eq!(
            used,
            [(Some(micros(100)), 2), (Some(micros(200)), 1), (None, 1)]
        );
        assert_eq!(histogram.clone().sum(), micros(11_000_201));
    }
}
