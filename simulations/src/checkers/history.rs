//! History is dropped only once enough other nodes have it on disk, or by a node without known peers.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, WriteSet};

use super::{Check, Copy, Model, Verdict};
use crate::faults::number_of;
use crate::fleet::FleetObservation;
use crate::observe::{End, NodeId, Observation};

/// See the module.
#[derive(Debug)]
pub(super) struct History {
    nodes: usize,
    holders: usize,
    /// Nodes whose disk was replaced, or has lied: what they once had they may have lost.
    unsure: BTreeSet<NodeId>,
    /// What members had on disk of databases that they let go of, which another rule judges. A block was held elsewhere all the
    /// same, and no copy is lost that the fleet wants: with one holder no other is left.
    let_go: BTreeMap<(NodeId, DatabaseId), BTreeSet<Dot>>,
    /// The blocks that each node had when it last compacted without known peers.
    alone: BTreeMap<(NodeId, DatabaseId), BTreeSet<Dot>>,
    dropped: u64,
}

impl History {
    pub(super) fn new(nodes: usize, holders: usize) -> Self {
        Self {
            nodes,
            holders,
            unsure: BTreeSet::new(),
            let_go: BTreeMap::new(),
            alone: BTreeMap::new(),
            dropped: 0,
        }
    }
}

impl Check for History {
    fn name(&self) -> &'static str {
        "history is held elsewhere"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::CompactsAlone { node, database } => {
                let had = model.copy(*node, *database).order.iter().copied();
                self.alone.insert((*node, *database), had.collect());
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                let copy = model.copy(*node, *database);
                let had = copy.order.iter().filter(|dot| on_disk(copy, dot));
                self.let_go
                    .entry((*node, *database))
                    .or_default()
                    .extend(had);
            }
            Observation::Ended {
                node,
                how: End::Disk | End::Restored,
                ..
            }
            | Observation::Synced {
                node, lied: true, ..
            } => {
                self.unsure.insert(*node);
            }
            // A node cannot verify the acknowledgements of an admitted peer.
            Observation::Fault { number, node } if number_of("hostile-peer") == Some(*number) => {
                self.unsure.extend(*node);
            }
            _ => {}
        }
        Ok(())
    }

    fn trimming(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        let others = || (0..self.nodes).filter(|other| *other != node);
        let alone = self.alone.get(&(node, set.database));
        for entry in set
            .truncation
            .entries
            .iter()
            .filter(|entry| entry.names_block())
            .filter(|entry| alone.is_none_or(|had| !had.contains(&entry.dot)))
        {
            let let_go = |other| {
                self.let_go
                    .get(&(other, set.database))
                    .is_some_and(|dots| dots.contains(&entry.dot))
            };
            let holds = |other: &NodeId| {
                self.unsure.contains(other)
                    || on_disk(model.copy(*other, set.database), &entry.dot)
                    || let_go(*other)
            };
            if others().filter(holds).count() < self.holders {
                return Err(format!(
                    "n{node} compacts {}, which too few other nodes have on disk",
                    entry.dot
                ));
            }
        }
        self.dropped += set.truncation.entries.len() as u64;
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("blocks_dropped", self.dropped)]
    }
}

fn on_disk(copy: &Copy, dot: &Dot) -> bool {
    // What is not on disk is the short end of it.
    copy.covers(dot)
        && !copy
            .order
            .iter()
            .skip(copy.said_synced)
            .any(|late| late == dot)
}
