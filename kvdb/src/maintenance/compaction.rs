//! Compaction: discards history as planned by [`kvdb_proto::engine::history`] and reclaims its disk space.
//!
//! Blocks are deleted individually, since many range tombstones slow down reads, in turns of 32 with an equally long pause. Files
//! are rewritten after 64 MiB of history is discarded, once deleted keys outnumber live ones by 10,000, or on `kvdb compact`.
//!
//! Compaction runs at each interval, and as soon as local writes add another `history.max_mib`. Closing waits up to 3 s for an
//! overdue one, so short-lived programs compact too.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crdt::{DatabaseId, Dot, Store as _, VersionVector, View as _, WallTime};
use kvdb_proto::engine::growth::{Pressure, Retention};
use kvdb_proto::engine::history::{HistoryOptions, Plan, RetentionInputs, plan_with_replicas};
use kvdb_proto::engine::internal::HistoryLimit;
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::ReadError;
use kvdb_proto::limits::{COMPACT_PIECE_BLOCKS, RECLAIM_BYTES};
use thiserror::Error;
use tokio::sync::Notify;

use super::blocking;
use crate::clock;
use crate::engine::shared::Shared;
use crate::shards::{Shard, Shards};
use crate::store::Reclaim;
use crate::transport::NetHandle;

/// Longest pause between two truncation steps.
const MAX_STEP_PAUSE: Duration = Duration::from_millis(20);
/// Pause after each pass, so that refused writers do not cause continuous log scans.
const PASS_PAUSE: Duration = Duration::from_millis(250);
/// How long closing waits for an overdue compaction.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Overrides of the node's [`crate::HistoryOptions`] for a manual compaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CompactOptions {
    /// Minimum time to retain history.
    pub min_age: Option<Duration>,
    /// Maximum bytes of history to retain.
    pub max_bytes: Option<u64>,
    /// Also discard unreplicated history. No rows are lost, but nodes that join later need a snapshot. A replica of a site
    /// and a member of a fleet with other members ignore this.
    pub alone: bool,
}

/// Compaction progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompactProgress {
    /// Blocks are being dropped.
    Dropping {
        /// Blocks dropped so far.
        blocks: u64,
        /// Blocks to drop.
        of: u64,
    },
    /// Files are being rewritten.
    Rewriting,
}

/// The result of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compacted {
    /// Blocks dropped.
    pub blocks: u64,
    /// Total size of those blocks in bytes.
    pub bytes: u64,
    /// Bytes of blocks that are kept.
    pub kept_bytes: u64,
    /// Bytes of retained history not known to be durable on enough other nodes.
    pub unsafe_bytes: u64,
    /// The log revision through which history has been discarded.
    pub log_floor: u64,
}

/// A compaction error. History that was already discarded stays discarded.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum CompactError {
    /// The log cannot be read, or the database is closed.
    #[error("compaction: {0}")]
    Read(#[from] ReadError),
    /// The engine rejected the operation.
    #[error("compaction: {0}")]
    Write(#[from] WriteError),
}

/// Compacts the databases of one node.
#[derive(Debug)]
pub(crate) struct Compactor {
    shards: Arc<Shards>,
    net: Option<NetHandle>,
    history: HistoryOptions,
    started: Instant,
    /// Notified when a database's history needs compaction ahead of the interval.
    wake: Arc<Notify>,
}

/// The open database that a compaction works on.
#[derive(Clone, Copy)]
pub(crate) struct CompactedCopy<'a> {
    pub(crate) shard: &'a Arc<Shard>,
    pub(crate) id: DatabaseId,
    pub(crate) replica: &'a Shared,
}

impl Compactor {
    /// Whether the database refuses puts because its unreplicated history has reached the limit.
    pub(crate) fn is_history_full(&self, replica: &Shared) -> bool {
        replica.history_pressure(&self.history) == Pressure::Full
    }

    /// Starts automatic compaction, which runs until the compactor is dropped.
    pub(crate) fn start(
        shards: Arc<Shards>,
        net: Option<NetHandle>,
        history: HistoryOptions,
    ) -> Arc<Self> {
        let wake = Arc::new(Notify::new());
        for shard in shards.all() {
            shard
                .engine
                .limit_history(history.clone(), Arc::clone(&wake));
        }
        let interval = history.interval;
        let compactor = Arc::new(Self {
            shards,
            net,
            history,
            started: clock::now(),
            wake: Arc::clone(&wake),
        });
        crate::task::spawn(schedule(Arc::downgrade(&compactor), interval, wake));
        compactor
    }

