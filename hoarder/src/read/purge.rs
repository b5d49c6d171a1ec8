//! Prefix deletion and purge through any member.
//!
//! A holder lists the deletes after a quorum check, and the requester commits them as ordinary
//! writes. A holder that has merged them then starts the purge, which the nodes spread themselves.

use std::time::Duration;

use crdt::{DatabaseName, Dot, OpOutcome, Prefix, VersionVector};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::read::{Query, Record, Request};
use kvdb::{Batch, Database, Deletion, PeerId, PurgeReport, Selection};
use thiserror::Error;

use super::{FailureKind, ReadFailure, ReadStream, replica};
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
    #[error("some keys may be deleted, so repeat the operation; it stopped at: {0}")]
    Write(#[from] FleetError),
}

impl Fleet {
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
        let deleted = self.delete_selection(database, prefix.clone().into(), options.into());
        Ok(deleted.await?.0)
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
        let options = options.into();
        let (deleted, written) = self
            .delete_selection(database, selection.into(), options)
            .await?;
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
        let query = Query::Purge { start: false, wait };
        let report = self.purge_report(database, ReadOptions::default(), query);
        Ok(report.await?.1)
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
        let records = self.reader(database, options).open(query).await?;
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
            .open(Query::Deletes(selection))
            .await;
        let mut listing = listing.map_err(DeleteFailure::NotStarted)?;
        let mut deleted = 0;
        let mut written = VersionVector::default();
        while let Some(Record::Deletes(ops)) = listing.value.try_next().await? {
            let batch = ops
                .into_iter()
                .fold(Batch::new(), |batch, op| batch.op(op.into()));
            let done = self.batch(database, batch, options).await?;
            // On another holder, `Absent` can mean that the listed value has not arrived yet.
            if done.served_by != listing.served_by && done.ops.contains(&OpOutcome::Absent) {
                return Err(holder_changed());
            }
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
    ) -> Result<ReadStream<Record>, ReadFailure> {
        if let Some(dot) = request.at {
            replica::wait(&database, dot, None, request.wait).await?;
        }
        if start {
            let started = database.purge_deleted().await;
            started.map_err(|error| FailureKind::CommitFailed.because(error))?;
        }
        let members = self.look(hoarder_proto::Controller::members_view).await?;
        let mut grants = self.replicas().await?;
        grants.retain(|_, grant| grant.databases.contains(&request.database));
        let members = members.iter().map(|member| member.peer);
        let expected: Vec<_> = members.chain(grants.into_keys()).collect();
        let progress = async move {
            let report = database
                .purge_status(&expected, wait.min(MAX_DEADLINE))
                .await?;
            let nodes = report
                .nodes
                .into_iter()
                .filter(move |(peer, _)| expected.contains(peer));
            Ok::<_, ReadFailure>(stream::iter(
                nodes.map(|(peer, state)| Ok(Record::Purge(peer, state))),
            ))
        };
        Ok(stream::once(progress).try_flatten().boxed())
    }
}

fn holder_changed() -> DeleteFailure {
    FailureKind::Interrupted
        .because("the serving holder changed")
        .into()
}

/// Serves [`Query::Deletes`].
pub(super) fn deletes(database: Database, selection: &Selection) -> ReadStream<Record> {
    let start = (database, Deletion::new(selection));
    stream::try_unfold(start, |(database, mut deletion)| async move {
        let batch = database.next_deletes(&mut deletion).await?;
        Ok(batch.map(|batch| (Record::Deletes(batch.ops().to_vec()), (database, deletion))))
    })
    .boxed()
}
