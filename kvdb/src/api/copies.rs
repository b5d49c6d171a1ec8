//! A cache of the handles of a node's databases.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::DatabaseName;
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::database::Database;
use super::node::Node;
use super::partitions::Partitions;
use crate::error::OpenDatabaseError;

/// Opens local copies, and caches their handles. Clones share the cache.
#[derive(Debug, Clone)]
pub struct OpenCopies {
    node: Node,
    handles: Arc<Mutex<BTreeMap<DatabaseName, Database>>>,
}

impl OpenCopies {
    /// An empty cache.
    pub fn new(node: Node) -> Self {
        let handles = Arc::default();
        Self { node, handles }
    }

    /// An existing plain database or partition.
    ///
    /// # Errors
    /// As [`Node::existing_database`]. A missing partition of an existing database counts as a failure of the store.
    pub async fn open(&self, name: &DatabaseName) -> Result<Database, OpenDatabaseError> {
        if let Some(database) = self.handles.lock().get(name).filter(|it| !it.is_closed()) {
            return Ok(database.clone());
        }
        let database = match self.node.existing_database(name).boxed().await {
            Err(OpenDatabaseError::NotFound(_)) if self.is_expected_partition(name)? => {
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

    fn is_expected_partition(&self, name: &DatabaseName) -> Result<bool, OpenDatabaseError> {
        let base = name.base_name();
        let layout = Partitions(&self.node).layout(&base)?;
        Ok(base != *name && layout.is_some_and(|layout| layout.names().contains(name)))
    }
}
