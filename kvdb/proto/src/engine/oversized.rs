//! Snapshots that did not fit on the disk.
//!
//! A header does not give a snapshot's size, so only a transfer finds out. After one has run out of space, the next is refused
//! at its header, unless the free space has grown or the number of keys has fallen by an eighth. Values can also shrink, so a
//! transfer is allowed after a pause that doubles with each failure.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::{Backoff, DatabaseId};

const PAUSE: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(24 * 3_600));
/// Replication repeats a refused request every minute while a peer offers the snapshot.
const REPORT_LIFETIME: Duration = Duration::from_secs(150);

/// The latest transfer of each database, until one succeeds.
#[derive(Debug, Clone, Default)]
pub struct Oversized(BTreeMap<DatabaseId, Transfer>);

#[derive(Debug, Clone)]
struct Transfer {
    /// The free bytes at its start.
    free: u64,
    keys: u64,
    earlier_failures: u32,
    failure: Option<Failure>,
}

#[derive(Debug, Clone)]
struct Failure {
    retry_at: Duration,
    /// When the snapshot was last refused, and the copy's revision then.
    refused: (Duration, u64),
}

impl Oversized {
    /// Whether a copy at `revision` may start to receive a snapshot with this many keys.
    pub(super) fn admit(
        &mut self,
        (database, revision): (DatabaseId, u64),
        keys: u64,
        free: u64,
        now: Duration,
    ) -> bool {
        let mut earlier_failures = 0;
        if let Some(last) = self.0.get_mut(&database) {
            let may_fit =
                free.saturating_sub(last.free) > last.free / 8 || keys < last.keys - last.keys / 8;
            if let Some(failure) = &mut last.failure
                && !may_fit
                && now < failure.retry_at
            {
                failure.refused = (now, revision);
                return false;
            }
            earlier_failures = last.earlier_failures + u32::from(last.failure.is_some());
        }
        self.0.insert(
            database,
            Transfer {
                free,
                keys,
                earlier_failures,
                failure: None,
            },
        );
        true
    }

    /// The transfer ran out of space.
    pub(super) fn failed(&mut self, (database, revision): (DatabaseId, u64), now: Duration) {
        if let Some(last) = self.0.get_mut(&database) {
            last.failure = Some(Failure {
                retry_at: now + PAUSE.after(last.earlier_failures),
                refused: (now, revision),
            });
        }
    }

    /// Forgets the databases that need no snapshot any more.
    pub fn retain(&mut self, is_needed: impl Fn(&DatabaseId) -> bool) {
        self.0.retain(|database, _| is_needed(database));
    }

    /// The copies that wait for space, each with its revision. One that has passed that revision catches up by other means.
    pub fn waiting(&self, now: Duration) -> Vec<(DatabaseId, u64)> {
        let waiting = self.0.iter().filter_map(|(database, last)| {
            let (at, revision) = last.failure.as_ref()?.refused;
            (now < at + REPORT_LIFETIME).then_some((*database, revision))
        });
        waiting.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPY: (DatabaseId, u64) = (DatabaseId([1; 32]), 7);

    #[test]
    fn unchanged_snapshot_is_transferred_ever_more_rarely() {
        let (mut oversized, mut transfers) = (Oversized::default(), Vec::new());
        for minute in 0..100 {
            let now = Duration::from_secs(60 * minute);
            if oversized.admit(COPY, 800, 800, now) {
                oversized.failed(COPY, now);
                transfers.push(minute);
            }
            assert_eq!(oversized.waiting(now), [COPY]);
        }
        assert_eq!(transfers, [0, 1, 3, 7, 15, 31, 63]);
        assert_eq!(oversized.waiting(Duration::from_secs(60 * 103)), []);
    }

    #[test]
    fn more_space_or_fewer_keys_end_the_pause() {
        for (keys, free, is_admitted) in [(700, 900, false), (699, 800, true), (800, 901, true)] {
            let (mut oversized, now) = (Oversized::default(), Duration::ZERO);
            assert!(oversized.admit(COPY, 800, 800, now));
            oversized.failed(COPY, now);
            assert_eq!(oversized.admit(COPY, keys, free, now), is_admitted);
            assert_eq!(oversized.waiting(now).is_empty(), is_admitted);
        }
    }
}
