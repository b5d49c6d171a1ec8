//! A node's partitioned databases: their layouts, and their atomic creation and drop.
//!
//! The partitions span stores, so an intent record makes a change atomic. While it exists, the name is hidden and its partitions
//! are garbage, which the next start removes.

use std::collections::BTreeSet;

use crdt::DatabaseName;
use crdt::internal::partition::{Layout, Layouts};
use crdt::{PartitionError, Partitioning};
use kvdb_proto::error::ReadError;
use kvdb_proto::limits::MAX_OPEN_DATABASES;

use super::node::{Leaves, Node, drop_failed, unlink};
use crate::error::{DropError, OpenDatabaseError};
use crate::maintenance::blocking;
use crate::shards::{BALANCED, PlaceError};

/// The name of the local intent record. Its value is `create NAME`, `drop NAME`, or empty.
const INTENT: &str = "partitions.intent";

/// A creation or drop that is not complete.
#[derive(Debug, Clone)]
struct Intent {
    name: DatabaseName,
    leaves: Leaves,
}

/// The partitions in the stores' catalogues.
#[derive(Debug, Default)]
pub(crate) struct Index {
    names: BTreeSet<DatabaseName>,
    layouts: Layouts,
    intent: Option<Intent>,
    /// Counts the calls of [`Self::set`].
    version: u64,
}

impl Index {
    /// Records that a database was created or removed.
    pub(super) fn set(&mut self, name: &DatabaseName, exists: bool) {
        self.version += 1;
        let is_relevant = name.is_partition() || self.layouts.get(name) != Ok(None);
        let has_changed = if exists {
            is_relevant && self.names.insert(name.clone())
        } else {
            self.names.remove(name)
        };
        if has_changed {
            self.update(&name.base_name());
        }
    }

    fn set_intent(&mut self, name: &DatabaseName, leaves: Option<Leaves>) {
        self.intent = leaves.map(|leaves| Intent {
            name: name.clone(),
            leaves,
        });
        self.update(name);
    }

    fn update(&mut self, base: &DatabaseName) {
        let is_visible = self.intent.as_ref().is_none_or(|it| it.name != *base);
        let existing = self
            .names
            .range(base.partition_range())
            .chain(self.names.get(base));
        self.layouts.update(base, existing.filter(|_| is_visible));
    }
}

/// The partition operations of a node.
#[derive(Debug, Clone, Copy)]
pub struct Partitions<'a>(pub &'a Node);

