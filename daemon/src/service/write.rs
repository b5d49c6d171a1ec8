//! Writes and their durability.

use std::time::{Duration, Instant};

use crdt::internal::{Action, IfExpiry, Lifetime};
use futures::future::join_all;
use hoarder::internal::{Outcome, WriteFailure, write_each};
use hoarder::limits::MAX_HOLDERS;
use hoarder::{FleetError, WriteDone};
use kvdb::internal::{ops_mut, write_of};
use kvdb::{Batch, DatabaseName, Op, RequestId};

use kvdb_client::Durability;
use serde::Serialize;

use super::auth::Caller;
use super::backend::{Member, Service};
use super::errors::diagnosed;
use super::grant::Target;
use super::receipt::{Form, Receipt};
use super::timeliness::dropped;
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// A caller's write to one database.
pub(crate) struct Write<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) database: DatabaseName,
    pub(crate) durability: Option<Durability>,
    pub(crate) request: Option<RequestId>,
    pub(crate) deadline: Option<Duration>,
    /// Write even if too few holders are ready to confirm.
    pub(crate) attempt: bool,
}

/// A failed write.
#[derive(Serialize)]
pub(crate) struct WriteProblem {
    #[serde(flatten)]
    pub(crate) problem: Box<Problem>,
    /// After a failed condition: whether that also rules out earlier calls with the same request id.
    #[serde(rename = "final", skip_serializing_if = "Option::is_none")]
    is_final: Option<bool>,
}

impl<E: Into<Problem>> From<E> for WriteProblem {
    fn from(error: E) -> Self {
        let problem = Box::new(error.into());
        let is_final = (problem.code == Code::ConditionFailed).then_some(false);
        Self { problem, is_final }
    }
}

