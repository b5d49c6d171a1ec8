//! A first copy is rows: no node that joins gets a block with a value that was dead at its sender when it joined.
//!
//! The check ends for a node once it has gained a block of another author, because any block may follow its first copy.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, WallTime, WriteSet};

use super::{Check, Copy, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::ids::CopyId;
use crate::observe::{NodeId, Observation};

/// A node that has no first copy yet.
#[derive(Debug)]
struct Newcomer {
    public_key: [u8; 32],
    /// The blocks that it had when it joined.
    earlier: BTreeSet<Dot>,
    /// For each sender, the blocks of the values that it had deleted or replaced when this node joined.
    dead: BTreeMap<NodeId, BTreeSet<Dot>>,
}

#[derive(Debug, Default)]
pub(super) struct FirstCopy {
    newcomers: BTreeMap<CopyId, Newcomer>,
    joined: BTreeSet<CopyId>,
    /// The nodes that have joined after a value had died.
    late_joins: u64,
}

impl FirstCopy {
    /// A sender that has lost its copy no longer knows what was dead.
    fn forget_sender(&mut self, node: NodeId, database: DatabaseId) {
        let newcomers = self.newcomers.iter_mut();
        for (_, newcomer) in newcomers.filter(|(id, _)| id.database == database) {
            newcomer.dead.remove(&node);
        }
    }

    fn end_if_copied(&mut self, id: CopyId, model: &Model) {
        let Some(newcomer) = self.newcomers.get(&id) else {
            return;
        };
        let dots = model.copy(id.node, id.database).order.iter();
        let gained = dots.filter(|dot| !newcomer.earlier.contains(dot));
        let mut blocks = gained.filter_map(|dot| model.blocks.get(&(id.database, *dot)));
        if blocks.any(|block| block.author().public_key != newcomer.public_key) {
            self.newcomers.remove(&id);
        }
    }
}

impl Check for FirstCopy {
    fn name(&self) -> &'static str {
        "a first copy has no dead value"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        self.end_if_copied(CopyId::new(node, set.database), model);
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match *seen {
            Observation::Joined {
                node,
                database,
                public_key,
                senders,
                complete_at,
            } => {
                let is_earlier = |dot: &Dot| {
                    let block = model.blocks.get(&(database, *dot));
                    let written = block.map(|block| WallTime(block.stamp().unix_ms()));
                    complete_at.is_none() || written < complete_at
                };
                let dead_at = |sender: &NodeId| {
                    let puts = model.copy(*sender, database).dead.iter();
                    let dots: BTreeSet<Dot> =
                        puts.map(|(_, dot)| *dot).filter(is_earlier).collect();
                    (*sender != node && !dots.is_empty()).then_some((*sender, dots))
                };
                let dead: BTreeMap<_, _> = senders.iter().filter_map(dead_at).collect();
                let id = CopyId::new(node, database);
                let is_readmitted = !self.joined.insert(id);
                self.newcomers.remove(&id);
                if !dead.is_empty() {
                    self.late_joins += 1;
                    let kept = model.copy(node, database).order.iter().copied();
                    let earlier = kept.filter(|_| is_readmitted).collect();
                    let newcomer = Newcomer {
                        public_key,
                        earlier,
                        dead,
                    };
                    self.newcomers.insert(id, newcomer);
                    self.end_if_copied(id, model);
                }
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                self.forget_sender(*node, *database);
            }
            Observation::Sent {
                node,
                to,
                database,
                blocks,
            } => {
                let newcomer = self.newcomers.get(&CopyId::new(to, database));
                let Some(dead) = newcomer.and_then(|it| it.dead.get(&node)) else {
                    return Ok(());
                };
                let mut dots = blocks.iter().filter_map(|bytes| model.name(bytes));
                if let Some(dot) = dots.find(|it| dead.contains(it)) {
                    return Err(format!(
                        "n{node} sends {dot} to n{to}, although a value in it was dead when n{to} joined"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn started(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        _: &Copy,
        _: bool,
        model: &Model,
    ) -> Verdict {
        if model.copy(node, database).order.is_empty() {
            self.forget_sender(node, database);
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("joined_after_a_delete", self.late_joins)]
    }
}
