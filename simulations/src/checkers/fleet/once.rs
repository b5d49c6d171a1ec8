//! A holder that knows a request's outcome responds to retries with it. Without faults, each request has one outcome,
//! unless it waited for a single disk: its retry can then reach another holder before its block does.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, RequestId};
use hoarder_proto::wire::Code;

use super::super::{Check, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::observe::{Observation, WorldView};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Once {
    outcomes: BTreeMap<RequestId, BTreeSet<Dot>>,
    single_disk: BTreeSet<RequestId>,
    faults: bool,
    twice: u64,
}

impl Check for Once {
    fn name(&self) -> &'static str {
        "calls applied once"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Fault { .. } | Observation::Ended { .. } => self.faults = true,
            Observation::Fleet(FleetObservation::Asked { asked, .. })
                if asked
                    .durability
                    .is_some_and(|durability| durability.needed() == 1) =>
            {
                self.single_disk.insert(asked.request);
            }
            Observation::Fleet(FleetObservation::Served {
                node,
                database,
                asked,
                dot,
                done,
                ..
            }) => {
                let copy = model.copy(*node, *database);
                let first = copy.answers.get(&asked.request);
                // Of two outcomes that one snapshot brings, from both sides of a partition, the one that its sender had first is
                // told here too. Which that was does not follow from what is merged here; that it is one of them does.
                let one_of_them = copy.unsure.contains(&asked.request)
                    && answers(model, *database, dot, &asked.request);
                if !one_of_them
                    && (first.is_some_and(|first| first != dot) || (first.is_none() && *done))
                {
                    return Err(format!(
                        "n{node} responds to #{} with {dot}, but its first outcome was {first:?}",
                        asked.number
                    ));
                }
            }
            Observation::Fleet(FleetObservation::Answered {
                asked,
                code: Code::Done,
                answer,
                ..
            }) => {
                let Some(dot) = answer.dot else { return Ok(()) };
                let outcomes = self.outcomes.entry(asked.request).or_default();
                outcomes.insert(dot);
                if outcomes.len() > 1 {
                    self.twice += 1;
                    if !self.faults && !self.single_disk.contains(&asked.request) {
                        return Err(format!(
                            "client {} received {outcomes:?} for one request",
                            asked.client
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, _: &WorldView<'_>, model: &Model) -> Verdict {
        // One holder never has two answers to a request of its own making: `answers` looks at each merge. Here: no request is
        // answered twice at all where nobody failed.
        if self.faults {
            return Ok(());
        }
        let mut answers: BTreeMap<RequestId, Dot> = BTreeMap::new();
        for block in model.blocks.values() {
            for answer in block.answers() {
                if let Some(other) = answers.insert(answer.request, block.dot())
                    && !self.single_disk.contains(&answer.request)
                {
                    return Err(format!(
                        "{other} and {} apply the same request",
                        block.dot()
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Whether a block answers a request.
fn answers(model: &Model, database: DatabaseId, dot: &Dot, request: &RequestId) -> bool {
    model.blocks.get(&(database, *dot)).is_some_and(|block| {
        block
            .answers()
            .iter()
            .any(|answer| answer.request == *request)
    })
}
