//! The values that this node has lost. See `docs/design/trash.md`.

use std::sync::Arc;
use std::time::Duration;

use crdt::Key;
use kvdb_proto::ReadError;
use kvdb_proto::error::read_error;
use kvdb_proto::internal::trash::{TrashedValue, UndoChoice};
use kvdb_proto::purge::Selection;

use super::database::Database;
use super::node::Node;
use crate::batch::{Batch, new_request};
use crate::maintenance::blocking;
use crate::store::trash::{
    TrashPosition, TrashTooSmall, TrashUsage, UndoId, UndoPlan, UndoProtection, UndoValues,
};
use crate::store::{RocksStore, StoreError};
use crate::{CompactError, CompactOptions};

impl Node {
    /// Whether this node keeps the values that it loses.
    #[doc(hidden, alias = "internal")]
    pub fn has_trash(&self) -> bool {
        let shards = self.inner().shards.all();
        let is_on = |store: &RocksStore| Ok(store.has_trash());
        shards
            .iter()
            .any(|shard| shard.read(is_on).unwrap_or(false))
    }

    /// Gives a batch that the node makes for a caller a request id, if there is a trash. The trash needs that id to tell the batch from
    /// concurrent writes.
    #[doc(hidden, alias = "internal")]
    pub fn as_one_change(&self, batch: Batch) -> Batch {
        if !self.has_trash() {
            return batch;
        }
        batch.request(new_request())
    }

    /// Turns the trash on, or turns it off and erases it. The choice lasts across restarts.
    ///
    /// # Errors
    /// A store cannot be written.
    #[doc(hidden, alias = "internal")]
    pub async fn set_trash(&self, is_on: bool) -> Result<(), ReadError> {
        let shards = Arc::clone(&self.inner().shards);
        blocking(move || {
            let mut all = shards.all().iter();
            all.try_for_each(|shard| shard.read(|store| store.set_trash(is_on)))
        })
        .await
    }

    /// The size of the trash on all disks; `None` without a trash. Reads a few records for each database, and so blocks.
    ///
    /// # Errors
    /// A store cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn trash_usage(&self) -> Result<Option<TrashUsage>, ReadError> {
        if !self.has_trash() {
            return Ok(None);
        }
        let mut all = TrashUsage {
            available_bytes: u64::MAX,
            ..TrashUsage::default()
        };
        for shard in self.inner().shards.all() {
            let usage = shard.read(RocksStore::trash_usage)?;
            all.entries += usage.entries;
            all.bytes += usage.bytes;
            all.limit_bytes = all.limit_bytes.saturating_add(usage.limit_bytes);
            all.available_bytes = all.available_bytes.min(usage.available_bytes);
            all.oldest = all.oldest.into_iter().chain(usage.oldest).min();
        }
        Ok(Some(all))
    }
}

impl Database {
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&RocksStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let database = self.clone();
        blocking(move || database.read(|store| work(store).map_err(|error| read_error(&error))))
            .await
    }

    /// Up to `limit` entries of the trash, by key and dot, and fewer if their values exceed 1 MiB. Only an empty page is the last. Without
    /// `loads_values`, the values of over 512 bytes are `None`.
    ///
    /// # Errors
    /// The database is closed, or its store cannot be read.
    #[doc(hidden, alias = "internal")]
    pub async fn list_trash(
        &self,
        selection: Selection,
        after: Option<TrashPosition>,
        limit: usize,
        loads_values: bool,
    ) -> Result<Vec<TrashedValue>, ReadError> {
        let id = self.id();
        self.with_store(move |store| {
            store.list_trash(&id, &selection, after.as_ref(), limit, loads_values)
        })
        .await
    }

    /// The values that an undo puts back: one for each of up to `limit` keys after `after`, under 2 MiB in all. Only an empty page is the
    /// last. A value is `None` only if the store no longer has its bytes.
    ///
    /// # Errors
    /// As [`Self::list_trash`].
    #[doc(hidden, alias = "internal")]
    pub async fn choose_from_trash(
        &self,
        selection: Selection,
        choice: UndoChoice,
        after: Option<Key>,
        limit: usize,
    ) -> Result<UndoValues, ReadError> {
        let id = self.id();
        self.with_store(move |store| {
            store.choose_from_trash(&id, &selection, choice, after.as_ref(), limit)
        })
        .await
    }

    /// Protects the values that an undo is about to restore from eviction.
    ///
    /// # Errors
    /// The database is closed.
    #[doc(hidden, alias = "internal")]
    pub fn protect_undo(&self, undo: UndoId, plan: UndoPlan) -> Result<UndoProtection, ReadError> {
        self.read(|store| Ok(store.protect(self.id(), undo, plan)))
    }

    /// The protection that an undo's previous page has left, unless it has ended.
    ///
    /// # Errors
    /// The database is closed.
    #[doc(hidden, alias = "internal")]
    pub fn resume_undo(&self, undo: &UndoId) -> Result<Option<UndoProtection>, ReadError> {
        self.read(|store| Ok(store.resume_protection(self.id(), undo)))
    }

    /// Checks that the trash of this database's disk can hold all values of the running undos.
    ///
    /// # Errors
    /// The database is closed, or its disk cannot be measured.
    #[doc(hidden, alias = "internal")]
    pub async fn check_undo_capacity(&self) -> Result<Result<(), TrashTooSmall>, ReadError> {
        self.with_store(|store| Ok(store.check_undo_capacity(store.trash_limit()?)))
            .await
    }

    /// Evicts as much from that trash as the values that those undos replace will take.
    ///
    /// # Errors
    /// The database is closed, or its store cannot be written.
    #[doc(hidden, alias = "internal")]
    pub async fn free_space_for_undos(&self) -> Result<(), ReadError> {
        self.with_store(|store| store.free_space_for_undos(store.trash_limit()?))
            .await
    }

    /// Durably removes this database's entries from this node's trash, and returns their number. A large trash is then compacted away,
    /// together with the history that no peer needs, which has the same values.
    ///
    /// # Errors
    /// The database is closed, or its store cannot be written.
    #[doc(hidden, alias = "internal")]
    pub async fn empty_trash(&self) -> Result<u64, ReadError> {
        let id = self.id();
        let empty = move |store: &RocksStore| {
            let is_large = store.has_large_trash(&id)?;
            Ok((is_large, store.empty_trash(&id)?))
        };
        let (is_large, erased) = self.with_store(empty).await?;
        if is_large {
            let options = CompactOptions {
                min_age: Some(Duration::ZERO),
                ..CompactOptions::default()
            };
            match self.compact(&options, drop).await {
                Ok(_) => {}
                Err(CompactError::Read(error)) => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot free the space of the emptied trash"),
            }
        }
        Ok(erased)
    }
}
