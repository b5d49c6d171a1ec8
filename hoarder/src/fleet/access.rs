//! Access records: small values, such as hashed API tokens, that every member keeps in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hoarder_proto::registry::Registry;
use tokio::sync::watch;

use super::{Fleet, FleetError};
use crate::driver::Command;
use crate::limits::DEFAULT_DEADLINE;

/// One member's view of the fleet's access records.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct AccessRecords {
    /// The records by name.
    pub records: Arc<BTreeMap<String, Bytes>>,
    /// False from a start with an empty registry until the first sync. Until then, the absence of records means nothing.
    pub loaded: bool,
}

impl AccessRecords {
    /// Returns whether anything changed.
    pub(crate) fn update(&mut self, registry: &Registry, loaded: bool) -> bool {
        let changed = (loaded && !self.loaded) || !Arc::ptr_eq(&self.records, registry.access());
        self.records = Arc::clone(registry.access());
        self.loaded |= loaded;
        changed
    }
}

impl Fleet {
    /// Follows the access records. The value is up to date when one of the calls below returns.
    #[must_use]
    pub fn access_records(&self) -> watch::Receiver<AccessRecords> {
        self.counters.access.subscribe()
    }

    /// Catches up with every confirmed change to the access records.
    ///
    /// # Errors
    /// [`crate::RegistryError::NotReady`] if too few members respond in time.
    pub async fn sync_access_records(&self, timeout: Duration) -> Result<(), FleetError> {
        self.sync_registry(timeout).await
    }

    /// Atomically writes one access record and removes others. Returns once a majority of the members has stored the change.
    /// A name is one key segment. A concurrent put survives a removal, so never write a revocable record twice.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn put_access_record(
        &self,
        name: String,
        value: Bytes,
        removed: Vec<String>,
    ) -> Result<(), FleetError> {
        self.ask(|reply| {
            Command::change(reply, move |fleet, token, now| {
                fleet.put_access_record(token, (name, value), &removed, now + DEFAULT_DEADLINE)
            })
        })
        .await??;
        Ok(())
    }
}
