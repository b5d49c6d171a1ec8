//! A refusal is final: no attempt of a request takes effect while its client has reason to believe that it was not written.
//!
//! That is so after a failed condition, and when every call of the request has ended as not written.

use std::collections::BTreeMap;

use crdt::{RequestId, WriteRefusal};
use hoarder_proto::wire::{Code, Refusal};

use super::super::{Check, Merging, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::observe::Observation;

#[derive(Debug, Default)]
struct Request {
    /// Calls that have not ended as not written.
    undecided: u64,
    has_failed_condition: bool,
    is_applied: bool,
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// Whether agreement decides conditional writes from the start.
    agrees: bool,
    requests: BTreeMap<RequestId, Request>,
}

impl Refusals {
    pub(super) fn new(agrees: bool) -> Self {
        Self {
            agrees,
            ..Self::default()
        }
    }
}

impl Request {
    fn check(&self, id: &RequestId) -> Verdict {
        if self.is_applied && (self.undecided == 0 || self.has_failed_condition) {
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
            Observation::Fleet(FleetObservation::Asked { asked, .. }) if asked.read.is_none() => {
                self.requests.entry(asked.request).or_default().undecided += 1;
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
                request.has_failed_condition |= self.agrees
                    && *code == Code::Refused
                    && asked.durability.is_none()
                    && !model.is_forgotten(&asked.request)
                    && matches!(refusal, Ok(Refusal::Write(WriteRefusal::Condition { .. })));
                request.check(&asked.request)
            }
            _ => Ok(()),
        }
    }
}
