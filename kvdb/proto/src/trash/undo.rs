//! Which of a key's lost values an undo puts back.

use std::cmp::Reverse;

use crdt::WallTime;

use super::TrashedValue;

/// Of siblings that were lost together, either choice takes the winner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoChoice {
    /// The value that was lost last.
    Last,
    /// The first value that was lost at or after this time.
    FirstSince(WallTime),
}

impl UndoChoice {
    /// Whether `candidate` is a better choice than `best`, an entry of the same key.
    pub fn prefers(self, candidate: &TrashedValue, best: Option<&TrashedValue>) -> bool {
        match self {
            Self::Last => {
                let rank = |lost: &TrashedValue| (lost.revision, lost.stamp, lost.dot);
                Some(rank(candidate)) > best.map(rank)
            }
            Self::FirstSince(since) => {
                let rank = |lost: &TrashedValue| (Reverse(lost.revision), lost.stamp, lost.dot);
                candidate.lost_at >= since && Some(rank(candidate)) > best.map(rank)
            }
        }
    }
}
