//! Restores lost rows from a copy's history.
//!
//! Recent writes are in both. Most rows in a gap are current already, so the replay must leave such a row as it is. A verification then
//! decides whether the copy is whole.

use std::ops::Range;

use crdt::{Block, Change, DatabaseId, Op, Projection, Row, View as _};
use kvdb_proto::format::layout::{self, Family, Writer};

use crate::store::{RocksStore, StoreError};

/// Applies the retained blocks to the rows whose record keys are within `gaps`.
pub(super) fn restore_rows(
    draft: &RocksStore,
    database: &DatabaseId,
    gaps: &[&Range<Vec<u8>>],
) -> Result<(), StoreError> {
    let inner = &draft.0.inner;
    let number = draft.numbers(database)?.rows;
    let view = draft.snapshot(database)?;
    let mut first = view.meta()?.log_floor + 1;
    for entry in view.log(first) {
        let entry = entry?;
        // A snapshot may have replaced the values of the earlier blocks.
        if !entry.names_block() {
            first = entry.revision + 1;
        }
    }
    let mut at = Writer::default();
    let mut record = Writer::default();
    for entry in view.log(first) {
        let stored = view.block(&entry?.dot)?;
        let Some(block) = stored.and_then(|it| Block::from_store(it.bytes).ok()) else {
            continue;
        };
        for op in block.ops() {
            let key = at.row_key(number, &op.key).bytes().to_vec();
            if !gaps.iter().any(|gap| gap.contains(&key)) {
                continue;
            }
            let decode = |record: &[u8]| layout::read_row(record, Projection::Rows);
            let mut row = inner.get(Family::Rows, &key, decode)?.unwrap_or_default();
            apply(&mut row, op, &block);
            let rows = inner.family(Family::Rows);
            if row.is_empty() {
                inner.rocks().delete_cf(rows, key)?;
            } else {
                inner.rocks().put_cf(rows, key, record.row(&row).bytes())?;
            }
        }
    }
    Ok(())
}

fn apply(row: &mut Row, op: &Op, block: &Block) {
    let dot = block.dot();
    let has_seen = row
        .dots()
        .any(|it| it.replica == dot.replica && it.seq >= dot.seq);
    if has_seen && op.touch().is_none() {
        // The replay may have brought back a value that this op had replaced.
        let removal = Op {
            change: Change::Tombstone,
            ..op.clone()
        };
        row.apply(&removal, dot, block.stamp());
    } else {
        row.apply(op, dot, block.stamp());
    }
}
