//! Frees the space of replaced rows and values, trims the trash, merges small files and locates corruption, in the background.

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
        // First, because a removal's flush can start a compaction.
        let paused = store.pause_compactions();
        if store.has_replaced_rows() {
            store.remove_dropped()?;
        }
        paused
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
        locate_corruption(&shards),
    );
}

/// Finds the databases that a failed compaction could not read. The store refuses writes by then, but still reads.
async fn locate_corruption(shards: &Shards) {
    loop {
        for shard in shards.all().iter().map(Arc::clone) {
            let locate = move || shard.read(RocksStore::locate_corruption);
            if let Err(error) = super::blocking(locate).await {
                tracing::debug!(%error, "cannot locate the corruption; will retry");
            }
        }
        crate::idle::pause(REMOVAL_INTERVAL).await;
    }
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
