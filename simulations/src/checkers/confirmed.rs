//! A write confirmed as synced survives every crash, and eventually reaches every node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Block, Change, DatabaseId, Dot, Durability, Op, WriteSet};

use super::model::{aliases, replaces};
use super::{Check, Copy, Model, Verdict, lacking};
use crate::ids::{CopyId, NodeKey};
use crate::observe::{NodeId, Observation, WorldView};

/// A confirmed block that a rebase has removed from a copy.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DiscardedWrite {
    copy: CopyId,
    dot: Dot,
}

#[derive(Debug, Default)]
pub(super) struct Confirmed {
    /// The writes that each node confirmed and really synced, until its disk is replaced.
    confirmed: BTreeMap<CopyId, BTreeSet<Dot>>,
    /// Those that a rebase has discarded since.
    discarded: BTreeSet<DiscardedWrite>,
}

/// Whether every node has a block, or another that speaks for the same values.
fn has_arrived(database: DatabaseId, dot: Dot, world: &WorldView<'_>, model: &Model) -> bool {
    let blocks = model.blocks.values().filter(|it| it.database() == database);
    let dots = aliases(dot, blocks, |_| true);
    dots.iter()
        .any(|alias| lacking(database, alias, world, model).is_none())
}

/// Whether a discarded put has reached every node in some block, or a later write has replaced it.
fn is_delivered_or_replaced(block: &Block, put: &Op, world: &WorldView<'_>, model: &Model) -> bool {
    let database = block.database();
    let blocks = || model.blocks.values().filter(|it| it.database() == database);
    let ops = || {
        blocks().flat_map(|block| {
            block
                .ops()
                .iter()
                .filter(|op| op.key == put.key)
                .map(|op| (block.dot(), op))
        })
    };
    let copies: Vec<_> = ops()
        .filter(|(_, op)| value(op) == value(put))
        .map(|(dot, _)| dot)
        .collect();
    copies
        .iter()
        .any(|copy| lacking(database, copy, world, model).is_none())
        || ops().any(|(_, op)| {
            op.touch().is_none() && op.superseded.iter().any(|it| copies.contains(it))
        })
}

fn value(op: &Op) -> Option<&Bytes> {
    match &op.change {
        Change::Put { value, .. } => Some(value),
        Change::Tombstone => None,
    }
}

impl Check for Confirmed {
    fn name(&self) -> &'static str {
        "synced writes survive"
    }

    /// A rebase discards blocks, and issues their values again under other dots.
    fn committed(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        if replaces(set)
            && let Some(dots) = self.confirmed.get_mut(&CopyId::new(node, set.database))
        {
            let copy = model.copy(node, set.database);
            let lost = dots.iter().filter(|dot| !copy.covers(dot));
            self.discarded.extend(lost.map(|dot| DiscardedWrite {
                copy: CopyId::new(node, set.database),
                dot: *dot,
            }));
            dots.retain(|dot| copy.covers(dot));
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        if let Observation::Answered {
            node,
            database,
            durability: Durability::Sync,
            answer: Ok(written),
            ..
        } = seen
            && let Some(dot) = written.dot
        {
            let copy = model.copy(*node, *database);
            let on_disk = |count: usize| copy.order.iter().take(count).any(|known| *known == dot);
            if on_disk(copy.synced) {
                self.confirmed
                    .entry(CopyId::new(*node, *database))
                    .or_default()
                    .insert(dot);
            } else if !on_disk(copy.said_synced) {
                return Err(format!(
                    "n{node} confirms {dot} as synced before the fsync completed"
                ));
            }
        }
        if let Observation::Fleet(crate::fleet::FleetObservation::Released { node, database }) =
            seen
            && model.may_discard()
        {
            self.confirmed.remove(&CopyId::new(*node, *database));
        }
        Ok(())
    }

    fn started(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        before: &Copy,
        image: bool,
        model: &Model,
    ) -> Verdict {
        let now = model.copy(node, database);
        if image {
            // Unreplicated writes are lost with the disk.
            self.confirmed.remove(&CopyId { node, database });
            self.discarded
                .retain(|it| it.copy != CopyId { node, database });
            return Ok(());
        }
        match before
            .order
            .iter()
            .take(before.synced)
            .find(|dot| !now.covers(dot))
        {
            Some(lost) => Err(format!("n{node} lost {lost}, which was synced")),
            None => Ok(()),
        }
    }

    fn finish(&mut self, world: &WorldView<'_>, model: &Model) -> Verdict {
        for (CopyId { node: by, database }, dots) in &self.confirmed {
            // A node that left for good, or that its group has shut out, may have had unreplicated writes.
            let is_present = world.is_up(*by) && (!model.has_group || world.keeps(*by, database));
            for dot in dots.iter().filter(|_| is_present) {
                if let Some(node) = lacking(*database, dot, world, model) {
                    return Err(format!("{dot}, confirmed by n{by}, never reached n{node}"));
                }
            }
        }
        for &DiscardedWrite { copy, dot } in
            self.discarded.iter().filter(|it| world.is_up(it.copy.node))
        {
            let CopyId { node: by, database } = copy;
            let Some(block) = model.blocks.get(&(database, dot)) else {
                return Err(format!("n{by} confirmed the unknown block {dot}"));
            };
            for op in block.ops() {
                let excluded = world.excluded.get(&NodeKey::new(by, op.key.clone()));
                let has_survived = match value(op) {
                    Some(value) => {
                        excluded.is_some_and(|it| it.contains(value))
                            || is_delivered_or_replaced(block, op, world, model)
                    }
                    // A rebase keeps only the net effect of deletes and touches.
                    None => excluded.is_some() || has_arrived(database, dot, world, model),
                };
                if !has_survived {
                    return Err(format!(
                        "n{by} confirmed {dot}, and discarded its write of {} without a reissue",
                        op.key
                    ));
                }
            }
        }
        Ok(())
    }
}
