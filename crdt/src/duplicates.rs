//! Two copies of one request are one write.
//!
//! A request that is retried at another node can be committed twice. The replica that merges the second copy deletes the surplus
//! value in the same commit, so its readers never see it. An ordinary tombstone does that, which keeps merging independent of
//! request records.
//!
//! If the first copy's value was replaced or deleted, the second is surplus. If both are alive, the one with the lower stamp is:
//! that attempt began earlier, so its caller has given up on it. All replicas choose the same, so they never delete both.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::limits::REPEATED_WITHIN_MS;
use crate::mutation::Defect;
use crate::row::check;
use crate::{Block, Change, Dot, Key, Op, RequestId, RequestRecord, Row, Sibling, Turn, View};

/// Removed copies that a replica remembers. It needs one only until the writes that raced with its removal have arrived.
const MAX_REMOVED: usize = 1_024;

/// Finds the surplus values of requests, and adds them to `turn.repeated`.
#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    /// The key of each recently removed copy, its dot, and the dot of the copy that stayed.
    removed: VecDeque<(Key, Dot, Dot)>,
}

impl Duplicates {
    /// Inspects a merged block that repeats a request. `took` has the ops that replaced a value, and `counts` selects the first
    /// copies that this replica is responsible for.
    pub(crate) fn merged<V: View>(
        &mut self,
        block: &Block,
        took: &BTreeSet<u32>,
        counts: impl Fn(&Dot) -> bool,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let mut firsts = BTreeMap::new();
        for answer in block.answers() {
            let record = match turn.requests.get(&answer.request) {
                Some(record) => Some(record.clone()),
                None => view.request(&answer.request)?,
            };
            let first = record.filter(|it| counts(&it.dot));
            firsts.extend(first.map(|it| (answer.request, it)));
        }
        for (at, op, others) in repeated_ops(block, &firsts) {
            let row = &turn.row(view, &op.key)?.row;
            let copies = copies(op, row);
            let surplus = surplus(&copies, block.dot(), &others, took.contains(&at));
            self.remove(&op.key, surplus, &copies, turn);
        }
        Ok(())
    }

    /// Inspects a local block after a snapshot has brought `theirs`, other copies of its requests.
    pub(crate) fn joined<V: View>(
        &mut self,
        block: &Block,
        theirs: &BTreeMap<RequestId, RequestRecord>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        for (_, op, others) in repeated_ops(block, theirs) {
            let copies = copies(op, &turn.row(view, &op.key)?.row);
            // Neither side had seen the other's copy, so one that is gone was replaced or deleted.
            let surplus = if copies.contains(&block.dot()) {
                surplus(&copies, block.dot(), &others, false)
            } else {
                copies.iter().find(|it| others.contains(it)).copied()
            };
            self.remove(&op.key, surplus, &copies, turn);
        }
        Ok(())
    }

    /// A request that replaces or deletes a removed copy means the one that stayed, which its author had not seen. That does not
    /// hold for a repeated request: the copy that stayed may have replaced its first copy, and both would be lost.
    pub(crate) fn superseded(&self, block: &Block, turn: &mut Turn) {
        if self.removed.is_empty() {
            return;
        }
        let is_first = |it: &RequestRecord| it.dot == block.dot();
        let firsts = block
            .answers()
            .iter()
            .filter(|it| turn.requests.get(&it.request).is_some_and(is_first));
        let requested: Vec<&u32> = firsts.flat_map(|answer| &answer.ops).collect();
        let ops = requested
            .into_iter()
            .filter_map(|at| block.ops().get(usize::try_from(*at).ok()?));
        for op in ops.filter(|op| op.touch().is_none() && !op.superseded.is_empty()) {
            for (key, removed, stayed) in &self.removed {
                if op.superseded.contains(removed) && *key == op.key {
                    turn.repeated
                        .entry(key.clone())
                        .or_default()
                        .insert(*stayed);
                }
            }
        }
    }

    fn remove(&mut self, key: &Key, surplus: Option<Dot>, copies: &[Dot], turn: &mut Turn) {
        let Some(dot) = surplus.filter(|_| !Defect::LateCopyStays.is_active()) else {
            return;
        };
        turn.repeated.entry(key.clone()).or_default().insert(dot);
        if let Some(stayed) = copies.first().filter(|it| **it != dot) {
            self.removed.truncate(MAX_REMOVED - 1);
            self.removed.push_front((key.clone(), dot, *stayed));
        }
    }
}

/// The puts of a block whose requests all have another copy among `records`, with their indexes and the dots of those copies.
fn repeated_ops<'a>(
    block: &'a Block,
    records: &BTreeMap<RequestId, RequestRecord>,
) -> impl Iterator<Item = (u32, &'a Op, BTreeSet<Dot>)> + use<'a> {
    let mut others: BTreeMap<u32, Option<BTreeSet<Dot>>> = BTreeMap::new();
    for answer in block.answers() {
        // After a while the same id is another request.
        let other = records.get(&answer.request).filter(|it| {
            it.dot != block.dot()
                && block.stamp().unix_ms().abs_diff(it.stamp.unix_ms()) <= REPEATED_WITHIN_MS
        });
        for op in &answer.ops {
            let dots = others.entry(*op).or_insert_with(|| Some(BTreeSet::new()));
            *dots = dots.take().zip(other).map(|(mut dots, other)| {
                dots.insert(other.dot);
                dots
            });
        }
    }
    let puts = (0..)
        .zip(block.ops())
        .filter(|(_, op)| op.change != Change::Tombstone);
    puts.filter_map(move |(at, op)| Some((at, op, others.remove(&at)??)))
}

/// The siblings with the value of a put, winner first. A block has one value for a key, which may be that of another request.
fn copies(op: &Op, row: &Row) -> Vec<Dot> {
    let is_copy = |it: &&Sibling| match &op.change {
        Change::Put { value, .. } => {
            it.check == check(&op.key, &it.dot, it.stamp, it.expiry, value)
        }
        Change::Tombstone => false,
    };
    row.siblings()
        .iter()
        .filter(is_copy)
        .map(|it| it.dot)
        .collect()
}

fn surplus(copies: &[Dot], dot: Dot, firsts: &BTreeSet<Dot>, took: bool) -> Option<Dot> {
    if copies.first() != Some(&dot) {
        return Some(dot);
    }
    // Another replica may delete any other copy in favour of this one. A put that has replaced a value stays too, or nothing would
    // be left of both.
    let first = copies.iter().find(|it| firsts.contains(it)).copied();
    first.or((copies.len() == 1 && !took).then_some(dot))
}
