//! Prefix deletion and purge through any member.
//!
//! A holder lists the keys after a quorum check, and the requester deletes them with ordinary
//! writes. A holder that has merged those then starts the purge, which the nodes spread themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::{DatabaseName, Dot, OpOutcome, Prefix, VersionVector};
use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::read::{Query, Record, Request};
use kvdb::{Batch, Database, Deletion, PeerId, PurgeReport, Selection};
use thiserror::Error;

use super::{FailureKind, Only, ReadFailure, Records, complete, replica};
use crate::limits::MAX_DEADLINE;
use crate::{Fleet, FleetError, ReadOptions, WriteOptions};

/// Why a prefix deletion or a purge stopped.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DeleteFailure {
    /// No holder could list the keys; nothing was deleted.
    #[error("{0}; nothing was deleted")]
    NotStarted(ReadFailure),
    /// A holder failed later. Repeat the call to finish.
    #[error("some keys may be deleted, so repeat the operation; it stopped at: {0}")]
    Read(#[from] ReadFailure),
    /// A batch of deletes failed. Repeat the call to finish.
    #[error("some keys may be deleted, so repeat the operation; it stopped at: {}", .0.to_string().replace("; nothing was written", ""))]
    Write(#[from] FleetError),
}

impl From<crdt::PartitionError> for DeleteFailure {
    fn from(error: crdt::PartitionError) -> Self {
        Self::NotStarted(error.into())
    }
}

impl Fleet {
    /// Runs a deletion on each partition that can have the selected keys.
    async fn delete_in<T, F: Future<Output = Result<T, DeleteFailure>>>(
        &self,
        database: &DatabaseName,
        selection: &Selection,
        delete: &impl Fn(DatabaseName) -> F,
    ) -> Result<Vec<T>, DeleteFailure> {
        let is_missing = |failure: &DeleteFailure| matches!(failure, DeleteFailure::NotStarted(cause) if cause.kind == FailureKind::NoDatabase);
        self.routed(database, is_missing, |parts| async move {
            let names = parts.of(selection).to_vec();
            let results = futures::future::join_all(names.into_iter().map(delete)).await;
            let has_started = results
                .iter()
                .any(|result| !matches!(result, Err(DeleteFailure::NotStarted(_))));
            match results.into_iter().collect() {
                Err(DeleteFailure::NotStarted(failure)) if has_started => Err(failure.into()),
                all => all,
            }
        })
        .await
    }

    /// As [`Database::delete_prefix`], for every key confirmed before the call. The options apply
    /// to each batch.
    ///
    /// # Errors
    /// See [`DeleteFailure`]. At least one ready holder must be upgraded.
    pub async fn delete_prefix(
        &self,
        database: &DatabaseName,
        prefix: &Prefix,
        options: impl Into<WriteOptions>,
    ) -> Result<u64, DeleteFailure> {
        let selection = &Selection::from(prefix.clone());
        let options = options.into();
        let delete = |name| async move {
            Ok(self
                .delete_selection(&name, selection.clone(), options)
                .await?
                .0)
        };
        Ok(self
            .delete_in(database, selection, &delete)
            .await?
            .into_iter()
            .sum())
    }

    /// As [`Database::purge`], for every value confirmed before the call. The report lists all
    /// members, since a former holder can have remains, and the edge replicas. The options apply to the deletes.
    ///
    /// # Errors
    /// As [`Fleet::delete_prefix`]. Pending members are not an error.
    pub async fn purge(
        &self,
        database: &DatabaseName,
        selection: impl Into<Selection>,
        options: impl Into<WriteOptions>,
        wait: Duration,
    ) -> Result<PurgeReport, DeleteFailure> {
        let selection: &Selection = &selection.into();
        let options = options.into();
        let purge = |name| async move {
            self.purge_plain(&name, selection.clone(), options, wait)
                .await
        };
        // A purge also erases all that was deleted earlier, in any partition.
        self.delete_in(database, &Prefix::root().into(), &purge)
            .await
            .map(merge_reports)
    }

    async fn purge_plain(
        &self,
        database: &DatabaseName,
        selection: Selection,
        options: WriteOptions,
        wait: Duration,
    ) -> Result<PurgeReport, DeleteFailure> {
        let (deleted, written) = self.delete_selection(database, selection, options).await?;
        let read = |at| ReadOptions {
            at,
            deadline: options.deadline,
            ..ReadOptions::default()
        };
        // After a failover the deletes have several writers, and the holder that starts the purge
        // must have merged them all. A request waits for only one dot.
        let mut dots: Vec<Dot> = written
            .iter()
            .map(|(replica, seq)| Dot { replica, seq })
            .collect();
        let last = dots.pop();
        let mut merged_by = Vec::new();
        for dot in dots {
            let query = Query::Purge {
                start: false,
                wait: Duration::ZERO,
            };
            merged_by.push(self.purge_report(database, read(Some(dot)), query).await?.0);
        }
        let (holder, report) = self
            .purge_report(database, read(last), Query::Purge { start: true, wait })
            .await?;
        if merged_by.iter().any(|other| *other != holder) {
            return Err(holder_changed());
        }
        Ok(PurgeReport { deleted, ..report })
    }

    /// As [`Database::purge_status`] on a holder, for all members.
    ///
    /// # Errors
    /// No upgraded, ready holder responded.
    pub async fn purge_status(
        &self,
        database: &DatabaseName,
        wait: Duration,
    ) -> Result<PurgeReport, ReadFailure> {
        self.routed(
            database,
            |it: &ReadFailure| it.kind == FailureKind::NoDatabase,
            |parts| async move {
                let reports = try_join_all(parts.all().iter().map(|part| {
                    self.purge_report(
                        part,
                        ReadOptions::default(),
                        Query::Purge { start: false, wait },
                    )
                }));
                Ok(merge_reports(
                    reports
                        .await?
                        .into_iter()
                        .map(|(_, report)| report)
                        .collect(),
                ))
            },
        )
        .await
    }

    /// Returns the serving holder and its report.
    async fn purge_report(
        &self,
        database: &DatabaseName,
        options: ReadOptions,
        query: Query,
    ) -> Result<(PeerId, PurgeReport), ReadFailure> {
        let node = |record| match record {
            Record::Purge(peer, state) => Some((peer, state)),
            _ => None,
        };
        let records = self
            .reader(database, options)
            .open_plain(query, &Only::All)
            .await?;
        let holder = records.served_by;
        let nodes = records.collect(node).await?.value;
        Ok((holder, PurgeReport { deleted: 0, nodes }))
    }

    /// Returns the number of deleted keys and each writer's last delete.
    async fn delete_selection(
        &self,
        database: &DatabaseName,
        selection: Selection,
        options: WriteOptions,
    ) -> Result<(u64, VersionVector), DeleteFailure> {
        let read = ReadOptions {
            deadline: options.deadline,
            ..ReadOptions::default()
        };
        let listing = self
            .reader(database, read)
            .open_plain(Query::Deletes(selection), &Only::All)
            .await;
        let mut listing = listing.map_err(DeleteFailure::NotStarted)?;
        let fleet = self.clone().continuing(Some(crate::driver::now()));
        let mut deleted = 0;
        let mut written = VersionVector::default();
        while let Some(record) = listing.value.try_next().await?
            && let Record::Deletes(ops) = record.event
        {
            // Delete whole keys, not just the listed values: a conditional write may since have replaced a value with one derived from it.
            let batch = ops
                .into_iter()
                .fold(Batch::new(), |batch, op| batch.delete(op.key));
            let done = fleet.batch(database, batch, options).await?;
            deleted += done
                .ops
                .iter()
                .filter(|op| **op != OpOutcome::Absent)
                .count() as u64;
            if let Some(dot) = done.dot {
                written.raise(dot.replica, dot.seq);
            }
        }
        Ok((deleted, written))
    }

    /// Serves [`Query::Purge`]. The wait is part of the stream, so it does not cause a failover.
    pub(super) async fn purge_here(
        &self,
        database: Database,
        request: &Request,
        start: bool,
        wait: Duration,
    ) -> Result<Records, ReadFailure> {
        if let Some(dot) = request.at {
            replica::wait(&database, dot, None, request.wait).await?;
        }
        if start {
            let started = database.purge_deleted().await;
            started.map_err(|error| FailureKind::CommitFailed.because(error))?;
        }
        let members = self.look(hoarder_proto::Controller::members_view).await?;
        let name = request.database.clone();
        let replicas = self.look(move |it, _| it.replicas_with_copy(&name)).await?;
        let members = members.iter().map(|member| member.peer);
        let expected: Vec<_> = members.chain(replicas).collect();
        let progress = async move {
            let report = database
                .purge_status(&expected, wait.min(MAX_DEADLINE))
                .await?;
            let nodes = report
                .nodes
                .into_iter()
                .filter(move |(peer, _)| expected.contains(peer));
            Ok::<_, ReadFailure>(stream::iter(
                nodes.map(|(peer, state)| Ok(complete(Record::Purge(peer, state)))),
            ))
        };
        Ok(stream::once(progress).try_flatten().boxed())
    }
}

/// Combines the partitions' reports. Each node gets the state of its slowest partition.
pub(crate) fn merge_reports(reports: Vec<PurgeReport>) -> PurgeReport {
    let mut all = PurgeReport {
        deleted: reports.iter().map(|it| it.deleted).sum(),
        nodes: Vec::new(),
    };
    let mut positions = BTreeMap::new();
    for (peer, state) in reports.into_iter().flat_map(|it| it.nodes) {
        let position = *positions.entry(peer).or_insert(all.nodes.len());
        match all.nodes.get_mut(position) {
            Some((_, worst)) => *worst = std::cmp::max_by_key(*worst, state, |it| *it as u8),
            None => all.nodes.push((peer, state)),
        }
    }
    all
}

fn holder_changed() -> DeleteFailure {
    FailureKind::Interrupted
        .because("the serving holder changed")
        .into()
}

/// Serves [`Query::Deletes`].
pub(super) fn deletes(database: Database, selection: &Selection) -> Records {
    let start = (database, Deletion::new(selection));
    stream::try_unfold(start, |(database, mut deletion)| async move {
        let batch = database.next_deletes(&mut deletion).await?;
        let record = batch.map(|batch| complete(Record::Deletes(batch.ops().to_vec())));
        Ok(record.map(|record| (record, (database, deletion))))
    })
    .boxed()
}
