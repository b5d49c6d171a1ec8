//! A member changes no claim on a partial view: neither right after its start nor while in a minority. Once faults have
//! healed, it claims only databases that placement assigns to it.

use std::collections::BTreeSet;

use super::super::{Check, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation};
use crate::time::Time;

/// A member changes no claim for this long after its start, unless it has seen every member.
const SETTLE: Time = Time(hoarder_proto::limits::SETTLE_WINDOW.as_secs() * 1_000_000);
/// A member has detected its isolation after this long, even if the last heartbeats were delayed.
const DETECTION: Time = Time::secs(20);

#[derive(Debug)]
pub(super) struct Claims {
    members: usize,
    /// Nodes that have seen all founding members live at once since they started.
    complete: BTreeSet<NodeId>,
}

impl Claims {
    pub(super) fn new(members: usize) -> Self {
        Self {
            members,
            complete: BTreeSet::new(),
        }
    }
}

impl Check for Claims {
    fn name(&self) -> &'static str {
        "claims need a complete view"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Booted { node } => drop(self.complete.remove(node)),
            Observation::Fleet(FleetObservation::ViewChanged { node, live })
                if (0..self.members).all(|member| live.contains(&member)) =>
            {
                self.complete.insert(*node);
            }
            _ => {}
        }
        let Observation::Fleet(FleetObservation::Claims {
            node,
            database,
            joins,
            up_for,
            alone_for,
            dropped,
            wanted,
        }) = seen
        else {
            return Ok(());
        };
        let what = if *joins {
            "claims"
        } else {
            "withdraws its claim to"
        };
        if *dropped {
            return Ok(());
        }
        if self.members > 1 && *up_for < SETTLE && !self.complete.contains(node) {
            return Err(format!(
                "n{node} {what} {database} {up_for} s after its start"
            ));
        }
        if *alone_for > DETECTION {
            return Err(format!(
                "n{node} {what} {database}, out of reach of half of the members for {alone_for} s"
            ));
        }
        if *joins && *wanted == Some(false) {
            return Err(format!(
                "n{node} claims {database}, which others should hold"
            ));
        }
        Ok(())
    }
}