#[expect(clippy::missing_errors_doc, reason = "the error types list the causes")]
impl Partitions<'_> {
    /// A name's layout on this node. A fleet member must ask its registry instead.
    pub fn layout(self, name: &DatabaseName) -> Result<Option<Layout>, PartitionError> {
        self.0.inner().partitions.read().layouts.get(name)
    }

    /// Whether this node stores the plain database or partition. False if the catalogue is unreadable, since the node cannot serve the copy
    /// then.
    pub fn has_copy(self, name: &DatabaseName) -> bool {
        if name.is_partition() {
            return self.0.inner().partitions.read().names.contains(name);
        }
        self.0.has_database(name).unwrap_or(false)
    }

    /// Whether this node already has a database with the same base name but a different partitioning.
    pub async fn conflicts_with(self, name: &DatabaseName) -> bool {
        let base = name.base_name();
        let own = name.partitioning();
        match self.layout(&base) {
            Ok(Some(layout)) => Some(layout.partitioning()) != own,
            Ok(None) => own.is_some() && self.is_stored(&base).await.unwrap_or(true),
            Err(_) => true,
        }
    }

    /// A number that changes whenever a database or partition is created or removed.
    pub fn catalog_version(self) -> u64 {
        self.0.inner().partitions.read().version
    }

    /// All layouts on this node.
    pub fn layouts(self) -> Layouts {
        self.0.inner().partitions.read().layouts.clone()
    }

    /// Opens a partitioned database, and creates it or any partition that was lost with its directory. Returns whether it is new.
    pub async fn create(
        self,
        name: &DatabaseName,
        partitioning: Partitioning,
    ) -> Result<bool, OpenDatabaseError> {
        let layout = Layout::new(name, partitioning)?;
        let node = self.0.clone();
        let name = name.clone();
        // Spawn a task, so that the creation completes even if the caller's future is dropped.
        let task = tokio::spawn(async move {
            let is_new = Partitions(&node).create_atomically(&name, &layout).await?;
            for partition in layout.names() {
                node.existing_database(partition).await?;
            }
            Ok(is_new)
        });
        task.await.map_err(failed)?
    }

    async fn create_atomically(
        self,
        name: &DatabaseName,
        layout: &Layout,
    ) -> Result<bool, OpenDatabaseError> {
        let node = self.0.inner();
        let _no_backup = node.spanning.write().await;
        let _one = node.lifecycle.lock().await;
        self.settle().await.map_err(failed)?;
        match self.layout(name)? {
            Some(existing) if existing == *layout => {
                return self.create_missing(layout).await.map(|()| false);
            }
            None if !self.is_stored(name).await? => {}
            _ => return Err(PartitionError::Differs.into()),
        }
        if node.shards.open_databases().len() + layout.names().len() > MAX_OPEN_DATABASES {
            return Err(OpenDatabaseError::TooManyOpen {
                limit: MAX_OPEN_DATABASES,
            });
        }
        if node.partitions.read().names.is_empty() {
            self.with_node(|node| node.set_local_flag(BALANCED))
                .await
                .map_err(failed)?;
        }
        node.partitions
            .write()
            .set_intent(name, Some(Leaves::Nothing));
        let created = async {
            self.record(name, Some(Leaves::Nothing))
                .await
                .map_err(failed)?;
            self.create_missing(layout).await?;
            self.record(name, None).await.map_err(failed)
        };
        let created = created.await;
        self.try_settle().await;
        created.map(|()| true)
    }

    async fn create_missing(self, layout: &Layout) -> Result<(), OpenDatabaseError> {
        let index = &self.0.inner().partitions;
        for name in layout.names() {
            if !index.read().names.contains(name) {
                let wanted = name.clone();
                let created =
                    self.with_node(move |node| Ok(node.inner().shards.find_or_make(&wanted, 0)));
                created.await.map_err(failed)??;
                index.write().set(name, true);
            }
        }
        Ok(())
    }

    /// Drops all partitions of a database atomically. The caller holds the lifecycle lock.
    pub(super) async fn drop_all(
        self,
        name: &DatabaseName,
        layout: &Layout,
    ) -> Result<(), DropError> {
        self.settle().await?;
        for partition in layout.names() {
            // Fail before dropping anything if a partition's data directory is unavailable.
            self.is_stored(partition).await?;
        }
        self.0
            .inner()
            .partitions
            .write()
            .set_intent(name, Some(Leaves::Generation));
        self.settle().await
    }

    /// Reads the layouts at startup, and completes an interrupted change.
    pub(super) async fn load(self) {
        let node = self.0.inner();
        let _one = node.lifecycle.lock().await;
        let read = self.with_node(|node| {
            let records = node.local_records().unwrap_or_default();
            let intent = records.get(INTENT).and_then(|record| {
                let (action, name) = std::str::from_utf8(record).ok()?.split_once(' ')?;
                let leaves = if action == "drop" {
                    Leaves::Generation
                } else {
                    Leaves::Nothing
                };
                Some(Intent {
                    name: name.parse().ok()?,
                    leaves,
                })
            });
            let mut index = Index {
                intent,
                ..Index::default()
            };
            for name in node.inner().shards.partitions() {
                index.set(&name, true);
            }
            Ok(index)
        });
        let index = read.await.unwrap_or_default();
        *node.partitions.write() = index;
        self.try_settle().await;
    }

    async fn try_settle(self) {
        if let Err(error) = self.settle().await {
            tracing::warn!(%error, "cannot remove the partitions of an interrupted create or drop; the next start retries");
        }
    }

    /// Completes a pending intent: removes the partitions of the database that it names, and then clears the intent record.
    async fn settle(self) -> Result<(), DropError> {
        let node = self.0.inner();
        let Some(Intent { name, leaves }) = node.partitions.read().intent.clone() else {
            return Ok(());
        };
        self.record(&name, Some(leaves))
            .await
            .map_err(drop_failed)?;
        let stored = self.with_node(|node| Ok(node.inner().shards.partitions()));
        let stored = stored.await.map_err(drop_failed)?;
        for partition in stored.range(name.partition_range()) {
            unlink(node, partition.clone(), None, leaves).await?;
        }
        self.record(&name, None).await.map_err(drop_failed)
    }

    async fn record(self, name: &DatabaseName, leaves: Option<Leaves>) -> Result<(), ReadError> {
        let text = match leaves {
            Some(Leaves::Nothing) => format!("create {name}"),
            Some(Leaves::Generation) => format!("drop {name}"),
            None => String::new(),
        };
        self.with_node(move |node| node.put_local_record(INTENT, text.as_bytes(), &[]))
            .await?;
        self.0.inner().partitions.write().set_intent(name, leaves);
        Ok(())
    }

    async fn is_stored(self, name: &DatabaseName) -> Result<bool, PlaceError> {
        let name = name.clone();
        Ok(self
            .with_node(move |node| Ok(node.inner().shards.find(&name)))
            .await??
            .is_some())
    }

    async fn with_node<T: Send + 'static>(
        self,
        call: impl FnOnce(Node) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let node = self.0.clone();
        blocking(move || call(node)).await
    }
}

fn failed(cause: impl std::fmt::Display) -> OpenDatabaseError {
    OpenDatabaseError::Store {
        cause: cause.to_string(),
    }
}
