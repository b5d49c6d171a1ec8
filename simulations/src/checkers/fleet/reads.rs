//! A holder never reports a key as absent that was confirmed before it began to catch up, and serves stale reads only on request.

use std::collections::BTreeMap;

use crdt::{Change, DatabaseId, Dot, Key};
use hoarder_proto::wire::Code;

use super::super::{Check, Copy, Model, Verdict};
use super::Ledger;
use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reads {
    ledger: Ledger,
    /// Keys that are only ever put, with the writes that put them.
    kept: BTreeMap<(DatabaseId, Key), Vec<Dot>>,
}

impl Check for Reads {
    fn name(&self) -> &'static str {
        "never not found"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        self.ledger.seen(model.now, seen, model);
        match seen {
            Observation::Fleet(FleetObservation::Served {
                database,
                asked,
                dot,
                done: true,
                ..
            }) => {
                for op in asked.ops.iter().filter(|op| {
                    matches!(op.change, Change::Put { .. }) && op.key.as_str().starts_with("/kept/")
                }) {
                    self.kept
                        .entry((*database, op.key.clone()))
                        .or_default()
                        .push(*dot);
                }
                Ok(())
            }
            Observation::Fleet(FleetObservation::Read {
                node,
                database,
                key,
                value: None,
                since: Some(since),
            }) => {
                let puts = self
                    .kept
                    .get(&(*database, (*key).clone()))
                    .map(Vec::as_slice)
                    .unwrap_or_default();
                let writes = self.ledger.writes.get(database).into_iter().flatten();
                let mut due = writes.filter(|write| {
                    write.full && write.at < *since && write.losses < usize::from(write.k)
                });
                match due.find(|write| puts.contains(&write.dot)) {
                    Some(write) if !self.ledger.dropped.contains(database) => Err(format!(
                        "n{node} reports {key} as absent, but the put {} was confirmed at {}",
                        write.dot, write.at
                    )),
                    _ => Ok(()),
                }
            }
            Observation::Fleet(FleetObservation::Answered {
                node,
                asked,
                code: Code::Done | Code::Absent,
                answer,
                ..
            }) if asked.read.is_some() && answer.stale && !asked.stale => Err(format!(
                "n{node} serves a stale read that the client did not allow"
            )),
            _ => Ok(()),
        }
    }

    fn started(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        before: &Copy,
        image: bool,
        model: &Model,
    ) -> Verdict {
        self.ledger.started(node, database, before, image, model);
        Ok(())
    }
}
