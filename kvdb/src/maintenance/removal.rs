//! Frees the rows that incoming snapshots replace, once their readers have finished.

use std::sync::Arc;

use kvdb_proto::ReadError;
use kvdb_proto::limits::{COMPACT_INTERVAL, REMOVAL_INTERVAL};

use crate::shards::Shards;
use crate::store::RocksStore;

/// Runs until it is aborted.
pub(crate) async fn run(shards: Arc<Shards>) {
    loop {
        tokio::time::sleep(REMOVAL_INTERVAL).await;
        for shard in shards.all().iter().map(Arc::clone) {
            let remove = |store: &RocksStore| {
                if store.has_replaced_rows() && store.failure().is_none() {
                    store.remove_dropped()?;
                }
                Ok(())
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || shard.read(remove)).await
                && !matches!(error, ReadError::Closed)
            {
                tracing::warn!(%error, "cannot remove rows that a snapshot replaced; will retry");
                tokio::time::sleep(COMPACT_INTERVAL).await;
            }
        }
    }
}
