//! The database handle that every front end calls. Only this layer chooses between local copies and the fleet.

mod barrier;
mod catalog;
mod files;
mod split;
pub(crate) mod trash;
pub(crate) mod undo;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::internal::partition::Layouts;
use crdt::{DatabaseId, DatabaseName, PartitionError, Partitioning, Prefix, WallTime};
use futures::future::{join_all, try_join_all};
use hoarder_proto::internal::files::FileError;
use hoarder_proto::internal::{Ordering, Outcome};
use kvdb::internal::Partitions;
use kvdb::{
    Batch, Database, DeleteError, DropError, HoldersError, OpenDatabaseError, PurgeReport,
    ReadError, Selection, WatchOptions, WriteError, WriteRefusal, Written,
};

use crate::fleet::writes::WriteFailure;
use crate::fleet::writes::join_group;
use crate::local::LocalCopies;
use crate::parts::Parts;
use crate::read::pattern::PatternWatch;
use crate::read::purge::merge_reports;
use crate::read::{DeleteFailure, Reader, StreamDemand};
use crate::{
    DatabaseSettings, DatabaseView, Durability, Fleet, FleetError, ReadOptions, RegistryError,
    Serving, WriteDone, WriteOptions,
};
pub(crate) use barrier::Barrier;
pub use catalog::{Location, Summary};
pub use split::Split;

/// The databases of a node in any mode. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Databases {
    pub(crate) copies: LocalCopies,
    pub(crate) fleet: Option<Fleet>,
    pub(crate) is_replica: bool,
    pub(crate) demand: StreamDemand,
    /// The default durability of writes outside a fleet.
    pub(crate) durability: Option<Durability>,
}

impl Databases {
    /// The handle of a name. The database need not exist.
    pub fn get<'a>(&'a self, name: &'a DatabaseName) -> Handle<'a> {
        let all = self;
        let fleet = self.fleet.as_ref().map(Cow::Borrowed);
        Handle { all, fleet, name }
    }

    /// The partitioned names that this node knows.
    pub(crate) fn layouts(&self) -> Arc<Layouts> {
        match &self.fleet {
            Some(fleet) => Arc::clone(&fleet.counters.layouts.read()),
            None => Partitions(&self.copies.node).layouts().into(),
        }
    }

    /// A watch of the databases whose names pass a test.
    pub fn watch(
        &self,
        matches: impl Fn(&DatabaseName) -> bool + Send + Sync + 'static,
        options: WatchOptions,
        deadline: Duration,
    ) -> PatternWatch {
        let Self {
            copies,
            fleet,
            demand,
            ..
        } = self.clone();
        let matches = Arc::new(matches);
        PatternWatch {
            fleet,
            copies,
            demand,
            matches,
            options,
            deadline,
        }
    }

    /// The default durability of a standalone peer or edge replica, if it has one.
    pub fn durability(&self) -> Option<Durability> {
        self.durability
    }

    /// Signals when a read finds no free listing or watch slot.
    pub fn demand(&self) -> &StreamDemand {
        &self.demand
    }
}

