//! A refusal is final: no attempt of a request takes effect while its client has reason to believe that it was not written.
//!
//! That is so after a failed condition, and when every call of the request has ended as not written. A failed condition is final
//! for its ops: an add to a counter then reads again, and tries other ops under the same id.

use std::collections::BTreeMap;

use crdt::{DatabaseId, LocalOp, RequestId, WriteRefusal};
use hoarder_proto::wire::{Code, Refusal};

use super::super::{Check, Merging, Model, Verdict};
use crate::counters::is_counter_call;
use crate::fleet::FleetObservation;
use crate::observe::Observation;

/// The ops of a call, and whether their condition has failed.
#[derive(Debug)]
struct RequestForm {
    ops: Vec<LocalOp>,
    is_refused: bool,
}

#[derive(Debug, Default)]
struct Request {
    /// The database of the latest call.
    database: Option<DatabaseId>,
    /// Calls that have not ended as not written.
    undecided: u64,
    /// The forms of the calls so far.
    forms: Vec<RequestForm>,
    is_applied: bool,
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    requests: BTreeMap<RequestId, Request>,
}

impl Request {
    fn check(&self, id: &RequestId) -> Verdict {
        if self.is_applied && (self.undecided == 0 || self.forms.iter().all(|it| it.is_refused)) {
            return Err(format!("{id:?} was refused, but has taken effect"));
        }
        Ok(())
    }
}

impl Check for Refusals {
    fn name(&self) -> &'static str {
        "refusals are final"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        for answer in merging.block.answers() {
            if let Some(request) = self.requests.get_mut(&answer.request) {
                request.is_applied |= !answer.ops.is_empty();
                request.check(&answer.request)?;
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Fleet(FleetObservation::Asked {
                database, asked, ..
            }) if asked.read.is_none() => {
                let request = self.requests.entry(asked.request).or_default();
                request.database = Some(*database);
                request.undecided += 1;
                if request.forms.is_empty()
                    || is_counter_call(asked) && request.forms.iter().all(|it| it.ops != asked.ops)
                {
                    request.forms.push(RequestForm {
                        ops: asked.ops.clone(),
                        is_refused: false,
                    });
                }
                Ok(())
            }
            Observation::Fleet(FleetObservation::Answered {
                asked,
                code,
                answer,
                ..
            }) if code.is_unwritten() => {
                let Some(request) = self.requests.get_mut(&asked.request) else {
                    return Ok(());
                };
                let refusal = Refusal::decode(answer.payload.clone());
                request.undecided = request.undecided.saturating_sub(1);
                let is_agreed = |it| model.quorums.needs_agreement(&it, asked);
                let has_failed = *code == Code::Refused
                    && request.database.is_some_and(is_agreed)
                    && !model.is_forgotten(&asked.request)
                    && matches!(refusal, Ok(Refusal::Write(WriteRefusal::Condition { .. })));
                for RequestForm { ops, is_refused } in &mut request.forms {
                    *is_refused |= has_failed && (*ops == asked.ops || !is_counter_call(asked));
                }
                request.check(&asked.request)
            }
            _ => Ok(()),
        }
    }
}
