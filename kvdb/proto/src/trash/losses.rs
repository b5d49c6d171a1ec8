//! Finds the values that a commit or a join loses.

use std::collections::BTreeMap;

use crdt::internal::updates_id;
use crdt::{
    Answer, Block, Change, Dot, Key, Op, Row, Sibling, SnapshotWrite, Stamp, WallTime, WriteSet,
};

use super::{Extent, LossKind, Queue, TrashedValue};

/// When a node lost some values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LossTime {
    /// By its own clock.
    pub at: WallTime,
    /// In its log.
    pub revision: u64,
}

/// An op of a commit, with its block.
#[derive(Clone, Copy)]
struct MergedOp<'a> {
    revision: u64,
    block: &'a Block,
    op: &'a Op,
    /// The op's index in the block.
    index: usize,
}

impl MergedOp<'_> {
    /// See [`TrashedValue::request`].
    fn request(&self) -> u16 {
        let has_op = |answer: &Answer| {
            u32::try_from(self.index).is_ok_and(|index| answer.ops.binary_search(&index).is_ok())
                && answer.request != updates_id(self.block.dot())
        };
        let position = self.block.answers().iter().position(has_op);
        position.map_or(0, |at| u16::try_from(at + 1).unwrap_or(0))
    }

    /// How the op loses the value that was put at `dot`, if it does.
    fn loses(&self, dot: Dot) -> Option<LossKind> {
        let own = self.block.dot();
        let is_named = self.op.superseded.contains(&dot);
        match (&self.op.change, self.op.touch()) {
            (Change::Put { .. }, _) => {
                let is_earlier = own.replica == dot.replica && own.seq > dot.seq;
                let replaces = is_named || (is_earlier && !self.op.kept.contains(&dot.seq));
                replaces.then_some(LossKind::Replaced)
            }
            (Change::Tombstone, None) => is_named.then_some(LossKind::Deleted),
            (Change::Tombstone, Some(touch)) => {
                (is_named && touch.expiry.is_some()).then_some(LossKind::Expiring)
            }
        }
    }
}

/// How a value without an expiry is lost if its key now has this row; `None` if it is not.
fn loss_in(row: &Row, dot: Dot) -> Option<LossKind> {
    match row.siblings().iter().find(|it| it.dot == dot) {
        Some(sibling) => sibling.expiry.map(|_| LossKind::Expiring),
        None if row.is_empty() => Some(LossKind::Deleted),
        None => Some(LossKind::Replaced),
    }
}

impl TrashedValue {
    /// An entry whose remover is unknown.
    fn new(key: &Key, sibling: &Sibling, kind: LossKind, time: LossTime) -> Self {
        Self {
            key: key.clone(),
            dot: sibling.dot,
            stamp: sibling.stamp,
            len: sibling.len,
            value: sibling.value.clone(),
            kind,
            remover: None,
            lost_at: time.at,
            revision: time.revision,
            request: 0,
            extent: Extent::Unknown,
            queue: Queue::of(kind, time.at.0.saturating_sub(sibling.stamp.unix_ms())),
        }
    }

