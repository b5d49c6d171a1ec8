//! A node compacts a block only once enough other nodes have acknowledged it as durable, while it knows no peers, or while it is
//! standalone and nearly full.
//!
//! The `acks` checker verifies that honest acknowledgements are true. A node cannot detect a forged one, nor a disk that is
//! lost afterwards, so those count too, but only for the blocks that they name.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, ReplicaId, WriteSet};

use super::{Check, Model, Verdict};
use crate::ids::CopyId;
use crate::observe::{NodeId, Observation};

/// The writer that an acknowledgement is about.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AckedWriter {
    database: DatabaseId,
    replica: ReplicaId,
}

#[derive(Debug, Default)]
pub(super) struct History {
    holders: usize,
    /// The highest seq of each writer that each node has acknowledged.
    acked: BTreeMap<AckedWriter, BTreeMap<NodeId, u64>>,
    /// The blocks that each node had when it last compacted under one of those exceptions.
    alone: BTreeMap<CopyId, BTreeSet<Dot>>,
    dropped: u64,
}

impl History {
    pub(super) fn new(holders: usize) -> Self {
        Self {
            holders,
            ..Self::default()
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
                self.alone
                    .insert(CopyId::new(*node, *database), had.collect());
            }
            Observation::Acked {
                node,
                database,
                durable,
                ..
            }
            | Observation::AckForged {
                node,
                database,
                durable,
            } => {
                for (replica, seq) in *durable {
                    let writer = AckedWriter {
                        database: *database,
                        replica: *replica,
                    };
                    let nodes = self.acked.entry(writer).or_default();
                    let highest = nodes.entry(*node).or_default();
                    *highest = (*highest).max(*seq);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn trimming(&mut self, node: NodeId, set: &WriteSet, _: &Model) -> Verdict {
        let alone = self.alone.get(&CopyId::new(node, set.database));
        let entries = set.truncation.entries.iter();
        for dot in entries.filter(|it| it.names_block()).map(|it| it.dot) {
            let writer = AckedWriter {
                database: set.database,
                replica: dot.replica,
            };
            let acks = self.acked.get(&writer).into_iter().flatten();
            let copies = acks.filter(|(other, seq)| **other != node && **seq >= dot.seq);
            if copies.count() < self.holders && alone.is_none_or(|had| !had.contains(&dot)) {
                return Err(format!(
                    "n{node} compacts {dot}, which too few other nodes have acknowledged"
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
