//! A shared reference to a store that can be closed or reopened while handles exist.

use std::sync::Arc;
use std::time::Duration;

use kvdb_proto::ReadError;
use parking_lot::{RwLock, RwLockWriteGuard};

use super::RocksStore;

/// How many times, a millisecond apart, reopening tries to find the store without readers.
const READ_TRIES: u32 = 200;

/// Holds the store while the node is open. It is emptied at close, so that remaining handles do not keep the directory locked.
#[derive(Debug, Clone)]
pub(crate) struct StoreSlot(Arc<RwLock<Option<RocksStore>>>);

impl StoreSlot {
    pub(crate) fn new(store: RocksStore) -> Self {
        Self(Arc::new(RwLock::new(Some(store))))
    }

    /// Reads from the store, which cannot be closed or reopened meanwhile.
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

    /// Closes the store and replaces it with the result of `open`, if `free` returns true; otherwise returns `None`. If `open` fails, the
    /// slot stays empty. Without `wait`, also returns `None` instead of queuing behind a long read, which would block all new readers.
    pub(crate) fn renew<E>(
        &self,
        wait: bool,
        free: impl FnOnce(&RocksStore) -> bool,
        open: impl FnOnce() -> Result<RocksStore, E>,
    ) -> Option<Result<RocksStore, E>> {
        let mut slot = if wait { self.0.write() } else { self.alone()? };
        slot.as_ref().filter(|store| free(store))?;
        // Drop the last clone to close the files before they are opened again.
        drop(slot.take());
        Some(open().inspect(|store| *slot = Some(store.clone())))
    }

    /// Polls briefly for the write lock without queuing for it, so that new readers are not blocked.
    fn alone(&self) -> Option<RwLockWriteGuard<'_, Option<RocksStore>>> {
        for _ in 0..READ_TRIES {
            if let Some(slot) = self.0.try_write() {
                return Some(slot);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }

    /// Shuts the store down, and drops it once the running reads have finished.
    pub(crate) fn release(&self) {
        if let Some(store) = self.0.read().as_ref() {
            store.shut_down();
        }
        drop(self.0.write().take());
    }
}
