//! Two copies of one request are one write.
//!
//! A request that is retried at another node can be committed twice. The replica that merges the second copy deletes the surplus
//! value in the same commit, so its readers never see it. An ordinary tombstone does that, which keeps merging independent of
//! request records.
//!
//! If the first copy's value was replaced or deleted, the second is surplus. If both are alive, the one with the lower stamp is:
//! that attempt began earlier, so its caller has given up on it. All replicas choose the same, so they never delete both.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits::REPEATED_WITHIN_MS;
use crate::mutation::Defect;
use crate::row::check;
use crate::{Block, Change, Dot, Op, Row, Sibling, Turn, View};

/// Adds the surplus values of a merged block's requests to `turn.repeated`. `took` has the ops that replaced a value, and `counts`
/// selects the first copies that this replica is responsible for.
pub(crate) fn note<V: View>(
    block: &Block,
    took: &BTreeSet<u32>,
    counts: impl Fn(&Dot) -> bool,
    view: &V,
    turn: &mut Turn,
) -> Result<(), V::Error> {
    // For each op, the first copies of all its requests; `None` if one of them is new.
    let mut firsts: BTreeMap<u32, Option<BTreeSet<Dot>>> = BTreeMap::new();
    for answer in block.answers() {
        let record = match turn.requests.get(&answer.request) {
            Some(record) => Some(record.clone()),
            None => view.request(&answer.request)?,
        };
        // After a while the same id is another request.
        let first = record.filter(|first| {
            first.dot != block.dot()
                && counts(&first.dot)
                && block.stamp().unix_ms().abs_diff(first.stamp.unix_ms()) <= REPEATED_WITHIN_MS
        });
        for op in &answer.ops {
            let dots = firsts.entry(*op).or_insert_with(|| Some(BTreeSet::new()));
            *dots = dots.take().zip(first.as_ref()).map(|(mut dots, first)| {
                dots.insert(first.dot);
                dots
            });
        }
    }
    for (at, op) in (0_u32..).zip(block.ops()) {
        if let Some(Some(firsts)) = firsts.get(&at)
            && !Defect::LateCopyStays.is_active()
        {
            let row = &turn.row(view, &op.key)?.row;
            if let Some(dot) = surplus(op, block.dot(), firsts, took.contains(&at), row) {
                turn.repeated.entry(op.key.clone()).or_default().insert(dot);
            }
        }
    }
    Ok(())
}

fn surplus(op: &Op, dot: Dot, firsts: &BTreeSet<Dot>, took: bool, row: &Row) -> Option<Dot> {
    let Change::Put { value, .. } = &op.change else {
        return None;
    };
    // A block has one value for a key, which may be that of another request.
    let is_copy = |it: &&Sibling| it.check == check(&op.key, &it.dot, it.stamp, it.expiry, value);
    let copies: Vec<Dot> = row
        .siblings()
        .iter()
        .filter(is_copy)
        .map(|it| it.dot)
        .collect();
    if copies.first() != Some(&dot) {
        return Some(dot);
    }
    // Another replica may delete any other copy in favour of this one. A put that has replaced a value stays too, or nothing would
    // be left of both.
    let first = copies.iter().find(|it| firsts.contains(it)).copied();
    first.or((copies.len() == 1 && !took).then_some(dot))
}
