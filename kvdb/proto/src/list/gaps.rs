//! The key ranges in which a database is known to have no row.
//!
//! A deleted row leaves a storage tombstone until a compaction removes it. A scan that steps through a run of tombstones records the range
//! as a *gap*, and later scans jump over it. A gap never contains a row: before its write, a commit splits the gaps at the keys that it
//! writes, and afterwards it joins gaps across the keys that it deleted. Forgetting a gap costs time, but changes no result.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use crdt::{Key, KeyRange, Order};

/// A jump needs a new iterator, which costs about as much as stepping through this many tombstones.
pub const MIN_GAP_TOMBSTONES: u64 = 32;
/// Memory for one database's gaps: about 300 with short keys.
const MAX_GAP_BYTES: usize = 32 << 10;
/// Databases with gaps in one store.
const MAX_DATABASES: usize = 256;
/// A scan records no gap if the store has written more rows than this since its snapshot.
const MAX_RECENT_ROWS: usize = 8 << 10;

type Bound = Arc<[u8]>;

#[derive(Debug, Clone)]
struct Gap {
    range: Range<Bound>,
    /// An estimate: each part of a split gap gets half.
    tombstones: u64,
}

impl Gap {
    fn is_worth_a_jump(&self) -> bool {
        self.tombstones >= MIN_GAP_TOMBSTONES
    }

    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.range.start.len() + self.range.end.len()
    }
}

/// One database's gaps: disjoint, non-empty key ranges in ascending order.
#[derive(Debug, Clone, Default)]
struct Gaps(Vec<Gap>);

impl Gaps {
    /// The position of the first gap that ends after the key.
    fn position(&self, key: &[u8]) -> usize {
        self.0.partition_point(|gap| *gap.range.end <= *key)
    }

    fn around(&self, key: &[u8]) -> Option<&Gap> {
        let next = self.0.get(self.position(key));
        next.filter(|gap| *gap.range.start <= *key)
    }

    /// The positions of the gaps that overlap or adjoin a range.
    fn touching(&self, start: &[u8], end: &[u8]) -> Range<usize> {
        self.0.partition_point(|gap| *gap.range.end < *start)
            ..self.0.partition_point(|gap| *gap.range.start <= *end)
    }

    /// Adds an empty range, joined with the gaps that it touches.
    fn insert(&mut self, start: &[u8], end: &[u8], tombstones: u64) {
        let touching = self.touching(start, end);
        let at = touching.start;
        let range = start.into()..end.into();
        let join = |all: Gap, gap: Gap| Gap {
            range: all.range.start.min(gap.range.start)..all.range.end.max(gap.range.end),
            tombstones: all.tombstones.saturating_add(gap.tombstones),
        };
        let joined = self.0.drain(touching).fold(Gap { range, tombstones }, join);
        self.0.insert(at, joined);
    }

    fn split(&mut self, key: &[u8]) {
        let Some(Gap { range, tombstones }) = self.around(key).cloned() else {
            return;
        };
        let parts = [range.start..key.into(), successor(key).into()..range.end];
        let parts = parts.into_iter().filter(|part| !part.is_empty());
        let tombstones = tombstones / parts.clone().count().max(1) as u64;
        let at = self.position(key);
        let parts = parts.map(|range| Gap { range, tombstones });
        self.0.splice(at..=at, parts);
    }

    /// Forgets the gaps with the fewest tombstones until the rest fit. The remaining counts decay, because compactions remove tombstones.
    fn trim(&mut self) {
        let is_too_large =
            |gaps: &Self| gaps.0.iter().map(Gap::bytes).sum::<usize>() > MAX_GAP_BYTES;
        while is_too_large(self) {
            if self.0.iter().all(Gap::is_worth_a_jump) {
                self.0.iter_mut().for_each(|gap| gap.tombstones /= 2);
            }
            self.0.retain(Gap::is_worth_a_jump);
            self.0.shrink_to_fit();
        }
    }
}

fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A row that a commit writes, in the database with row number `rows`.
#[derive(Debug)]
struct WrittenRow {
    rows: u32,
    key: Key,
}

/// A row that a commit has deleted. Sorts by row number, then by key, as the store does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeletedRow<'a> {
    /// The database's row number.
    pub rows: u32,
    /// The row's key.
    pub key: &'a Key,
}

/// The gaps of all databases in a store, by row number. Only one commit may run at a time.
#[derive(Debug, Default)]
pub struct RowGaps {
    databases: BTreeMap<u32, Arc<Gaps>>,
    /// The latest rows passed to `before_write`, which a scan's snapshot may lack.
    recent: VecDeque<WrittenRow>,
    /// The total number of rows passed to `before_write`.
    announced: u64,
    /// The value of `announced` at the end of the last commit.
    written: u64,
}

impl RowGaps {
    /// The gaps for a snapshot that is taken before the next change to `self`.
    pub fn pin(&self, rows: u32) -> PinnedGaps {
        PinnedGaps {
            rows,
            gaps: self.databases.get(&rows).cloned(),
            written: self.written,
        }
    }

    /// Announces the rows that a commit is about to write.
    pub fn before_write<'a>(&mut self, rows: u32, keys: impl Iterator<Item = &'a Key> + Clone) {
        for key in keys.clone() {
            if self.recent.len() == MAX_RECENT_ROWS {
                self.recent.pop_front();
            }
            self.recent.push_back(WrittenRow {
                rows,
                key: key.clone(),
            });
            self.announced += 1;
        }
        if let Some(gaps) = self.databases.get_mut(&rows)
            && keys
                .clone()
                .any(|key| gaps.around(key.as_bytes()).is_some())
        {
            let gaps = Arc::make_mut(gaps);
            keys.for_each(|key| gaps.split(key.as_bytes()));
            gaps.trim();
        }
    }

    /// Records that the announced rows are written, and that these rows are deleted.
    pub fn after_write<'a>(&mut self, deleted: impl Iterator<Item = DeletedRow<'a>>) {
        self.written = self.announced;
        for DeletedRow { rows, key } in deleted {
            if let Some(gaps) = self.databases.get_mut(&rows) {
                let start = key.as_bytes();
                let end = successor(key.as_bytes());
                if !gaps.touching(start, &end).is_empty() {
                    Arc::make_mut(gaps).insert(start, &end, 1);
                }
            }
        }
    }

    /// Records a range that has no row in the snapshot of `pinned`, except for the rows that were announced since.
    pub fn found(&mut self, pinned: &PinnedGaps, range: &KeyRange, tombstones: u64) {
        let unseen = usize::try_from(self.announced - pinned.written).unwrap_or(usize::MAX);
        let Some(seen) = self.recent.len().checked_sub(unseen) else {
            return;
        };
        if range.is_empty() {
            return;
        }
        if self.databases.len() == MAX_DATABASES && !self.databases.contains_key(&pinned.rows) {
            // Evict the lowest row number. Numbers only rise, so dropped databases and replaced rows are forgotten eventually.
            self.databases.pop_first();
        }
        let gaps = Arc::make_mut(self.databases.entry(pinned.rows).or_default());
        gaps.insert(&range.start, &range.end, tombstones);
        for WrittenRow { rows, key } in self.recent.range(seen..) {
            if *rows == pinned.rows && (&*range.start..&*range.end).contains(&key.as_bytes()) {
                gaps.split(key.as_bytes());
            }
        }
        gaps.trim();
    }
}

/// The gaps of one database that are empty in one snapshot.
#[derive(Debug)]
pub struct PinnedGaps {
    rows: u32,
    gaps: Option<Arc<Gaps>>,
    /// The snapshot has at least this many of the announced rows.
    written: u64,
}

