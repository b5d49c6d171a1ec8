//! Access records: small values, such as hashed API tokens, that every member keeps in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use tokio::sync::watch;

use super::{AccessRecords, Fleet, FleetError};
use crate::driver::Command;
use crate::limits::DEFAULT_DEADLINE;

impl Fleet {
    /// A handle that calls `allows` before every attempt of a write, and ends the write if it returns false: with
    /// [`FleetError::NotReady`], unless an earlier attempt may have committed.
    ///
    /// The member's own task makes the call, so [`Self::access_records`] cannot change between the check and the attempt.
    /// `allows` must not block.
    #[must_use]
    pub fn guarded(&self, allows: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let mut fleet = self.clone();
        fleet.guard.allows = Some(Arc::new(allows));
        fleet
    }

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
