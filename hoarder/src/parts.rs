//! The partitions to which a database's name resolves.

use crdt::internal::partition::{Layout, route};
use crdt::{DatabaseName, Key, PartitionError, Partitioning, Prefix};
use kvdb::{Batch, Selection};

/// The partitions of a database. A plain database has one part, with its own name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts {
    pub(crate) name: DatabaseName,
    pub(crate) layout: Option<Layout>,
}

#[expect(clippy::missing_errors_doc, reason = "the summaries give the causes")]
impl Parts {
    /// `None` for a plain database.
    pub fn partitioning(&self) -> Option<Partitioning> {
        self.layout.as_ref().map(Layout::partitioning)
    }

    /// All parts, in order.
    pub fn all(&self) -> &[DatabaseName] {
        let plain = std::slice::from_ref(&self.name);
        self.layout.as_ref().map_or(plain, Layout::names)
    }

    /// The part that stands for the database's id and settings.
    pub fn first(&self) -> &DatabaseName {
        self.layout.as_ref().map_or(&self.name, Layout::first)
    }

    /// The only part, for an operation that a partitioned database refuses.
    pub fn only(&self) -> Result<&DatabaseName, PartitionError> {
        let refuse = |partitioning| Err(PartitionError::NeedsPartition(partitioning));
        self.partitioning().map_or(Ok(&self.name), refuse)
    }

    /// The part that has a key.
    pub fn of_key(&self, key: &Key) -> &DatabaseName {
        self.layout.as_ref().map_or(&self.name, |it| it.of_key(key))
    }

    /// The part for an atomic operation. The keys must belong to one entity.
    pub fn of_keys<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Key>,
    ) -> Result<&DatabaseName, PartitionError> {
        route(&self.name, self.layout.as_ref(), keys)
    }

    pub(crate) fn of_batch(&self, batch: &Batch) -> Result<&DatabaseName, PartitionError> {
        self.of_keys(batch.as_write().ops.iter().map(|op| &op.key))
    }

    /// The parts that can have the selected keys.
    pub(crate) fn of(&self, selection: &Selection) -> &[DatabaseName] {
        match selection {
            Selection::Key(key) => std::slice::from_ref(self.of_key(key)),
            Selection::Prefix(prefix) => self.of_prefix(prefix),
        }
    }

    pub(crate) fn of_prefix(&self, prefix: &Prefix) -> &[DatabaseName] {
        self.layout
            .as_ref()
            .map_or(self.all(), |it| it.of_prefix(prefix))
    }
}
