//! Writes and their durability.

use std::time::{Duration, Instant};

use crdt::internal::PlainAttempt;
use crdt::internal::{Action, IfExpiry, Lifetime, WriteOp};
use hoarder::internal::{CallError, Committed, Handle, Outcome};
use hoarder::limits::MAX_HOLDERS;
use hoarder::{FleetError, WriteDone};
use kvdb::{Batch, DatabaseName, RequestId};

use kvdb_client::Durability;
use serde::Serialize;

use super::auth::Caller;
use super::backend::Service;
use super::grant::Target;
use super::receipt::{Form, Receipt};
use super::timeliness::dropped;
use crate::config::Scope;
use crate::problem::{Code, Problem};

pub(crate) use hoarder::internal::Ordering;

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

/// One of several writes that succeed or fail separately.
pub(crate) struct IndependentWrite {
    pub(crate) batch: Batch,
    pub(crate) request: Option<RequestId>,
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

/// A write's request id, and when this node began to run it.
#[derive(Clone, Copy)]
struct WriteAttempt {
    request: Option<RequestId>,
    began: Instant,
}

impl Write<'_> {
    /// Puts or deletes one key.
    pub(crate) async fn one(&self, op: impl Into<Batch>) -> Result<Receipt, WriteProblem> {
        let batch: Batch = op.into();
        self.caller.after_first_sync(self.deadline).await?;
        let service = self.admit(&batch).await?;
        let is_lock = takes_lock(service, &batch);
        let mut receipt = self
            .submit(service, self.in_fleet_time(batch), Ordering::Default)
            .await?;
        receipt.shared = is_lock && Box::pin(is_shared(service, &self.database)).await;
        Ok(single(receipt))
    }

    /// Writes a batch atomically.
    pub(crate) async fn batch(
        &self,
        batch: Batch,
        ordering: Ordering,
    ) -> Result<Receipt, WriteProblem> {
        self.caller.after_first_sync(self.deadline).await?;
        let service = self.admit(&batch).await?;
        self.submit(service, self.in_fleet_time(batch), ordering)
            .await
    }

