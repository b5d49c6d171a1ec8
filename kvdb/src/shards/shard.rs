//! One data directory, either open with its store and engine, or lost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::format::shard_index::Place;
use parking_lot::Mutex;

use super::markers::{CHECKPOINT, remove_checkpoint};
use crate::engine::EngineHandle;
use crate::engine::shared::Shared;
use crate::store::{DatabaseRecord, RocksStore, StoreError, StoreId, StoreSlot};

/// One data directory with its store and engine.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) directory: PathBuf,
    pub(crate) id: StoreId,
    pub(crate) store: StoreSlot,
    /// The read error, if any, from the latest database listing or usage check.
    pub(super) failing: Mutex<Option<String>>,
    /// The corruption, if the store was opened despite lost writes.
    pub(super) lost_writes: Option<String>,
    /// The databases that failed to open because their stored state is unreadable, each with the cause.
    pub(super) damaged: Mutex<BTreeMap<DatabaseId, String>>,
    /// Held while a backup uses the checkpoint in the directory.
    pub(crate) checkpoint: Mutex<()>,
    pub(crate) engine: EngineHandle<RocksStore>,
}

/// A data directory that could not be opened.
#[derive(Debug, Clone)]
pub(crate) struct Lost {
    pub(super) directory: PathBuf,
    pub(super) id: StoreId,
    pub(super) cause: String,
    /// The databases that the index lists for this directory.
    pub(super) places: BTreeMap<DatabaseName, Place>,
}

impl Shard {
    /// Whether a checkpoint has hard links to the store's files. It removes one that an earlier backup could not.
    pub(crate) fn has_checkpoint(&self) -> bool {
        let Some(_unused) = self.checkpoint.try_lock() else {
            return true;
        };
        remove_checkpoint(&self.directory.join(CHECKPOINT)).is_err()
    }

    pub(super) fn new(
        directory: PathBuf,
        store: RocksStore,
        engine: EngineHandle<RocksStore>,
    ) -> Arc<Self> {
        engine
            .gauge()
            .watch(store.path().to_owned(), store.reserve());
        Arc::new(Self {
            directory,
            id: store.id(),
            lost_writes: store.accepted_loss().map(str::to_owned),
            store: StoreSlot::new(store),
            failing: Mutex::default(),
            damaged: Mutex::default(),
            checkpoint: Mutex::default(),
            engine,
        })
    }

    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&RocksStore) -> Result<T, StoreError>,
    ) -> Result<T, ReadError> {
        self.store
            .read(|store| read(store).map_err(|error| read_error(&error)))
    }

    /// Opens a database of this store. If its state is unreadable, records the cause for database listings.
    pub(crate) async fn open(&self, database: DatabaseId) -> Result<Arc<Shared>, WriteError> {
        let opened = self.engine.open(database).await;
        let mut damaged = self.damaged.lock();
        match &opened {
            Err(WriteError::Read { cause }) => drop(damaged.insert(database, cause.clone())),
            _ => drop(damaged.remove(&database)),
        }
        opened
    }

    /// The cause, if the last attempt to open the database found its stored state unreadable.
    pub(crate) fn damage(&self, database: &DatabaseId) -> Option<String> {
        self.damaged.lock().get(database).cloned()
    }

    /// The databases in which corruption was found, each with the cause. Never waits for a disk.
    pub(crate) fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        self.store.try_read(RocksStore::corrupt).unwrap_or_default()
    }

    /// The cause that names a corrupt table, if the store has one. Never waits for a disk.
    pub(super) fn corrupt_table(&self) -> Option<String> {
        self.store.try_read(RocksStore::corrupt_table).flatten()
    }

    /// Replaces an unreadable database with an empty one.
    pub(crate) fn begin_anew(&self, record: &DatabaseRecord) -> Result<(), ReadError> {
        self.read(|store| store.begin_anew(record))?;
        self.damaged.lock().remove(&record.id);
        Ok(())
    }

    /// Records the directory's latest read error, or clears it with `None`.
    pub(super) fn note_failure(&self, cause: Option<String>) {
        *self.failing.lock() = cause;
    }
}