impl Write<'_> {
    /// Puts or deletes one key.
    pub(crate) async fn one(&self, op: Op) -> Result<Receipt, WriteProblem> {
        self.batch(op.into()).await.map(single)
    }

    /// Writes a batch atomically.
    pub(crate) async fn batch(&self, batch: Batch) -> Result<Receipt, WriteProblem> {
        self.caller.after_first_sync(self.deadline).await?;
        let service = self.admit(&batch).await?;
        self.submit(service, self.in_fleet_time(batch), false).await
    }

    /// Converts a client's absolute times.
    pub(super) fn in_fleet_time(&self, mut batch: Batch) -> Batch {
        let offset = super::node::offset(self.caller);
        if offset.0 != 0 {
            for op in ops_mut(&mut batch) {
                if let Action::Put(_, Lifetime::Until(it)) | Action::Touch(Lifetime::Until(it)) =
                    &mut op.action
                {
                    *it = offset.stored(*it);
                }
                if let Some(IfExpiry(Some(it))) = &mut op.if_expiry {
                    *it = offset.stored(*it);
                }
            }
        }
        batch
    }

    /// As [`Self::batch`], but a fleet orders it with the conditional writes. Succeeds only if the write is confirmed.
    pub(crate) async fn ordered(&self, batch: Batch) -> Result<Receipt, Problem> {
        self.caller.after_first_sync(self.deadline).await?;
        let service = self.admit(&batch).await?;
        let written = self.submit(service, batch, true).await;
        let written = written.map_err(|it| *it.problem)?;
        if written.fleet.as_ref().is_some_and(|it| !it.confirmed) {
            let detail =
                "too few holders have the write; it is committed and will keep replicating";
            return Err(Problem::new(Code::Unconfirmed, detail));
        }
        Ok(written)
    }

    pub(super) async fn submit(
        &self,
        service: &Service,
        batch: Batch,
        ordered: bool,
    ) -> Result<Receipt, WriteProblem> {
        let Some(member) = service.member() else {
            return Ok(self.standalone(service, batch).await?);
        };
        let began = Instant::now();
        let (request, batch) = self.for_fleet(batch, self.request);
        let options = self.fleet_options(member);
        let fleet = self.caller.guard(member);
        let outcome =
            hoarder::internal::write(&fleet, &self.database, batch, options, ordered).await;
        self.fleet_response(service, member, (request, began), outcome)
            .await
    }

    /// Runs independent writes together, so that they share group commits. Returns one result for each.
    pub(super) async fn each(
        &self,
        service: &Service,
        writes: Vec<(Batch, Option<RequestId>)>,
    ) -> Vec<Result<Receipt, WriteProblem>> {
        let writes = writes
            .into_iter()
            .map(|(batch, request)| (self.in_fleet_time(batch), request));
        let Some(member) = service.member() else {
            let write = |(batch, request)| async move {
                let database = self.database.clone();
                let write = Write {
                    database,
                    request,
                    ..*self
                };
                write.submit(service, batch, false).await.map(single)
            };
            // The scheduler's budget would otherwise interrupt the submission of a large request.
            return tokio::task::unconstrained(join_all(writes.map(write))).await;
        };
        let began = Instant::now();
        let identify = |(batch, request)| self.for_fleet(batch, request);
        let (requests, batches): (Vec<_>, Vec<_>) = writes.map(identify).unzip();
        let options = self.fleet_options(member);
        let fleet = self.caller.guard(member);
        let outcomes = write_each(&fleet, &self.database, &batches, options).await;
        let respond = |(request, outcome)| async move {
            self.fleet_response(service, member, (request, began), outcome)
                .await
                .map(single)
        };
        let writes = requests.into_iter().zip(outcomes);
        // The diagnosis of each failure may wait for a stalled member.
        hoarder::internal::join_group(writes.map(respond)).await
    }

    /// Checks the caller's limits and the database's quota.
    pub(super) async fn admit(&self, batch: &Batch) -> Result<&Service, Problem> {
        let target = Target::Ops(&write_of(batch).ops);
        let service = self
            .caller
            .authorize_in(Scope::Write, &self.database, target)?;
        service.check_quota(&self.database, batch).await?;
        // Measuring the database may have taken long.
        self.caller.check_valid().map(|()| service)
    }

    async fn applied_durability(
        &self,
        member: &Member,
        done: &WriteDone,
    ) -> Option<hoarder::Durability> {
        if let Some(asked) = self.durability {
            return Some(fleet_durability(asked));
        }
        let copies = u8::try_from(done.holders.len()).ok()?;
        Some(match member.fleet.durability(&self.database).await.ok()? {
            // The quorum may have risen since the write was confirmed.
            hoarder::Durability::Require(quorum) => {
                hoarder::Durability::Require(quorum.min(copies.max(1)))
            }
            other => other,
        })
    }

    async fn standalone(&self, service: &Service, batch: Batch) -> Result<Receipt, Problem> {
        let mut batch = match (self.durability, self.deadline.is_some() || self.attempt) {
            (None, false) => batch,
            (Some(Durability::Sync), false) => batch.durability(kvdb::Durability::Sync),
            (Some(Durability::Buffered), false) => batch.durability(kvdb::Durability::Buffered),
            _ => {
                let detail = "this node is not in a fleet; use durability sync or buffered, \
                              without deadline or attempt";
                return Err(Problem::new(Code::NoFleet, detail));
            }
        };
        let began = self.caller.began();
        if began.is_some_and(|it| service.drops.any_since(&self.database, it)) {
            return Err(dropped(&self.database));
        }
        if let Some(request) = self.request {
            batch = batch.request(self.caller.request_id(request));
        }
        let done = service.local(service.copies.batch(&self.database, batch).await)?;
        Ok(Receipt {
            dot: done.dot,
            ops: done.ops,
            form: Form::Batch,
            fleet: None,
            durability: None,
        })
    }

    /// Every fleet write has an id, so that an error can say how to retry it safely.
    fn for_fleet(&self, batch: Batch, request: Option<RequestId>) -> (RequestId, Batch) {
        let request = request.unwrap_or_else(hoarder::new_request);
        (request, batch.request(self.caller.request_id(request)))
    }

    pub(super) fn fleet_options(&self, member: &Member) -> hoarder::WriteOptions {
        hoarder::WriteOptions {
            durability: self.durability.map(fleet_durability),
            attempt: self.attempt,
            deadline: self.caller.limit(self.deadline.unwrap_or(member.deadline)),
            ..Default::default()
        }
    }

    async fn fleet_response(
        &self,
        service: &Service,
        member: &Member,
        (request, began): (RequestId, Instant),
        outcome: Result<WriteDone, WriteFailure>,
    ) -> Result<Receipt, WriteProblem> {
        let is_final = matches!(&outcome, Err(it) if it.outcome == Outcome::Refused);
        let outcome = outcome.map_err(|it| it.error);
        let took = outcome
            .as_ref()
            .map_or_else(|_| began.elapsed(), |done| done.took);
        service.metrics.fleet_write(outcome.as_ref().err(), took);
        match outcome {
            Err(FleetError::NotReady) => self.caller.check_window()?,
            Err(FleetError::NoDatabase) if self.caller.began().is_some() => {
                return Err(dropped(&self.database).into());
            }
            _ => {}
        }
        let mut done = match diagnosed(&member.fleet, &self.database, outcome).await {
            Ok(done) => done,
            Err(problem) => {
                let id = format!("{:032x}", u128::from_be_bytes(request.0));
                let mut failure = WriteProblem::from(problem.with_request(id));
                failure.is_final = failure.is_final.and(Some(is_final));
                return Err(failure);
            }
        };
        done.request = request;
        Ok(Receipt {
            dot: done.dot,
            ops: std::mem::take(&mut done.ops),
            form: Form::Batch,
            durability: self
                .applied_durability(member, &done)
                .await
                .map(client_durability),
            fleet: Some(done),
        })
    }
}

