//! Flat combining: concurrent jobs on the same keys run together, so that a node's clients of a hot counter share one transaction
//! instead of failing each other's.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

pub(super) struct Combiner<K, J, R>(Mutex<HashMap<K, Arc<Lane<J, R>>>>);

struct Lane<J, R> {
    turn: tokio::sync::Mutex<()>,
    waiting: Mutex<Vec<(J, oneshot::Sender<R>)>>,
}

/// Removes its lane if it is the last to use it.
struct Ticket<'a, K: Hash + Eq, J, R> {
    combiner: &'a Combiner<K, J, R>,
    key: K,
    lane: Option<Arc<Lane<J, R>>>,
}

impl<K: Hash + Eq + Clone, J, R> Combiner<K, J, R> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Queues a job. The caller whose turn comes first runs all queued jobs, and returns a result for each. `None` if that caller
    /// was cancelled meanwhile.
    pub(super) async fn run<F: Future<Output = Vec<R>>>(
        &self,
        key: K,
        job: J,
        run_all: impl FnOnce(Vec<J>) -> F,
    ) -> Option<R> {
        let new = || {
            Arc::new(Lane {
                turn: tokio::sync::Mutex::default(),
                waiting: Mutex::default(),
            })
        };
        let lane = Some(Arc::clone(
            self.0.lock().entry(key.clone()).or_insert_with(new),
        ));
        let ticket = Ticket {
            combiner: self,
            key,
            lane,
        };
        let lane = ticket.lane.as_ref()?;
        let (sender, mut result) = oneshot::channel();
        lane.waiting.lock().push((job, sender));
        let _turn = tokio::select! {
            biased;
            result = &mut result => return result.ok(),
            turn = lane.turn.lock() => turn,
        };
        match result.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => {}
            result => return result.ok(),
        }
        let (jobs, senders): (Vec<_>, Vec<_>) = lane.waiting.lock().drain(..).unzip();
        for (sender, result) in senders.into_iter().zip(run_all(jobs).await) {
            drop(sender.send(result));
        }
        result.await.ok()
    }
}

impl<K: Hash + Eq, J, R> Drop for Ticket<'_, K, J, R> {
    fn drop(&mut self) {
        let mut lanes = self.combiner.0.lock();
        if self
            .lane
            .take()
            .is_some_and(|lane| Arc::strong_count(&lane) == 2)
        {
            lanes.remove(&self.key);
        }
    }
}
