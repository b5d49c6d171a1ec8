//! A shared reference to a store that can be closed or reopened while handles exist.

use std::sync::Arc;
use std::time::Duration;

use kvdb_proto::ReadError;
use parking_lot::{RwLock, RwLockWriteGuard};

use super::RocksStore;

/// How often is looked, a millisecond apart, whether nobody reads from a store that is to be opened again.
const READ_TRIES: u32 = 200;

/// The store while the node is open; empty afterwards, so that handles left over do not keep the directory.
#[derive(Debug, Clone)]
pub(crate) struct StoreSlot(Arc<RwLock<Option<RocksStore>>>);

impl StoreSlot {
    pub(crate) fn new(store: RocksStore) -> Self {
        Self(Arc::new(RwLock::new(Some(store))))
    }

    /// Reads from the store, which cannot be let go meanwhile.
    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&RocksStore) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let store = self.0.read();
        read(store.as_ref().ok_or(ReadError::Closed)?)
    }

    /// As [`Self::read`], but `None` instead of waiting while the store is reopened.
    pub(crate) fn try_read<T>(&self, read: impl FnOnce(&RocksStore) -> T) -> Option<T> {
        self.0.try_read()?.as_ref().map(read)
    }

    /// Puts another store in the place of this one, if it is `free`, which nobody reads meanwhile; `None` if it is not. If the
    /// other one cannot be opened, none is left. Unless it is to `wait`, whoever reads for long is not waited for: nobody else could
    /// begin to read meanwhile.
    pub(crate) fn renew<E>(
        &self,
        wait: bool,
        free: impl FnOnce(&RocksStore) -> bool,
        open: impl FnOnce() -> Result<RocksStore, E>,
    ) -> Option<Result<RocksStore, E>> {
        let mut slot = if wait { self.0.write() } else { self.alone()? };
        slot.as_ref().filter(|store| free(store))?;
        // The files are closed with the last clone, and opened again after that.
        drop(slot.take());
        Some(open().inspect(|store| *slot = Some(store.clone())))
    }

    /// The store, if there is a moment in which nobody reads.
    fn alone(&self) -> Option<RwLockWriteGuard<'_, Option<RocksStore>>> {
        for _ in 0..READ_TRIES {
            if let Some(slot) = self.0.try_write() {
                return Some(slot);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }

    /// Lets go of the store once nobody reads.
    pub(crate) fn release(&self) {
        if let Some(store) = self.0.read().as_ref() {
            store.shut_down();
        }
        drop(self.0.write().take());
    }
}
