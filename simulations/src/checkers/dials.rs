//! A process backs off from addresses that are unreachable, mismatched or its own.

use std::collections::BTreeMap;

use super::{Check, Model, Verdict};
use crate::observe::{NodeId, Observation};
use crate::stray::Stray;
use crate::time::Time;

/// The upper limit of the backoff.
const MAX_BACKOFF: Time = Time(kvdb_proto::replication::limits::MAX_REDIAL.as_secs() * 1_000_000);

/// An address that a node dials.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DialTarget {
    node: NodeId,
    address: String,
}

/// The last dial of an address.
#[derive(Debug, Clone, Copy)]
struct LastDial {
    stray: Stray,
    at: Time,
    /// The minimum delay before the next dial.
    wait: Time,
}

#[derive(Debug, Default)]
pub(super) struct Dials {
    last: BTreeMap<DialTarget, LastDial>,
}

impl Check for Dials {
    fn name(&self) -> &'static str {
        "dial backoff"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            // A restart resets the backoff.
            Observation::Booted { node } => self
                .last
                .retain(|target, last| target.node != *node && last.stray == Stray::Itself),
            Observation::StrayDial {
                node,
                address,
                stray,
            } => {
                let now = model.now;
                let first = Time::secs(kvdb_proto::replication::limits::MIN_REDIAL.as_secs());
                let target = DialTarget {
                    node: *node,
                    address: address.to_string(),
                };
                let dial = |wait| LastDial {
                    stray: *stray,
                    at: now,
                    wait,
                };
                let Some(LastDial {
                    at: before, wait, ..
                }) = self.last.insert(target.clone(), dial(first))
                else {
                    return Ok(());
                };
                if now.since(before) < wait {
                    return Err(format!(
                        "n{node} redials a failing address after {} s, expected a backoff of {wait} s",
                        now.since(before)
                    ));
                }
                self.last
                    .insert(target, dial(Time((wait.0 * 2).min(MAX_BACKOFF.0))));
            }
            _ => {}
        }
        Ok(())
    }
}
