//! Creates partitioned databases, and resolves names to their partitions.
//!
//! No database has a partitioned name itself, so a call that skips this step finds nothing to act on.

use std::sync::Arc;

use crdt::internal::partition::{Layout, Layouts};
use crdt::{DatabaseName, PartitionError, Partitioning};
use futures::FutureExt as _;
use hoarder_proto::internal::{create_partitioned, layouts};

use super::{DatabaseSettings, Fleet, FleetError, RegistryError};
use crate::driver::Command;
use crate::limits::{ANSWER_GRACE, DEFAULT_DEADLINE, RETRY_DELAY};

const MAX_ATTEMPTS: u32 = 5;

/// The layouts that this member knows.
pub fn layouts_of(fleet: &Fleet) -> Arc<Layouts> {
    Arc::clone(&fleet.counters.layouts.read())
}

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

    /// Returns `false` if it has yielded to a concurrent creation, which may have yielded too.
    async fn try_create(
        &self,
        name: &DatabaseName,
        partitioning: Partitioning,
        settings: Option<DatabaseSettings>,
    ) -> Result<bool, FleetError> {
        let (layout, wanted) = (Layout::new(name, partitioning)?, name.clone());
        self.sync_registry(DEFAULT_DEADLINE).await?;
        let command = |reply| {
            Command::change(reply, move |fleet, token, now| {
                create_partitioned(
                    fleet,
                    token,
                    (&wanted, partitioning),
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
        if self.latest_layout(name).await == Err(PartitionError::Conflict) {
            return match self.drop_database(layout.first()).await {
                // The other creation has yielded first.
                Err(FleetError::Registry(RegistryError::Partition(
                    PartitionError::NeedsDatabase,
                ))) if self.layout(name) == Ok(Some(layout)) => Ok(true),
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
        match self.placement(name).await {
            Err(FleetError::Registry(RegistryError::Partition(
                PartitionError::NeedsPartition(it),
            ))) => Ok(Some(it)),
            placement => placement.map(|_| None),
        }
    }

    pub(crate) fn layout(&self, name: &DatabaseName) -> Result<Option<Layout>, PartitionError> {
        self.counters.layouts.read().get(name)
    }

    /// Includes every change that the driver has responded to.
    pub(crate) async fn latest_layout(
        &self,
        name: &DatabaseName,
    ) -> Result<Option<Layout>, PartitionError> {
        let shared = Arc::clone(&self.counters);
        let publish =
            self.look(move |it, _| shared.layouts.write().clone_from(layouts(it.registry())));
        drop(tokio::time::timeout(ANSWER_GRACE, publish).boxed().await);
        self.layout(name)
    }

    /// Runs a call with a name's layout. A call that finds no database has synced the registry, and has had no effect, so it is
    /// repeated if the layout was outdated.
    pub(crate) async fn routed<T, E: From<PartitionError>, F: Future<Output = Result<T, E>>>(
        &self,
        name: &DatabaseName,
        is_missing: fn(&E) -> bool,
        call: impl Fn(Option<Layout>) -> F,
    ) -> Result<T, E> {
        loop {
            let layout = self.layout(name)?;
            let error = match call(layout.clone()).await {
                Err(error) if is_missing(&error) => error,
                result => return result,
            };
            if self.latest_layout(name).await? == layout {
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
        let refuse = |layout: Option<Layout>| {
            layout.map_or(Ok(()), |it| {
                Err(PartitionError::NeedsPartition(it.partitioning()))
            })
        };
        refuse(self.layout(name)?)?;
        let result = call.await;
        if result.as_ref().is_err_and(FleetError::is_missing) {
            refuse(self.latest_layout(name).await?)?;
        }
        result
    }
}
