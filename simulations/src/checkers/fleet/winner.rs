//! At most one if-absent put of a key succeeds. After a fault, that holds across views only for puts that agreement decides.

use std::collections::BTreeMap;

use crdt::{Dot, RequestId};
use hoarder_proto::Epoch;

use super::super::{Check, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::ids::DatabaseKey;
use crate::observe::Observation;

/// A winning write's block, request and view, and whether it needed agreement.
#[derive(Debug)]
struct Won {
    dot: Dot,
    request: RequestId,
    epoch: Epoch,
    is_agreed: bool,
}

/// Nothing is ever deleted below `/once`.
#[derive(Debug, Default)]
pub(super) struct Winner {
    won: BTreeMap<DatabaseKey, Vec<Won>>,
    faults: bool,
    /// The rule also holds across views, which needs write quorums that intersect.
    across_views: bool,
}

impl Winner {
    pub(super) fn new(across_views: bool) -> Self {
        Self {
            across_views,
            ..Self::default()
        }
    }
}

impl Check for Winner {
    fn name(&self) -> &'static str {
        "one winner"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Fault { .. } => self.faults = true,
            Observation::Fleet(FleetObservation::Served {
                node,
                database,
                asked,
                dot,
                done: true,
                epoch,
                durability,
                ..
            }) if asked.conditional
                && matches!(durability, hoarder_proto::Durability::Require(2..)) =>
            {
                let is_agreed = model.quorums.needs_agreement(database, asked);
                for op in asked
                    .ops
                    .iter()
                    .filter(|op| op.key.as_str().starts_with("/once/"))
                {
                    let won = self
                        .won
                        .entry(DatabaseKey::new(*database, op.key.clone()))
                        .or_default();
                    let other = won.iter().find(|winner| {
                        winner.dot != *dot
                            && winner.request != asked.request
                            && (winner.epoch == *epoch
                                || !self.faults
                                || self.across_views
                                || (is_agreed && winner.is_agreed))
                    });
                    if let Some(Won { dot: other, .. }) = other {
                        return Err(format!(
                            "n{node} lets {dot} win at {}, where {other} has won already",
                            op.key
                        ));
                    }
                    won.push(Won {
                        dot: *dot,
                        request: asked.request,
                        epoch: *epoch,
                        is_agreed,
                    });
                }
            }
            _ => {}
        }
        Ok(())
    }
}
