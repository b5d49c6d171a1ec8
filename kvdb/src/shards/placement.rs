//! Chooses the data directory for a new database.
//!
//! A new database goes to the directory with the least data (in 64 MiB steps), then the fewest databases. A poisoned or full store is
//! chosen only as a last resort, and a database's partitions are spread evenly.

use std::sync::Arc;

use crdt::DatabaseName;
use kvdb_proto::engine::internal::Level;
use kvdb_proto::error::ReadError;
use kvdb_proto::limits::SHARD_LOAD_BYTES;

use super::shard::Shard;

/// The directory with the lowest rank is chosen. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PlacementRank {
    is_poisoned: bool,
    is_full: bool,
    /// The partitions of the same database that the directory already has.
    partitions: usize,
    /// The store's size in coarse steps. The size is an estimate that lags behind new databases, so exact sizes would send a series of
    /// them to one directory.
    size: u64,
    databases: usize,
    position: usize,
}

pub(super) fn least_loaded(
    shards: &[Arc<Shard>],
    name: &DatabaseName,
) -> Result<Arc<Shard>, ReadError> {
    if let [only] = shards {
        return Ok(Arc::clone(only));
    }
    let mut ranks = Vec::new();
    for (position, shard) in shards.iter().enumerate() {
        let (bytes, databases) = shard.read(|store| Ok((store.data_bytes()?, store.count())))?;
        let is_full = shard.engine.gauge().space().level >= Level::Full;
        let partitions = if name.is_partition() {
            shard.partitions_of(name)?.len()
        } else {
            0
        };
        ranks.push(PlacementRank {
            is_poisoned: shard.engine.poison().is_some(),
            is_full,
            partitions,
            size: bytes / SHARD_LOAD_BYTES,
            databases,
            position,
        });
    }
    let least = ranks.iter().min().and_then(|it| shards.get(it.position));
    least.map(Arc::clone).ok_or(ReadError::Closed)
}
