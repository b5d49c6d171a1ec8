//! Compaction: discards history as planned by [`kvdb_proto::engine::history`] and reclaims its disk space.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crdt::{DatabaseId, Store as _, VersionVector, View as _};
use kvdb_proto::engine::history::{HistoryOptions, Plan, RetentionInputs, UnreplicatedBytes, plan};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::ReadError;
use kvdb_proto::limits::{COMPACT_PIECE_BLOCKS, HISTORY_MAX_BYTES, RECLAIM_BYTES};
use thiserror::Error;
use tokio::sync::Notify;

use crate::clock;
use crate::engine::shared::Shared;
use crate::shards::{Shard, Shards};
use crate::store::Reclaim;
use crate::transport::NetHandle;

/// Longest pause between two pieces, and between two looks that a full history asks for.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Overrides of the node's [`crate::HistoryOptions`] for a manual compaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CompactOptions {
    /// Minimum time to retain history.
    pub min_age: Option<Duration>,
    /// Maximum bytes of history to retain.
    pub max_bytes: Option<u64>,
    /// Also discard unreplicated history. No rows are lost, but nodes that join later need a snapshot.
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
    /// Notified when a write is refused because too much history is unreplicated.
    history_full: Arc<Notify>,
}

impl Compactor {
    /// Starts periodic compaction, which runs until the compactor is dropped.
    pub(crate) fn start(
        shards: Arc<Shards>,
        net: Option<NetHandle>,
        history: HistoryOptions,
    ) -> Arc<Self> {
        let history_full = Arc::new(Notify::new());
        if net.is_some() && history.holders > 0 {
            for shard in shards.all() {
                shard
                    .engine
                    .limit_history(history.hard_bytes, Arc::clone(&history_full));
            }
        }
        let compactor = Arc::new(Self {
            shards,
            net,
            history,
            started: clock::now(),
            history_full,
        });
        schedule(&compactor);
        compactor
    }

    /// The time since the node was opened.
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// What each known peer of a database has on disk.
    async fn holders(&self, database: DatabaseId) -> Vec<VersionVector> {
        match &self.net {
            Some(net) => net.holders(database).await.into_values().collect(),
            None => Vec::new(),
        }
    }

    /// What a snapshot on its way to a peer needs of the log.
    async fn pinned(&self, database: DatabaseId) -> Option<u64> {
        self.net.as_ref()?.pinned(database).await
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        // Wakes the scheduled task so that it exits.
        self.history_full.notify_one();
    }
}

pub(crate) async fn run(
    compactor: &Compactor,
    place: &Arc<Shard>,
    id: DatabaseId,
    shared: &Arc<Shared>,
    options: &CompactOptions,
    reclaim: Reclaim,
    progress: &mut (impl FnMut(CompactProgress) + Send),
) -> Result<Compacted, CompactError> {
    let _one = shared.compacting.lock().await;
    let before = shared.stats().meta;
    // Nobody else waits for own buffered writes to reach the disk, but other nodes keep them until they have.
    if shared.history().synced != before.revision {
        place.engine.sync().await?;
        shared.history().synced = before.revision;
    }
    let (plan, needed) = look(compactor, place, id, shared, options).await?;
    let mut done = Compacted {
        log_floor: before.log_floor,
        ..Compacted::default()
    };
    let mut busy = Duration::ZERO;
    while done.log_floor < plan.through {
        progress(CompactProgress::Dropping {
            blocks: done.blocks,
            of: plan.blocks,
        });
        let begun = clock::now();
        let piece = place
            .engine
            .truncate(id, plan.through, COMPACT_PIECE_BLOCKS)
            .await?;
        done.blocks += piece.blocks as u64;
        done.bytes += piece.bytes;
        done.log_floor = piece.log_floor;
        if piece.blocks == 0 {
            break;
        }
        // As long for everybody else as for this, but timers know no part of a millisecond.
        busy += begun.elapsed();
        if busy >= Duration::from_millis(1) {
            tokio::time::sleep(std::mem::take(&mut busy).min(PAUSES.0)).await;
        }
    }
    let unsafe_bytes = if needed == 0 {
        0
    } else {
        before.history_bytes.saturating_sub(plan.safe_bytes)
    };
    let rewrite = {
        let mut history = shared.history();
        let shrunk = history.peak.shrunk(shared.stats().meta.keys);
        let reclaim = if shrunk { Reclaim::Everything } else { reclaim };
        history.unsafe_bytes = UnreplicatedBytes::seen(
            unsafe_bytes,
            before.history_bytes.saturating_sub(done.bytes),
        );
        history.garbage += done.bytes;
        let rewrite = reclaim == Reclaim::Everything || history.garbage >= RECLAIM_BYTES;
        if rewrite {
            history.garbage = 0;
        }
        rewrite.then_some(reclaim)
    };
    if let Some(reclaim) = rewrite {
        progress(CompactProgress::Rewriting);
        let place = Arc::clone(place);
        blocking(move || place.read(|store| store.reclaim(&id, reclaim))).await?;
    }
    Ok(Compacted {
        kept_bytes: shared.stats().meta.history_bytes,
        unsafe_bytes,
        ..done
    })
}