    /// Takes the details from the first of its key's ops that loses it. The lifetime then runs until that op's stamp, so a hot key's
    /// values count as short-lived even if their blocks arrive late.
    fn attribute(&mut self, ops: &[MergedOp<'_>]) {
        let found = ops.iter().find_map(|op| Some((op, op.loses(self.dot)?)));
        if let Some((op, kind)) = found {
            self.kind = kind;
            self.remover = Some(op.block.author().public_key);
            self.revision = op.revision;
            self.request = op.request();
            self.extent = Extent::Batch;
            self.queue = Queue::of(kind, lifetime_ms(self.stamp, op.block.stamp()));
        }
    }
}

fn lifetime_ms(put: Stamp, removed: Stamp) -> u64 {
    removed.unix_ms().saturating_sub(put.unix_ms())
}

/// The values that a key loses when a join changes its row.
pub fn lost_by_join(key: &Key, old: &Row, new: &Row, time: LossTime) -> Vec<TrashedValue> {
    let kept = old
        .siblings()
        .iter()
        .filter(|it| it.expiry.is_none() && !key.is_reserved());
    let lost = |sibling: &Sibling| {
        let kind = loss_in(new, sibling.dot)?;
        Some(TrashedValue::new(key, sibling, kind, time))
    };
    kept.filter_map(lost).collect()
}

/// Whether a write set takes rows instead of blocks. The node then never sees the values that those blocks both put and removed.
pub fn skips_blocks(set: &WriteSet) -> bool {
    use SnapshotWrite::{Replace, Switch};
    let is_switch = |step: &SnapshotWrite| matches!(step, Switch { .. } | Replace { .. });
    set.snapshot.iter().any(is_switch)
}

/// The values that a write set loses, including those that its own blocks put. `stored` reads a row from before the commit. A set that
/// only adds keys reads nothing and allocates nothing.
///
/// A replacement of the copy loses nothing here, because its values go to a salvage file.
///
/// # Errors
/// `stored` fails.
pub fn lost_by_commit<E>(
    set: &WriteSet,
    now: WallTime,
    mut stored: impl FnMut(&Key) -> Result<Row, E>,
) -> Result<Vec<TrashedValue>, E> {
    let mut lost = Vec::new();
    if set
        .snapshot
        .iter()
        .any(|it| matches!(it, SnapshotWrite::Replace { .. }))
    {
        return Ok(lost);
    }
    let time = LossTime {
        at: now,
        revision: set.meta.revision,
    };
    for write in &set.rows {
        if write.dropped.iter().any(|it| it.expiry.is_none()) {
            lost.extend(lost_by_join(
                &write.key,
                &stored(&write.key)?,
                &write.row,
                time,
            ));
        }
    }
    // A block has one op for each key, so only a later block can remove its value.
    if set.blocks.len() > 1 {
        lost.extend(put_and_lost(set, time));
    }
    if !lost.is_empty() {
        attribute_all(set, &mut lost);
    }
    Ok(lost)
}

fn attribute_all(set: &WriteSet, lost: &mut [TrashedValue]) {
    let mut ops = BTreeMap::<&Key, Vec<_>>::new();
    for merged in merged_ops(set) {
        ops.entry(&merged.op.key).or_default().push(merged);
    }
    let blocks = set.blocks.iter();
    let revisions: BTreeMap<_, _> = blocks
        .map(|(revision, block)| (block.dot(), *revision))
        .collect();
    for value in lost {
        let of_key = ops.get(&value.key).map_or(&[][..], Vec::as_slice);
        // Skipping the ops up to the put keeps a long run of one key's blocks linear.
        let put = revisions.get(&value.dot).copied().unwrap_or(0);
        let first = of_key.partition_point(|it| it.revision <= put);
        value.attribute(of_key.get(first..).unwrap_or_default());
    }
}

fn merged_ops(set: &WriteSet) -> impl Iterator<Item = MergedOp<'_>> {
    set.blocks.iter().flat_map(|(revision, block)| {
        let ops = block.ops().iter().enumerate();
        ops.map(move |(index, op)| MergedOp {
            revision: *revision,
            block,
            op,
            index,
        })
    })
}

/// The values that never reach a stored row.
fn put_and_lost(set: &WriteSet, time: LossTime) -> impl Iterator<Item = TrashedValue> {
    merged_ops(set).filter_map(move |MergedOp { block, op, .. }| {
        let Change::Put {
            value,
            expiry: None,
        } = &op.change
        else {
            return None;
        };
        let found = set.rows.binary_search_by(|write| write.key.cmp(&op.key));
        let kind = match found.ok().and_then(|at| set.rows.get(at)) {
            _ if op.key.is_reserved() => return None,
            Some(write) => loss_in(&write.row, block.dot())?,
            None => LossKind::Deleted,
        };
        Some(TrashedValue {
            key: op.key.clone(),
            dot: block.dot(),
            stamp: block.stamp(),
            len: u32::try_from(value.len()).unwrap_or(u32::MAX),
            value: Some(value.clone()),
            kind,
            remover: None,
            lost_at: time.at,
            revision: time.revision,
            request: 0,
            extent: Extent::Unknown,
            queue: Queue::of(kind, 0),
        })
    })
}
