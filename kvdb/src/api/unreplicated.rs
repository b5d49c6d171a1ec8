//! Measures unreplicated history on demand. [`Database::stats`] may be a few seconds behind.

use super::database::Database;
use crate::maintenance::unreplicated::measure;

/// The bytes of history that fewer peers have acknowledged than compaction requires; `None` if that is costly to find out.
pub async fn unreplicated_bytes(database: &Database) -> Option<u64> {
    let node = database.node();
    measure(
        database.shard(),
        database.id(),
        node.net(),
        node.compactor.required_copies(),
    )
    .await
}
