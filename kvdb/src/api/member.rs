//! Internal node calls that the fleet driver needs for each write.

use crdt::{DatabaseId, Env, Replica, VersionVector};
use kvdb_proto::replication::internal::MergedProposal;
use libp2p::PeerId;
use tokio::sync::broadcast;

use crate::engine::driver::PlannedDelivery;
use crate::store::RocksView;
use crate::transport::{EventLoop, NetHandle};
use crate::{Batch, Database, Node, WriteError, Written};

/// Direct access to a node's replication state, for code that runs on the same event loop.
#[derive(Debug)]
pub struct Replication(NetHandle);

impl Replication {
    /// The node's replication handle; `None` without a network.
    pub fn of(node: &Node) -> Option<Self> {
        node.0.net().cloned().map(Self)
    }

    /// The event loop that runs replication.
    pub fn event_loop(&self) -> EventLoop {
        self.0.event_loop.clone()
    }

    /// As [`Node::durable`], but synchronous. The result reuses the allocation of `spare`, which must be empty.
    pub fn durable(
        &self,
        database: &DatabaseId,
        spare: Vec<(PeerId, VersionVector)>,
    ) -> Vec<(PeerId, VersionVector)> {
        self.0.durable_into(database, spare)
    }

    /// Records that a peer has merged a block from a proposal, so that replication does not send the block again.
    pub fn assume_merged(&self, merged: MergedProposal) {
        self.0.assume_merged(merged);
    }

    /// The databases for which [`Self::durable`] may have changed.
    pub fn changes(&self) -> broadcast::Receiver<DatabaseId> {
        self.0.durable.subscribe()
    }
}

impl Database {
    /// As [`Self::batches`] on a member, but never commits on the calling thread.
    #[doc(hidden, alias = "internal")]
    pub async fn commit_group(
        &self,
        batches: Vec<Batch>,
    ) -> impl Iterator<Item = Result<Written, WriteError>> {
        let _pinned = self.pin().await;
        let written = match self.check_writable() {
            // With a full history, admission reads the store to recognize retries. Use a separate task, so that these reads do not block
            // the caller, which is the event loop.
            Ok(()) if self.node().compactor.is_history_full(self.shared()) => {
                let engine = self.engine().clone();
                let id = self.id();
                let count = batches.len();
                let task = tokio::spawn(async move { engine.write_all(id, batches).await });
                task.await.unwrap_or_else(|error| {
                    let cause = error.to_string();
                    std::iter::repeat_n(Err(WriteError::Unknown { cause }), count).collect()
                })
            }
            Ok(()) => self.engine().write_all(self.id(), batches).await,
            Err(error) => batches.iter().map(|_| Err(error.clone())).collect(),
        };
        written
            .into_iter()
            .map(|result| result.map_err(|error| self.unwritten(error)))
    }

    /// Runs `plan` on the engine's thread just before a turn, and merges the returned blocks in that turn, without a sync. `plan` does not
    /// run if the database is closed or its store has failed.
    ///
    /// # Errors
    /// As [`Self::deliver`].
    #[doc(hidden, alias = "internal")]
    pub async fn plan_and_deliver(
        &self,
        bytes: usize,
        plan: impl FnOnce(&Replica, &RocksView<'_>, &mut Env<'_>) -> Option<PlannedDelivery>
        + Send
        + 'static,
    ) -> Result<(), WriteError> {
        let _pinned = self.pin().await;
        let id = self.id();
        let planned = self.engine().deliver_planned(
            id,
            bytes,
            Box::new(move |engine, env| {
                let replica = engine.replica(&id).filter(|_| engine.poison().is_none())?;
                plan(replica, &crdt::Store::view(engine.store(), &id).ok()?, env)
            }),
        );
        planned.await
    }
}
