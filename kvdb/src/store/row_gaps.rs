//! Scans of rows that jump over the known [gaps](kvdb_proto::internal::RowGaps), and record the runs of tombstones that they step through.
//!
//! Commits scan the surroundings of a sample of their deleted rows, so that a queue has its gap before anyone lists it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crdt::{Key, KeyRange, Order, Projection, Row, WriteSet};
use kvdb_proto::internal::{DeletedRow, MIN_GAP_TOMBSTONES, PinnedGaps};
use rocksdb::perf::{PerfContext, PerfMetric};

use super::catalog::CopyNumbers;
use super::rocks::Inner;
use super::{RocksView, StoreError};

/// The number of deleted rows per `survey`, and so about the number of tombstones that a listing steps through.
const DELETES_PER_SURVEY: usize = 64;
/// The most tombstones that a survey steps through, plus an allowance for the commit's own deletes. A survey delays the next commit, so
/// longer runs are left for listings to find.
const SURVEY_RECORDS: u64 = 1_024;
/// Each further iterator counts as this many tombstones, so that a scan joins neighbouring gaps.
const SEEK_TOMBSTONES: u64 = MIN_GAP_TOMBSTONES / 4;

/// The tombstones that this thread's iterators have stepped through.
fn tombstones() -> u64 {
    thread_local!(static COUNTERS: PerfContext = PerfContext::default());
    COUNTERS.with(|it| it.metric(PerfMetric::InternalDeleteSkippedCount))
}

/// The rows of a range in the snapshot of `gaps`. `read` opens an iterator over one part of it. Ends after the first error.
pub(super) fn scan<I: Iterator<Item = Result<(Key, Row), StoreError>>>(
    inner: &Inner,
    gaps: &PinnedGaps,
    range: KeyRange,
    order: Order,
    read: impl Fn(KeyRange) -> I,
) -> impl Iterator<Item = I::Item> {
    let mut rest = range.clone();
    let mut part = None::<I>;
    let mut previous = None::<Key>;
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        let before = tombstones();
        let mut seeks = 0;
        let item = loop {
            if let Some(item) = part.as_mut().and_then(Iterator::next) {
                break Some(item);
            }
            let Some(next) = gaps.next_part(&mut rest, order) else {
                break None;
            };
            part = Some(read(next));
            seeks += 1;
        };
        is_done = !matches!(item, Some(Ok(_)));
        let key = match &item {
            Some(Err(_)) => return item,
            Some(Ok((key, _))) => Some(key.clone()),
            None => None,
        };
        let cost = tombstones().saturating_sub(before) + seeks * SEEK_TOMBSTONES;
        if cost >= MIN_GAP_TOMBSTONES {
            let empty = match order {
                Order::Ascending => between(range.clone(), previous.as_ref(), key.as_ref()),
                Order::Descending => between(range.clone(), key.as_ref(), previous.as_ref()),
            };
            inner.row_gaps.write().found(gaps, &empty, cost);
        }
        previous = key;
        item
    })
}

fn between(mut range: KeyRange, low: Option<&Key>, high: Option<&Key>) -> KeyRange {
    range.start_from(low.map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_bytes())));
    if let Some(high) = high {
        range.end_before(high.as_bytes());
    }
    range
}

pub(super) fn before_write(inner: &Inner, set: &WriteSet, rows: u32) {
    let written = set.rows.iter().filter(|it| !it.row.is_empty());
    let mut gaps = inner.row_gaps.write();
    gaps.before_write(rows, written.map(|it| &it.key));
}

/// Records the gaps around a sample of the commit's deleted rows. No other commit may run meanwhile.
pub(super) fn after_write(inner: &Inner, sets: &[WriteSet], numbers: &[Arc<CopyNumbers>]) {
    // A later write of the same commit may have put the key again.
    let mut deleted = BTreeMap::new();
    for (set, numbers) in sets.iter().zip(numbers) {
        for write in &set.rows {
            let row = DeletedRow {
                rows: numbers.rows,
                key: &write.key,
            };
            if write.row.is_empty() {
                deleted.insert(row, numbers);
            } else {
                deleted.remove(&row);
            }
        }
    }
    inner.row_gaps.write().after_write(deleted.keys().copied());
    if deleted.is_empty() {
        return;
    }
    let limit = SURVEY_RECORDS + 4 * deleted.len() as u64;
    let first = rand::random_range(0..DELETES_PER_SURVEY);
    for (row, numbers) in deleted.iter().skip(first).step_by(DELETES_PER_SURVEY) {
        let view = RocksView::listing(inner, Arc::clone(numbers));
        // The commit has succeeded, so ignore the error. Either the survey hit its limit, or the next reader of these rows reports it.
        if survey(&view, row.key, limit).is_err() {
            return;
        }
    }
}

/// Scans from a deleted key to the rows on both sides, which records the gap between them.
fn survey(view: &RocksView<'_>, key: &Key, limit: u64) -> Result<(), StoreError> {
    if view.row_gaps().is_some_and(|it| it.skips(key)) {
        return Ok(());
    }
    let mut before = KeyRange::stored();
    let mut after = KeyRange::stored();
    before.end_before(key.as_bytes());
    after.start_from(Bound::Included(key.as_bytes()));
    for (range, order) in [(after, Order::Ascending), (before, Order::Descending)] {
        let mut rows = view.scan_rows(range, order, Projection::Keys, Some(limit));
        rows.next().transpose()?;
    }
    Ok(())
}
