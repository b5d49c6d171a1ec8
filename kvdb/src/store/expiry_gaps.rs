//! Keeps the [`Gaps`] (ranges known to be empty) of each expiry index valid at all times. A commit splits gaps before its write, and
//! extends them after it.
//!
//! For a random sample of the deleted entries, the commit scans to the neighbouring live entries (a survey). Any long run of tombstones
//! therefore becomes a gap, which all later scans skip.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crdt::WriteSet;
use kvdb_proto::expiry::internal::{Gaps, IndexBound};
use parking_lot::RwLock;

use super::RocksView;
use super::catalog::CopyNumbers;
use super::rocks::{Inner, Snapshot};

/// The mean number of deleted entries per survey, and so about the number of tombstones that a seek steps through.
const DELETES_PER_SURVEY: u32 = 64;

/// Keyed by row number, so that the rows installed by a snapshot start without gaps.
#[derive(Debug, Default)]
pub(super) struct ExpiryGaps(RwLock<BTreeMap<u32, Index>>);

#[derive(Debug)]
struct Index {
    /// Dangles once the rows are replaced or removed.
    rows: Weak<CopyNumbers>,
    gaps: Arc<Gaps>,
}

impl ExpiryGaps {
    /// Takes a RocksDB snapshot together with the gaps that are valid for it.
    pub(super) fn pin<'a>(&self, inner: &'a Inner, rows: u32) -> (Snapshot<'a>, Option<Arc<Gaps>>) {
        let all = self.0.read();
        let gaps = all.get(&rows).map(|index| Arc::clone(&index.gaps));
        (inner.rocks().snapshot(), gaps)
    }

    pub(super) fn before_write(&self, set: &WriteSet, rows: u32) {
        let added = set.rows.iter().flat_map(|write| {
            let siblings = write.row.siblings().iter();
            siblings.filter_map(|it| Some((it.expiry?, &write.key)))
        });
        let mut added = added.peekable();
        if added.peek().is_some()
            && let Some(index) = self.0.write().get_mut(&rows)
        {
            let gaps = Arc::make_mut(&mut index.gaps);
            added.for_each(|(expiry, key)| gaps.occupy(expiry, key.clone()));
        }
    }

    /// Records the gaps around a sample of the deleted entries. No other commit of the database may run meanwhile.
    pub(super) fn after_write(&self, inner: &Inner, set: &WriteSet, numbers: &Arc<CopyNumbers>) {
        let deleted = set.rows.iter().flat_map(|write| {
            let dropped = write.dropped.iter();
            dropped.filter_map(|it| Some((it.expiry?, &write.key)))
        });
        for (expiry, key) in deleted.filter(|_| rand::random_ratio(1, DELETES_PER_SURVEY)) {
            let bound = IndexBound::before(expiry.unix_ms(), Some(key.clone()));
            let view = RocksView::pinned(inner, Arc::clone(numbers));
            // Ignore the error, since the commit has succeeded. The index's next reader reports it.
            let Ok(gap) = view.gap_around(bound) else {
                return;
            };
            let mut all = self.0.write();
            if !all.contains_key(&numbers.rows) {
                all.retain(|_, index| index.rows.strong_count() > 0);
            }
            let index = all.entry(numbers.rows).or_insert_with(|| Index {
                rows: Arc::downgrade(numbers),
                gaps: Arc::default(),
            });
            Arc::make_mut(&mut index.gaps).insert(gap);
        }
    }
}
