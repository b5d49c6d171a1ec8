//! Frees the space of replaced rows and values, trims the trash, and merges small files, in the background.

use std::sync::Arc;
use std::time::Duration;

use kvdb_proto::ReadError;
use kvdb_proto::limits::{COMPACT_INTERVAL, REMOVAL_INTERVAL};

use crate::clock;
use crate::shards::Shards;
use crate::store::{RocksStore, StoreError};

const MERGE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is aborted.
pub(crate) async fn run(shards: Arc<Shards>) {
    let rows = |store: &RocksStore| {
        if store.has_replaced_rows() {
            store.remove_dropped()
        } else {
            Ok(())
        }
    };
    // It has its own loop, because a hot key keeps writing while a removal rewrites files.
    let grown_trash = |store: &RocksStore| {
        if store.has_trash_grown() {
            store.trim_trash(0, clock::wall_time())
        } else {
            Ok(())
        }
    };
    let garbage = |store: &RocksStore| {
        store.trim_trash(0, clock::wall_time())?;
        store.limit_blob_garbage()
    };
    tokio::join!(
        repeat(&shards, REMOVAL_INTERVAL, rows),
        repeat(&shards, REMOVAL_INTERVAL, grown_trash),
        repeat(&shards, COMPACT_INTERVAL, garbage),
        repeat(&shards, MERGE_INTERVAL, RocksStore::merge_small_files),
    );
}

/// Runs a job periodically on every writable store.
async fn repeat(
    shards: &Shards,
    interval: Duration,
    job: fn(&RocksStore) -> Result<(), StoreError>,
) {
    loop {
        crate::idle::pause(interval).await;
        for shard in shards.all().iter().map(Arc::clone) {
            let run = move || {
                shard.read(|store| match store.failure() {
                    None => job(store),
                    Some(_) => Ok(()),
                })
            };
            if let Ok(Err(error)) = crate::task::spawn_blocking(run).await
                && !matches!(error, ReadError::Closed)
            {
                tracing::warn!(%error, "cannot free the space of replaced data; will retry");
                tokio::time::sleep(COMPACT_INTERVAL).await;
            }
        }
    }
}
