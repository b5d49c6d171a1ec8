//! Measures unreplicated history. Between measurements, every new block counts as unreplicated.

use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseId, Dot, Store as _, View as _};

use super::blocking;
use crate::clock;
use crate::shards::{Shard, Shards};
use crate::transport::NetHandle;

/// The most blocks that a measurement scans. A longer backlog means that little is replicating, so the estimate is close anyway.
const MAX_SCANNED_BLOCKS: u64 = 100_000;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a pass, in multiples of its duration.
const PAUSE_FACTOR: u32 = 50;

/// Lowers the estimates as peers acknowledge blocks. Runs until it is aborted.
pub(crate) async fn run(shards: Arc<Shards>, net: Option<NetHandle>, needed: usize) {
    let mut took = Duration::ZERO;
    loop {
        crate::idle::pause((PAUSE_FACTOR * took).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        let began = clock::now();
        for id in shards.open_databases() {
            let Some(shard) = shards.of(&id) else {
                continue;
            };
            let Some(replica) = shard.engine.shared(&id).filter(|it| it.unsafe_bytes() > 0) else {
                continue;
            };
            let before = replica.stats().meta;
            if let Some(bytes) = measure(shard, id, net.as_ref(), needed).await {
                let mut history = replica.history();
                // Discard the result if a compaction has meanwhile changed the history size that it is relative to.
                if replica.stats().meta.log_floor == before.log_floor {
                    history.growth.measured(before.history_bytes, bytes);
                }
            }
        }
        took = began.elapsed();
    }
}

/// The bytes of history that fewer than `needed` peers have acknowledged; `None` if that is costly to find out.
pub(crate) async fn measure(
    shard: &Arc<Shard>,
    id: DatabaseId,
    net: Option<&NetHandle>,
    needed: usize,
) -> Option<u64> {
    let replica = shard.engine.shared(&id)?;
    let own = replica.vv();
    let meta = replica.stats().meta;
    let Some(net) = net else {
        return Some(0);
    };
    let [peers, _] = tokio::time::timeout(NETWORK_TIMEOUT, net.copies_and_replicas(id))
        .await
        .ok()??;
    if peers.is_empty() || peers.iter().filter(|it| it.dominates(&own)).count() >= needed {
        return Some(0);
    }
    let shard = Arc::clone(shard);
    let scan = move || {
        shard.read(|store| {
            let mut from = meta.revision + 1;
            for (replica, last) in own.iter() {
                let mut seqs: Vec<_> = peers.iter().map(|it| it.get(&replica)).collect();
                seqs.sort_unstable();
                let replicated = seqs.into_iter().nth_back(needed - 1).unwrap_or(0);
                if replicated < last {
                    let first = store.revision_of(
                        &id,
                        &Dot {
                            replica,
                            seq: replicated + 1,
                        },
                    )?;
                    from = from.min(first.unwrap_or(meta.log_floor));
                }
            }
            if meta.revision + 1 - from > MAX_SCANNED_BLOCKS {
                return Ok(None);
            }
            let mut bytes = 0;
            for entry in store.view(&id)?.log(from) {
                let entry = entry?;
                if own.covers(&entry.dot)
                    && peers.iter().filter(|it| it.covers(&entry.dot)).count() < needed
                {
                    bytes += u64::from(entry.bytes);
                }
            }
            Ok(Some(bytes))
        })
    };
    blocking(scan).await.ok()?
}