/// Looks at the log: what may go, and how many other nodes must have it.
async fn look(
    compactor: &Compactor,
    place: &Arc<Shard>,
    id: DatabaseId,
    shared: &Arc<Shared>,
    options: &CompactOptions,
) -> Result<(Plan, usize), CompactError> {
    let limits = &compactor.history;
    let (now, meta) = (compactor.uptime(), shared.stats().meta);
    let aged = {
        let ages = &mut shared.history().ages;
        ages.note(now, meta.revision, limits.min_age);
        ages.older_than(now, options.min_age.unwrap_or(limits.min_age))
    };
    let (peers, pinned) = (compactor.holders(id).await, compactor.pinned(id).await);
    let needed = if options.alone { 0 } else { limits.holders };
    let max_bytes = options.max_bytes.or(limits.max_bytes);
    let place = Arc::clone(place);
    let plan = blocking(move || {
        place.read(|store| {
            let rows = store.stats(&id)?.rows;
            let max_bytes = max_bytes.unwrap_or_else(|| rows.max(HISTORY_MAX_BYTES));
            let history_bytes = meta.history_bytes;
            let known = RetentionInputs {
                peers: &peers,
                holders: needed,
                aged,
                history_bytes,
                max_bytes,
                pinned,
            };
            plan(store.view(&id)?.log(0), &known)
        })
    });
    Ok((plan.await?, needed))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    let failed = |error: tokio::task::JoinError| ReadError::Store {
        cause: error.to_string(),
    };
    tokio::task::spawn_blocking(work).await.map_err(failed)?
}

/// Looks at the history of all open databases again and again, for as long as the node is there; without an interval only when a
/// writer was refused, since what the others have by now is known only by looking.
fn schedule(compactor: &Arc<Compactor>) {
    let interval = compactor.history.interval.unwrap_or(Duration::MAX);
    let (compactor, asked) = (
        Arc::downgrade(compactor),
        Arc::clone(&compactor.history_full),
    );
    tokio::spawn(async move {
        loop {
            let pause = interval
                .checked_mul(rand::random_range(75..125))
                .map_or(Duration::MAX, |pause| pause / 100);
            let urgent = tokio::select! {
                () = tokio::time::sleep(pause) => false,
                () = asked.notified() => true,
            };
            if urgent {
                // A writer that is refused should not wait for long, nor have the log read all the time.
                tokio::time::sleep(PAUSES.1.min(interval)).await;
            }
            if look_at_all(&compactor, urgent).await.is_none() {
                return;
            }
        }
    });
}

async fn look_at_all(compactor: &Weak<Compactor>, urgent: bool) -> Option<()> {
    let databases = compactor.upgrade()?.shards.open_databases();
    for id in databases {
        let compactor = compactor.upgrade()?;
        // Closed meanwhile, perhaps.
        let Some(place) = compactor.shards.of(&id) else {
            continue;
        };
        let Some(shared) = place.engine.shared(&id) else {
            continue;
        };
        let revision = shared.stats().meta.revision;
        if !shared.history().looks.are_due(compactor.uptime(), revision) && !urgent {
            continue;
        }
        match run(
            &compactor,
            place,
            id,
            &shared,
            &CompactOptions::default(),
            Reclaim::History,
            &mut |_| {},
        )
        .await
        {
            Ok(Compacted { blocks: 0, .. })
            | Err(
                CompactError::Write(WriteError::Closed) | CompactError::Read(ReadError::Closed),
            ) => {}
            Ok(done) => {
                tracing::debug!(database = %id, blocks = done.blocks, bytes = done.bytes, "history compacted");
            }
            Err(error) => tracing::warn!(database = %id, %error, "history compaction failed"),
        }
    }
    Some(())
}
