//! What operations need to know about partitions beyond routing, which `hoarder` does.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::internal::partition::{Layout, Layouts, is_partition, route};
use futures::future::join_all;
use hoarder::PartitionError;
use hoarder::internal::layouts_of;
use kvdb::internal::{Partitions, op_of, write_of};
use kvdb::{Batch, Database, DatabaseName, Key, Prefix};
use kvdb_client::ReadOptions;
use kvdb_client::api;

use super::budget::Resource;
use super::errors::in_database;
use super::grant::Target;
use super::receipt::{Form, Receipt};
use super::write::Write;
use super::{Caller, Service, strings};
use crate::config::Scope;
use crate::problem::{Code, Outcome, Problem};

/// The title of the problem for [`PartitionError::CrossEntity`].
pub(crate) const CROSS_ENTITY: &str = "The keys belong to several entities";

impl From<PartitionError> for Problem {
    fn from(error: PartitionError) -> Self {
        let code = match error {
            PartitionError::NameTooLong | PartitionError::NeedsDatabase => Code::BadDatabaseName,
            PartitionError::Differs | PartitionError::Conflict => Code::DatabaseExists,
            _ => Code::BadRequest,
        };
        let mut problem = Self::new(code, error.to_string());
        if matches!(error, PartitionError::CrossEntity(_)) {
            problem.title = CROSS_ENTITY.into();
        }
        problem
    }
}

impl Service {
    /// A name's layout as far as this node knows.
    pub(super) fn layout(&self, name: &DatabaseName) -> Result<Option<Layout>, PartitionError> {
        match self.member() {
            Some(member) => layouts_of(&member.fleet).get(name),
            None => self.copies.layout(name),
        }
    }

    pub(super) fn layouts(&self) -> Arc<Layouts> {
        self.member().map_or_else(
            || Partitions(&self.node).layouts().into(),
            |it| layouts_of(&it.fleet),
        )
    }

    /// As [`Self::layout`], but a member syncs the registry if it does not know the name.
    async fn synced_layout(&self, name: &DatabaseName) -> Result<Option<Layout>, Problem> {
        if let Some(member) = self.member() {
            member
                .fleet
                .partitioning(name)
                .await
                .map_err(|it| in_database(name, it))?;
        }
        Ok(self.layout(name)?)
    }

    /// A database's partitions, or else the database itself.
    pub(super) async fn parts(&self, name: &DatabaseName) -> Result<Vec<DatabaseName>, Problem> {
        Ok(self
            .synced_layout(name)
            .await?
            .map_or_else(|| vec![name.clone()], |it| it.names().to_vec()))
    }

    /// This node's replicas of all [parts](Self::parts).
    pub(super) async fn replicas(&self, name: &DatabaseName) -> Result<Vec<Database>, Problem> {
        let mut replicas = Vec::new();
        for part in self.parts(name).await? {
            let replica = self.replica(&part).await;
            // No member may have them all.
            if replica
                .as_ref()
                .is_err_and(|it| it.code == Code::NotHeldHere)
            {
                self.require_plain(name)?;
            }
            replicas.push(replica?);
        }
        Ok(replicas)
    }

    /// The number of streams that a read of this prefix opens.
    pub(super) fn width(&self, name: &DatabaseName, prefix: &Prefix) -> usize {
        self.layout(name)
            .ok()
            .flatten()
            .map_or(1, |it| it.of_prefix(prefix).len())
    }

    pub(super) fn listing_slots(&self, name: &DatabaseName, prefix: &Prefix) -> usize {
        self.width(name, prefix)
            .div_ceil(kvdb::internal::PARTITION_STREAMS_FACTOR)
    }

    /// The database or partition for an atomic operation on these keys.
    pub(crate) fn route<'a>(
        &self,
        name: &DatabaseName,
        keys: impl IntoIterator<Item = &'a Key>,
    ) -> Result<DatabaseName, Problem> {
        Ok(route(name, self.layout(name)?.as_ref(), keys)?.clone())
    }

    pub(super) fn require_plain(&self, name: &DatabaseName) -> Result<(), Problem> {
        self.layout(name)?.map_or(Ok(()), |it| {
            Err(PartitionError::NeedsPartition(it.partitioning()).into())
        })
    }
}

pub(super) fn require_whole(name: &DatabaseName) -> Result<(), PartitionError> {
    if is_partition(name) {
        return Err(PartitionError::NeedsDatabase);
    }
    Ok(())
}

