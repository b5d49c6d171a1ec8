//! Point-in-time checkpoints for backups.

use std::path::Path;

use kvdb_platform::paths::plain;
use rocksdb::checkpoint::Checkpoint;

use super::RocksStore;
use super::directory::{Stage, write_format};
use super::error::{StoreError, StoreOpenError};

impl RocksStore {
    /// Hard-links the store's current files into a new directory on the same file system. The checkpoint contains all earlier commits.
    /// Writes continue, and linked files occupy their space until the links are removed.
    ///
    /// # Errors
    /// The store cannot flush its memtables or create a link.
    pub(crate) fn checkpoint(&self, to: &Path) -> Result<(), StoreError> {
        Checkpoint::new(self.0.inner.rocks())?.create_checkpoint(plain(to))?;
        self.copy_corruption(to).map_err(StoreError::directory)
    }

    /// Marks a directory with the copied files of a checkpoint as a store of the given format. The store gets a new id when it is opened.
    pub(crate) fn mark_restored(path: &Path, format: u32) -> Result<(), StoreOpenError> {
        write_format(path, format, Stage::Restored)
    }
}
