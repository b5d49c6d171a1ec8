//! What a fleet's driver needs from its node for each write.

use crdt::ballots::Ballots;
use crdt::{DatabaseId, DatabaseName, VersionVector};
use libp2p::PeerId;
use tokio::sync::broadcast;

use crate::transport::{EventLoop, NetHandle};
use crate::{Batch, Database, Node, ReadError, WriteError, Written};

/// A node's replication, for a part of the same event loop.
#[derive(Debug)]
pub struct Replication(NetHandle);

impl Replication {
    /// `None` without a network.
    pub fn of(node: &Node) -> Option<Self> {
        node.0.net().cloned().map(Self)
    }

    /// The loop that runs it.
    pub fn event_loop(&self) -> EventLoop {
        self.0.event_loop.clone()
    }

    /// As [`Node::durable`], at once and in an empty list.
    pub fn durable(
        &self,
        database: &DatabaseId,
        spare: Vec<(PeerId, VersionVector)>,
    ) -> Vec<(PeerId, VersionVector)> {
        self.0.durable_into(database, spare)
    }

    /// The databases for which that may have changed.
    pub fn changes(&self) -> broadcast::Receiver<DatabaseId> {
        self.0.durable.subscribe()
    }
}

/// The merged blocks and the state of agreement of a database, open or closed; `None` if it is not stored here.
///
/// # Errors
/// The store cannot be read.
pub fn stored_ballots(node: &Node, name: &DatabaseName) -> Result<Option<Ballots>, ReadError> {
    node.stored_ballots(name)
}

/// As [`Database::batches`] on a member, but never commits on the calling thread.
pub async fn commit_group(
    database: &Database,
    batches: Vec<Batch>,
) -> impl Iterator<Item = Result<Written, WriteError>> {
    let _pinned = database.pin().await;
    let written = match database.check_writable() {
        // Admission then reads the store to recognize retries, and the caller is the event loop.
        Ok(()) if database.node().compactor.is_history_full(database.shared()) => {
            let (engine, id, count) = (database.engine().clone(), database.id(), batches.len());
            let task = tokio::spawn(async move { engine.write_all(id, batches).await });
            task.await.unwrap_or_else(|error| {
                let cause = error.to_string();
                std::iter::repeat_n(Err(WriteError::Unknown { cause }), count).collect()
            })
        }
        Ok(()) => database.engine().write_all(database.id(), batches).await,
        Err(error) => batches.iter().map(|_| Err(error.clone())).collect(),
    };
    written
        .into_iter()
        .map(|it| it.map_err(|error| database.unwritten(error)))
}
