//! Which of a key's lost values an undo puts back.

use std::cmp::Reverse;

use crdt::WallTime;

use super::{ChangeId, TrashedValue};

/// Of siblings that were lost together, each choice takes the winner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoChoice {
    /// The value that was lost last.
    Last,
    /// The first value that was lost at or after this time.
    FirstSince(WallTime),
    /// The value that this change removed.
    Change(ChangeId),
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
            Self::Change(change) => {
                candidate.change() == change && Self::Last.prefers(candidate, best)
            }
        }
    }

    /// Whether the better choice may be among the losses that the trash lacks, the last of them at `gap`.
    pub fn may_miss(self, chosen: &[TrashedValue], gap: WallTime) -> bool {
        match self {
            Self::Last => chosen.iter().any(|lost| lost.lost_at <= gap),
            Self::FirstSince(since) => since <= gap,
            Self::Change(change) => change.lost_at <= gap,
        }
    }
}

impl TrashedValue {
    /// Whether an undo that chooses this value passes over `other`, an entry of the same key: a sibling, or a later value.
    pub fn passes_over(&self, other: &Self) -> bool {
        other.dot != self.dot && other.revision >= self.revision
    }
}