impl Write<'_> {
    /// Writes one batch to each partition. Each records the request id, so a retry completes the others.
    pub(crate) async fn split(&self, batch: Batch) -> Result<Receipt, Problem> {
        self.caller.after_first_sync(self.deadline).await?;
        let ops = &write_of(&batch).ops;
        let service = self
            .caller
            .authorize_in(Scope::Write, &self.database, Target::Ops(ops))?;
        let Some(layout) = service
            .synced_layout(&self.database)
            .await?
            .filter(|_| !ops.is_empty())
        else {
            return self.batch(batch).await.map_err(|it| *it.problem);
        };
        if ops
            .iter()
            .any(|op| op.condition.is_some() || op.if_expiry.is_some())
        {
            return Err(Problem::bad_request(
                "a split batch cannot have conditions; send one batch for each entity",
            ));
        }
        let request = self
            .request
            .or_else(|| service.member().map(|_| hoarder::new_request()));
        let names: Vec<_> = ops.iter().map(|op| layout.of_key(&op.key)).collect();
        let mut batches = BTreeMap::<DatabaseName, Batch>::new();
        for (op, name) in ops.iter().zip(&names) {
            let part = batches.entry((*name).clone()).or_default();
            *part = std::mem::take(part).op(op_of(op.clone()));
        }
        // One part may fail, so its deletes must not pay for the puts of another.
        for part in batches.values() {
            self.admit(part).await?;
        }
        let results = join_all(batches.into_iter().map(|(database, batch)| async move {
            let write = Write {
                database,
                request,
                ..*self
            };
            let response = write
                .submit(service, write.in_fleet_time(batch), false)
                .await;
            Ok::<_, Problem>((write.database, response.map_err(|it| *it.problem)?))
        }))
        .await;
        let is_unwritten = results.iter().all(|it| {
            it.as_ref()
                .is_err_and(|it| it.outcome == Outcome::NotWritten)
        });
        let mut all = Receipt {
            dot: None,
            ops: Vec::new(),
            form: Form::Batch,
            fleet: None,
            durability: None,
        };
        let mut outcomes = BTreeMap::new();
        for result in results {
            let (name, response) = result.map_err(|mut problem| {
                if is_unwritten {
                    return problem;
                }
                problem.detail = format!(
                    "other partitions may have been written; in one: {}",
                    problem.detail
                );
                problem.maybe_written()
            })?;
            all.durability = response.durability;
            all.fleet = all
                .fleet
                .into_iter()
                .chain(response.fleet)
                .reduce(|mut both, other| {
                    both.confirmed &= other.confirmed;
                    both.stale |= other.stale;
                    both.took = both.took.max(other.took);
                    both.holders.retain(|it| other.holders.contains(it));
                    both
                });
            outcomes.insert(name, response.ops.into_iter());
        }
        all.ops = names
            .iter()
            .filter_map(|it| outcomes.get_mut(*it)?.next())
            .collect();
        Ok(all)
    }
}

pub(crate) async fn describe(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::Partitions, Problem> {
    let service = caller.authorize_in(Scope::Read, name, Target::Database)?;
    let (names, mut document) = (service.parts(name).await?, api::Partitions::default());
    document.partition_depth = service.layout(name)?.map(|it| it.partitioning().depth());
    let _slots = caller.slots(Resource::Waits, names.len()).await?;
    let mut local = Vec::new();
    if service.member().is_none() {
        service.reader(name, &ReadOptions::default()).await?;
        if !caller.is_limited() {
            local = service.with_node(|node| node.databases()).await?;
        }
    }
    let describe = async |name: DatabaseName| {
        let mut part = api::Partition::default();
        part.name = name.to_string();
        part.locations = match service.member() {
            Some(member) => strings(
                member
                    .fleet
                    .placement(&name)
                    .await
                    .into_iter()
                    .flat_map(|it| it.ready),
            ),
            None => strings(
                local
                    .iter()
                    .filter(|it| it.name == name)
                    .map(|it| it.directory.display()),
            ),
        };
        let options = ReadOptions {
            stale: true,
            ..ReadOptions::default()
        };
        let stats = async {
            Ok::<_, Problem>(
                service
                    .reader(&name, &options)
                    .await?
                    .stats()
                    .await?
                    .value
                    .stats,
            )
        };
        match stats.await {
            Ok(stats) => (part.keys, part.disk_bytes) = (Some(stats.keys), Some(stats.disk_bytes)),
            Err(problem) => part.unavailable = Some(problem.0.detail),
        }
        part
    };
    document.partitions = join_all(names.into_iter().map(describe)).await;
    document.skew = skew(&document.partitions);
    Ok(document)
}

#[expect(clippy::cast_precision_loss, reason = "the ratio is rounded")]
fn skew(parts: &[api::Partition]) -> Option<f64> {
    let keys = || parts.iter().map(|it| it.keys);
    let percent =
        (keys().max()?? * 100 * parts.len() as u64).checked_div(keys().sum::<Option<u64>>()?)?;
    Some(percent as f64 / 100.0)
}