/// Reports the outcome of a batch's only op as `op`.
fn single(receipt: Receipt) -> Receipt {
    Receipt {
        form: Form::Single,
        ..receipt
    }
}

pub(crate) fn parse_durability(text: &str) -> Result<Durability, Problem> {
    let count = |rest: &str| {
        let count = rest.strip_suffix(')')?.parse().ok()?;
        (1..=MAX_HOLDERS).contains(&count).then_some(count)
    };
    let durability = match (text, text.split_once('(')) {
        ("sync", _) => Some(Durability::Sync),
        ("buffered", _) => Some(Durability::Buffered),
        ("local", _) => Some(Durability::Local),
        (_, Some(("require", rest))) => count(rest).map(Durability::Require),
        (_, Some(("prefer", rest))) => count(rest).map(Durability::Prefer),
        _ => None,
    };
    durability.ok_or_else(|| {
        Problem::bad_request(format!(
            "durability={text:?}: expected sync or buffered, or in a fleet local, require(k) or \
             prefer(k), with k from 1 to {MAX_HOLDERS}"
        ))
    })
}

pub(super) fn fleet_durability(durability: Durability) -> hoarder::Durability {
    match durability {
        Durability::Require(count) => hoarder::Durability::Require(count),
        Durability::Prefer(count) => hoarder::Durability::Prefer(count),
        // A fleet syncs every write.
        Durability::Local | Durability::Sync | Durability::Buffered => hoarder::Durability::Local,
    }
}

pub(super) fn durability_name(durability: hoarder::Durability) -> String {
    client_durability(durability).to_string()
}

pub(super) fn client_durability(durability: hoarder::Durability) -> Durability {
    match durability {
        hoarder::Durability::Require(count) => Durability::Require(count),
        hoarder::Durability::Prefer(count) => Durability::Prefer(count),
        hoarder::Durability::Local => Durability::Local,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durability_is_parsed_strictly() {
        for text in ["require(2)", "prefer(5)", "local", "sync", "buffered"] {
            assert_eq!(parse_durability(text).unwrap().to_string(), text);
        }
        for text in [
            "",
            "require",
            "require()",
            "require(0)",
            "require(6)",
            "require(2",
            "require 2",
            "REQUIRE(2)",
            "prefer(-1)",
            "local(1)",
        ] {
            assert!(parse_durability(text).is_err(), "{text:?}");
        }
    }
}
