//! A node acknowledges a block as durable only after its disk has synced it.

use std::collections::BTreeMap;

use crdt::Dot;

use super::{Check, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::ids::CopyId;
use crate::observe::Observation;
use crate::time::Time;

/// An acknowledgement that was queued when its replica was deleted goes out within this time.
const QUEUED: Time = Time::ms(1);

/// When a replica was deleted, and what it had synced.
#[derive(Debug)]
struct ReleasedCopy {
    at: Time,
    synced: Vec<Dot>,
}

#[derive(Debug, Default)]
pub(super) struct Acks {
    /// The last deletion of each replica.
    deleted: BTreeMap<CopyId, ReleasedCopy>,
}

impl Check for Acks {
    fn name(&self) -> &'static str {
        "acknowledgements"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        if let Observation::Fleet(FleetObservation::Released { node, database }) = seen {
            let copy = model.copy(*node, *database);
            let synced = copy.order.iter().take(copy.said_synced).copied().collect();
            let id = CopyId::new(*node, *database);
            let at = model.now;
            self.deleted.insert(id, ReleasedCopy { at, synced });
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
        let copy = model.copy(*node, *database);
        let deleted = self
            .deleted
            .get(&CopyId::new(*node, *database))
            .filter(|it| model.now <= it.at + QUEUED);
        for &(replica, seq) in *durable {
            let dot = Dot { replica, seq };
            let queued = deleted.is_some_and(|it| it.synced.contains(&dot));
            let synced = copy.order.iter().take(copy.said_synced);
            if !queued && !synced.rev().any(|known| *known == dot) {
                return Err(format!(
                    "n{node} acknowledges {dot} as durable before the fsync completed"
                ));
            }
        }
        Ok(())
    }
}
