//! Stores a large value once, for its row and its block.
//!
//! The block's record omits the value. **The value stays in `values` until it has left both its row and the history.** For example,
//! block 5 puts 4 KiB and block 9 overwrites the key. The first value is then *retained*, and a small record names it. The commit that
//! raises the writer's floor to 5 deletes both. A value that is in the trash also stays until it has left that.
//!
//! A join keeps the values in place too; see `leftovers`. A block that it leaves below a floor may lose its large values, and then counts as
//! discarded.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crdt::{Dot, Dropped, Key, ReplicaId, SnapshotWrite, View as _, WriteSet};
use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::internal::{
    read_retained_bytes, read_retained_key, retained_bytes_key, retained_prefix,
};
use rocksdb::WriteBatch;

use super::catalog::CopyNumbers;
use super::commit::Assembly;
use super::error::StoreError;
use super::rocks::Inner;
use super::trash::TrashEdits;
use super::view::RocksView;
use kvdb_proto::internal::trash::TrashedValue;

/// The large values that a commit removes from each database's rows, and the history floors that it raises. One commit may do both, in any
/// order.
#[derive(Default)]
pub(super) struct Releases<'a>(BTreeMap<CopyNumbers, Release<'a>>);

/// A large value that a commit removes from the row at `key`.
struct RemovedValue<'a> {
    key: &'a Key,
    dropped: &'a Dropped,
}

#[derive(Default)]
struct Release<'a> {
    values: Vec<RemovedValue<'a>>,
    floors: BTreeMap<ReplicaId, u64>,
    /// The new entries of the trash.
    lost: BTreeMap<(Key, Dot), TrashedValue>,
    /// The commit discards all history, and [`delete_all_retained`] has run.
    is_replaced: bool,
    /// The commit only rewrites rows for a rebase in place, which has discarded the blocks of the values that it removes.
    is_rewrite: bool,
}

impl<'a> Releases<'a> {
    pub(super) fn add(&mut self, set: &'a WriteSet, database: CopyNumbers) {
        if set.switches_in_place()
            && matches!(set.snapshot.last(), Some(SnapshotWrite::Replace { .. }))
        {
            self.0.entry(database).or_default().is_replaced = true;
        }
        for write in &set.rows {
            // Replacing a copy can undo a touch. The sibling is then listed as removed, but its dot and value stay in the row.
            let stays = |dot: Dot| write.row.dots().any(|it| it == dot);
            for dropped in write
                .removed()
                .filter(|sibling| layout::is_apart(sibling.len) && !stays(sibling.dot))
            {
                let release = self.0.entry(database).or_default();
                release.is_rewrite = set.blocks.is_empty() && set.snapshot.is_empty();
                release.values.push(RemovedValue {
                    key: &write.key,
                    dropped,
                });
            }
        }
        for (replica, floor) in &set.truncation.floors {
            let release = self.0.entry(database).or_default();
            release.floors.insert(*replica, *floor);
        }
    }

    pub(super) fn add_lost(&mut self, lost: Vec<TrashedValue>, database: CopyNumbers) {
        for lost in lost {
            let release = self.0.entry(database).or_default();
            release.lost.insert((lost.key.clone(), lost.dot), lost);
        }
    }

    /// Adds the lost values to the trash. Deletes the values that neither a row, the history nor the trash needs, and marks those that only the history needs as retained.
    pub(super) fn write(self, assembly: &mut Assembly<'_>) -> Result<(), StoreError> {
        self.0
            .into_iter()
            .try_for_each(|(numbers, release)| release.write(numbers, assembly))
    }
}

