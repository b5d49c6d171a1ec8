//! Replies and blocks go out only after their commit. Each request gets one reply, and a failed commit never reports success.

use std::collections::{BTreeMap, BTreeSet};

use crdt::Dot;

use super::{Check, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::ids::{ClientRequest, CopyId};
use crate::observe::Observation;

#[derive(Debug, Default)]
pub(super) struct Effects {
    /// Attempts without a response.
    open: BTreeMap<ClientRequest, u32>,
    /// The blocks of each copy when it was last deleted. Some may still be queued for sending.
    deleted: BTreeMap<CopyId, BTreeSet<Dot>>,
}

impl Check for Effects {
    fn name(&self) -> &'static str {
        "commit before effects"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Asked {
                client, request, ..
            } => {
                let open = self.open.entry(ClientRequest::new(*client, *request));
                *open.or_default() += 1;
            }
            Observation::Answered {
                client,
                request,
                node,
                database,
                answer,
                ..
            } => {
                let Some(left) = self
                    .open
                    .get_mut(&ClientRequest::new(*client, *request))
                    .filter(|left| **left > 0)
                else {
                    return Err(format!(
                        "n{node} sends client {client} a duplicate or unsolicited response"
                    ));
                };
                *left -= 1;
                let Ok(written) = answer else { return Ok(()) };
                if let Some(dot) = written
                    .dot
                    .filter(|dot| !model.copy(*node, *database).covers(dot))
                {
                    return Err(format!(
                        "n{node} returns {dot} to client {client} before committing it"
                    ));
                }
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                let blocks = model.copy(*node, *database).order.iter().copied();
                self.deleted
                    .insert(CopyId::new(*node, *database), blocks.collect());
            }
            Observation::Sent {
                node,
                database,
                blocks,
                ..
            } => {
                let deleted = self.deleted.get(&CopyId::new(*node, *database));
                let committed = |dot| {
                    model.copy(*node, *database).covers(&dot)
                        || deleted.is_some_and(|it| it.contains(&dot))
                };
                for bytes in *blocks {
                    let name = model.name(bytes);
                    if !name.is_some_and(committed) {
                        return Err(format!("n{node} sends {name:?} before committing it"));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
