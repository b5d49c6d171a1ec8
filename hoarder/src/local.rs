//! The copies of a standalone node or edge replica.

use crdt::{DatabaseName, PartitionError};
use futures::future::try_join_all;
use kvdb::internal::{OpenCopies, Partitions};
use kvdb::{Database, Node, OpenDatabaseError, Selection};

use crate::parts::Parts;

/// Opens local copies, and caches their handles. Clones share the cache.
#[derive(Debug, Clone)]
pub(crate) struct LocalCopies {
    pub(crate) node: Node,
    handles: OpenCopies,
}

impl LocalCopies {
    pub(crate) fn new(node: Node) -> Self {
        let handles = OpenCopies::new(node.clone());
        Self { node, handles }
    }

    pub(crate) fn parts(&self, name: &DatabaseName) -> Result<Parts, PartitionError> {
        let layout = Partitions(&self.node).layout(name)?;
        let name = name.clone();
        Ok(Parts { name, layout })
    }

    /// An existing plain database or partition.
    pub(crate) async fn open(&self, name: &DatabaseName) -> Result<Database, OpenDatabaseError> {
        self.handles.open(name).await
    }

    /// The copies that can have the selected keys.
    pub(crate) async fn select(
        &self,
        name: &DatabaseName,
        selection: &Selection,
    ) -> Result<Vec<Database>, OpenDatabaseError> {
        try_join_all(
            self.parts(name)?
                .of(selection)
                .iter()
                .map(|it| self.open(it)),
        )
        .await
    }
}

/// Turns the node's trash on, or turns it off and erases it. A start must work on a full disk, so a failure is only logged.
pub(crate) async fn switch_trash(node: &Node, is_on: bool) {
    let was_on = node.has_trash();
    match node.set_trash(is_on).await {
        Ok(()) if was_on && !is_on => tracing::info!("turned the trash off, and erased it"),
        Ok(()) => {}
        Err(error) => {
            tracing::warn!(%error, is_on, "cannot switch the trash; the next start tries again");
        }
    }
}