/// Why a call of a [`Handle`] failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has a lower layer's error")]
pub enum CallError {
    #[error(transparent)]
    Open(#[from] OpenDatabaseError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Delete(#[from] DeleteError),
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A fleet call failed. The string, if any, describes the state of the members that caused it.
    #[error("{}", .0.error)]
    Fleet(WriteFailure, Option<String>),
    #[error(transparent)]
    FleetDelete(#[from] DeleteFailure),
    #[error(transparent)]
    Drop(#[from] DropError),
    /// The node cannot wait for others, so nothing was written.
    #[error(transparent)]
    Holders(#[from] HoldersError),
    #[error(transparent)]
    NoTrash(#[from] trash::NoTrash),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "the undo of a prefix needs the time since which its keys were lost, or the change that removed them"
    )]
    UndoNeedsTime,
    #[error("an undo takes a time or a change, not both")]
    UndoHasTimeAndChange,
    #[error(
        "the trash needs {} MiB to keep the values that this undo replaces beside those that it restores, but its limit is {} MiB; \
         save the current values with `kvdb export`, and repeat the undo with `--force`, which discards them",
        .0.needed_bytes.div_ceil(1 << 20),
        .0.limit_bytes >> 20
    )]
    TrashTooSmall(kvdb::internal::trash::TrashTooSmall),
}

impl From<FleetError> for CallError {
    fn from(error: FleetError) -> Self {
        Self::Fleet(error.into(), None)
    }
}

impl From<PartitionError> for CallError {
    fn from(error: PartitionError) -> Self {
        Self::Open(error.into())
    }
}

impl CallError {
    fn may_be_written(&self) -> bool {
        match self {
            Self::Fleet(it, _) => matches!(it.outcome, Outcome::Unconfirmed | Outcome::Unknown),
            Self::Write(
                WriteError::Unknown { .. } | WriteError::Refused(WriteRefusal::Arriving { .. }),
            ) => true,
            _ => false,
        }
    }
}

/// A write that has succeeded.
#[derive(Debug)]
pub struct Committed {
    /// Its dot and outcomes.
    pub written: Written,
    /// The holders' confirmation, without the outcomes; `None` outside a fleet, unless the write has waited for a barrier.
    pub fleet: Option<WriteDone>,
}

/// The streams that a read opens: one for each part that it covers.
#[derive(Debug, Clone, Copy)]
pub struct Width {
    /// The total number of streams.
    pub parts: usize,
    /// The streams to other members, for parts of which this member has no copy.
    pub forwarded: usize,
}

/// One database, plain or partitioned, on a node of any mode.
#[derive(Debug)]
pub struct Handle<'a> {
    pub(crate) all: &'a Databases,
    pub(crate) fleet: Option<Cow<'a, Fleet>>,
    pub(crate) name: &'a DatabaseName,
}

