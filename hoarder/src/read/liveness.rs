//! Failure detection for reads in progress.

use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseName;
use kvdb::PeerId;
use kvdb::internal::QuorumCheck;
use tokio::time::sleep;

use crate::fleet::{Fleet, ReadOptions, Serving, WeakFleet};
use crate::limits::{
    LINK_PROBE_INTERVAL, STREAM_PROBE_INTERVAL, WATCH_CHECK_FAILURES, WATCH_CHECK_INTERVAL,
    WATCH_FAILOVER_TIMEOUT,
};

/// How long a member has been unresponsive; `None` if it responds.
pub(super) type Silence = Option<Duration>;

impl WeakFleet {
    /// Runs a check as a task, so that a reader that stops polling holds neither a handle nor a slot in the command queue.
    /// `false` if the fleet is gone.
    pub(super) async fn check<F: Future<Output = bool> + Send + 'static>(
        &self,
        check: impl FnOnce(Fleet) -> F,
    ) -> bool {
        let Some(fleet) = self.upgrade() else {
            return false;
        };
        tokio::spawn(check(fleet)).await.unwrap_or(false)
    }

    /// Resolves once a member has stayed unresponsive for `grace`. Probes less often than [`Fleet::failover_due`] and not at
    /// once, so it is cheap to race against each read of a long stream.
    pub(super) async fn unresponsive_for(&self, peer: PeerId, grace: Duration) {
        let mut silence = None;
        while silence < Some(grace) {
            silence = self.probe(peer, silence).await;
        }
    }

    /// Waits for the next probe of a member, and updates its silence.
    pub(super) async fn probe(&self, peer: PeerId, silence: Silence) -> Silence {
        sleep(STREAM_PROBE_INTERVAL).await;
        let responds = self.check(|fleet| async move { fleet.responds(peer).await });
        // Summed rather than read from the clock, so that a pause of this process does not count against the peer.
        (!responds.await).then(|| silence.map_or(Duration::ZERO, |it| it + STREAM_PROBE_INTERVAL))
    }
}

impl Fleet {
    /// Resolves once a read is better retried elsewhere: `peer` is unresponsive and another of `holders` is not. A slow holder
    /// without an alternative is never given up.
    pub(super) async fn failover_due(&self, peer: PeerId, holders: &[PeerId]) {
        loop {
            let holders = holders.to_vec();
            let due = self.run(move |fleet, now| fleet.should_fail_over(peer, &holders, now));
            if due.await != Ok(false) {
                return;
            }
            sleep(LINK_PROBE_INTERVAL).await;
        }
    }

    /// Resolves once confirmed writes may no longer reach this node's replica, which would leave a watch of it silent. The future
    /// does not keep the node in the fleet.
    pub(super) fn cut_off(
        &self,
        database: &DatabaseName,
    ) -> impl Future<Output = ()> + Send + use<> {
        let fleet = WeakFleet::new(self);
        let database = database.clone();
        async move {
            let mut failures = 0;
            while failures < WATCH_CHECK_FAILURES {
                sleep(WATCH_CHECK_INTERVAL).await;
                let database = database.clone();
                let connected = fleet
                    .check(|fleet| async move { fleet.receives_writes(&database).await })
                    .await;
                failures = if connected { 0 } else { failures + 1 };
            }
        }
    }

    /// The check that precedes a watch's expiry events. Call this before the check that opens the watch, which counts as the first.
    pub(super) async fn watch_check(&self, database: &DatabaseName) -> QuorumCheck {
        // A member that has just started is about to learn the time.
        self.counters.clock.wait(crate::limits::RETRY_DELAY).await;
        let fleet = WeakFleet::new(self);
        let database = database.clone();
        let start = move || {
            let fleet = fleet.upgrade();
            let database = database.clone();
            tokio::spawn(async move {
                let Some(fleet) = fleet else { return false };
                fleet.catches_up(&database, WATCH_FAILOVER_TIMEOUT).await
            })
        };
        QuorumCheck {
            began: self.counters.clock.now(),
            start: Arc::new(start),
        }
    }

    async fn receives_writes(&self, database: &DatabaseName) -> bool {
        let name = database.clone();
        let replicating = self.run(move |fleet, now| match fleet.registry().current(&name) {
            Some((id, _)) => fleet.is_replicating(&id, now),
            None => (false, Vec::new()),
        });
        replicating.await == Ok(true) || self.catches_up(database, WATCH_CHECK_INTERVAL).await
    }

    /// Whether the local replica passes a quorum check in time.
    async fn catches_up(&self, database: &DatabaseName, deadline: Duration) -> bool {
        let options = ReadOptions {
            deadline,
            ..ReadOptions::default()
        };
        matches!(self.readable(database, options).await, Ok(Serving::Here(_)))
    }

    async fn responds(&self, peer: PeerId) -> bool {
        let responds = self.run(move |fleet, now| fleet.any_responds(&[peer], now));
        responds.await == Ok(true)
    }
}
