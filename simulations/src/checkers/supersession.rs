//! A write supersedes exactly the siblings that its author had, or the subset that it names.

use std::collections::{BTreeMap, BTreeSet};

use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::{Block, Change, DatabaseId, Dot, Key, Op};

use super::{Check, Copy, Merging, Model, Verdict};
use crate::observe::{NodeId, Observation};

/// Whether an op only removes values that another merged block has put for the same request.
fn removes_duplicates(op: &Op, before: &Copy, model: &Model, database: DatabaseId) -> bool {
    let answers = |dot: &Dot| {
        model
            .blocks
            .get(&(database, *dot))
            .map(Block::answers)
            .unwrap_or_default()
    };
    let is_surplus = |dot: &Dot| {
        let shares_request = |other: &Dot| {
            answers(other)
                .iter()
                .any(|it| answers(dot).iter().any(|own| own.request == it.request))
        };
        before
            .order
            .iter()
            .any(|other| other != dot && shares_request(other))
    };
    op.change == Change::Tombstone
        && !op.superseded.is_empty()
        && op.superseded.iter().all(is_surplus)
}

#[derive(Debug, Default)]
pub(super) struct Supersession {
    is_fleet: bool,
    /// The number of pending puts of each key.
    open: BTreeMap<(NodeId, Key), u64>,
    /// The seen dots of the submitted writes of each key.
    named: BTreeMap<(NodeId, Key), Vec<BTreeSet<Dot>>>,
}

impl Check for Supersession {
    fn name(&self) -> &'static str {
        "superseded as seen"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let (node, block, before) = (merging.node, merging.block, merging.before);
        if !merging.local {
            return Ok(());
        }
        for op in block.ops().iter().filter(|op| op.touch().is_none()) {
            let named: BTreeSet<Dot> = op.superseded.iter().copied().collect();
            let had: BTreeSet<Dot> = before.row(&op.key).into_iter().collect();
            if block.answers().is_empty() && removes_duplicates(op, before, model, block.database())
            {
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
            if let Some(sets) = self.named.get_mut(&(node, op.key.clone()))
                && let Some(at) = sets
                    .iter()
                    .position(|set| named.iter().eq(set.intersection(&had)))
            {
                // The write superseded its seen dots. If those are all siblings, it may have been an ordinary write.
                if named != had {
                    sets.swap_remove(at);
                }
                continue;
            }
            // A delete may have found a put of the same group. A request in a fleet also removes expired values.
            let alone = self
                .open
                .get(&(node, op.key.clone()))
                .is_none_or(|open| *open == 0);
            let removes_expired = self.is_fleet && !block.answers().is_empty() && !had.is_empty();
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
        self.is_fleet |= matches!(seen, Observation::Fleet(_));
        let (node, ops, asked) = match seen {
            Observation::Asked { node, ops, .. } => (*node, *ops, true),
            Observation::Answered { node, ops, .. } => (*node, *ops, false),
            _ => return Ok(()),
        };
        for op in ops.iter().filter(|op| asked && op.touches().is_none()) {
            if let Some(seen) = op.terms.as_ref().and_then(|terms| terms.seen.as_ref()) {
                self.named
                    .entry((node, op.key.clone()))
                    .or_default()
                    .push(seen.iter().copied().collect());
            }
        }
        for op in ops.iter().filter(|op| op.change != Change::Tombstone) {
            let open = self.open.entry((node, op.key.clone())).or_default();
            *open = if asked {
                *open + 1
            } else {
                open.saturating_sub(1)
            };
        }
        Ok(())
    }
}
