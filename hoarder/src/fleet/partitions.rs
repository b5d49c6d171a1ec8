//! Creates partitioned databases, and resolves names to their partitions.
//!
//! The registry has only the partitions, and no database under the partitioned name itself. A call that does not resolve the name
//! therefore finds no database.

use std::sync::Arc;

use crdt::internal::partition::Layout;
use crdt::{DatabaseName, PartitionError, Partitioning};
use futures::FutureExt as _;

use super::{DatabaseSettings, Fleet, FleetError, RegistryError};
use crate::driver::Command;
use crate::limits::{ANSWER_GRACE, DEFAULT_DEADLINE, RETRY_DELAY};
use crate::parts::Parts;

const MAX_ATTEMPTS: u32 = 5;

impl Fleet {
    /// Creates all partitions of a database atomically. Each has the given settings, or grows as with [`Fleet::create_default`].
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn create_partitioned(
        &self,
        name: &DatabaseName,
        partitioning: Partitioning,
        settings: Option<DatabaseSettings>,
    ) -> Result<(), FleetError> {
        for attempt in 1..=MAX_ATTEMPTS {
            if self.try_create(name, partitioning, settings).await? {
                return Ok(());
            }
            tokio::time::sleep((RETRY_DELAY * (1 << attempt)).mul_f64(rand::random())).await;
        }
        Err(RegistryError::NotReady.into())
    }

    /// Returns `false` if this creation conflicted with a concurrent one and was withdrawn. The other may have been withdrawn too.
    async fn try_create(
        &self,
        name: &DatabaseName,
        partitioning: Partitioning,
        settings: Option<DatabaseSettings>,
    ) -> Result<bool, FleetError> {
        let layout = Layout::new(name, partitioning)?;
        let wanted = name.clone();
        self.sync_registry(DEFAULT_DEADLINE).await?;
        let command = |reply| {
            Command::change(reply, move |fleet, token, now| {
                fleet.create_partitioned(
                    token,
                    &wanted,
                    Some(partitioning),
                    settings,
                    now + DEFAULT_DEADLINE,
                )
            })
        };
        self.ask(command).await??;
        // Of two concurrent creations, at least one now sees the other.
        self.sync_registry(DEFAULT_DEADLINE)
            .await
            .map_err(|_| RegistryError::Unknown)?;
        if self.latest_parts(name).await == Err(PartitionError::Conflict) {
            return match self.drop_database(layout.first()).await {
                // The other creation was withdrawn first, so this one stands.
                Err(FleetError::Registry(RegistryError::Partition(
                    PartitionError::NeedsDatabase,
                ))) if self.parts(name).is_ok_and(|it| it.layout == Some(layout)) => Ok(true),
                dropped => dropped.map(|()| false),
            };
        }
        Ok(true)
    }

    /// How a database is partitioned; `None` for a plain one.
    ///
    /// # Errors
    /// As [`Fleet::placement`] for a plain database.
    pub async fn partitioning(
        &self,
        name: &DatabaseName,
    ) -> Result<Option<Partitioning>, FleetError> {
        Ok(self.existing_parts(name).await?.partitioning())
    }

    /// The parts of a name as far as this member knows. An unknown name is treated as a plain database.
    pub(crate) fn parts(&self, name: &DatabaseName) -> Result<Parts, PartitionError> {
        let layout = self.counters.layouts.read().get(name)?;
        let name = name.clone();
        Ok(Parts { name, layout })
    }

    /// As [`Self::parts`], but syncs the registry if it does not know the name.
    pub(crate) async fn existing_parts(&self, name: &DatabaseName) -> Result<Parts, FleetError> {
        self.routed(name, FleetError::is_missing, |parts| async move {
            if parts.layout.is_none() {
                self.ask_synced(|reply| Command::Placement(name.clone(), reply))
                    .await?;
            }
            Ok(parts)
        })
        .await
    }

    /// As `parts`, but first refreshes the cached layouts, so the result includes every registry change that the driver has responded to.
    pub(crate) async fn latest_parts(&self, name: &DatabaseName) -> Result<Parts, PartitionError> {
        let shared = Arc::clone(&self.counters);
        let publish = self.look(move |controller, _| {
            shared
                .layouts
                .write()
                .clone_from(controller.registry().layouts());
        });
        drop(tokio::time::timeout(ANSWER_GRACE, publish).boxed().await);
        self.parts(name)
    }

    /// Runs a call on a name's parts. A call that finds no database has synced the registry, and has had no effect, so it is
    /// repeated if the parts were outdated.
    pub(crate) async fn routed<T, E: From<PartitionError>, F: Future<Output = Result<T, E>>>(
        &self,
        name: &DatabaseName,
        is_missing: fn(&E) -> bool,
        call: impl Fn(Parts) -> F,
    ) -> Result<T, E> {
        loop {
            let parts = self.parts(name)?;
            let error = match call(parts.clone()).await {
                Err(error) if is_missing(&error) => error,
                result => return result,
            };
            if self.latest_parts(name).await? == parts {
                return Err(error);
            }
        }
    }

    /// For an operation on one copy: refuses a partitioned name instead of reporting it as missing.
    pub(crate) async fn on_one<T>(
        &self,
        name: &DatabaseName,
        call: impl Future<Output = Result<T, FleetError>>,
    ) -> Result<T, FleetError> {
        self.parts(name)?.only()?;
        let result = call.await;
        if result.as_ref().is_err_and(FleetError::is_missing) {
            self.latest_parts(name).await?.only()?;
        }
        result
    }
}
