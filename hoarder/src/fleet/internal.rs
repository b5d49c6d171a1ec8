//! What the daemon needs for writes and transactions.

use std::time::{Duration, Instant};

use crdt::{DatabaseName, WallTime};
use futures::future::join_all;

use super::calls::Call;
use super::{Fleet, WriteOptions};

/// A handle whose writes fail with `NoDatabase` if their database was dropped and created again after `began`.
#[must_use]
pub(crate) fn continuing(mut fleet: Fleet, began: Option<Instant>) -> Fleet {
    fleet.guard.began = fleet.guard.began.or(began);
    fleet
}

/// The time from which a write with the database's durability counts a time to live; `None` if it stays unknown.
pub(crate) async fn write_time(
    fleet: &Fleet,
    database: &DatabaseName,
    timeout: Duration,
) -> Option<WallTime> {
    let call = Call::new(fleet, database, timeout).ok()?;
    fleet.await_time(&WriteOptions::default(), &call).await.ok()
}

/// As `join_all`, for the writes of one request. Most are ready at once, so none gets a waker and an allocation of its own.
pub(crate) async fn join_group<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    /// Up to this many, `join_all` polls a plain list.
    const CHUNK: usize = 30;
    let mut futures = futures.peekable();
    let chunks = std::iter::from_fn(|| {
        futures
            .peek()
            .is_some()
            .then(|| join_all(futures.by_ref().take(CHUNK)))
    });
    let chunks: Vec<_> = chunks.collect();
    // The scheduler's budget would otherwise interrupt a large group.
    tokio::task::unconstrained(join_all(chunks))
        .await
        .into_iter()
        .flatten()
        .collect()
}