    /// Completes overdue compactions before a close, which a short-lived process would otherwise
    /// always interrupt.
    pub(crate) async fn finish(&self, databases: &[DatabaseId]) {
        let all = async {
            for id in databases {
                self.compact_if_due(*id, false).await;
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, all).await.is_err() {
            tracing::debug!("closing before compaction has finished");
        }
    }

    /// Keeps the estimates of unreplicated history current, until it is aborted.
    pub(super) async fn track_replication(&self) {
        super::unreplicated::run(
            Arc::clone(&self.shards),
            self.net.clone(),
            self.history.holders,
        )
        .await;
    }

    /// The number of peers that must have a block before it is discarded.
    pub(crate) fn required_copies(&self) -> usize {
        self.history.holders
    }

    /// Whether a repair or compaction of the database is running.
    fn is_busy(&self, id: &DatabaseId) -> bool {
        let replica = self.shards.of(id).and_then(|shard| shard.engine.shared(id));
        replica.is_some_and(|replica| replica.compacting.try_lock().is_err())
    }

    async fn compact_if_due(&self, id: DatabaseId, periodic: bool) {
        let Some(shard) = self.shards.of(&id) else {
            return;
        };
        let Some(replica) = shard.engine.shared(&id) else {
            return;
        };
        // Wait for a running compaction first, since it may make this one unnecessary.
        drop(replica.compacting.lock().await);
        let revision = replica.stats().meta.revision;
        let scheduled = periodic
            && replica
                .history()
                .schedule
                .are_due(self.started.elapsed(), revision);
        if !scheduled && replica.history_pressure(&self.history) == Pressure::Normal {
            return;
        }
        let options = CompactOptions::default();
        match self
            .compact(
                CompactedCopy {
                    shard,
                    id,
                    replica: &replica,
                },
                &options,
                Reclaim::History,
                &mut |_| {},
            )
            .await
        {
            Ok(Compacted { blocks: 0, .. })
            | Err(
                CompactError::Write(WriteError::Closed | WriteError::Poisoned { .. })
                | CompactError::Read(ReadError::Closed),
            ) => {}
            Ok(done) => {
                tracing::debug!(database = %id, blocks = done.blocks, bytes = done.bytes, "history compacted");
            }
            Err(error) => tracing::warn!(database = %id, %error, "history compaction failed"),
        }
    }

    /// Discards the history of a disk's open databases beyond the limit, unless automatic compaction is off.
    pub(crate) async fn shed(&self, shard: &Arc<Shard>, limit: HistoryLimit) {
        if self.history.interval.is_none() {
            return;
        }
        let options = CompactOptions {
            max_bytes: (!limit.waits_for_peers).then_some(limit.bytes),
            ..CompactOptions::default()
        };
        for id in shard.engine.open_databases() {
            if let Some(replica) = shard.engine.shared(&id)
                && replica.stats().meta.history_bytes > limit.bytes
                && let Ok(_one) = replica.compacting.try_lock()
                && let Err(error) = self
                    .discard(
                        CompactedCopy {
                            shard,
                            id,
                            replica: &replica,
                        },
                        &options,
                        Some(limit),
                        &mut |_| {},
                    )
                    .await
            {
                tracing::debug!(database = %id, %error, "cannot discard history");
            }
        }
    }

    /// Determines why a disk still holds expired or deleted values, and stores the advice for use in its errors and health conditions.
    pub(crate) async fn explain(&self, shard: &Arc<Shard>, now: WallTime) {
        let gauge = shard.engine.gauge();
        let reader = Arc::clone(shard);
        let expired = async {
            let net = self.net.as_ref()?;
            let databases = shard.engine.open_databases().into_iter();
            let advised: BTreeMap<_, _> = net
                .call(move |machine| {
                    databases
                        .filter_map(|id| Some((id, machine.expired_values_advice(id, now)?)))
                        .collect()
                })
                .await?;
            let has_expired = move |id: &DatabaseId| {
                let found = reader.read(|store| Ok(store.view(id)?.expired(now).next().is_some()));
                found.unwrap_or_default()
            };
            let find = move || {
                Ok(advised
                    .into_iter()
                    .find_map(|(id, text)| has_expired(&id).then_some(text)))
            };
            blocking(find).await.ok()?
        };
        let manual = (self.history.interval.is_none())
            .then(|| gauge.policy().unwrap_or_default().compaction_advice());
        let clauses = [Some(String::new()), expired.await, manual];
        *gauge.retained.lock() = clauses.into_iter().flatten().collect::<Vec<_>>().join("; ");
    }

    /// Compacts one open database.
    pub(crate) async fn compact(
        &self,
        copy: CompactedCopy<'_>,
        options: &CompactOptions,
        reclaim: Reclaim,
        progress: &mut (impl FnMut(CompactProgress) + Send),
    ) -> Result<Compacted, CompactError> {
        let CompactedCopy { shard, id, replica } = copy;
        let keeps_unsent = (self.net.as_ref()).is_some_and(|net| net.gate.policy().keeps_unsent());
        let options = &CompactOptions {
            alone: options.alone && !keeps_unsent,
            ..*options
        };
        let _one = replica.compacting.lock().await;
        let mut done = self.discard(copy, options, None, progress).await?;
        let rewrite = {
            let mut history = replica.history();
            let shrunk = history.peak.shrunk(replica.stats().meta.keys);
            let reclaim = if shrunk { Reclaim::Everything } else { reclaim };
            history.garbage += done.bytes;
            let rewrite = reclaim == Reclaim::Everything || history.garbage >= RECLAIM_BYTES;
            if rewrite {
                history.garbage = 0;
            }
            rewrite.then_some(reclaim)
        };
        if let Some(reclaim) = rewrite {
            progress(CompactProgress::Rewriting);
            let shard = Arc::clone(shard);
            blocking(move || shard.read(|store| store.reclaim(&id, reclaim))).await?;
        }
        done.kept_bytes = replica.stats().meta.history_bytes;
        Ok(done)
    }

    /// Discards history. The caller holds the `compacting` lock.
    async fn discard(
        &self,
        copy: CompactedCopy<'_>,
        options: &CompactOptions,
        limit: Option<HistoryLimit>,
        progress: &mut (impl FnMut(CompactProgress) + Send),
    ) -> Result<Compacted, CompactError> {
        let CompactedCopy { shard, id, replica } = copy;
        let before = replica.stats().meta;
        // Peers retain this node's buffered writes until it reports them as durable.
        if replica.history().synced != before.revision {
            shard.engine.sync().await?;
            replica.history().synced = before.revision;
        }
        let (plan, retention) = self.plan(copy, options, limit).await?;
        let mut done = truncate(shard, id, before.log_floor, &plan, progress).await?;
        if retention.holders > 0 && !options.alone {
            done.unsafe_bytes = before.history_bytes.saturating_sub(plan.safe_bytes);
        }
        let mut history = replica.history();
        let kept = before.history_bytes.saturating_sub(done.bytes);
        history.growth.compacted(retention, kept, done.unsafe_bytes);
        if history.growth.should_warn(done.unsafe_bytes, &self.history) {
            tracing::warn!(
                database = %id, bytes = done.unsafe_bytes, limit = self.history.hard_bytes,
                "history is not replicating, and puts will fail at the limit; start the database's peers, \
                 or run `kvdb peers --known DATABASE --forget PEER` for those that will not return"
            );
        }
        Ok(done)
    }

    /// Scans the log for discardable history. Also returns the node's retention settings, without the overrides in `options`.
    async fn plan(
        &self,
        copy: CompactedCopy<'_>,
        options: &CompactOptions,
        limit: Option<HistoryLimit>,
    ) -> Result<(Plan, Retention), ReadError> {
        let CompactedCopy { shard, id, replica } = copy;
        let limits = self.history.clone();
        let meta = replica.stats().meta;
        let mut aged = {
            let now = self.started.elapsed();
            let ages = &mut replica.history().ages;
            ages.note(now, meta.revision, limits.min_age);
            ages.older_than(now, options.min_age.unwrap_or(limits.min_age))
        };
        let vv = replica.vv();
        let ([peers, mut replicas], pinned) = match &self.net {
            Some(net) => {
                // If the network has stopped, fail instead of assuming that there are no peers.
                let peers = net.copies_and_replicas(id).await.ok_or(ReadError::Closed)?;
                (peers, net.pinned(id).await)
            }
            None => Default::default(),
        };
        let remaining = match self.net.as_ref().zip(limit) {
            // Skip this while the gate is paused: a member or an edge replica looks like a standalone node until its access rules are set.
            Some((net, limit)) if !net.gate.is_paused() => net
                .call(move |it| it.remaining_peers(limit, &id))
                .await
                .flatten(),
            _ => None,
        };
        if let Some(net) = self.net.as_ref().filter(|_| remaining.is_some()) {
            // Request acknowledgements now. In a large group, the next pass could otherwise wait a minute for them.
            net.hurry(id, &vv).await;
        }
        let shard = Arc::clone(shard);
        let options = options.clone();
        blocking(move || {
            shard.read(|store| {
                let retention = Retention::new(&limits, peers.len(), store.stats(&id)?.rows);
                let is_alone = options.alone || remaining.is_some();
                let holders = if is_alone { 0 } else { retention.holders };
                let mut peers = remaining.unwrap_or(peers);
                if let Some(limit) = limit {
                    // A peer whose next block is already discarded needs a snapshot anyway, so retaining history for it is useless.
                    let can_catch_up = |peer: &VersionVector| {
                        vv.beyond(peer).iter().all(|(replica, _)| {
                            let next = Dot {
                                replica,
                                seq: peer.get(&replica) + 1,
                            };
                            !matches!(store.revision_of(&id, &next), Ok(None))
                        })
                    };
                    replicas.retain(can_catch_up);
                    if peers.iter().filter(|it| can_catch_up(it)).count() >= holders {
                        peers.retain(can_catch_up);
                    }
                    let mut left = meta.history_bytes;
                    for entry in store.view(&id)?.log(0) {
                        if left <= limit.bytes {
                            break;
                        }
                        let entry = entry?;
                        left = left.saturating_sub(entry.bytes.into());
                        aged = aged.max(entry.revision);
                    }
                }
                let inputs = RetentionInputs {
                    peers: &peers,
                    holders,
                    aged,
                    history_bytes: meta.history_bytes,
                    max_bytes: options.max_bytes.unwrap_or(retention.max_bytes),
                    pinned,
                };
                let plan = plan_with_replicas(store.view(&id)?.log(0), &inputs, &replicas)?;
                Ok((plan, retention))
            })
        })
        .await
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        // Wakes the scheduled task so that it exits.
        self.wake.notify_one();
    }
}

/// Discards the planned history in short steps, using at most half of the engine's time.
async fn truncate(
    shard: &Shard,
    id: DatabaseId,
    log_floor: u64,
    plan: &Plan,
    progress: &mut (impl FnMut(CompactProgress) + Send),
) -> Result<Compacted, WriteError> {
    let mut done = Compacted {
        log_floor,
        ..Compacted::default()
    };
    let mut busy = Duration::ZERO;
    while done.log_floor < plan.through {
        progress(CompactProgress::Dropping {
            blocks: done.blocks,
            of: plan.blocks,
        });
        let begun = clock::now();
        let step = shard
            .engine
            .truncate(id, plan.through, COMPACT_PIECE_BLOCKS)
            .await?;
        done.blocks += step.blocks as u64;
        done.bytes += step.bytes;
        done.log_floor = step.log_floor;
        if step.blocks == 0 {
            break;
        }
        // Accumulate short steps before sleeping, because timers have a resolution of one millisecond.
        busy += begun.elapsed();
        if busy >= Duration::from_millis(1) {
            tokio::time::sleep(std::mem::take(&mut busy).min(MAX_STEP_PAUSE)).await;
        }
    }
    Ok(done)
}

/// Checks all open databases at each interval, and those under pressure when woken.
async fn schedule(
    compactor: Weak<Compactor>,
    interval: Option<Duration>,
    wake: Arc<Notify>,
) -> Option<()> {
    let next_interval = || {
        let jittered =
            interval.and_then(|interval| interval.checked_mul(rand::random_range(75..125)));
        tokio::time::sleep(jittered.map_or(Duration::MAX, |pause| pause / 100))
    };
    let mut timer = std::pin::pin!(next_interval());
    loop {
        let periodic = tokio::select! {
            () = &mut timer => true,
            () = wake.notified() => false,
        };
        let databases = compactor.upgrade()?.shards.open_databases();
        for id in databases {
            let compactor = compactor.upgrade()?;
            // Waiting for one database would stall all the others.
            if !compactor.is_busy(&id) {
                compactor.compact_if_due(id, periodic).await;
            }
        }
        if periodic {
            timer.set(next_interval());
        } else {
            tokio::time::sleep(PASS_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Node, NodeOptions};

    #[tokio::test]
    async fn busy_database_does_not_stall_compaction_of_others() {
        let directory = tempfile::tempdir().unwrap();
        let options = NodeOptions::new(directory.path()).history(HistoryOptions {
            min_age: Duration::ZERO,
            interval: Some(Duration::from_millis(20)),
            ..HistoryOptions::default()
        });
        let node = Node::open(options).await.unwrap();
        let busy = node.database(&"busy".parse().unwrap()).await.unwrap();
        let _repair = busy.shared().compacting.lock().await;
        let other = node.database(&"other".parse().unwrap()).await.unwrap();
        // Two passes, since the first may reach `other` before `busy`.
        for revision in 1..=2 {
            other.put(&Key::parse("/a").unwrap(), "1").await.unwrap();
            let compacted = async {
                while other.stats().unwrap().log_floor < revision {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), compacted)
                .await
                .unwrap();
        }
    }
}
