//! The confirmed writes, and the copies of them that faults have destroyed.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Block, DatabaseId, Dot, Key};
use hoarder_proto::Durability;

use super::super::{Copy, Model};
use crate::fleet::FleetObservation;
use crate::ids::CopyId;
use crate::observe::{End, NodeId, Observation};
use crate::time::Time;

#[derive(Debug, Clone)]
pub(super) struct Confirmed {
    pub(super) dot: Dot,
    /// The proposal that contains the block, if agreement has ordered it. A write that needs all of several holders waits for its block too.
    proposal: Option<Dot>,
    pub(super) at: Time,
    /// The number of disks that must have the write, less `losses`.
    pub(super) k: u8,
    /// Copies that faults destroyed since the write was last on `k` disks.
    pub(super) losses: usize,
    /// When a fault last destroyed a copy.
    pub(super) lost_at: Option<Time>,
    /// Whether a write quorum confirmed it.
    quorum: bool,
}

impl Confirmed {
    /// Whether a disk with these blocks has the write.
    pub(super) fn is_among(&self, dots: &BTreeSet<Dot>) -> bool {
        dots.contains(&self.dot) || self.proposal.is_some_and(|it| dots.contains(&it))
    }

    pub(super) fn must_survive(&self) -> bool {
        self.losses < usize::from(self.k)
    }
}

type DotsByCopy = BTreeMap<CopyId, BTreeSet<Dot>>;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Dropped databases have no entry.
    pub(super) writes: BTreeMap<DatabaseId, Vec<Confirmed>>,
    dropped: BTreeSet<DatabaseId>,
    /// The holder count requested last, which no member may know yet.
    requested: BTreeMap<DatabaseId, u8>,
    /// Blocks that nodes deleted after a hand-off.
    released: DotsByCopy,
    /// Blocks that nodes lost with a wiped or rolled-back disk.
    destroyed: DotsByCopy,
    /// Nodes that have started and have not left for good.
    nodes: BTreeSet<NodeId>,
}

/// The blocks of a copy that survive a power loss.
pub(super) fn synced(copy: &Copy) -> BTreeSet<Dot> {
    copy.order.iter().take(copy.synced).copied().collect()
}

/// The record that contains a block of a term. It is the term's last block before it that only writes the reserved key.
fn proposal_of(database: DatabaseId, dot: Dot, model: &Model) -> Option<Dot> {
    let block = |seq| model.blocks.get(&(database, Dot { seq, ..dot }));
    let is_record = |block: &&Block| {
        block.answers().is_empty() && matches!(block.ops(), [op] if op.key == Key::ballots())
    };
    block(1).filter(is_record)?;
    let mut earlier = (1..dot.seq).rev().map_while(block);
    earlier.find(is_record).map(Block::dot)
}

fn contains(dots: &DotsByCopy, node: NodeId, database: DatabaseId, dot: &Dot) -> bool {
    dots.get(&CopyId { node, database })
        .is_some_and(|dots| dots.contains(dot))
}

impl Ledger {
    /// Must run before the model forgets a released copy.
    pub(super) fn record(&mut self, seen: &Observation<'_>, model: &Model) {
        match seen {
            Observation::Booted { node } => drop(self.nodes.insert(*node)),
            Observation::Ended {
                node,
                how: End::Gone,
                ..
            } => {
                self.nodes.remove(node);
                for (database, copy) in model.databases(*node) {
                    self.destroyed(*node, database, synced(copy), model.now);
                }
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                let released = self
                    .released
                    .entry(CopyId::new(*node, *database))
                    .or_default();
                released.extend(synced(model.copy(*node, *database)));
            }
            Observation::Fleet(FleetObservation::Drops { database }) => {
                self.dropped.insert(*database);
                self.writes.remove(database);
            }
            Observation::Fleet(FleetObservation::Holders { database, holders }) => {
                self.requested.insert(*database, *holders);
                for write in self.writes.get_mut(database).into_iter().flatten() {
                    write.k = write.k.min(*holders);
                    write.quorum = false;
                }
            }
            Observation::Fleet(FleetObservation::Served {
                node,
                database,
                asked,
                dot,
                durability: Durability::Require(k),
                done: true,
                named,
                holders,
                lowest,
                ..
            }) if !self.dropped.contains(database) => {
                // With W = N, a cut link between two holders adds a voter.
                let has_spare_voter = model.quorums.voters(*node, database) > Some((*k).into());
                let proposal = proposal_of(*database, *dot, model)
                    .filter(|_| k < holders || *holders == 1 || has_spare_voter);
                // A disk may have been destroyed while its acknowledgement was in flight.
                let stored = proposal.as_ref().unwrap_or(dot);
                let lost = |node: &&NodeId| contains(&self.destroyed, **node, *database, stored);
                self.writes.entry(*database).or_default().push(Confirmed {
                    dot: *dot,
                    proposal,
                    at: model.now,
                    k: *k.min(lowest).min(self.requested.get(database).unwrap_or(k)),
                    losses: named.iter().filter(lost).count(),
                    lost_at: named.iter().find(lost).map(|_| model.now),
                    quorum: k >= holders || asked.durability.is_none(),
                });
            }
            _ => {}
        }
    }

    /// Records the blocks that a fault took from a node's disk.
    pub(super) fn destroyed(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        lost: BTreeSet<Dot>,
        now: Time,
    ) {
        for write in self.writes.get_mut(&database).into_iter().flatten() {
            if write.is_among(&lost) {
                write.losses += 1;
                write.lost_at = Some(now);
            }
        }
        self.destroyed
            .entry(CopyId { node, database })
            .or_default()
            .extend(lost);
    }

    /// The writes that a holder must have if it began to catch up at `since`.
    pub(super) fn due(
        &self,
        database: &DatabaseId,
        since: Time,
    ) -> impl Iterator<Item = &Confirmed> {
        let writes = self.writes.get(database).into_iter().flatten();
        writes.filter(move |write| write.quorum && write.at < since && write.must_survive())
    }

    pub(super) fn ever_had(
        &self,
        node: NodeId,
        database: DatabaseId,
        dot: &Dot,
        model: &Model,
    ) -> bool {
        let copy = model.copy(node, database);
        let dot = &proposal_of(database, *dot, model).unwrap_or(*dot);
        copy.order.iter().take(copy.synced).any(|it| it == dot)
            || contains(&self.released, node, database, dot)
            || contains(&self.destroyed, node, database, dot)
    }

    /// The synced blocks of a database at each remaining node.
    pub(super) fn disks(
        &self,
        database: DatabaseId,
        except: Option<NodeId>,
        model: &Model,
    ) -> Vec<(NodeId, BTreeSet<Dot>)> {
        let nodes = self.nodes.iter().filter(|node| Some(**node) != except);
        nodes
            .map(|node| (*node, synced(model.copy(*node, database))))
            .collect()
    }
}
