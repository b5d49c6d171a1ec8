//! Runs the driver's work outside the event loop, and queues the results.

use std::sync::Arc;

use crdt::SnapshotId;
use kvdb_proto::discovery::Event as DiscoveryEvent;
use kvdb_proto::replication::internal::catch_up::Event as CatchUpEvent;
use kvdb_proto::replication::machine::Input;
use kvdb_proto::replication::sync::OpenedView;
use libp2p::{PeerId, Stream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// A store view for the driver to hold, and its description for the machine.
#[derive(Debug)]
pub(super) struct HeldView<V> {
    pub(super) opened: OpenedView,
    pub(super) view: Arc<V>,
}

/// The result of a spawned task.
#[derive(Debug)]
pub(super) enum Done<V> {
    /// Passed to the machine unchanged.
    Input(Box<Input<OwnedSemaphorePermit>>),
    Discovery(DiscoveryEvent),
    CatchUp(CatchUpEvent),
    ViewOpened(SnapshotId, Option<HeldView<V>>),
    Opened(PeerId, Result<Stream, String>),
    Incoming(PeerId, Stream),
}

impl<V> From<Input<OwnedSemaphorePermit>> for Done<V> {
    fn from(input: Input<OwnedSemaphorePermit>) -> Self {
        Self::Input(Box::new(input))
    }
}

pub(super) struct TaskSpawner<V> {
    pub(super) done: mpsc::Sender<Done<V>>,
}

impl<V: Send + Sync + 'static> TaskSpawner<V> {
    /// Runs a task and queues its result, which is dropped if the driver has stopped.
    pub(super) fn spawn(&self, task: impl Future<Output: Into<Done<V>> + Send> + Send + 'static) {
        let done = self.done.clone();
        crate::task::spawn(async move { drop(done.send(task.await.into()).await) });
    }

    /// Like [`Self::spawn`], on the blocking pool.
    pub(super) fn spawn_blocking<T: Into<Done<V>>>(
        &self,
        task: impl FnOnce() -> T + Send + 'static,
    ) {
        let done = self.done.clone();
        crate::task::spawn_blocking(move || drop(done.blocking_send(task().into())));
    }
}
