//! Internal node calls that a fleet member needs beyond the public API.

use crdt::{Block, Env, Source};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::{ReadError, read_error};

use super::database::Database;
use super::node::Node;
use crate::maintenance::clocks::ExpiryCheck;
use crate::store::{RocksView, StoreError};

impl Node {
    /// Makes the node act as a holder: it removes duplicate writes of a retried request, and deletes expired values only if `check` allows
    /// it.
    #[doc(hidden)]
    pub fn act_as_holder(&self, check: ExpiryCheck) {
        for shard in self.inner().shards.all() {
            shard.engine.remove_all_duplicates();
        }
        *self.inner().clocks.fleet.write() = Some(check.into());
    }

    /// How many milliseconds this machine's clock is ahead of the fleet's or the peers'; negative if it is behind.
    pub fn clock_skew_ms(&self) -> i64 {
        self.inner().clocks.ahead_ms()
    }

    /// Installs the quorum check that a member runs before it accepts blocks that [need one](crdt::internal::needs_quorum_check).
    #[doc(hidden, alias = "internal")]
    pub fn set_quorum_check(
        &self,
        check: impl Fn(crdt::DatabaseId) -> futures::future::BoxFuture<'static, bool> + Send + 'static,
    ) {
        *self.inner().shards.quorum_check.lock() =
            Some(crate::shards::ReadQuorumCheck(Box::new(check)));
    }
}

impl Database {
    /// Runs `read` on one snapshot, with an `Env` that can sign new blocks. May block on disk I/O.
    #[doc(hidden)]
    pub fn with_snapshot<T>(
        &self,
        read: impl FnOnce(&RocksView<'_>, &mut Env<'_>) -> Result<T, StoreError>,
    ) -> Result<T, ReadError> {
        let signer = self.node().signer();
        let mut random = rand::random::<u64>;
        let mut env = Env {
            now: self.now(),
            signer: signer.as_ref(),
            random: &mut random,
        };
        self.with_view(|view| read(view, &mut env).map_err(|error| read_error(&error)))
    }

    /// Merges valid blocks of this database, without a sync.
    #[doc(hidden)]
    pub async fn deliver(&self, blocks: Vec<Block>, source: Source) -> Result<(), WriteError> {
        let _pinned = self.pin().await;
        self.shard()
            .engine
            .deliver(self.id(), blocks, source)
            .await
            .map(drop)
    }
}