#[expect(clippy::missing_errors_doc, reason = "the error types list the causes")]
impl Handle<'_> {
    /// Guards a fleet's writes, which can wait until their deadline. Each attempt is made only while `allows` returns true, and
    /// never in a database that was created after `began`.
    #[must_use]
    pub fn guarded<F>(mut self, allows: impl FnOnce() -> F, began: Option<Instant>) -> Self
    where
        F: Fn() -> bool + Send + Sync + 'static,
    {
        self.fleet = self
            .fleet
            .map(|fleet| Cow::Owned(fleet.guarded(allows()).continuing(began)));
        self
    }

    /// If the caller's credential is an access record, its writes need a registry lease whatever their durability.
    #[must_use]
    pub fn revocable(mut self, is_revocable: bool) -> Self {
        if let Some(fleet) = self.fleet.as_mut().filter(|_| is_revocable) {
            fleet.to_mut().guard.is_revocable = true;
        }
        self
    }

    /// The parts as far as this node knows. An unknown name is treated as a plain database.
    pub fn parts(&self) -> Result<Parts, PartitionError> {
        match &self.fleet {
            Some(fleet) => fleet.parts(self.name),
            None => self.all.copies.parts(self.name),
        }
    }

    /// As [`Self::parts`], but a member syncs the registry if it does not know the name.
    pub async fn synced_parts(&self) -> Result<Parts, CallError> {
        Ok(match &self.fleet {
            Some(fleet) => fleet.existing_parts(self.name).await?,
            None => self.parts()?,
        })
    }

    /// The number of streams that a read of the selection opens.
    pub fn width(&self, selection: &Selection) -> Width {
        let parts = self.parts();
        let local = Partitions(&self.all.copies.node);
        let names = parts.as_ref().map_or(&[][..], |it| it.of(selection));
        let remote = names
            .iter()
            .filter(|name| self.fleet.is_some() && !local.has_copy(name));
        Width {
            parts: names.len().max(1),
            forwarded: remote.count(),
        }
    }

    /// The number of streams that a watch of the selection opens. Its partitions share one forwarding slot.
    pub fn watch_width(&self, selection: &Selection) -> Width {
        let mut width = self.width(selection);
        width.forwarded = width.forwarded.min(1);
        width
    }

    /// Creates the database unless it exists, and returns whether it is new. The settings apply in a fleet.
    pub async fn create(
        &self,
        partitioning: Option<Partitioning>,
        settings: Option<DatabaseSettings>,
    ) -> Result<bool, CallError> {
        let Some(fleet) = &self.fleet else {
            return Ok(self.create_locally(partitioning).await?);
        };
        let created = match (partitioning, settings) {
            (Some(it), _) => fleet.create_partitioned(self.name, it, settings).await,
            (None, Some(settings)) => fleet.create(self.name, settings).await.map(drop),
            (None, None) => fleet.create_default(self.name).await.map(drop),
        };
        match created {
            Ok(()) => Ok(true),
            Err(FleetError::Registry(RegistryError::Exists)) => Ok(false),
            Err(error) => Err(self.diagnosed(fleet, error.into()).await),
        }
    }

    async fn create_locally(&self, rule: Option<Partitioning>) -> Result<bool, OpenDatabaseError> {
        let copies = &self.all.copies;
        let parts = self.parts()?;
        if let Some(rule) = rule {
            return Partitions(&copies.node).create(self.name, rule).await;
        }
        if parts.layout.is_none() {
            return match copies.node.existing_database(self.name).await {
                Err(OpenDatabaseError::NotFound(_)) => {
                    copies.node.database(self.name).await.map(|_| true)
                }
                opened => opened.map(|_| false),
            };
        }
        for part in parts.all() {
            // This starts its sync. Calls that need an unavailable partition report the error.
            drop(copies.open(part).await);
        }
        Ok(false)
    }

    /// The id of the first part and, in a fleet, its placement and settings.
    pub async fn identify(&self) -> Result<(DatabaseId, Option<DatabaseView>), CallError> {
        let parts = self.synced_parts().await?;
        let Some(fleet) = &self.fleet else {
            return Ok((self.all.copies.open(parts.first()).await?.id(), None));
        };
        let view = fleet.look(move |controller, _| controller.database_view(parts.first()));
        let view = view.await?.ok_or(FleetError::NoDatabase)?;
        Ok((view.database, Some(view)))
    }

    /// Drops all parts. Outside a fleet, no registry records the drop, so `record` runs first.
    pub async fn drop_database(&self, record: impl Future<Output = ()>) -> Result<(), CallError> {
        let Some(fleet) = &self.fleet else {
            record.await;
            return Ok(self.all.copies.node.drop_database(self.name).await?);
        };
        match fleet.drop_database(self.name).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.diagnosed(fleet, error.into()).await),
        }
    }

    /// Locates the copy of a plain database or a partition, for operations on one copy.
    pub async fn serving(&self) -> Result<Serving, CallError> {
        Ok(match &self.fleet {
            Some(fleet) => fleet.serving(self.name).await?,
            None => Serving::Here(self.all.copies.open(self.name).await?),
        })
    }

    /// The local copy of a plain database or a partition, unless it is dropped or being handed off.
    pub async fn served(&self) -> Result<Option<Database>, CallError> {
        if let Some(fleet) = &self.fleet {
            return Ok(fleet.served(self.name).await?);
        }
        match self.all.copies.open(self.name).await {
            Err(OpenDatabaseError::NotFound(_)) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    /// The copies that have the selected keys outside a fleet; none on a member.
    pub(crate) async fn local(&self, keys: &Selection) -> Result<Vec<Database>, CallError> {
        Ok(match &self.fleet {
            Some(_) => Vec::new(),
            None => self.all.copies.select(self.name, keys).await?,
        })
    }

    /// Returns the reader through which all reads of the database go.
    pub async fn reader(&self, options: ReadOptions) -> Result<Reader, CallError> {
        if let Some(fleet) = &self.fleet {
            return Ok(fleet.reader(self.name, options));
        }
        let reader = self
            .all
            .copies
            .reader(self.name, self.all.demand.clone())
            .await?;
        Ok(match options.at {
            Some(dot) => reader.at(dot, options.deadline),
            None => reader,
        })
    }

    /// Writes a batch atomically. `ordering` applies in a fleet.
    pub async fn write(
        &self,
        batch: Batch,
        options: WriteOptions,
        ordering: Ordering,
    ) -> Result<Committed, CallError> {
        if let Some(fleet) = &self.fleet {
            let result = fleet.write(self.name, batch, options, ordering).await;
            return self.confirmed(fleet, result).await;
        }
        self.write_locally(batch, options).await
    }

    /// Runs independent writes together, so that they share group commits.
    pub async fn write_each(
        &self,
        batches: Vec<Batch>,
        options: WriteOptions,
    ) -> Vec<Result<Committed, CallError>> {
        let Some(fleet) = &self.fleet else {
            let writes = batches
                .into_iter()
                .map(|it| self.write(it, options, Ordering::Default));
            // Tokio's cooperative scheduling would otherwise make the task yield while it submits a large request.
            return tokio::task::unconstrained(join_all(writes)).await;
        };
        let results = fleet.write_each(self.name, &batches, options).await;
        // Diagnose the failures concurrently, because each diagnosis may wait for a stalled member.
        join_group(results.into_iter().map(|it| self.confirmed(fleet, it))).await
    }

    async fn confirmed(
        &self,
        fleet: &Fleet,
        result: Result<WriteDone, WriteFailure>,
    ) -> Result<Committed, CallError> {
        match result {
            Ok(mut done) => {
                let dot = done.dot;
                let ops = std::mem::take(&mut done.ops);
                let written = Written { dot, ops };
                let fleet = Some(done);
                Ok(Committed { written, fleet })
            }
            Err(failure) => Err(self.diagnosed(fleet, failure).await),
        }
    }

    async fn diagnosed(&self, fleet: &Fleet, failure: WriteFailure) -> CallError {
        let cause = Box::pin(fleet.cause_of(self.name, &failure.error)).await;
        CallError::Fleet(failure, cause)
    }

    /// The time from which a write's time to live counts; `None` if the node does not learn it within `wait`.
    pub async fn write_time(&self, wait: Duration) -> Option<WallTime> {
        let clock = self.all.copies.node.clock();
        match (clock.trusted(), &self.fleet) {
            (Some(time), _) => Some(time),
            (None, Some(fleet)) => Box::pin(fleet.write_time(self.name, 2 * wait)).await,
            (None, None) => clock.wait(wait).await,
        }
    }

    /// As [`Fleet::delete_prefix`].
    pub async fn delete_prefix(
        &self,
        prefix: &Prefix,
        options: WriteOptions,
    ) -> Result<u64, CallError> {
        if let Some(fleet) = &self.fleet {
            return Ok(fleet.delete_prefix(self.name, prefix, options).await?);
        }
        self.delete_prefix_locally(prefix, options).await
    }

    /// As [`Fleet::purge`].
    pub async fn purge(
        &self,
        selection: Selection,
        options: WriteOptions,
        wait: Duration,
    ) -> Result<PurgeReport, CallError> {
        if let Some(fleet) = &self.fleet {
            return Ok(fleet.purge(self.name, selection, options, wait).await?);
        }
        // A purge also erases all that was deleted earlier, in any partition.
        let copies = self.local(&Prefix::root().into()).await?;
        let reports = try_join_all(
            copies
                .iter()
                .map(|copy| copy.purge(selection.clone(), wait)),
        );
        Ok(merge_reports(reports.await?))
    }

    /// As [`Fleet::purge_status`].
    pub async fn purge_status(&self, wait: Duration) -> Result<PurgeReport, CallError> {
        if let Some(fleet) = &self.fleet {
            let report = fleet.purge_status(self.name, wait).await;
            return Ok(report.map_err(DeleteFailure::NotStarted)?);
        }
        let copies = self.local(&Prefix::root().into()).await?;
        let reports = try_join_all(copies.iter().map(|it| it.purge_status(&[], wait)));
        Ok(merge_reports(reports.await?))
    }
}
