//! Inspects the writes that a replica has and its fleet lacks.

use std::collections::BTreeSet;

use crdt::internal::Manifests;
use crdt::{
    Block, Dot, Key, KeyRange, Order, Projection, ReplicaState, Sibling, VersionVector, View,
};

use super::excluded::ExcludedWrite;
use super::rebase::RebaseError;
use crate::access::edge::Scope;

pub(super) fn block(view: &impl View, dot: &Dot) -> Result<Option<Block>, RebaseError> {
    let stored = view.block(dot)?;
    Ok(stored.map(|it| Block::from_store(it.bytes)).transpose()?)
}

/// The latest blocks of the site's writers that are beyond `sent`.
pub fn unsent_blocks(
    state: &ReplicaState,
    sent: &VersionVector,
    site: &BTreeSet<[u8; 32]>,
) -> VersionVector {
    let own = state
        .vv
        .iter()
        .filter(|(_, it)| site.contains(&it.author.public_key));
    own.map(|(writer, it)| (*writer, it.seq))
        .filter(|(writer, seq)| *seq > sent.get(writer))
        .collect()
}

/// The blocks that the fleet needs next but cannot get, because they are compacted or members would refuse them. Empty while any other
/// block can be sent, until the fleet has another replica's rebase of one of them. That replica's later writes pass through this copy, so
/// there may always be a block to send.
///
/// # Errors
/// The view cannot be read.
pub fn obstacles(
    view: &impl View,
    merged: &VersionVector,
    fleet: &VersionVector,
    scope: &Scope,
) -> Result<Vec<Dot>, RebaseError> {
    let mut found = Vec::new();
    let mut can_send = false;
    let mut manifests = Manifests::default();
    if !scope.add_only.is_empty() && !fleet.dominates(merged) {
        manifests.read(&view.row(&Key::ballots())?, view)?;
    }
    for (replica, _) in merged.beyond(fleet).iter() {
        let seq = fleet.get(&replica) + 1;
        let dot = Dot { replica, seq };
        match block(view, &dot)?.filter(|it| scope.permits(it)) {
            Some(next) if scope.add_only.is_late(&next, &manifests, fleet) => found.push(dot),
            Some(next) if has_collision(view, &next, scope)? => found.push(dot),
            Some(next) if next.builds_on().all(|on| fleet.covers(&on)) => can_send = true,
            Some(_) => {}
            None => found.push(dot),
        }
    }
    if can_send && !found.is_empty() {
        manifests.read(&view.row(&Key::ballots())?, view)?;
        let mut speakers = found.iter().flat_map(|dot| manifests.speakers(*dot));
        if !speakers.any(|(speaker, _)| fleet.covers(&speaker)) {
            return Ok(Vec::new());
        }
    }
    Ok(found)
}

/// Whether another block has also written a key that this block adds. Members accept only one of the two.
fn has_collision(view: &impl View, block: &Block, scope: &Scope) -> Result<bool, RebaseError> {
    for op in block
        .ops()
        .iter()
        .filter(|it| scope.add_only.covers(&it.key))
    {
        if !view.row(&op.key)?.dots().eq([block.dot()]) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reports the effect of the blocks that `mark` covers and `sent` does not, with the dot of each put. The log must have them all.
pub(super) fn unsent_writes(
    view: &impl View,
    mark: &VersionVector,
    sent: &VersionVector,
    report: &mut dyn FnMut(ExcludedWrite, Option<Dot>) -> Result<(), RebaseError>,
) -> Result<(), RebaseError> {
    let is_unsent = |dot: &Dot| mark.covers(dot) && !sent.covers(dot);
    let put = |key: &Key, sibling: &Sibling| -> Result<_, RebaseError> {
        let mut sibling = sibling.clone();
        sibling.value = Some(crate::list::value(view, key, &sibling)?);
        Ok(ExcludedWrite::of(key, Some(&sibling)))
    };
    // Deletes and touches leave no dot in a row.
    for entry in view.log(0) {
        let dot = entry?.dot;
        if !is_unsent(&dot) {
            continue;
        }
        for op in block(view, &dot)?.iter().flat_map(Block::ops) {
            let row = view.row(&op.key)?;
            if op.change == crdt::Change::Tombstone && !row.dots().any(|it| is_unsent(&it)) {
                let write = match row.siblings().first() {
                    Some(winner) => put(&op.key, winner)?,
                    None => ExcludedWrite::of(&op.key, None),
                };
                report(write, None)?;
            }
        }
    }
    for found in view.scan(
        KeyRange::of(&crdt::Prefix::root()),
        Order::Ascending,
        Projection::Rows,
    ) {
        let (key, row) = found?;
        for sibling in row.siblings().iter().rev().filter(|it| is_unsent(&it.dot)) {
            report(put(&key, sibling)?, Some(sibling.dot))?;
        }
    }
    Ok(())
}
