//! Failure detection for reads in progress.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crdt::DatabaseName;
use kvdb::PeerId;
use tokio::sync::mpsc::WeakSender;
use tokio::time::sleep;

use super::Readings;
use crate::driver::{CacheStats, Command, DroppedFrames};
use crate::fleet::{Fleet, ReadOptions, Serving};
use crate::limits::{
    LINK_PROBE_INTERVAL, STREAM_PROBE_INTERVAL, WATCH_CHECK_FAILURES, WATCH_CHECK_INTERVAL,
};

/// A handle that does not keep the node in the fleet, for streams that may outlive the user's handles.
#[derive(Clone)]
pub(super) struct WeakFleet {
    commands: WeakSender<Command>,
    readings: Weak<Readings>,
    lost: Arc<DroppedFrames>,
    cache_stats: Arc<CacheStats>,
    me: PeerId,
}

impl WeakFleet {
    pub(super) fn new(fleet: &Fleet) -> Self {
        let Fleet {
            commands,
            lost,
            cache_stats,
            me,
            readings,
        } = fleet.clone();
        Self {
            commands: commands.downgrade(),
            readings: Arc::downgrade(&readings),
            lost,
            cache_stats,
            me,
        }
    }

    pub(super) fn upgrade(&self) -> Option<Fleet> {
        let Self {
            commands,
            readings,
            lost,
            cache_stats,
            me,
        } = self.clone();
        Some(Fleet {
            commands: commands.upgrade()?,
            readings: readings.upgrade()?,
            lost,
            cache_stats,
            me,
        })
    }

    /// Runs a check as a task, so that a reader that stops polling holds neither a handle nor a slot in the command queue.
    /// `false` if the fleet is gone.
    async fn check<F: Future<Output = bool> + Send + 'static>(
        &self,
        check: impl FnOnce(Fleet) -> F,
    ) -> bool {
        let Some(fleet) = self.upgrade() else {
            return false;
        };
        tokio::spawn(check(fleet)).await.unwrap_or(false)
    }

    /// See [`Fleet::unresponsive_for`].
    pub(super) async fn unresponsive_for(&self, peer: PeerId, grace: Duration) {
        // Summed rather than read from the clock, so that a pause of this process does not count against the peer.
        let mut silent = Duration::ZERO;
        loop {
            sleep(STREAM_PROBE_INTERVAL).await;
            if self
                .check(|fleet| async move { fleet.any_responds(&[peer]).await })
                .await
            {
                silent = Duration::ZERO;
            } else if silent >= grace {
                return;
            } else {
                silent += STREAM_PROBE_INTERVAL;
            }
        }
    }
}

impl Fleet {
    /// Resolves once a read is better retried elsewhere: `peer` is unresponsive and another of `holders` is not. A slow holder
    /// without an alternative is never given up.
    pub async fn failover_due(&self, peer: PeerId, holders: &[PeerId]) {
        let others: Vec<PeerId> = holders
            .iter()
            .copied()
            .filter(|other| *other != peer)
            .collect();
        loop {
            self.unresponsive(peer).await;
            if self.any_responds(&others).await {
                return;
            }
            sleep(LINK_PROBE_INTERVAL).await;
        }
    }

    /// Resolves once a member has stayed unresponsive for `grace`. Probes less often than [`Fleet::unresponsive`] and not at
    /// once, so it is cheap to race against each read of a long stream.
    pub async fn unresponsive_for(&self, peer: PeerId, grace: Duration) {
        WeakFleet::new(self).unresponsive_for(peer, grace).await;
    }

    /// Resolves once confirmed writes may no longer reach this node's replica, which would leave a watch of it silent. The future
    /// does not keep the node in the fleet.
    pub fn cut_off(&self, database: &DatabaseName) -> impl Future<Output = ()> + Send + use<> {
        let (fleet, database) = (WeakFleet::new(self), database.clone());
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

    async fn receives_writes(&self, database: &DatabaseName) -> bool {
        // A ready holder in contact with another may lag under load and fail a quorum check, but it is not cut off.
        if let Ok(Some(_)) = self.served(database).await
            && let Ok(placement) = self.placement(database).await
            && self.any_responds(&placement.ready).await
        {
            return true;
        }
        let options = ReadOptions {
            deadline: WATCH_CHECK_INTERVAL,
            ..ReadOptions::default()
        };
        matches!(self.readable(database, options).await, Ok(Serving::Here(_)))
    }

    /// Probes the members other than this node; whether any is responsive so far.
    async fn any_responds(&self, peers: &[PeerId]) -> bool {
        let mut responds = false;
        for &peer in peers {
            responds |= peer != self.me
                && self.ask(|reply| Command::Monitor(peer, reply)).await == Ok(true);
        }
        responds
    }
}
