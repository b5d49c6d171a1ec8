//! A node tells others that something is on its disk only once its disk has said so.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Dot};

use super::{Check, Truth, Verdict};
use crate::fleet::FleetSeen;
use crate::observe::{NodeId, Observation};
use crate::time::Time;

/// An acknowledgement that was queued when its replica was deleted goes out within this time.
const QUEUED: Time = Time::ms(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Acks {
    /// When each replica was last deleted, and what it had synced.
    deleted: BTreeMap<(NodeId, DatabaseId), (Time, Vec<Dot>)>,
}

impl Check for Acks {
    fn name(&self) -> &'static str {
        "acknowledgements"
    }

    fn seen(&mut self, seen: &Observation<'_>, truth: &Truth) -> Verdict {
        if let Observation::Fleet(FleetSeen::Released { node, database }) = seen {
            let copy = truth.copy(*node, *database);
            self.deleted.insert(
                (*node, *database),
                (
                    truth.now,
                    copy.order.iter().take(copy.said_synced).copied().collect(),
                ),
            );
        }
        let Observation::Acked {
            node,
            database,
            durable,
            ..
        } = seen
        else {
            return Ok(());
        };
        let copy = truth.copy(*node, *database);
        let deleted = self
            .deleted
            .get(&(*node, *database))
            .filter(|(at, _)| truth.now <= *at + QUEUED);
        for (replica, seq) in *durable {
            let dot = Dot {
                replica: *replica,
                seq: *seq,
            };
            let queued = deleted.is_some_and(|(_, synced)| synced.contains(&dot));
            if !queued
                && !copy
                    .order
                    .iter()
                    .take(copy.said_synced)
                    .rev()
                    .any(|known| *known == dot)
            {
                return Err(format!(
                    "n{node} acknowledges {dot} as durable before the fsync completed"
                ));
            }
        }
        Ok(())
    }
}
