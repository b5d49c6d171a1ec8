//! Finds two attempts of a request by their values.
//!
//! **The rule.** Two siblings with equal values whose blocks apply the same request are two
//! attempts of that request. The request's record may not identify them, because a rebase without
//! history reissues a request without listing its ops.
//!
//! Reissued add-only values are exempt, as their originals are. A replica that deleted the fleet's
//! value would no longer see that its own collides, and so would never rebase.

use std::collections::{BTreeMap, BTreeSet};

use super::keys;
use super::manifest::Manifests;
use crate::data::limits::REPEATED_WITHIN_MS;
use crate::data::{Block, Change, Dot, Key, Op};
use crate::interface::records::{Rank, Twin};
use crate::interface::{Turn, View};

/// The keys at which a block is about to put a second attempt, each with the original dots of the
/// earlier and the later attempt.
pub(super) fn find<'a, V: View>(
    block: &'a Block,
    twins: &[Twin<'a>],
    all: &Manifests,
    view: &V,
    turn: &mut Turn,
) -> Result<Vec<(&'a Key, Dot, Dot)>, V::Error> {
    let mut found = Vec::new();
    for (rank, mut equal) in equal_siblings(block, view, turn)? {
        let mut restrict = |keys: BTreeSet<&Key>| equal.retain(|it| keys.contains(it));
        if let Some(other) = turn.block(view, &rank.dot)? {
            restrict(possible_keys(block, shared_requests(block, &other), all));
            restrict(possible_keys(&other, shared_requests(&other, block), all));
        } else {
            let recorded = twins.iter().filter(|it| it.record.dot == rank.dot);
            restrict(possible_keys(block, recorded.map(|it| it.ops), all));
        }
        equal.retain(|key| all.speaks_for(block.dot(), key) && all.speaks_for(rank.dot, key));
        for key in equal {
            let [a, b] = [Rank::of_block(block), rank].map(|rank| Rank {
                dot: all.original(key, rank.dot),
                ..rank
            });
            found.extend((a.dot != b.dot).then_some((key, a.min(b).dot, a.max(b).dot)));
        }
    }
    Ok(found)
}

/// Finds the siblings that equal one of the block's puts, are concurrent with it and have a nearby
/// stamp. Returns their keys, grouped by the rank of the sibling's block.
fn equal_siblings<'a, V: View>(
    block: &'a Block,
    view: &V,
    turn: &mut Turn,
) -> Result<BTreeMap<Rank, Vec<&'a Key>>, V::Error> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for op @ Op { key, .. } in block.ops() {
        let Change::Put { value, .. } = &op.change else {
            continue;
        };
        for sibling in turn.row(view, key)?.row.siblings() {
            let stored = || view.value(key, &sibling.dot).transpose();
            if sibling.len as usize == value.len()
                && sibling.stamp.unix_ms().abs_diff(block.stamp().unix_ms()) <= REPEATED_WITHIN_MS
                && !op.superseded.contains(&sibling.dot)
                && sibling
                    .value
                    .clone()
                    .map(Ok)
                    .or_else(stored)
                    .transpose()?
                    .as_ref()
                    == Some(value)
            {
                found.entry(Rank::of(sibling)).or_default().push(key);
            }
        }
    }
    Ok(found)
}

/// The op indexes in `block` of each request that `other` also applies.
fn shared_requests<'a>(block: &'a Block, other: &Block) -> impl Iterator<Item = &'a [u32]> {
    let is_shared = |request| {
        other
            .answers()
            .binary_search_by_key(&request, |it| it.request)
            .is_ok()
    };
    block
        .answers()
        .iter()
        .filter(move |it| is_shared(it.request))
        .map(|it| &it.ops[..])
}

/// The keys that the given requests of a block may have written. A reissued request without ops may
/// have written any key of its block.
fn possible_keys<'a>(
    block: &'a Block,
    requests: impl Iterator<Item = &'a [u32]>,
    all: &Manifests,
) -> BTreeSet<&'a Key> {
    let mut found = BTreeSet::new();
    for ops in requests {
        if ops.is_empty() && all.get(&block.dot().replica).is_some() {
            return block.ops().iter().map(|it| &it.key).collect();
        }
        found.extend(keys(block, ops));
    }
    found
}