impl Release<'_> {
    fn write(mut self, numbers: CopyNumbers, out: &mut Assembly<'_>) -> Result<(), StoreError> {
        let inner = out.inner;
        let number = numbers.values;
        let view = live(inner, numbers);
        let values = inner.family(Family::Values);
        let mut trash = TrashEdits::new(inner, number)?;
        for lost in self.lost.values() {
            // A touch can remove an expiry again, so a value can be lost twice.
            if let Some(earlier) = trash.find(&lost.key, &lost.dot)? {
                trash.remove(&mut out.batch, &earlier);
            }
            trash.add(&mut out.batch, lost);
        }
        let is_trashed = |key: &Key, dot: &Dot| {
            Ok(self.lost.contains_key(&(key.clone(), *dot)) || trash.find(key, dot)?.is_some())
        };
        let before = if self.is_replaced {
            0
        } else {
            retained_bytes(inner, number)?
        };
        let mut bytes = before;
        for (&replica, &floor) in self.floors.iter().filter(|_| before > 0) {
            let seqs = view.floor(&replica)?.saturating_add(1)..=floor;
            let freed = delete_retained(out, number, replica, seqs, is_trashed)?;
            bytes = bytes.saturating_sub(freed);
        }
        for RemovedValue { key, dropped } in self.values {
            let Dropped { dot, len, .. } = dropped;
            let floor = match self.floors.get(&dot.replica) {
                Some(floor) => *floor,
                None => *self
                    .floors
                    .entry(dot.replica)
                    .or_insert(view.floor(&dot.replica)?),
            };
            if dot.seq <= floor || self.is_replaced || self.is_rewrite {
                if !is_trashed(key, dot)? {
                    out.key.value_key(number, key, dot);
                    out.delete(values);
                }
            } else {
                let at = [&retained_prefix(number, dot), key.as_bytes()].concat();
                let len = u64::from(*len);
                let record = out.record.version().u64(len);
                out.batch.put_cf(values, at, record.bytes());
                bytes += len;
            }
        }
        if bytes != before {
            put_retained_bytes(inner, &mut out.batch, number, bytes);
        }
        trash.finish(&mut out.batch);
        Ok(())
    }
}

/// Deletes all retained values. Must run before an in-place replacement adds its rows, which may contain such a value again.
pub(super) fn delete_all_retained(
    out: &mut Assembly<'_>,
    numbers: CopyNumbers,
) -> Result<(), StoreError> {
    if retained_bytes(out.inner, numbers.values)? > 0 {
        let trash = TrashEdits::new(out.inner, numbers.values)?;
        let is_trashed = |key: &Key, dot: &Dot| Ok(trash.find(key, dot)?.is_some());
        for (replica, entry) in live(out.inner, numbers).state()?.vv {
            delete_retained(out, numbers.values, replica, 1..=entry.seq, is_trashed)?;
        }
        put_retained_bytes(out.inner, &mut out.batch, numbers.values, 0);
    }
    Ok(())
}

/// Ends the retention of the values of a writer's blocks, and returns their bytes.
fn delete_retained(
    out: &mut Assembly<'_>,
    number: u32,
    replica: ReplicaId,
    seqs: RangeInclusive<u64>,
    is_trashed: impl Fn(&Key, &Dot) -> Result<bool, StoreError>,
) -> Result<u64, StoreError> {
    let inner = out.inner;
    let at = |seq| retained_prefix(number, &Dot { replica, seq });
    let range = at(*seqs.start())..at(seqs.end().saturating_add(1));
    let values = inner.family(Family::Values);
    let mut bytes = 0;
    for found in inner.scan(Family::Values, range, |at, record| {
        let value = read_retained_key(at)?;
        let len = read_retained_bytes(record)?;
        Ok((at.to_vec(), value, len))
    }) {
        let (at, (seq, key), len) = found?;
        let dot = Dot { replica, seq };
        out.batch.delete_cf(values, at);
        if !is_trashed(&key, &dot)? {
            out.key.value_key(number, &key, &dot);
            out.delete(values);
        }
        bytes = len.saturating_add(bytes);
    }
    Ok(bytes)
}

pub(super) fn put_retained_bytes(inner: &Inner, batch: &mut WriteBatch, number: u32, bytes: u64) {
    let values = inner.family(Family::Values);
    let at = retained_bytes_key(number);
    match bytes {
        0 => batch.delete_cf(values, at),
        _ => batch.put_cf(values, at, Writer::default().version().u64(bytes).bytes()),
    }
}

/// The bytes of the values that only the history needs.
pub(super) fn retained_bytes(inner: &Inner, number: u32) -> Result<u64, StoreError> {
    let at = retained_bytes_key(number);
    let bytes = inner.get(Family::Values, &at, read_retained_bytes)?;
    Ok(bytes.unwrap_or(0))
}

fn live(inner: &Inner, numbers: CopyNumbers) -> RocksView<'_> {
    RocksView::live(inner, Arc::new(numbers))
}