    /// Converts a client's absolute times.
    fn in_fleet_time(&self, mut batch: Batch) -> Batch {
        let offset = super::node::offset(self.caller);
        if offset.0 != 0 {
            for op in batch.ops_mut() {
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

    /// As [`Self::batch`], but a fleet orders it with the conditional writes, and so must confirm it.
    pub(crate) async fn ordered(&self, batch: Batch) -> Result<Receipt, Problem> {
        self.caller.after_first_sync(self.deadline).await?;
        let service = self.admit(&batch).await?;
        let written = self.submit(service, batch, Ordering::Agreed).await;
        let written = written.map_err(|it| *it.problem)?;
        let is_short = written.fleet.as_ref().is_some_and(|it| !it.confirmed);
        if is_short && service.member_id().is_some() {
            let detail =
                "too few holders have the write; it is committed and will keep replicating";
            return Err(Problem::new(Code::Unconfirmed, detail));
        }
        Ok(written)
    }

    async fn submit(
        &self,
        service: &Service,
        batch: Batch,
        ordering: Ordering,
    ) -> Result<Receipt, WriteProblem> {
        let began = Instant::now();
        let options = self.options(service)?;
        let database = self.caller.guard(&self.database);
        let (request, batch) = self.identify(&database, &options, batch, self.request);
        let result = database.write(batch, options, ordering).await;
        self.respond(service, WriteAttempt { request, began }, result)
            .await
    }

    /// Runs independent writes together, so that they share group commits. Returns one result for each.
    pub(super) async fn each(
        &self,
        service: &Service,
        writes: Vec<IndependentWrite>,
    ) -> Vec<Result<Receipt, WriteProblem>> {
        let began = Instant::now();
        let database = self.caller.guard(&self.database);
        let options = match self.options(service) {
            Ok(options) => options,
            Err(problem) => return writes.iter().map(|_| Err(problem.clone().into())).collect(),
        };
        let locks: Vec<_> = writes
            .iter()
            .enumerate()
            .filter_map(|(index, write)| takes_lock(service, &write.batch).then_some(index))
            .collect();
        let identify = |IndependentWrite { batch, request }| {
            self.identify(&database, &options, self.in_fleet_time(batch), request)
        };
        let (requests, batches): (Vec<_>, Vec<_>) = writes.into_iter().map(identify).unzip();
        let results = database.write_each(batches, options).await;
        let mut receipts = Vec::with_capacity(results.len());
        for (request, result) in requests.into_iter().zip(results) {
            receipts.push(
                self.respond(service, WriteAttempt { request, began }, result)
                    .await
                    .map(single),
            );
        }
        if !locks.is_empty() && Box::pin(is_shared(service, &self.database)).await {
            for index in locks {
                if let Some(Ok(receipt)) = receipts.get_mut(index) {
                    receipt.shared = true;
                }
            }
        }
        receipts
    }

    /// As [`Self::batch`], but atomic only within each partition.
    pub(crate) async fn split(&self, batch: Batch, ordering: Ordering) -> Result<Receipt, Problem> {
        let caller = self.caller.after_first_sync(self.deadline).await?;
        let name = &self.database;
        let service =
            caller.authorize_in(Scope::Write, name, Target::Ops(&batch.as_write().ops))?;
        let began = Instant::now();
        let database = caller.guard(name);
        let options = self.options(service)?;
        let (request, empty) = self.identify(&database, &options, Batch::new(), self.request);
        let split = database
            .split(&self.in_fleet_time(batch.clone()), &empty)
            .await;
        let Some(split) = split.map_err(|it| service.problem(name, it))? else {
            return self.batch(batch, ordering).await.map_err(|it| *it.problem);
        };
        if batch.as_write().ops.iter().any(WriteOp::is_conditional) {
            let detail = "a split batch cannot have conditions; send one batch for each entity";
            return Err(Problem::bad_request(detail));
        }
        // One part may fail, so its deletes must not pay for the puts of another.
        for part in split.batches() {
            self.admit(part).await?;
        }
        let result = database
            .write_split(split, self.options(service)?, ordering)
            .await;
        let is_begun = matches!(result, Err((_, true)));
        let receipt = self.respond(
            service,
            WriteAttempt { request, began },
            result.map_err(|(error, _)| error),
        );
        receipt.await.map_err(|WriteProblem { mut problem, .. }| {
            if !is_begun {
                return *problem;
            }
            problem.detail = format!(
                "other partitions may have been written; in one: {}",
                problem.detail
            );
            problem.maybe_written()
        })
    }

    /// Checks the caller's limits and the database's quota.
    pub(super) async fn admit(&self, batch: &Batch) -> Result<&Service, Problem> {
        let target = Target::Ops(&batch.as_write().ops);
        let service = self
            .caller
            .authorize_in(Scope::Write, &self.database, target)?;
        service.check_quota(&self.database, batch).await?;
        // Measuring the database may have taken long.
        self.caller.check_valid().map(|()| service)
    }

    /// Refuses a retry whose database was dropped meanwhile.
    pub(super) fn options(&self, service: &Service) -> Result<hoarder::WriteOptions, Problem> {
        if (self.caller.began()).is_some_and(|it| service.drops.any_since(&self.database, it)) {
            return Err(dropped(&self.database));
        }
        // Outside a fleet, the batch says that it is buffered.
        let is_synced = |durability: &Durability| {
            *durability != Durability::Buffered || service.member_id().is_some()
        };
        Ok(hoarder::WriteOptions {
            durability: self.durability.filter(is_synced).map(fleet_durability),
            attempt: self.attempt,
            deadline: self.caller.limit(self.deadline.unwrap_or(service.deadline)),
            ..Default::default()
        })
    }

    /// Adds the request id and the local durability. With the id, an error can say how to retry the write safely.
    fn identify(
        &self,
        database: &Handle<'_>,
        options: &hoarder::WriteOptions,
        mut batch: Batch,
        request: Option<RequestId>,
    ) -> (Option<RequestId>, Batch) {
        let plain = request.map_or(PlainAttempt::This, |_| self.caller.plain_attempt());
        let request = request.or_else(|| {
            database
                .needs_request_id(options)
                .then(hoarder::new_request)
        });
        if let Some(request) = request {
            batch = batch.attempt_of(self.caller.request_id(request), plain);
        }
        let batch = match self.durability {
            Some(Durability::Sync) => batch.durability(kvdb::Durability::Sync),
            Some(Durability::Buffered) => batch.durability(kvdb::Durability::Buffered),
            _ => batch,
        };
        (request, batch)
    }

    async fn respond(
        &self,
        service: &Service,
        WriteAttempt { request, began }: WriteAttempt,
        result: Result<Committed, CallError>,
    ) -> Result<Receipt, WriteProblem> {
        let Committed { written, mut fleet } = result
            .map_err(|error| self.failure(service, WriteAttempt { request, began }, error))?;
        let mut durability = None;
        if let Some(done) = &mut fleet {
            service.metrics.fleet_write(None, done.took);
            done.request = request.unwrap_or(done.request);
            durability = self.applied_durability(service, done).await;
        }
        Ok(Receipt {
            dot: written.dot,
            ops: written.ops,
            form: Form::Batch,
            durability: durability.map(client_durability),
            fleet,
            shared: false,
        })
    }

    fn failure(
        &self,
        service: &Service,
        WriteAttempt { request, began }: WriteAttempt,
        error: CallError,
    ) -> WriteProblem {
        let (CallError::Fleet(failure, _), Some(request)) = (&error, request) else {
            return service.problem(&self.database, error).into();
        };
        service
            .metrics
            .fleet_write(Some(&failure.error), began.elapsed());
        match (&failure.error, self.caller.check_window()) {
            (FleetError::NotReady, Err(late)) => return late.into(),
            (FleetError::NoDatabase, _) if self.caller.began().is_some() => {
                return dropped(&self.database).into();
            }
            _ => {}
        }
        let is_final = failure.outcome == Outcome::Refused;
        let problem = service.problem(&self.database, error);
        let mut failure = WriteProblem::from(problem.with_request(hex::encode(request.0)));
        failure.is_final = failure.is_final.and(Some(is_final));
        if failure.problem.code == Code::NotReady && self.caller.needs_revocations() {
            failure.problem.detail += "; with a stored token, a write also needs half of the members, \
                                       or http.trust_tokens_offline";
        }
        failure
    }

    pub(super) async fn applied_durability(
        &self,
        service: &Service,
        done: &WriteDone,
    ) -> Option<hoarder::Durability> {
        if let Some(asked) = self.durability {
            return Some(fleet_durability(asked));
        }
        if let Some(default) = service.databases().durability() {
            return Some(default);
        }
        let copies = u8::try_from(done.holders.len()).ok()?;
        let default = service.fleet().ok()?.durability(&self.database).await;
        Some(match default.ok()? {
            // The quorum may have risen since the write was confirmed.
            hoarder::Durability::Require(quorum) => {
                hoarder::Durability::Require(quorum.min(copies.max(1)))
            }
            other => other,
        })
    }
}

/// Whether a standalone peer is asked to put an absent key with a TTL, which is how clients take a lock.
fn takes_lock(service: &Service, batch: &Batch) -> bool {
    batch.as_write().ops.iter().any(|op| {
        matches!(op.condition, Some(crdt::Condition::IfAbsent))
            && matches!(op.action, Action::Put(_, Lifetime::For(_)))
            && service.kvdb.groups().is_ok()
    })
}

async fn is_shared(service: &Service, name: &DatabaseName) -> bool {
    let Ok(groups) = service.kvdb.groups() else {
        return false;
    };
    match groups.status(name).await {
        Ok(status) => status.has_tickets || status.subscribers.len() > 1,
        // A partitioned database has no list of subscribers.
        Err(_) => !service.kvdb.node().all_known_peers().await.is_empty(),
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
            "durability={text:?}: expected sync, buffered, local, require(k) or prefer(k), \
             with k from 1 to {MAX_HOLDERS}"
        ))
    })
}

pub(crate) fn fleet_durability(durability: Durability) -> hoarder::Durability {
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