impl PinnedGaps {
    /// Whether scans jump over the key.
    pub fn skips(&self, key: &Key) -> bool {
        let gap = self
            .gaps
            .as_ref()
            .and_then(|gaps| gaps.around(key.as_bytes()));
        gap.is_some_and(Gap::is_worth_a_jump)
    }

    /// Takes the next part that a scan must read out of `rest`, together with the gap that follows it.
    pub fn next_part(&self, rest: &mut KeyRange, order: Order) -> Option<KeyRange> {
        while !rest.is_empty() {
            let mut part = rest.clone();
            match (self.next_gap(rest, order), order) {
                (None, _) => rest.end.clear(),
                (Some(gap), Order::Ascending) => {
                    part.end = gap.start.to_vec();
                    rest.start = gap.end.to_vec();
                }
                (Some(gap), Order::Descending) => {
                    part.start = gap.end.to_vec();
                    rest.end = gap.start.to_vec();
                }
            }
            if !part.is_empty() {
                return Some(part);
            }
        }
        None
    }

    fn next_gap(&self, range: &KeyRange, order: Order) -> Option<&Range<Bound>> {
        let gaps = self.gaps.as_ref()?;
        let end = gaps.0.partition_point(|gap| *gap.range.start < *range.end);
        let mut overlapping = gaps.0.get(gaps.position(&range.start)..end)?.iter();
        let gap = match order {
            Order::Ascending => overlapping.find(|gap| gap.is_worth_a_jump()),
            Order::Descending => overlapping.rfind(|gap| gap.is_worth_a_jump()),
        };
        gap.map(|gap| &gap.range)
    }
}

#[cfg(test)]
mod tests {
    use crdt::Prefix;

    use super::*;

    const MANY: u64 = u64::MAX;

    fn key(number: usize) -> Key {
        Key::parse(&format!("/{number:05}")).unwrap()
    }

    fn everything() -> KeyRange {
        KeyRange::of(&Prefix::root())
    }

    #[test]
    fn a_gap_leaves_out_rows_that_its_snapshot_may_lack() {
        let mut gaps = RowGaps::default();
        gaps.before_write(1, [key(1)].iter());
        gaps.after_write([].into_iter());
        // This commit is in progress while the snapshot is taken.
        gaps.before_write(1, [key(2)].iter());
        let pinned = gaps.pin(1);
        gaps.after_write([].into_iter());
        gaps.before_write(1, [key(3)].iter());
        gaps.before_write(2, [key(4)].iter());
        gaps.found(&pinned, &everything(), MANY);
        let skipped = [1, 2, 3, 4].map(|number| gaps.pin(1).skips(&key(number)));
        assert_eq!(skipped, [true, false, false, true]);
    }

    #[test]
    fn a_snapshot_older_than_the_recent_rows_records_no_gap() {
        let mut gaps = RowGaps::default();
        let pinned = gaps.pin(1);
        let keys: Vec<_> = (0..=MAX_RECENT_ROWS).map(key).collect();
        gaps.before_write(1, keys.iter());
        gaps.found(&pinned, &everything(), MANY);
        assert!(gaps.databases.is_empty());
        assert_eq!(gaps.recent.len(), MAX_RECENT_ROWS);
    }

    #[test]
    fn memory_is_bounded_and_the_largest_gap_stays() {
        let mut gaps = RowGaps::default();
        for rows in 0..1_000 {
            gaps.found(&gaps.pin(rows), &everything(), MANY);
        }
        assert_eq!(gaps.databases.len(), MAX_DATABASES);
        let keys: Vec<_> = (1..5_000).map(key).collect();
        gaps.before_write(999, keys.iter());
        let bytes: usize = gaps.databases[&999].0.iter().map(Gap::bytes).sum();
        assert!(bytes <= MAX_GAP_BYTES, "{bytes}");
        assert!(gaps.pin(999).skips(&key(0)));
    }
}
