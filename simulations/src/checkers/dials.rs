//! A process backs off from addresses that are unreachable, mismatched or its own.

use std::collections::BTreeMap;

use super::{Check, Model, Verdict};
use crate::observe::{NodeId, Observation};
use crate::stray::Stray;
use crate::time::Time;

/// The upper limit of the backoff.
const MAX_BACKOFF: Time = Time(kvdb_proto::replication::limits::MAX_REDIAL.as_secs() * 1_000_000);

#[derive(Debug, Default)]
pub(super) struct Dials {
    /// The last dial of each address, and the minimum delay before the next.
    last: BTreeMap<(NodeId, String), (Stray, Time, Time)>,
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
                .retain(|(of, _), (stray, _, _)| of != node && *stray == Stray::Itself),
            Observation::StrayDial {
                node,
                address,
                stray,
            } => {
                let now = model.now;
                let first = Time::secs(kvdb_proto::replication::limits::MIN_REDIAL.as_secs());
                let target = (*node, address.to_string());
                let Some((_, before, wait)) =
                    self.last.insert(target.clone(), (*stray, now, first))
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
                    .insert(target, (*stray, now, Time((wait.0 * 2).min(MAX_BACKOFF.0))));
            }
            _ => {}
        }
        Ok(())
    }
}
