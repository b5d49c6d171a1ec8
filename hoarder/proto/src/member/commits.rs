//! Group commit. Writes that arrive during a commit share the next block, signature and message to each holder.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;

use super::interface::Commit;
use crate::limits::{MAX_GROUP_BYTES, MAX_GROUP_WRITES};

/// The queued writes of each database.
#[derive(Debug, Default)]
pub(super) struct Commits {
    waiting: BTreeMap<DatabaseId, Vec<Commit>>,
    running: BTreeSet<DatabaseId>,
}

impl Commits {
    pub(super) fn add(&mut self, database: DatabaseId, commit: Commit) {
        self.waiting.entry(database).or_default().push(commit);
    }

    /// Takes the next group of each database with no commit in progress. Call `done` afterwards.
    pub(super) fn begin(&mut self) -> Vec<(DatabaseId, Vec<Commit>)> {
        let mut groups = Vec::new();
        self.waiting.retain(|database, waiting| {
            if self.running.insert(*database) {
                let mut bytes = 0;
                let fits = |(_, _, ops): &&Commit| {
                    let before = bytes;
                    bytes += ops.len();
                    before < MAX_GROUP_BYTES
                };
                let count = waiting
                    .iter()
                    .take(MAX_GROUP_WRITES)
                    .take_while(fits)
                    .count();
                groups.push((*database, waiting.drain(..count).collect()));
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
            );
        }
        commits
    }

    fn groups(mut commits: Commits) -> Vec<usize> {
        let mut sizes = Vec::new();
        while let [(database, group)] = commits.begin().as_slice() {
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
        both.add(DatabaseId([2; 32]), (3, RequestId([0; 16]), Bytes::new()));
        let begun = both.begin();
        let numbers: Vec<Vec<u64>> = begun
            .iter()
            .map(|(_, group)| group.iter().map(|(number, ..)| *number).collect())
            .collect();
        assert_eq!(
            numbers,
            [vec![0, 1, 2], vec![3]],
            "databases do not wait for each other"
        );
    }
}
