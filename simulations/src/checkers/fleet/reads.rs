//! A holder never reports a key as absent that was confirmed before it began to catch up, and serves stale reads only on request.

use std::collections::BTreeMap;

use crdt::{Change, Dot};
use hoarder_proto::wire::Code;

use super::super::Verdict;
use super::Ledger;
use crate::fleet::FleetObservation;
use crate::ids::DatabaseKey;

pub(super) const NAME: &str = "confirmed keys are found";

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The confirmed puts of keys that are never deleted.
    kept: BTreeMap<DatabaseKey, Vec<Dot>>,
}

impl Reads {
    pub(super) fn check(&mut self, ledger: &Ledger, seen: &FleetObservation<'_>) -> Verdict {
        match seen {
            FleetObservation::Served {
                database,
                asked,
                dot,
                done: true,
                ..
            } => {
                for op in &asked.ops {
                    if op.change != Change::Tombstone && op.key.as_str().starts_with("/kept/") {
                        let puts = self
                            .kept
                            .entry(DatabaseKey::new(*database, op.key.clone()))
                            .or_default();
                        puts.push(*dot);
                    }
                }
            }
            FleetObservation::Read {
                node,
                database,
                key,
                value: None,
                since: Some(since),
            } => {
                let mut due = ledger.due(database, *since);
                if let Some(puts) = self.kept.get(&DatabaseKey::new(*database, (*key).clone()))
                    && let Some(write) = due.find(|write| puts.contains(&write.dot))
                {
                    return Err(format!(
                        "n{node} reports {key} as absent, but the put {} was confirmed at {}",
                        write.dot, write.at
                    ));
                }
            }
            FleetObservation::Answered {
                node,
                asked,
                code: Code::Done | Code::Absent,
                answer,
                ..
            } if asked.read.is_some() && answer.stale && !asked.stale => {
                return Err(format!(
                    "n{node} serves a stale read that the client did not allow"
                ));
            }
            _ => {}
        }
        Ok(())
    }
}
