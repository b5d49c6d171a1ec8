//! A write supersedes exactly the siblings that its author had, or the subset that it names.

use std::collections::{BTreeMap, BTreeSet};

use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::{Answer, Block, Change, DatabaseId, Dot, Key, Op};

use super::{Check, Copy, Merging, Model, Verdict};
use crate::observe::{NodeId, Observation};

/// Whether an op only takes back what a request had put a second time: what was put the first time is gone.
fn takes_back(
    op: &Op,
    had: &BTreeSet<Dot>,
    before: &Copy,
    model: &Model,
    database: DatabaseId,
) -> bool {
    let again = |dot: &Dot| {
        let first = |answer: &Answer| {
            before
                .answers
                .get(&answer.request)
                .filter(|first| *first != dot)
        };
        let answers = model
            .blocks
            .get(&(database, *dot))
            .map(Block::answers)
            .unwrap_or_default();
        answers
            .iter()
            .filter_map(first)
            .any(|first| !had.contains(first))
    };
    op.change == Change::Tombstone && !op.superseded.is_empty() && op.superseded.iter().all(again)
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Supersession {
    /// Puts at a key that a node was asked for and has not answered.
    open: BTreeMap<(NodeId, Key), u64>,
    /// What writes at a key that were asked for name as seen.
    named: BTreeMap<(NodeId, Key), Vec<BTreeSet<Dot>>>,
}

impl Check for Supersession {
    fn name(&self) -> &'static str {
        "superseded as seen"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let Merging {
            node,
            block,
            before,
            local,
            wall,
            ..
        } = *merging;
        if !local {
            return Ok(());
        }
        for op in block.ops() {
            let named: BTreeSet<Dot> = op.superseded.iter().copied().collect();
            let had: BTreeSet<Dot> = before.row(&op.key).into_iter().collect();
            if block.answers().is_empty() && takes_back(op, &had, before, model, block.database()) {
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
                // It replaces what its author named, and of that what is there; unless that is all, as of any other write.
                if named != had {
                    sets.swap_remove(at);
                }
                continue;
            }
            // A put of the same group may have been there to delete.
            let alone = self
                .open
                .get(&(node, op.key.clone()))
                .is_none_or(|open| *open == 0);
            if op.change == Change::Tombstone && alone && before.winner(&op.key, wall).is_none() {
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
        let (node, ops, asked) = match seen {
            Observation::Asked { node, ops, .. } => (*node, *ops, true),
            Observation::Answered { node, ops, .. } => (*node, *ops, false),
            _ => return Ok(()),
        };
        for op in ops.iter().filter(|_| asked) {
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
