//! The current amount of unreplicated history. [`Database::stats`] has only the estimate since the last compaction.

use std::time::Duration;

use crdt::{Dot, Store as _, View as _};

use super::database::Database;
use crate::maintenance::blocking;

/// A longer backlog means that little replicates, and the estimate is then close.
const MAX_SCANNED_BLOCKS: u64 = 100_000;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes of history that fewer peers have acknowledged than compaction requires; `None` if that is costly to find out.
pub async fn unreplicated_bytes(database: &Database) -> Option<u64> {
    let (id, own, meta) = (
        database.id(),
        database.merged(),
        database.shared().stats().meta,
    );
    let Some(net) = database.node().net() else {
        return Some(0);
    };
    let [peers, _] = tokio::time::timeout(NETWORK_TIMEOUT, net.copies_and_replicas(id))
        .await
        .ok()??;
    let needed = database.node().compactor.required_copies();
    if peers.is_empty() || peers.iter().filter(|it| it.dominates(&own)).count() >= needed {
        return Some(0);
    }
    let shard = database.shard().clone();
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
