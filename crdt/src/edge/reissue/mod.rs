//! Reconciles the values that an edge replica's rebase has reissued with their originals and with
//! each other. The `manifest` module defines the terms.
//!
//! **The rule.** A value and its reissues are one value. It is gone once any of its dots is
//! replaced, deleted or left out by a manifest. Otherwise the highest dot counts, with the greatest
//! touch of any of the dots. For example, if a client deletes a reissue and the original arrives
//! later, the holders delete the original too.
//!
//! Nodes apply the rule with ordinary blocks, in the commit that brings two dots together, so
//! merging never depends on the rule. A holder also removes the lower dots of a live value. The
//! block that does so has a touch at the reserved key, which names the dots that count. That touch
//! distinguishes the block from a real delete, and makes it wait for those dots.
//! `kvdb/proto/tests/rebase.rs` is the model.

mod attempts;
pub(crate) mod manifest;

use std::collections::{BTreeMap, BTreeSet};

use crate::data::row::ValueId;
use crate::data::{Block, Change, Dot, Key, Op, Row, Touch, VersionVector};
use crate::edge::omitted::Omitted;
use crate::interface::records::Twin;
use crate::interface::write::{Origin, Write};
use crate::interface::{Turn, View};
use manifest::{Fate, Manifest, Manifests, greatest};

/// The maximum number of values that one call of `corrections` handles.
const MAX_CORRECTED: usize = 1_024;
/// The maximum number of findings that a snapshot join collects.
const MAX_JOINED: usize = 1 << 20;
/// How many bytes of stored blocks a holder reads to find the values that one block leaves out. The
/// block's author finds the rest.
const MAX_SEARCHED_BYTES: usize = 16 << 20;

/// One side of a snapshot join at one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JoinSide<'a> {
    row: &'a Row,
    merged: &'a VersionVector,
}

impl<'a> JoinSide<'a> {
    pub(crate) fn new(row: &'a Row, merged: &'a VersionVector) -> Self {
        Self { row, merged }
    }
}

/// Whether any dot of a value was removed, and the greatest touch of any.
#[derive(Debug, Default)]
struct Finding {
    is_gone: bool,
    touch: Option<Touch>,
}

/// The values to check, by key and original.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<ValueId, Finding>);

