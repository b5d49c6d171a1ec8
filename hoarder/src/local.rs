//! The databases of a standalone node or edge replica, by the names that clients use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crdt::internal::partition::{Layout, base_name, route};
use crdt::{DatabaseName, PartitionError, Prefix};
use futures::future::{FutureExt as _, try_join_all};
use kvdb::internal::{Partitions, write_of};
use kvdb::{
    Batch, Database, DeleteError, Node, OpenDatabaseError, PurgeReport, ReadError, Selection,
    WriteError, Written,
};
use parking_lot::Mutex;

/// Routes calls to local copies, and caches their handles. Clones share the cache.
#[derive(Debug, Clone)]
pub struct LocalCopies {
    pub(crate) node: Node,
    handles: Arc<Mutex<BTreeMap<DatabaseName, Database>>>,
}

/// Why a call on local copies failed.
#[derive(Debug)]
pub enum LocalError<E> {
    /// Nothing was attempted.
    Open(OpenDatabaseError),
    /// A copy reported this.
    Call(E),
}

impl<E> From<OpenDatabaseError> for LocalError<E> {
    fn from(error: OpenDatabaseError) -> Self {
        Self::Open(error)
    }
}

#[expect(clippy::missing_errors_doc, reason = "the error types list the causes")]
impl LocalCopies {
    /// An empty cache.
    pub fn new(node: Node) -> Self {
        Self {
            node,
            handles: Arc::default(),
        }
    }

    /// `None` unless the name is partitioned.
    pub fn layout(&self, name: &DatabaseName) -> Result<Option<Layout>, PartitionError> {
        Partitions(&self.node).layout(name)
    }

    /// The cached handles.
    pub fn handles(&self) -> Vec<Database> {
        self.handles.lock().values().cloned().collect()
    }

    /// An existing plain database or partition.
    pub async fn open(&self, name: &DatabaseName) -> Result<Database, OpenDatabaseError> {
        if let Some(database) = self.handles.lock().get(name).filter(|it| !it.is_closed()) {
            return Ok(database.clone());
        }
        let is_expected = |layout: Layout| layout.names().contains(name);
        let database = match self.node.existing_database(name).boxed().await {
            Err(OpenDatabaseError::NotFound(_))
                if self.layout(&base_name(name))?.is_some_and(is_expected) =>
            {
                let cause = format!(
                    "partition {name} is missing; restore its data directory, or repeat `kvdb db create` to replace it with an empty one"
                );
                return Err(OpenDatabaseError::Store { cause });
            }
            opened => opened?,
        };
        self.cache(database.clone());
        Ok(database)
    }

    fn cache(&self, database: Database) {
        let mut handles = self.handles.lock();
        handles.retain(|_, it| !it.is_closed());
        handles.insert(database.name().clone(), database);
    }

    /// The copies that can have the selected keys.
    pub async fn select(
        &self,
        name: &DatabaseName,
        selection: &Selection,
    ) -> Result<Vec<Database>, OpenDatabaseError> {
        let layout = self.layout(name)?;
        try_join_all(
            selected(name, layout.as_ref(), selection)
                .iter()
                .map(|it| self.open(it)),
        )
        .await
    }

    /// As [`Database::batch`].
    pub async fn batch(
        &self,
        name: &DatabaseName,
        batch: Batch,
    ) -> Result<Written, LocalError<WriteError>> {
        let layout = self.layout(name).map_err(OpenDatabaseError::from)?;
        let target = route_batch(name, layout.as_ref(), &batch).map_err(OpenDatabaseError::from)?;

        self.open(target)
            .await?
            .batch(batch)
            .await
            .map_err(LocalError::Call)
    }

    /// As [`Database::delete_prefix`].
    pub async fn delete_prefix(
        &self,
        name: &DatabaseName,
        prefix: &Prefix,
    ) -> Result<u64, LocalError<DeleteError>> {
        let mut deleted = 0;
        for copy in self.select(name, &prefix.clone().into()).await? {
            deleted += copy.delete_prefix(prefix).await.map_err(LocalError::Call)?;
        }
        Ok(deleted)
    }

    /// As [`Database::purge`].
    pub async fn purge(
        &self,
        name: &DatabaseName,
        selection: &Selection,
        wait: Duration,
    ) -> Result<PurgeReport, LocalError<DeleteError>> {
        // A purge also erases all that was deleted earlier, in any partition.
        let copies = self.select(name, &Prefix::root().into()).await?;
        let reports = try_join_all(copies.iter().map(|it| it.purge(selection.clone(), wait)));
        reports.await.map(merge_reports).map_err(LocalError::Call)
    }

    /// As [`Database::purge_status`].
    pub async fn purge_status(
        &self,
        name: &DatabaseName,
        wait: Duration,
    ) -> Result<PurgeReport, LocalError<ReadError>> {
        let copies = self.select(name, &Prefix::root().into()).await?;
        let reports = try_join_all(copies.iter().map(|it| it.purge_status(&[], wait)));
        reports.await.map(merge_reports).map_err(LocalError::Call)
    }
}

pub(crate) fn route_batch<'a>(
    name: &'a DatabaseName,
    layout: Option<&'a Layout>,
    batch: &Batch,
) -> Result<&'a DatabaseName, PartitionError> {
    route(name, layout, write_of(batch).ops.iter().map(|op| &op.key))
}

/// The databases that can have the selected keys.
pub(crate) fn selected<'a>(
    name: &'a DatabaseName,
    layout: Option<&'a Layout>,
    selection: &Selection,
) -> &'a [DatabaseName] {
    match (layout, selection) {
        (None, _) => std::slice::from_ref(name),
        (Some(layout), Selection::Key(key)) => std::slice::from_ref(layout.of_key(key)),
        (Some(layout), Selection::Prefix(prefix)) => layout.of_prefix(prefix),
    }
}

/// A node is as far as its slowest partition.
pub(crate) fn merge_reports(reports: Vec<PurgeReport>) -> PurgeReport {
    let mut all = PurgeReport {
        deleted: reports.iter().map(|it| it.deleted).sum(),
        nodes: Vec::new(),
    };
    let mut positions = BTreeMap::new();
    for (peer, state) in reports.into_iter().flat_map(|it| it.nodes) {
        let position = *positions.entry(peer).or_insert(all.nodes.len());
        match all.nodes.get_mut(position) {
            Some((_, worst)) => *worst = std::cmp::max_by_key(*worst, state, |it| *it as u8),
            None => all.nodes.push((peer, state)),
        }
    }
    all
}
