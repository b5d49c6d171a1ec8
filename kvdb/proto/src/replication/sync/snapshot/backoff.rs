//! Per-database exponential backoff after a refused transfer or a failed join.

use std::collections::BTreeMap;

use crdt::{Backoff, DatabaseId};

use crate::limits::replication::{MAX_SYNC_GAP, SNAPSHOT_PATIENCE, SNAPSHOT_STALL};
use crate::replication::Moment;

/// A database's consecutive failures, and the earliest time to retry.
#[derive(Debug, Default)]
struct Failures {
    joins: u32,
    refusals: u32,
    until: Moment,
}

#[derive(Debug, Default)]
pub(super) struct FetchBackoff {
    failed: BTreeMap<DatabaseId, Failures>,
}

impl FetchBackoff {
    /// The end of the pause after a failed join, while it lasts.
    pub(super) fn until(&self, database: &DatabaseId, now: Moment) -> Option<Moment> {
        let until = self.failed.get(database)?.until;
        (until > now).then_some(until)
    }

    /// Starts the pause after the store has refused a transfer, and returns its end.
    pub(super) fn refuse(&mut self, database: DatabaseId, now: Moment) -> Moment {
        let failed = self.failed.entry(database).or_default();
        failed.until = now + Backoff::new(SNAPSHOT_PATIENCE, SNAPSHOT_STALL).after(failed.refusals);
        failed.refusals += 1;
        failed.until
    }

    /// Starts the pause after a failed join.
    pub(super) fn join_failed(&mut self, database: DatabaseId, now: Moment) {
        let failed = self.failed.entry(database).or_default();
        failed.until = now + Backoff::new(SNAPSHOT_PATIENCE, MAX_SYNC_GAP).after(failed.joins);
        failed.joins += 1;
    }

    pub(super) fn reset(&mut self, database: &DatabaseId) {
        self.failed.remove(database);
    }
}
