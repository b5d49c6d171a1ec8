//! Successive writes of one client at one node are merged in order.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Dot, OpOutcome};

use super::{Check, Model, Verdict};
use crate::observe::{ClientId, NodeId, Observation};

#[derive(Debug, Default)]
pub(super) struct ClientOrder {
    last: BTreeMap<(NodeId, ClientId, DatabaseId), Dot>,
}

impl Check for ClientOrder {
    fn name(&self) -> &'static str {
        "per-client order"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Booted { node } => self.last.retain(|(at, _, _), _| at != node),
            Observation::Answered {
                client,
                node,
                database,
                answer: Ok(written),
                ..
            } => {
                let Some(dot) = written
                    .dot
                    .filter(|_| !written.ops.contains(&OpOutcome::Repeated))
                else {
                    return Ok(());
                };
                let before = self.last.insert((*node, *client, *database), dot);
                if let Some(before) =
                    before.filter(|before| before.replica == dot.replica && before.seq > dot.seq)
                {
                    return Err(format!(
                        "n{node} responds to client {client} out of order: {dot} after {before}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