impl Findings {
    fn add(&mut self, key: &Key, original: Dot, is_gone: bool, touch: Option<Touch>) {
        let id = ValueId {
            key: key.clone(),
            dot: original,
        };
        let found = self.0.entry(id).or_default();
        found.is_gone |= is_gone;
        found.touch = greatest(found.touch.into_iter().chain(touch));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reissues {
    pub(crate) manifests: Manifests,
    pub(crate) findings: Findings,
    pub(crate) omitted: Omitted,
    /// Whether `manifests` contains all stored manifests.
    is_loaded: bool,
}

fn is_put(op: &Op) -> bool {
    matches!(op.change, Change::Put { .. })
}

fn keys<'a>(block: &'a Block, ops: &'a [u32]) -> impl Iterator<Item = &'a Key> {
    ops.iter()
        .filter_map(|at| Some(&block.ops().get(usize::try_from(*at).ok()?)?.key))
}

fn deletes(dots: BTreeMap<Key, Vec<Dot>>) -> impl Iterator<Item = Op> {
    dots.into_iter().map(|(key, superseded)| Op {
        key,
        change: Change::Tombstone,
        superseded,
        kept: Vec::new(),
    })
}

impl Reissues {
    /// Discards the cached manifests and the findings. Only `omitted` is kept.
    pub(crate) fn reset(&mut self) {
        self.omitted = std::mem::take(self).omitted;
    }

    pub(crate) fn load<V: View>(&mut self, view: &V) -> Result<(), V::Error> {
        if !std::mem::replace(&mut self.is_loaded, true) {
            self.manifests.read(&view.row(&Key::ballots())?, view)?;
        }
        Ok(())
    }

    pub(crate) fn is_reissue(&self, dot: Dot) -> bool {
        self.manifests.get(&dot.replica).is_some()
    }

    /// Replaces each dot that a caller has seen by the dot that the same value has now.
    pub(crate) fn follow_seen<V: View>(
        &mut self,
        write: &mut Write,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        for op in write
            .ops
            .iter_mut()
            .filter(|_| write.origin != Origin::Local)
        {
            for seen in op.seen.iter_mut().flatten() {
                let row = &turn.row(view, &op.key)?.row;
                if !row.is_empty() && row.dots().all(|it| it != *seen) {
                    self.load(view)?;
                    let first = |dot| {
                        self.manifests
                            .first_added(self.manifests.original(&op.key, dot))
                    };
                    let reissues = row.dots().filter(|dot| first(*dot) == first(*seen));
                    *seen = reissues.max().unwrap_or(*seen);
                }
            }
        }
        Ok(())
    }

    /// Adds the findings for a block. Call it before the block's ops are applied to the rows.
    pub(crate) fn observe<V: View>(
        &mut self,
        block: &Block,
        twins: &[Twin<'_>],
        merged: &VersionVector,
        is_holder: bool,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        if let Some(manifest) = Manifest::of(block) {
            self.manifests.insert(block.dot().replica, manifest);
        }
        let all = &self.manifests;
        let first = block.ops().first();
        if all.is_empty() || first.is_some_and(|op| op.key.is_reserved() && op.touch().is_some()) {
            return Ok(());
        }
        let is_concerned = all.concerns(block.dot());
        for op @ Op { key, .. } in block.ops() {
            for dot in op
                .superseded
                .iter()
                .filter(|dot| is_holder && all.concerns(**dot))
            {
                self.findings.add(
                    key,
                    all.original(key, *dot),
                    op.touch().is_none(),
                    op.touch(),
                );
            }
            if is_concerned && is_put(op) {
                let original = all.original(key, block.dot());
                let row = &turn.row(view, key)?.row;
                let fate = all.fate(key, original, row, merged);
                if fate != Fate::Unknown {
                    self.findings.add(
                        key,
                        original,
                        fate == Fate::Gone,
                        all.touch(key, original, row),
                    );
                }
            }
        }
        if !twins.is_empty() {
            for (key, earlier, later) in attempts::find(block, twins, all, view, turn)? {
                let touch = all.touch(key, earlier, &turn.row(view, key)?.row);
                self.findings.add(key, later, false, touch);
                self.findings.add(key, earlier, true, None);
            }
        }
        if is_holder {
            self.find_omitted(block, merged, view, turn)
        } else {
            Ok(())
        }
    }

    /// Finds the values that a reissued block or a manifest leaves out, and that have arrived under other dots.
    fn find_omitted<V: View>(
        &mut self,
        block: &Block,
        merged: &VersionVector,
        view: &V,
        turn: &Turn,
    ) -> Result<(), V::Error> {
        let all = &self.manifests;
        let Dot { replica, seq } = block.dot();
        let mut bytes = 0;
        let Some(manifest) = all.get(&replica) else {
            return Ok(());
        };
        let omitted = manifest
            .originals()
            .take_while(|_| seq == 1)
            .filter(|(_, speaker_seq)| *speaker_seq == 1);
        for original in omitted
            .map(|(original, _)| original)
            .chain(manifest.carried_by(seq))
        {
            let reissues = all
                .speakers(original)
                .map(|(dot, _)| dot)
                .filter(|it| it.seq > 1);
            for dot in reissues.chain([original]).filter(|it| merged.covers(it)) {
                let Some(other) = turn.block(view, &dot)? else {
                    continue;
                };
                for Op { key, .. } in other.ops().iter().filter(|it| manifest.covers(&it.key)) {
                    let at = block.ops().binary_search_by_key(&key, |it| &it.key);
                    if !at.is_ok_and(|at| block.ops().get(at).is_some_and(is_put)) {
                        self.findings.add(key, original, true, None);
                    }
                }
                bytes += other.bytes().len();
                if bytes > MAX_SEARCHED_BYTES {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Handles the twins in which either attempt is a reissue or has one, and removes them from
    /// `twins`. The later attempt counts, and inherits the fate of the earlier one.
    ///
    /// The `duplicates` module must not see them: it would mistake an original and its reissue for
    /// two attempts, and this module's removals for deletes.
    pub(crate) fn take_twins<V: View>(
        &mut self,
        block: &Block,
        twins: &mut Vec<Twin<'_>>,
        merged: &VersionVector,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let all = &self.manifests;
        let dot = block.dot();
        for Twin { ops, record } in twins.extract_if(.., |twin| {
            all.concerns(dot) || all.concerns(twin.record.dot)
        }) {
            let attempts = match block.stamp().cmp(&record.stamp) {
                std::cmp::Ordering::Less => [dot, record.dot],
                std::cmp::Ordering::Greater => [record.dot, dot],
                std::cmp::Ordering::Equal => continue,
            };
            // A reissue lacks the ops whose values are gone.
            let lacks_ops = all.get(&dot.replica).is_some() && ops.len() < record.ops.len();
            let other = turn.block(view, &record.dot)?.filter(|_| lacks_ops);
            for key in keys(block, ops).chain(other.iter().flat_map(|it| keys(it, &record.ops))) {
                if !attempts.iter().all(|it| all.speaks_for(*it, key)) {
                    continue;
                }
                let [earlier, later] = attempts.map(|it| all.original(key, it));
                let row = &turn.row(view, key)?.row;
                // The earlier attempt may be gone because a client replaced it, or because it was
                // surplus. The latter is possible only if one of these other dots is merged.
                let others = all.speakers(earlier).chain(all.speakers(later));
                let mut others = others.map(|(speaker, _)| speaker).chain([later]);
                let was_replaced = attempts[1] == dot
                    && !self.omitted.has_key(key)
                    && others.all(|other| attempts.contains(&other) || !merged.covers(&other))
                    && row.siblings().iter().all(|it| it.stamp >= block.stamp());
                self.findings
                    .add(key, later, was_replaced, all.touch(key, earlier, row));
                self.findings.add(key, earlier, true, None);
            }
        }
        Ok(())
    }

    /// Adds the findings for a row that a snapshot join has computed from two `sides`. The second
    /// side is ignored for the dots that `unreliable` covers.
    pub(crate) fn joined(
        &mut self,
        key: &Key,
        joined: &Row,
        sides: [JoinSide<'_>; 2],
        unreliable: &VersionVector,
    ) {
        let all = &self.manifests;
        for dot in joined.dots().filter(|it| all.concerns(*it)) {
            let original = all.original(key, dot);
            let is_reliable = all
                .decider(key, original, sides[1].merged)
                .is_none_or(|it| !unreliable.covers(&it));
            for JoinSide { row, merged } in sides.into_iter().take(1 + usize::from(is_reliable)) {
                let fate = all.fate(key, original, row, merged);
                if ![Fate::Unknown, Fate::Alive(dot)].contains(&fate)
                    && self.findings.0.len() < MAX_JOINED
                {
                    self.findings.add(
                        key,
                        original,
                        fate == Fate::Gone,
                        all.touch(key, original, row),
                    );
                }
            }
        }
    }

    /// The ops of the next blocks that apply the rule; `None` if no findings remain. Merge the
    /// blocks before calling this again.
    ///
    /// A node that is not a holder may lack the right to write, so it corrects only what a holder
    /// might miss. It updates or deletes the dot that counts, and deletes the values left out by a
    /// block for which `guards` returns true.
    pub(crate) fn corrections<V: View>(
        &mut self,
        merged: &VersionVector,
        is_holder: bool,
        guards: impl Fn(&Dot) -> bool,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Option<Vec<Vec<Op>>>, V::Error> {
        if self.findings.0.is_empty() {
            return Ok(None);
        }
        let all = &self.manifests;
        let mut blocks = Vec::new();
        let mut counting = BTreeSet::new();
        let [mut gone, mut surplus]: [BTreeMap<Key, Vec<Dot>>; 2] = Default::default();
        for (ValueId { key, dot: original }, found) in
            std::iter::from_fn(|| self.findings.0.pop_first()).take(MAX_CORRECTED)
        {
            let row = &turn.row(view, &key)?.row;
            let Some(decider) = all.decider(&key, original, merged) else {
                continue;
            };
            if self.omitted.get(&key, original).is_some() {
                continue;
            }
            // During a rebase in place, the row may still have the discarded original.
            let dots = all.dots(&key, original, row).filter(|it| merged.covers(it));
            let current = row.touch_of(&decider);
            if let Some(current) = current.filter(|_| !found.is_gone) {
                let touch = greatest(
                    found
                        .touch
                        .into_iter()
                        .chain(all.touch(&key, original, row)),
                );
                if let Some(touch) = touch.filter(|it| it.beats(current)) {
                    blocks.push(vec![Op::touching(key.clone(), vec![decider], touch)]);
                }
                for dot in dots.filter(|dot| is_holder && *dot != decider) {
                    surplus.entry(key.clone()).or_default().push(dot);
                    counting.insert(decider);
                }
            } else if current.is_some() || guards(&decider) {
                dots.for_each(|dot| gone.entry(key.clone()).or_default().push(dot));
            }
        }
        if !gone.is_empty() {
            blocks.push(deletes(gone).collect());
        }
        if !surplus.is_empty() {
            let mark = Op::touching(
                Key::ballots(),
                Vec::from_iter(counting),
                Touch::after([], None),
            );
            blocks.push(deletes(surplus).chain([mark]).collect());
        }
        Ok(Some(blocks))
    }
}
