//! Successive writes of one client at one node are merged in order.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Dot, OpOutcome};

use super::{Check, Model, Verdict};
use crate::observe::{ClientId, NodeId, Observation};

/// A client of one node's copy of a database.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientAtCopy {
    node: NodeId,
    client: ClientId,
    database: DatabaseId,
}

#[derive(Debug, Default)]
pub(super) struct ClientOrder {
    last: BTreeMap<ClientAtCopy, Dot>,
}

impl Check for ClientOrder {
    fn name(&self) -> &'static str {
        "per-client order"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Booted { node } => self.last.retain(|it, _| it.node != *node),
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
                let writer = ClientAtCopy {
                    node: *node,
                    client: *client,
                    database: *database,
                };
                let before = self.last.insert(writer, dot);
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
