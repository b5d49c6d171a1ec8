//! Small records that are backed up with a node but never replicated, so no peer can read or change them.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvdb_proto::error::ReadError;

use super::node::Node;
use crate::store::{RocksStore, StoreError};

impl Node {
    /// This node's unreplicated records. If its first data directory is unavailable, only those from
    /// [`Self::set_local_flag`] remain. May block on disk I/O.
    ///
    /// # Errors
    /// No store is readable.
    pub fn local_records(&self) -> Result<BTreeMap<String, Bytes>, ReadError> {
        let mut records = Err(ReadError::Closed);
        for shard in self.inner().shards.all() {
            records = records.or_else(|_| shard.read(RocksStore::local_records));
        }
        records
    }

    /// Atomically writes one unreplicated record and removes others. Blocks until the change is on disk.
    ///
    /// # Errors
    /// The first data directory is unavailable, or the write failed and may exist.
    pub fn put_local_record(
        &self,
        name: &str,
        value: &[u8],
        removed: &[String],
    ) -> Result<(), ReadError> {
        self.home()?
            .read(|store| store.put_local_record(name, value, removed))
    }

    /// Writes an empty record to every available data directory, so that it outlives any one of them. Blocks until it is on disk.
    ///
    /// # Errors
    /// A write failed. The other directories still have the record.
    pub fn set_local_flag(&self, name: &str) -> Result<(), ReadError> {
        let mut outcome = Ok(());
        for shard in self.inner().shards.all() {
            outcome = outcome.and(shard.read(|store| store.put_local_record(name, &[], &[])));
        }
        outcome
    }

    pub(super) fn home(&self) -> Result<&crate::shards::Shard, ReadError> {
        let shards = &self.inner().shards;
        let home = shards
            .all()
            .iter()
            .find(|shard| shard.directory == shards.home());
        home.map(AsRef::as_ref).ok_or_else(|| ReadError::Store {
            cause: format!("{} is unavailable", shards.home().display()),
        })
    }
}

impl RocksStore {
    /// Whether the store of a stopped node has a flag that was set with [`Node::set_local_flag`].
    ///
    /// # Errors
    /// The store is unreadable.
    #[doc(hidden, alias = "internal")]
    pub fn has_local_flag(&self, name: &str) -> Result<bool, StoreError> {
        Ok(self.local_records()?.contains_key(name))
    }
}
