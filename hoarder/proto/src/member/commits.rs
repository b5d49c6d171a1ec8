//! Group commit. Writes that arrive during a commit share the next block, signature and message to each holder.
//!
//! An attempt is stamped with the start of its quorum check. A delegated write counts from when its sender took its version
//! vector. Writes without a quorum check must not lift that stamp, so they commit in groups of their own, and an attempt does not
//! follow merged stamps beyond its start. It does exceed the siblings at its keys. A holder's other blocks (ballots, and removals
//! of copies and expired values) just follow the last stamp.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use smallvec::SmallVec;

use super::interface::Commit;
use crate::Moment;
use crate::limits::{MAX_GROUP_BYTES, MAX_GROUP_WRITES};
use crate::routing::Check;

/// The queued writes of each database.
#[derive(Debug, Default)]
pub(super) struct Commits {
    waiting: BTreeMap<DatabaseId, Vec<(Commit, Check)>>,
    running: BTreeSet<DatabaseId>,
}

impl Commits {
    pub(super) fn add(&mut self, database: DatabaseId, commit: Commit, check: Check) {
        self.waiting
            .entry(database)
            .or_default()
            .push((commit, check));
    }

    /// Takes the next group of each database with no commit in progress. Call `done` afterwards.
    ///
    /// A group is stamped with the start of its latest check. That check must have found any confirmed copy of the other writes, so
    /// writes that need none form groups of their own.
    pub(super) fn begin(&mut self) -> SmallVec<[(DatabaseId, Vec<Commit>, Moment); 1]> {
        let mut groups = SmallVec::new();
        self.waiting.retain(|database, waiting| {
            if self.running.insert(*database) {
                let (mut bytes, mut began) = (0, Moment::ZERO);
                let is_required = waiting.first().is_some_and(|it| it.1.is_required);
                let fits = |((_, _, ops), check): &mut (Commit, Check)| {
                    let fits = bytes < MAX_GROUP_BYTES && check.is_required == is_required;
                    if fits {
                        (bytes, began) = (bytes + ops.len(), began.max(check.began));
                    }
                    fits
                };
                let group = waiting.extract_if(.., fits).take(MAX_GROUP_WRITES);
                let group = group.map(|(commit, _)| commit).collect();
                groups.push((*database, group, began));
            }
            !waiting.is_empty()
        });
        groups
    }

    pub(super) fn is_filling(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn done(&mut self, database: &DatabaseId) {
        self.running.remove(database);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use crdt::RequestId;

    use super::*;

    fn commits(numbers: std::ops::Range<usize>, bytes: usize) -> Commits {
        let mut commits = Commits::default();
        for number in numbers {
            commits.add(
                DatabaseId([1; 32]),
                (number as u64, RequestId([0; 16]), vec![0; bytes].into()),
                Check::default(),
            );
        }
        commits
    }

    fn groups(mut commits: Commits) -> Vec<usize> {
        let mut sizes = Vec::new();
        while let [(database, group, _)] = commits.begin().as_slice() {
            sizes.push(group.len());
            assert!(
                commits.begin().is_empty(),
                "one group of a database at a time"
            );
            commits.done(database);
        }
        sizes
    }

    #[test]
    fn unchecked_write_does_not_raise_the_stamp_of_a_checked_one() {
        let (mut commits, database) = (Commits::default(), DatabaseId([1; 32]));
        for (call, is_required) in [(1, true), (3, false), (2, true)] {
            let began = Moment::from_secs(call);
            commits.add(
                database,
                (call, RequestId([0; 16]), Bytes::new()),
                Check { began, is_required },
            );
        }
        for expected in [(2, 2), (1, 3)] {
            let (_, group, began) = commits.begin().remove(0);
            assert_eq!((group.len(), began.as_secs()), expected);
            commits.done(&database);
        }
    }

    #[test]
    fn queued_writes_are_grouped_in_order_within_the_limits() {
        assert_eq!(groups(commits(0..MAX_GROUP_WRITES, 1)), [MAX_GROUP_WRITES]);
        assert_eq!(
            groups(commits(0..MAX_GROUP_WRITES + 1, 1)),
            [MAX_GROUP_WRITES, 1]
        );
        assert_eq!(groups(commits(0..5, MAX_GROUP_BYTES / 4)), [4, 1]);
        assert_eq!(
            groups(commits(0..2, MAX_GROUP_BYTES)),
            [1, 1],
            "one of any size goes alone"
        );
        let mut both = commits(0..3, 1);
        both.add(
            DatabaseId([2; 32]),
            (3, RequestId([0; 16]), Bytes::new()),
            Check::default(),
        );
        let begun = both.begin();
        let numbers: Vec<Vec<u64>> = begun
            .iter()
            .map(|(_, group, _)| group.iter().map(|(number, ..)| *number).collect())
            .collect();
        assert_eq!(
            numbers,
            [vec![0, 1, 2], vec![3]],
            "databases do not wait for each other"
        );
    }
}
