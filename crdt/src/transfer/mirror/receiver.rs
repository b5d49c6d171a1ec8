//! The receiver's side: summarizes the mirror, corrects it, and preserves it across local commits.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::LEAF_ENTRIES;
use super::entry::{self, Entry, Position, Span, short_id, sibling_position};
use super::header::Goal;
use super::sender::{Summary, Wanted};
use super::slots::{Mirror, MirrorError, Read, Record, RecordWrite, Slot, piece_key};
use crate::data::limits::MAX_ROW_VALUE_BYTES;
use crate::data::row::check;
use crate::data::{DatabaseId, Key, Sibling, VersionVector};
use crate::interface::{Projection, Turn, View};
use crate::transfer::snapshot::SnapshotError;
use crate::util::mutation::Defect;

/// The maximum number of parts that one call of `survey` returns.
const MAX_PARTS: usize = 64;

/// Asks to divide a span into parts of `size` positions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Split {
    pub span: Span,
    pub size: u64,
}

/// The summary of one part of a split span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Surveyed {
    pub summary: Summary,
    /// The number of positions in use, including hidden entries.
    pub size: u64,
    /// The number of mirrored siblings, excluding those at the reserved key.
    pub siblings: u64,
    /// The short ids of the values that this node has, if the part is small enough to be listed.
    pub values: Vec<u32>,
    /// The hashes of the part's entries, if it is small enough to be listed. Entries with an
    /// incomplete value are left out.
    pub hashes: Vec<u128>,
    /// A value is still missing, so the part counts as different.
    pub is_unfinished: bool,
}

impl Surveyed {
    fn from(start: Position, end: &Position) -> Self {
        let end = end.clone();
        Self {
            summary: Summary {
                span: Span { start, end },
                count: 0,
                sum: 0,
            },
            size: 0,
            siblings: 0,
            values: Vec::new(),
            hashes: Vec::new(),
            is_unfinished: false,
        }
    }
}

/// The result of processing part of a response. Write the records even if the response was invalid.
#[derive(Debug, Default)]
pub struct Changes {
    pub writes: Vec<RecordWrite>,
    /// The values to request by key and dot.
    pub wanted: Vec<Wanted>,
    /// Why the sender's response was invalid, if it was.
    pub invalid: Option<SnapshotError>,
}

/// The shortest position after `previous` that is not after `next`.
fn separator(previous: &[u8], next: &Position) -> Position {
    let shared = previous
        .iter()
        .zip(next)
        .take_while(|(a, b)| a == b)
        .count();
    next.slice(..next.len().min(shared + 1))
}

pub(super) fn is_value_of(key: &Key, sibling: &Sibling, value: &[u8]) -> bool {
    value.len() == sibling.len as usize
        && check(key, &sibling.dot, sibling.stamp, sibling.expiry, value) == sibling.check
}

fn wrong_check(key: &Key, sibling: &Sibling) -> SnapshotError {
    let key = key.clone();
    let dot = sibling.dot;
    SnapshotError::Check { key, dot }
}

/// Stages an entry that has no pieces yet. A large value becomes one piece.
fn put(writes: &mut Vec<RecordWrite>, position: Position, mut entry: Entry) {
    let mut received = 0;
    if let Entry::Sibling(_, sibling, _) = &mut entry
        && let Some(value) = sibling.value.take_if(|it| it.len() > MAX_ROW_VALUE_BYTES)
    {
        writes.push((piece_key(&position, 0), Some(value)));
        received = sibling.len;
    }
    writes.push((position, Some(Record::Present(entry, received).encode())));
}

