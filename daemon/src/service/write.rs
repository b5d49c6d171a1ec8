//! Writes and their durability.

use std::time::{Duration, Instant};

use hoarder::limits::MAX_HOLDERS;
use kvdb::{Batch, DatabaseName, Dot, Op, OpOutcome, RequestId};
use kvdb_client::api::WriteResponse;
use kvdb_client::{Durability, Written};

use super::auth::Caller;
use super::backend::{Member, Service};
use super::errors::in_database;
use super::grant::Target;
use super::{peer_text, strings};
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

impl Write<'_> {
    /// Puts or deletes one key.
    pub(crate) async fn one(&self, op: Op) -> Result<WriteResponse, Problem> {
        let mut response = self.batch(op.into()).await?;
        let written = &mut response.written;
        written.op = written.ops.take().and_then(|mut ops| ops.pop());
        Ok(response)
    }

    /// Writes a batch atomically.
    pub(crate) async fn batch(&self, batch: Batch) -> Result<WriteResponse, Problem> {
        let service =
            self.caller
                .authorize_in(Scope::Write, &self.database, Target::Ops(batch.ops()))?;
        let (durability, written) = match service.member() {
            Some(member) => {
                let written = self.in_fleet(service, member, batch).await?;
                (self.applied_durability(member, &written).await, written)
            }
            None => (None, self.standalone(service, batch).await?),
        };
        let durability = durability.map(durability_name);
        Ok(WriteResponse {
            written,
            durability,
        })
    }

    async fn applied_durability(
        &self,
        member: &Member,
        written: &Written,
    ) -> Option<hoarder::Durability> {
        if let Some(asked) = self.durability {
            return Some(fleet_durability(asked));
        }
        let copies = u8::try_from(written.holders.as_ref()?.len()).ok()?;
        Some(match member.fleet.durability(&self.database).await.ok()? {
            // The quorum may have risen since the write was confirmed.
            hoarder::Durability::Require(quorum) => {
                hoarder::Durability::Require(quorum.min(copies.max(1)))
            }
            other => other,
        })
    }

    async fn standalone(&self, service: &Service, batch: Batch) -> Result<Written, Problem> {
        let database = service.replica(&self.database).await?;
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
        if let Some(request) = self.request {
            batch = batch.request(self.caller.request_id(request));
        }
        let done = database.batch(batch).await?;
        Ok(written(done.dot, &done.ops))
    }

    async fn in_fleet(
        &self,
        service: &Service,
        member: &Member,
        batch: Batch,
    ) -> Result<Written, Problem> {
        let began = Instant::now();
        // Every fleet write has an id, so that an error can say how to retry it safely.
        let request = self.request.unwrap_or_else(hoarder::new_request);
        let options = hoarder::WriteOptions {
            durability: self.durability.map(fleet_durability),
            attempt: self.attempt,
            deadline: self.deadline.unwrap_or(member.deadline),
            ..Default::default()
        };
        let batch = batch.request(self.caller.request_id(request));
        let outcome = member.fleet.batch(&self.database, batch, options).await;
        let took = began.elapsed();
        service.metrics.fleet_write(outcome.as_ref().err(), took);
        let request = format!("{:032x}", u128::from_be_bytes(request.0));
        match outcome {
            Ok(done) => Ok(Written {
                holders: Some(done.holders.into_iter().map(peer_text).collect()),
                confirmed: Some(done.confirmed),
                stale: done.stale.then_some(true),
                served_by: Some(peer_text(done.served_by)),
                request: Some(request),
                took_ms: Some((took.as_secs_f64() * 1e6).round() / 1e3),
                ..written(done.dot, &done.ops)
            }),
            Err(error) => Err(in_database(&self.database, error).with_request(request)),
        }
    }
}

fn written(dot: Option<Dot>, ops: &[OpOutcome]) -> Written {
    let ops = ops.iter().map(|outcome| match outcome {
        OpOutcome::Put => "put",
        OpOutcome::Deleted => "deleted",
        OpOutcome::Absent => "absent",
        OpOutcome::Overridden => "overridden",
        OpOutcome::Replaced => "replaced",
        OpOutcome::Repeated => "repeated",
    });
    Written {
        dot: dot.map(|dot| dot.to_string()),
        ops: Some(strings(ops)),
        ..Written::default()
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
    match durability {
        hoarder::Durability::Require(count) => Durability::Require(count),
        hoarder::Durability::Prefer(count) => Durability::Prefer(count),
        hoarder::Durability::Local => Durability::Local,
    }
    .to_string()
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
