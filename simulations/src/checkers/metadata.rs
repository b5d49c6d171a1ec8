//! A replica's version vector, revision and key count match its contents.

use std::collections::BTreeMap;

use crdt::{DatabaseId, ReplicaId, WriteSet};

use super::{Check, Model, Verdict, stored_state};
use crate::observe::{NodeId, WorldView};

#[derive(Debug)]
pub(super) struct Metadata;

impl Check for Metadata {
    fn name(&self) -> &'static str {
        "metadata"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        let copy = model.copy(node, set.database);
        for (reported, expected, what) in [
            // A switch to a snapshot's rows takes a revision like a block.
            (set.meta.revision, copy.revision(), "revision"),
            (
                set.meta.keys,
                copy.alive.keys().filter(|key| !key.is_reserved()).count() as u64,
                "number of keys",
            ),
            (set.meta.log_floor, copy.floor, "floor"),
        ] {
            if reported != expected {
                return Err(format!(
                    "n{node} reports {what} {reported}, expected {expected}"
                ));
            }
        }
        for &(replica, entry) in &set.vv {
            let covers = |seq| copy.covers(&crdt::Dot { replica, seq });
            if !covers(entry.seq) || covers(entry.seq + 1) {
                return Err(format!(
                    "n{node} wrongly reports having {replica} up to seq {}",
                    entry.seq
                ));
            }
        }
        Ok(())
    }

    fn glance(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        world: &WorldView<'_>,
        model: &Model,
    ) -> Verdict {
        let Some(state) = stored_state(node, &database, world) else {
            return Ok(());
        };
        let mut expected: BTreeMap<ReplicaId, u64> = BTreeMap::new();
        for dot in &model.copy(node, database).merged {
            let entry = expected.entry(dot.replica).or_default();
            *entry = (*entry).max(dot.seq);
        }
        let reported: BTreeMap<ReplicaId, u64> = state
            .vv
            .iter()
            .map(|(replica, entry)| (*replica, entry.seq))
            .collect();
        if reported == expected {
            Ok(())
        } else {
            Err(format!(
                "n{node} reports version vector {reported:?}, expected {expected:?}"
            ))
        }
    }
}
