//! Starts the TTLs of values that edge replicas wrote without knowing the fleet's time ("pending lifetimes").

use std::sync::Arc;

use crdt::DatabaseId;
use kvdb_proto::internal::start_lifetimes;
use kvdb_proto::limits::UPKEEP_PAUSE;

use super::clocks::Clocks;
use crate::batch::Batch;
use crate::internal::op_of;
use crate::shards::Shards;

/// Starts a database's pending lifetimes. Returns `None` if some may remain for the next pass. Errors are not logged here, because the
/// store and the engine report their own.
pub(super) async fn start(shards: &Shards, clocks: &Clocks, database: DatabaseId) -> Option<()> {
    let Some(shard) = shards
        .of(&database)
        .filter(|_| clocks.own.has_fleet() && !clocks.own.is_edge())
    else {
        return Some(());
    };
    loop {
        clocks.own.known()?;
        let reader = Arc::clone(shard);
        let now = clocks.own.current();
        let read = move || reader.read(|store| start_lifetimes(&store.snapshot(&database)?, now));
        let ops = super::blocking(read).await.ok()?;
        if ops.is_empty() {
            return Some(());
        }
        // Catch up with a quorum first, to receive the touches made by clients and by the other holders.
        let check = clocks.fleet.read().clone()?;
        check(database).await?.then_some(())?;
        let batch = ops.into_iter().map(op_of).fold(Batch::new(), Batch::op);
        shard
            .engine
            .write_all(database, vec![batch])
            .await
            .pop()?
            .ok()?;
        tokio::time::sleep(UPKEEP_PAUSE).await;
    }
}
