//! The ranges in which a database's expiry index is known to be empty.
//!
//! Each renewal leaves a storage tombstone at the old expiry. A scan that skips these ranges does not pay for past renewals.

use std::ops::Range;

use crdt::{Expiry, Key};

/// Maximum gaps per database. Forgetting one costs time, but changes no result.
const MAX_GAPS: usize = 32;
/// Gaps found by this many most recent scans are not evicted, because tombstones still accumulate in them.
const RECENT_SURVEYS: u64 = 8;

/// A position between two entries of the index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexBound {
    time: u64,
    key: Option<Key>,
    is_after: bool,
}

impl IndexBound {
    /// Before all entries.
    pub const MIN: Self = Self::before(0, None);
    /// After all entries: no expiry reaches the greatest integer.
    pub const MAX: Self = Self::before(u64::MAX, None);

    /// Just before an entry or, without a key, before all entries of a time.
    pub const fn before(time: u64, key: Option<Key>) -> Self {
        Self {
            time,
            key,
            is_after: false,
        }
    }

    /// The range of exactly one entry.
    pub fn around(expiry: Expiry, key: Key) -> Range<Self> {
        let start = Self::before(expiry.unix_ms(), Some(key));
        start.clone()..Self {
            is_after: true,
            ..start
        }
    }

    /// The least stored key that follows the bound, in the index with this row number.
    pub fn encode(&self, rows: u32) -> Vec<u8> {
        let mut bytes = rows.to_be_bytes().to_vec();
        bytes.extend(self.time.to_be_bytes());
        bytes.extend(self.key.iter().flat_map(Key::as_bytes));
        bytes.extend(self.is_after.then_some(0));
        bytes
    }
}

#[derive(Debug, Clone)]
struct Gap {
    range: Range<IndexBound>,
    /// The number of the scan that found this gap. When a gap is split, only the wider part keeps the number.
    survey: Option<u64>,
}

impl Gap {
    fn width(&self) -> u64 {
        self.range.end.time.saturating_sub(self.range.start.time)
    }
}

/// Disjoint ranges without an index entry, ascending.
#[derive(Debug, Clone, Default)]
pub struct Gaps {
    known: Vec<Gap>,
    surveys: u64,
}

impl Gaps {
    /// Records a range that a scan found empty, replacing the gaps that it overlaps.
    pub fn insert(&mut self, range: Range<IndexBound>) {
        self.surveys += 1;
        let survey = Some(self.surveys);
        let is_before = |gap: &Gap| gap.range.end <= range.start;
        self.known
            .retain(|gap| is_before(gap) || range.end <= gap.range.start);
        let at = self.known.partition_point(is_before);
        self.known.insert(at, Gap { range, survey });
        self.trim();
    }

    /// Records a new index entry, which splits the gap that contains it.
    pub fn occupy(&mut self, expiry: Expiry, key: Key) {
        let Range { start, end } = IndexBound::around(expiry, key);
        let at = self.known.partition_point(|gap| gap.range.end <= start);
        if let Some(gap) = self.known.get_mut(at).filter(|it| it.range.start <= start) {
            let mut later = gap.clone();
            gap.range.end = start;
            later.range.start = end;
            std::cmp::min_by_key(gap, &mut later, |it| it.width()).survey = None;
            self.known.insert(at + 1, later);
            self.trim();
        }
    }

    /// The parts of a range that may have entries, ascending.
    pub fn occupied(&self, mut range: Range<IndexBound>) -> Vec<Range<IndexBound>> {
        let mut parts = Vec::new();
        for gap in &self.known {
            if gap.range.start < range.end && range.start < gap.range.end {
                let start = std::mem::replace(&mut range.start, gap.range.end.clone());
                parts.push(start..gap.range.start.clone());
            }
        }
        parts.push(range);
        parts.retain(|part| !part.is_empty());
        parts
    }

    fn trim(&mut self) {
        self.known.retain(|gap| !gap.range.is_empty());
        let is_recent = |survey| survey + RECENT_SURVEYS > self.surveys;
        let worth = |(_, gap): &(usize, &Gap)| (gap.survey.is_some_and(is_recent), gap.width());
        if self.known.len() > MAX_GAPS
            && let Some((at, _)) = self.known.iter().enumerate().min_by_key(worth)
        {
            self.known.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_stay_bounded_and_keep_the_widest() {
        let mut gaps = Gaps::default();
        gaps.insert(IndexBound::MIN..IndexBound::MAX);
        let entry = |ms| (Expiry::at_unix_ms(ms).unwrap(), Key::parse("/k").unwrap());
        let entries = (500..1_000).map(entry);
        entries
            .clone()
            .for_each(|(expiry, key)| gaps.occupy(expiry, key));
        assert_eq!(gaps.known.len(), MAX_GAPS);
        let parts = gaps.occupied(IndexBound::MIN..IndexBound::MAX);
        for entry in entries.map(|(expiry, key)| IndexBound::around(expiry, key)) {
            assert!(parts.iter().any(|part| part.contains(&entry.start)));
        }
        assert_eq!(
            (parts[0].start.time, parts.last().unwrap().end.time),
            (500, 999)
        );
    }
}
