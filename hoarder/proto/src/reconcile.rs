//! A deduplicating work queue of databases to reconcile.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use crdt::DatabaseId;

use crate::Moment;
use crate::limits::{RECONCILE_BATCH, RECONCILE_INTERVAL};

/// Most databases per second in the periodic pass over all databases. That pass is only a backstop, since every change enqueues the
/// databases that it affects.
const MAX_ROUND_SHARE: usize = 32;

/// One node's reconciliation queue. Reconciling depends only on current state, so repeating it is harmless.
#[derive(Debug, Default)]
pub struct Reconcile {
    queue: VecDeque<DatabaseId>,
    queued: BTreeSet<DatabaseId>,
    /// The last database that the periodic pass has enqueued.
    cursor: Option<DatabaseId>,
    next_round: Moment,
}

impl Reconcile {
    /// Enqueues a database unless it is already queued.
    pub fn want(&mut self, database: DatabaseId) {
        if self.queued.insert(database) {
            self.queue.push_back(database);
        }
    }

    /// Dequeues up to one batch in FIFO order.
    pub fn take(&mut self) -> Vec<DatabaseId> {
        let batch = self.queue.len().min(RECONCILE_BATCH);
        let taken: Vec<DatabaseId> = self.queue.drain(..batch).collect();
        for database in &taken {
            self.queued.remove(database);
        }
        taken
    }

    /// Whether a full batch is waiting.
    pub(crate) fn has_backlog(&self) -> bool {
        self.queue.len() >= RECONCILE_BATCH
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Enqueues the next slice of all databases, so that each is reconciled once per [`RECONCILE_INTERVAL`], or less often if
    /// there are thousands. Call about once a second.
    pub fn round(&mut self, all: &BTreeSet<DatabaseId>, now: Moment) {
        self.round_over(
            all.len(),
            |start| all.range((start, Bound::Unbounded)).copied(),
            now,
        );
    }

    /// [`Self::round`] over any ordered collection of `count` databases.
    pub(crate) fn round_over<I: Iterator<Item = DatabaseId>>(
        &mut self,
        count: usize,
        from: impl FnOnce(Bound<DatabaseId>) -> I,
        now: Moment,
    ) {
        if now < self.next_round || count == 0 {
            return;
        }
        let calls = usize::try_from(RECONCILE_INTERVAL.as_secs())
            .unwrap_or(1)
            .max(1);
        let share = count.div_ceil(calls).min(MAX_ROUND_SHARE);
        let start = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let some: Vec<DatabaseId> = from(start).take(share).collect();
        self.cursor = if some.len() < share {
            None
        } else {
            some.last().copied()
        };
        for database in some {
            self.want(database);
        }
        self.next_round = now + Moment::from_secs(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> DatabaseId {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&number.to_be_bytes());
        DatabaseId(id)
    }

    #[test]
    fn a_database_stands_in_the_queue_once_and_batches_are_bounded() {
        let mut queue = Reconcile::default();
        for _ in 0..3 {
            (0..300).for_each(|n| queue.want(id(n)));
        }
        assert_eq!(queue.take(), (0..256).map(id).collect::<Vec<_>>());
        queue.want(id(0));
        assert_eq!(
            queue.take(),
            (256..300).map(id).chain([id(0)]).collect::<Vec<_>>()
        );
        assert!(queue.is_empty());
    }

    #[test]
    fn the_slow_round_comes_to_every_database_within_its_time() {
        let all: BTreeSet<DatabaseId> = (0..1_000).map(id).collect();
        let mut queue = Reconcile::default();
        let mut seen = BTreeSet::new();
        for second in 0..=RECONCILE_INTERVAL.as_secs() {
            queue.round(&all, Moment::from_secs(second));
            seen.extend(queue.take());
        }
        assert_eq!(seen, all);
    }
}
