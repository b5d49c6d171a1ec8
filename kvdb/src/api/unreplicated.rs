//! Measures unreplicated history on demand. [`Database::stats`] may be a few seconds behind.

use super::database::Database;
use crate::maintenance::unreplicated::measure;

impl Database {
    /// The bytes of history that fewer peers have acknowledged than compaction requires; `None` if that is costly to find out.
    #[doc(hidden, alias = "internal")]
    pub async fn unreplicated_bytes(&self) -> Option<u64> {
        let node = self.node();
        measure(
            self.shard(),
            self.id(),
            node.net(),
            node.compactor.required_copies(),
        )
        .await
    }
}
