//! Monitors each disk, and reclaims the space of the trash, history and deleted data early while the disk is low on space.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kvdb_proto::ReadError;
use kvdb_proto::engine::internal::Level;
use tokio::time::sleep;

use super::blocking;
use super::clocks::Clocks;
use super::compaction::Compactor;
use crate::shards::{Shard, Shards};
use crate::store::RocksStore;
use crate::{clock, idle};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time between passes while a disk is low on space, but still accepts puts and is not filling quickly.
const LOW_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is aborted.
pub(crate) async fn run(shards: Arc<Shards>, compactor: Arc<Compactor>, clocks: Arc<Clocks>) {
    let watch = |shard| futures::future::join(measure(shard), relieve(shard, &compactor, &clocks));
    let watch_all = async {
        let mut watched = FuturesUnordered::new();
        loop {
            // Directories may have been added.
            watched.extend(shards.all().iter().skip(watched.len()).map(watch));
            tokio::select! {
                () = idle::pause(INTERVAL) => {}
                _ = watched.next() => {}
            }
        }
    };
    tokio::join!(watch_all, compactor.track_replication());
}

/// Measures the disk periodically, because other programs and compactions also change its free space.
async fn measure(shard: &Arc<Shard>) {
    loop {
        idle::pause(INTERVAL).await;
        let shard = Arc::clone(shard);
        let adapt = move || {
            shard.engine.gauge().measure_inodes();
            let space = shard.engine.gauge().measure();
            shard.read(|store| store.adapt_to(space))
        };
        if let Err(error) = blocking(adapt).await {
            tracing::debug!(%error, "cannot adapt the store to its free space");
        }
    }
}

async fn relieve(shard: &Arc<Shard>, compactor: &Compactor, clocks: &Clocks) {
    let gauge = shard.engine.gauge();
    let mut last_pass = clock::now();
    let mut last_accepting = clock::now();
    loop {
        let is_filling = tokio::select! {
            () = gauge.filling.notified() => true,
            () = idle::pause(INTERVAL) => false,
        };
        let space = gauge.space();
        if space.level < Level::Full {
            last_accepting = clock::now();
        }
        let is_due = match space.level {
            Level::Ample => false,
            Level::Low => is_filling || last_pass.elapsed() >= LOW_INTERVAL,
            Level::Full | Level::Exhausted => true,
        };
        if !is_due || shard.engine.poison().is_some() {
            continue;
        }
        // The trash goes first. Blob files are rewritten only for a quarter of the reserve, so less would free nothing.
        let shortfall = (2 * space.reserve).saturating_sub(space.free) + space.reserve / 4;
        let trimmed = Arc::clone(shard);
        let trim = move || trimmed.read(|store| store.trim_trash(shortfall, clock::wall_time()));
        if let Err(error) = blocking(trim).await {
            tracing::debug!(%error, "cannot free the space of the trash");
        }
        compactor.explain(shard, clocks.own.now()).await;
        compactor
            .shed(shard, space.history_limit(last_accepting.elapsed()))
            .await;
        let shard = Arc::clone(shard);
        let reclaim = move || {
            shard.read(RocksStore::reclaim_deleted)?;
            Ok(shard.engine.gauge().measure())
        };
        match blocking(reclaim).await {
            Ok(_) | Err(ReadError::Closed) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot free the space of deleted data; will retry");
                sleep(LOW_INTERVAL).await;
            }
        }
        last_pass = clock::now();
    }
}
