//! The copies of a standalone node or edge replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::internal::partition::base_name;
use crdt::{DatabaseName, PartitionError};
use futures::future::{FutureExt as _, try_join_all};
use kvdb::internal::Partitions;
use kvdb::{Database, Node, OpenDatabaseError, Selection};
use parking_lot::Mutex;

use crate::parts::Parts;

/// Opens local copies, and caches their handles. Clones share the cache.
#[derive(Debug, Clone)]
pub(crate) struct LocalCopies {
    pub(crate) node: Node,
    handles: Arc<Mutex<BTreeMap<DatabaseName, Database>>>,
}

impl LocalCopies {
    pub(crate) fn new(node: Node) -> Self {
        let handles = Arc::default();
        Self { node, handles }
    }

    pub(crate) fn parts(&self, name: &DatabaseName) -> Result<Parts, PartitionError> {
        let layout = Partitions(&self.node).layout(name)?;
        let name = name.clone();
        Ok(Parts { name, layout })
    }

    /// An existing plain database or partition.
    pub(crate) async fn open(&self, name: &DatabaseName) -> Result<Database, OpenDatabaseError> {
        if let Some(database) = self.handles.lock().get(name).filter(|it| !it.is_closed()) {
            return Ok(database.clone());
        }
        let is_expected = |parts: Parts| parts.name != *name && parts.all().contains(name);
        let database = match self.node.existing_database(name).boxed().await {
            Err(OpenDatabaseError::NotFound(_)) if is_expected(self.parts(&base_name(name))?) => {
                let cause = format!(
                    "partition {name} is missing; restore its data directory, or repeat `kvdb db create` to replace it with an empty one"
                );
                return Err(OpenDatabaseError::Store { cause });
            }
            opened => opened?,
        };
        let mut handles = self.handles.lock();
        handles.retain(|_, it| !it.is_closed());
        handles.insert(name.clone(), database.clone());
        Ok(database)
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
