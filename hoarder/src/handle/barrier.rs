//! Writes at a standalone peer or an edge replica, and their barrier.
//!
//! **The rule.** A write is committed locally first. Under `require(k)` or `prefer(k)`, it then waits until k nodes, including this
//! one, have its block on disk. A write that changes nothing has no block, and waits for all blocks merged so far instead: the
//! retry of an unconfirmed delete thus waits for that delete. If the database is paused or private, or this node is its only
//! writer, a write waits only for this node's disk. Between peers, `prefer(k)` waits only for the writers that are present; see
//! `NetMachine::awaits_writers`. Results and errors have the same types as in a fleet.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use kvdb::internal::WantedHolders;
use kvdb::{Batch, Database, Dot, HoldersError, Prefix, RequestId};
use kvdb_proto::replication::internal::Isolation;

use super::{CallError, Committed, Handle};
use crate::limits::{DEFAULT_DEADLINE, MAX_DEADLINE, MAX_HOLDERS};
use crate::read::DeleteFailure;
use crate::{
    Durability, FleetError, Unconfirmed, UnconfirmedReason, WriteDone, WriteOptions, driver,
    new_request,
};

/// The acknowledgements that a call waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Barrier {
    durability: Durability,
    began: Instant,
    deadline: Duration,
}

impl Barrier {
    /// Fails if a node cannot wait for a durability.
    pub(crate) fn check(durability: Durability, has_network: bool) -> Result<(), CallError> {
        match durability.needed() {
            needed if !(1..=MAX_HOLDERS).contains(&needed) => {
                Err(FleetError::Durability { needed }.into())
            }
            2.. if !has_network => Err(HoldersError::NoNetwork.into()),
            _ => Ok(()),
        }
    }

    /// Waits for a committed write.
    pub(crate) async fn confirm(
        self,
        copy: &Database,
        served_by: kvdb::PeerId,
        dot: Option<Dot>,
        request: RequestId,
    ) -> Result<WriteDone, FleetError> {
        let needed = self.durability.needed().into();
        let left = self.deadline.saturating_sub(self.began.elapsed());
        let accepts_fewer = matches!(self.durability, Durability::Prefer(_));
        let awaited = match copy.isolation() {
            Some(_) => WantedHolders::Required(1),
            None if accepts_fewer => WantedHolders::Preferred(needed),
            None => WantedHolders::Required(needed),
        };
        // This fails only if the node is closing or its disk has failed. A timeout returns fewer holders instead.
        let holders = copy.holders_within(dot, awaited, left).await;
        let holders = holders.map_err(|_| FleetError::Unknown { request })?;
        let confirmed = holders.len() >= needed;
        let took = self.began.elapsed();
        if !confirmed && (holders.is_empty() || !accepts_fewer) {
            return Err(FleetError::Unconfirmed(Box::new(Unconfirmed {
                dot,
                holders,
                served_by,
                reason: match copy.isolation().filter(|_| needed > 1) {
                    Some(Isolation::Paused) => UnconfirmedReason::Paused,
                    Some(Isolation::Private) => UnconfirmedReason::Private,
                    Some(Isolation::OnlyWriter) => UnconfirmedReason::OnlyWriter,
                    None => UnconfirmedReason::Deadline,
                },
                request,
                took,
            })));
        }
        Ok(WriteDone {
            dot,
            ops: Vec::new(),
            holders,
            confirmed,
            served_by,
            stale: false,
            request,
            took,
        })
    }
}

impl Handle<'_> {
    /// The barrier of a call that begins now; `None` in a fleet. `has_own` says that the write overrides the node's default with
    /// `sync` or `buffered`.
    pub(crate) fn barrier(
        &self,
        options: &WriteOptions,
        has_own: bool,
    ) -> Result<Option<Barrier>, CallError> {
        if self.fleet.is_some() {
            return Ok(None);
        }
        if options.deadline.is_zero() {
            return Err(FleetError::NoTime.into());
        }
        let default = self.all.durability.filter(|_| !has_own);
        let Some(durability) = options.durability.or(default).filter(|it| waits(*it)) else {
            return Ok(None);
        };
        Barrier::check(durability, self.all.copies.node.streams().is_some())?;
        Ok(Some(Barrier {
            durability,
            began: driver::now(),
            deadline: options.deadline.min(MAX_DEADLINE),
        }))
    }

    /// Whether a write can time out, and so needs a request id for its retry. Each id costs a stored record, so a local write with
    /// default options has none, and waits for the disk without a timeout.
    pub fn needs_request_id(&self, options: &WriteOptions) -> bool {
        self.fleet.is_some()
            || options.deadline != DEFAULT_DEADLINE
            || options
                .durability
                .or(self.all.durability)
                .is_some_and(waits)
    }

    pub(super) async fn write_locally(
        &self,
        mut batch: Batch,
        options: WriteOptions,
    ) -> Result<Committed, CallError> {
        let copies = &self.all.copies;
        let own = batch.requested_durability();
        let barrier = self.barrier(&options, own.is_some())?;
        let copy = copies.open(self.parts()?.of_batch(&batch)?).await?;
        let default = self.all.durability.filter(|_| own.is_none());
        if options.durability.or(default).is_some() {
            batch = batch.durability(kvdb::Durability::Sync);
        }
        if !self.needs_request_id(&options) {
            let written = copy.batch(batch).await?;
            let fleet = None;
            return Ok(Committed { written, fleet });
        }
        // Boxed to keep this wait out of every write's future.
        Box::pin(async {
            let request = batch.request_id().unwrap_or_else(new_request);
            let commit = copy.batch(batch.request(request));
            let written = tokio::time::timeout(options.deadline.min(MAX_DEADLINE), commit).await;
            let written = written.map_err(|_| FleetError::Unknown { request })??;
            let mut fleet = None;
            if let Some(barrier) = barrier {
                let done = barrier.confirm(&copy, copies.node.peer_id(), written.dot, request);
                fleet = Some(done.await?);
            }
            Ok(Committed { written, fleet })
        })
        .await
    }

    /// Deletes a prefix from the local copies. The barrier's deadline starts after the last batch of deletes.
    pub(super) async fn delete_prefix_locally(
        &self,
        prefix: &Prefix,
        options: WriteOptions,
    ) -> Result<u64, CallError> {
        let barrier = self.barrier(&options, false)?;
        let copies = self.local(&prefix.clone().into()).await?;
        let deleted = kvdb::Database::delete_prefix_in(&copies, prefix).await?;
        if let Some(mut barrier) = barrier {
            barrier.began = driver::now();
            let me = self.all.copies.node.peer_id();
            let request = new_request();
            let waits = copies
                .iter()
                .map(|it| barrier.confirm(it, me, None, request));
            try_join_all(waits).await.map_err(DeleteFailure::from)?;
        }
        Ok(deleted)
    }
}

fn waits(durability: Durability) -> bool {
    durability != Durability::Local
}