impl<V: View> Mirror<'_, V> {
    /// Splits a span and summarizes its first parts. Also returns the remainder of the split, if
    /// any.
    pub fn survey(&self, split: &Split) -> Read<(Vec<Surveyed>, Option<Split>), V> {
        let Span { start, end } = &split.span;
        let mut parts = Vec::new();
        let mut part = Surveyed::from(start.clone(), end);
        let mut previous = Position::new();
        for found in self.slots(&split.span, Projection::Keys) {
            let (position, slot) = found?;
            if part.size >= split.size {
                part.summary.span.end = separator(&previous, &position);
                let next = Surveyed::from(part.summary.span.end.clone(), end);
                parts.push(std::mem::replace(&mut part, next));
                if parts.len() == MAX_PARTS {
                    let span = part.summary.span;
                    let size = split.size;
                    return Ok((parts, Some(Split { span, size })));
                }
            }
            part.size += 1;
            let is_missing = slot.unfinished().is_some()
                && matches!(slot.mirrored(), Some(Entry::Sibling(key, it, _)) if self.downloads(key, it)?)
                && !Defect::MirrorValueUnawaited.is_active();
            if let Some(entry) = slot.mirrored() {
                let hash = entry.hash();
                part.summary.count += 1;
                part.summary.sum = part.summary.sum.wrapping_add(hash);
                if part.size <= LEAF_ENTRIES && !is_missing {
                    part.hashes.push(hash);
                }
                part.siblings +=
                    u64::from(matches!(entry, Entry::Sibling(key, ..) if !key.is_reserved()));
            }
            part.is_unfinished |= is_missing;
            let is_sibling = matches!(
                slot.mirrored().or(slot.own.as_ref()),
                Some(Entry::Sibling(..))
            );
            // Include partly staged values, so that a listing omits them. They are requested
            // separately, from the offset reached.
            if is_sibling && part.size <= LEAF_ENTRIES {
                part.values.push(short_id(&position));
            }
            previous = position;
        }
        parts.push(part);
        Ok((parts, None))
    }

    /// Makes a span of the mirror equal to the sender's entries there: those with the `equal` hashes, and `entries`.
    pub fn correct(
        &self,
        database: &DatabaseId,
        span: &Span,
        equal: &[u128],
        entries: Vec<Entry>,
        changes: &mut Changes,
    ) -> Read<(), V> {
        let slots = self.slots(span, Projection::Rows);
        let mut slots = slots.collect::<Result<BTreeMap<_, _>, _>>()?;
        let mut previous = None;
        for entry in entries {
            let position = entry.position();
            if !span.contains(&position)
                || previous.replace(position.clone()).as_ref() >= Some(&position)
            {
                changes.invalid = Some(SnapshotError::Order { what: "entries" });
            } else if matches!(&entry, Entry::Writer(id, it) if it.author.replica(database) != *id)
            {
                changes.invalid = Some(SnapshotError::Value { what: "a writer" });
            } else {
                let slot = slots.remove(&position).unwrap_or_default();
                self.take(position, entry, &slot, changes)?;
            }
            if changes.invalid.is_some() {
                return Ok(());
            }
        }
        slots.retain(|_, slot| {
            slot.mirrored()
                .is_none_or(|entry| !equal.contains(&entry.hash()))
        });
        for (position, slot) in slots {
            if slot.own.is_none() || slot.mirrored().is_some() {
                self.drop_pieces(&position, &slot, changes)?;
                let record = slot.own.map(|_| Record::Hidden.encode());
                changes.writes.push((position, record));
            }
        }
        Ok(())
    }

    fn take(
        &self,
        position: Position,
        mut entry: Entry,
        slot: &Slot,
        changes: &mut Changes,
    ) -> Read<(), V> {
        let hash = entry.hash();
        let is_equal = |other: Option<&Entry>| other.is_some_and(|it| it.hash() == hash);
        if is_equal(slot.own.as_ref()) {
            self.drop_pieces(&position, slot, changes)?;
            (changes.writes).extend(slot.staged.as_ref().map(|_| (position, None)));
            return Ok(());
        }
        if is_equal(slot.mirrored()) && slot.unfinished().is_none() {
            return Ok(());
        }
        if let Entry::Sibling(key, sibling, _) = &mut entry {
            if !self.downloads(key, sibling)? {
                sibling.value = None;
            } else if let Some(value) = &sibling.value {
                if !is_value_of(key, sibling, value) {
                    changes.invalid = Some(wrong_check(key, sibling));
                    return Ok(());
                }
            } else {
                // A touch changes the entry but not its value, so the value may already be here.
                let known = self.known_value(&position, slot)?;
                sibling.value = known.filter(|it| is_value_of(key, sibling, it));
                if sibling.value.is_none() {
                    return self.want(position, entry, slot, changes);
                }
            }
        }
        self.drop_pieces(&position, slot, changes)?;
        put(&mut changes.writes, position, entry);
        Ok(())
    }

    fn known_value(&self, position: &[u8], slot: &Slot) -> Read<Option<Bytes>, V> {
        Ok(Some(match (&slot.own, slot.mirrored()) {
            (Some(Entry::Sibling(key, sibling, _)), _) => self.own_value(key, sibling)?,
            (_, Some(Entry::Sibling(_, sibling, _))) if slot.unfinished().is_none() => {
                match &sibling.value {
                    Some(value) => value.clone(),
                    None => self.joined_pieces(position)?.freeze(),
                }
            }
            _ => Bytes::new(),
        }))
    }

    /// Stages a sibling whose value is missing, and requests the value. Pieces that have already
    /// arrived are kept.
    fn want(&self, at: Position, entry: Entry, slot: &Slot, changes: &mut Changes) -> Read<(), V> {
        let Entry::Sibling(key, sibling, _) = &entry else {
            return Ok(());
        };
        if sibling.len == 0 {
            changes.invalid = Some(wrong_check(key, sibling));
            return Ok(());
        }
        let offset = match (&slot.staged, slot.unfinished()) {
            (Some(Record::Present(_, received)), Some(it)) if it.len == sibling.len => *received,
            _ => self.drop_pieces(&at, slot, changes).map(|()| 0)?,
        };
        changes.wanted.push(Wanted {
            key: key.clone(),
            dot: sibling.dot,
            offset,
            len: sibling.len,
        });
        let record = Record::Present(entry, offset).encode();
        changes.writes.push((at, Some(record)));
        Ok(())
    }

    fn drop_pieces(&self, position: &[u8], slot: &Slot, changes: &mut Changes) -> Read<(), V> {
        if matches!(slot.staged, Some(Record::Present(_, 1..))) {
            let pieces = self.pieces(position)?.into_iter();
            changes.writes.extend(pieces.map(|(key, _)| (key, None)));
        }
        Ok(())
    }

    /// Stages the next piece of a value, and verifies the value once it is whole.
    pub fn append(&self, wanted: &Wanted, piece: Bytes, changes: &mut Changes) -> Read<(), V> {
        let position = sibling_position(&wanted.key, &wanted.dot);
        let slot = Slot {
            own: None,
            staged: self.record(&position)?,
        };
        let (Some(Record::Present(entry, offset)), Some(sibling)) =
            (&slot.staged, slot.unfinished())
        else {
            return Err(MirrorError::Corrupt);
        };
        if *offset != wanted.offset {
            return Err(MirrorError::Corrupt);
        }
        let received = offset.saturating_add(u32::try_from(piece.len()).unwrap_or(u32::MAX));
        if received >= sibling.len {
            let mut value = self.joined_pieces(&position)?;
            value.extend_from_slice(&piece);
            if !is_value_of(&wanted.key, sibling, &value) {
                changes.invalid = Some(wrong_check(&wanted.key, sibling));
                self.drop_pieces(&position, &slot, changes)?;
                changes.writes.push((position, None));
                return Ok(());
            }
        }
        let record = Record::Present(entry.clone(), received).encode();
        (changes.writes).push((piece_key(&position, *offset), Some(piece)));
        changes.writes.push((position, Some(record)));
        Ok(())
    }
}

