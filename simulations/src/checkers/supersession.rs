//! A write supersedes exactly the siblings that its author had, or those that it names and their equals.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Role;
use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::{Block, Change, DatabaseId, Dot, Key, Op};

use super::model::aliases;
use super::{Check, Copy, Merging, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::ids::NodeKey;
use crate::observe::Observation;

/// Whether an op only removes values that a holder may remove unasked: those that another merged block has put for the same request,
/// ordered values that leave another ordered value or are below a quorum put that has ended, and values that are also merged under another dot.
fn is_cleanup(op: &Op, before: &Copy, model: &Model, database: DatabaseId) -> bool {
    let block = |dot: &Dot| model.blocks.get(&(database, *dot));
    let is_ordered = |it: &Block| Role::of(it).0 != Role::Unordered;
    let row = before.row(&op.key);
    let mut survivors = row.iter().filter(|it| !op.superseded.contains(it));
    let has_survivor = survivors.any(|dot| block(dot).is_some_and(is_ordered));
    let rank = |block: &Block| (block.stamp(), block.dot());
    let is_removable = |own: &Block| {
        let mut others = before.order.iter().filter_map(block);
        others.any(|other| {
            let mut requests = other.answers().iter().map(|it| it.request);
            let is_twin =
                requests.any(|request| own.answers().iter().any(|own| own.request == request));
            let is_last_put = Role::of(other).0 == Role::Quorum
                && rank(other) > rank(own)
                && before.dead.contains(&(op.key.clone(), other.dot()));
            let is_overwritten = is_ordered(own) && (has_survivor || is_last_put);
            other.dot() != own.dot() && (is_twin || is_overwritten)
        })
    };
    let has_other_dot = |own: &Block| {
        let merged = before.order.iter().filter_map(block);
        let dots = aliases(own.dot(), merged, |it| it.covers(&op.key));
        dots.iter()
            .any(|alias| *alias != own.dot() && before.covers(alias))
    };
    let mut values = op.superseded.iter().map(block);
    op.change == Change::Tombstone
        && !op.superseded.is_empty()
        && values
            .all(|value| value.is_some_and(|block| is_removable(block) || has_other_dot(block)))
}

/// The siblings among the `seen` dots, and the unexpired ones with the bytes and the expiry of such a sibling.
fn with_equals(seen: &BTreeSet<Dot>, key: &Key, at: &Merging<'_>, model: &Model) -> BTreeSet<Dot> {
    let content = |dot: &Dot| {
        let expiry = at.before.alive.get(key)?.get(dot)?.expiry;
        let ops = model.blocks.get(&(at.database, *dot))?.ops();
        match &ops.iter().find(|op| op.key == *key)?.change {
            Change::Put { value, .. } if expiry.is_none_or(|it| it.unix_ms() > at.wall.0) => {
                Some((value, expiry))
            }
            _ => None,
        }
    };
    let contents: Vec<_> = seen.iter().filter_map(content).collect();
    let is_equal = |dot: &Dot| content(dot).is_some_and(|it| contents.contains(&it));
    let row = at.before.row(key).into_iter();
    row.filter(|dot| seen.contains(dot) || is_equal(dot))
        .collect()
}

#[derive(Debug, Default)]
pub(super) struct Supersession {
    is_fleet: bool,
    /// The number of pending puts of each key.
    open: BTreeMap<NodeKey, u64>,
    /// Likewise for deletes.
    deleting: BTreeMap<NodeKey, u64>,
    /// The seen dots of the submitted writes of each key.
    named: BTreeMap<NodeKey, Vec<BTreeSet<Dot>>>,
}

impl Check for Supersession {
    fn name(&self) -> &'static str {
        "superseded as seen"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let node = merging.node;
        let block = merging.block;
        let before = merging.before;
        if !merging.local {
            return Ok(());
        }
        let ops = (0..).zip(block.ops());
        for (position, op) in ops.filter(|(_, op)| op.touch().is_none()) {
            let named: BTreeSet<Dot> = op.superseded.iter().copied().collect();
            let had: BTreeSet<Dot> = before.row(&op.key).into_iter().collect();
            if block.answers().is_empty() && is_cleanup(op, before, model, block.database()) {
                continue;
            }
            let lost = |own: &&Dot| {
                own.replica == block.dot().replica
                    && !named.contains(own)
                    && !op.kept.contains(&own.seq)
            };
            if let Some(dot) = had
                .iter()
                .find(lost)
                .filter(|_| op.change != Change::Tombstone && had.len() <= MAX_OP_SUPERSEDED)
            {
                return Err(format!(
                    "{} of n{node} removes {dot} at {} without listing it as superseded",
                    block.dot(),
                    op.key
                ));
            }
            if let Some(sets) = self.named.get_mut(&NodeKey::new(node, op.key.clone()))
                && let Some(at) = sets
                    .iter()
                    .position(|set| named == with_equals(set, &op.key, merging, model))
            {
                // The write superseded its seen dots. If those are all siblings, it may have been an ordinary write.
                if named != had {
                    sets.swap_remove(at);
                }
                continue;
            }
            // A delete may have found a put of the same group. A caller's delete also removes expired values. Only a fleet
            // records that as the outcome of its request, and only there may another node have taken the call.
            let alone = self
                .open
                .get(&NodeKey::new(node, op.key.clone()))
                .is_none_or(|open| *open == 0);
            let is_outcome = block.answers().iter().any(|it| it.ops == [position]);
            let is_asked = self.deleting.get(&NodeKey::new(node, op.key.clone())) > Some(&0);
            let is_call = self.is_fleet && !block.answers().is_empty();
            let removes_expired = !had.is_empty() && (is_call || (is_asked && !is_outcome));
            if op.change == Change::Tombstone
                && alone
                && !removes_expired
                && before.winner(&op.key, merging.wall).is_none()
            {
                return Err(format!(
                    "{} of n{node} deletes {}, which had no visible value",
                    block.dot(),
                    op.key
                ));
            }
            if had.len() > MAX_OP_SUPERSEDED {
                continue;
            }
            if let Some(dot) = named.symmetric_difference(&had).next() {
                let what = if had.contains(dot) {
                    "did not supersede"
                } else {
                    "superseded the unseen sibling"
                };
                return Err(format!(
                    "{} of n{node} {what} {dot} at {}",
                    block.dot(),
                    op.key
                ));
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        // A standalone subscriber also releases its copy.
        self.is_fleet |= matches!(seen, Observation::Fleet(it) if !matches!(it, FleetObservation::Released { .. }));
        let (node, ops, asked) = match seen {
            Observation::Asked { node, ops, .. } => (*node, *ops, true),
            Observation::Answered { node, ops, .. } => (*node, *ops, false),
            _ => return Ok(()),
        };
        for op in ops.iter().filter(|op| asked && op.touches().is_none()) {
            if let Some(seen) = op.terms.as_ref().and_then(|terms| terms.seen.as_ref()) {
                self.named
                    .entry(NodeKey::new(node, op.key.clone()))
                    .or_default()
                    .push(seen.iter().copied().collect());
            }
        }
        for op in ops {
            let counts = match op.change {
                Change::Put { .. } => &mut self.open,
                Change::Tombstone if op.touches().is_none() => &mut self.deleting,
                Change::Tombstone => continue,
            };
            let open = counts
                .entry(NodeKey::new(node, op.key.clone()))
                .or_default();
            *open = if asked {
                *open + 1
            } else {
                open.saturating_sub(1)
            };
        }
        Ok(())
    }
}