/// The staged records that keep a mirror unchanged across a local commit. Write `before`, then the
/// commit, then `after`. The mirror is the same after each of the three writes.
#[derive(Debug, Default)]
pub struct Preserved {
    pub before: Vec<RecordWrite>,
    /// Deletes the records that no longer hide anything.
    pub after: Vec<RecordWrite>,
}

/// Stages the siblings that an uncommitted turn removes or touches, and hides those that it adds.
pub fn preserve<V: View>(view: &V, goal: Goal, turn: &Turn) -> Read<Preserved, V> {
    let mut preserved = Preserved::default();
    let merged = &VersionVector::default();
    if !goal.uses_copy() || Defect::MirrorUnpreserved.is_active() {
        return Ok(preserved);
    }
    let mirror = Mirror { view, goal, merged };
    for (key, row) in turn.changed_rows() {
        let mut new: BTreeMap<_, _> = entry::siblings(key, row).into_iter().collect();
        for (position, mut old) in entry::siblings(key, &view.row(key)?) {
            let successor = new.remove(&position);
            if successor
                .as_ref()
                .is_some_and(|successor| successor.hash() == old.hash())
            {
                continue;
            }
            match mirror.record(&position)? {
                None => {
                    if let Entry::Sibling(_, sibling, _) = &mut old {
                        let value = goal
                            .needs_value(key, sibling, true)
                            .then(|| mirror.own_value(key, sibling));
                        sibling.value = value.transpose()?;
                    }
                    put(&mut preserved.before, position, old);
                }
                Some(Record::Hidden) if successor.is_none() => {
                    preserved.after.push((position, None));
                }
                Some(_) => {}
            }
        }
        for position in new.into_keys() {
            if mirror.record(&position)?.is_none() {
                let record = Some(Record::Hidden.encode());
                preserved.before.push((position, record));
            }
        }
    }
    Ok(preserved)
}
