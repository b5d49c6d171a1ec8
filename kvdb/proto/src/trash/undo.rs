//! Which of a key's lost values an undo puts back, and whether it replaces the key's current value.

use crdt::{Dot, Stamp, WallTime};

use super::{ChangeId, Extent, TrashedValue};

/// Of siblings that were lost together, each choice takes the winner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoChoice {
    /// The value that was lost last.
    Last,
    /// That value, if it was lost at or after this time.
    LastSince(WallTime),
    /// Of the values that were lost at or after this time, the latest that was written before it, or else the one that was lost last.
    AsOf(WallTime),
    /// The value that this change removed.
    Change(ChangeId),
}

/// The value that a key has at the time of an undo.
#[derive(Debug, Clone, Copy)]
pub struct CurrentValue {
    /// The stamp of its write.
    pub stamp: Stamp,
    /// It has the chosen value's bytes, and no expiry.
    pub is_equal: bool,
}

/// What an undo does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoStep {
    /// Puts the chosen value at the absent key.
    Create,
    /// Replaces the current value.
    Replace,
    /// Nothing, because the current value is the wanted one.
    Keep,
    /// Skips the key, because the undo may replace no value.
    HasValue,
    /// Skips the key, because none of its values is from before the undo's time.
    TooNew,
}

/// The greatest rank is the choice.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    ByLoss(u64, Stamp, Dot),
    ByWrite(Stamp, Dot),
}

impl UndoChoice {
    /// Whether `candidate` is a better choice than `best`, an entry of the same key.
    pub fn prefers(self, candidate: &TrashedValue, best: Option<&TrashedValue>) -> bool {
        let is_covered = match self {
            Self::Last => true,
            Self::LastSince(since) | Self::AsOf(since) => candidate.lost_at >= since,
            Self::Change(change) => change.includes(candidate),
        };
        is_covered && Some(self.rank(candidate)) > best.map(|lost| self.rank(lost))
    }

    fn rank(self, lost: &TrashedValue) -> Rank {
        match self {
            Self::AsOf(time) if lost.stamp.unix_ms() < time.0 => {
                Rank::ByWrite(lost.stamp, lost.dot)
            }
            _ => Rank::ByLoss(lost.revision, lost.stamp, lost.dot),
        }
    }

    /// Decides for one key. `overwrite` permits [`UndoStep::Replace`].
    pub fn step(
        self,
        chosen: &TrashedValue,
        current: Option<CurrentValue>,
        overwrite: bool,
    ) -> UndoStep {
        let current = match current {
            None => return UndoStep::Create,
            Some(current) if current.is_equal => return UndoStep::Keep,
            Some(_) if !overwrite => return UndoStep::HasValue,
            Some(current) => current,
        };
        let Self::AsOf(time) = self else {
            return UndoStep::Replace;
        };
        let if_earlier = |stamp: Stamp| Some(stamp).filter(|it| it.unix_ms() < time.0);
        match if_earlier(chosen.stamp) {
            lost if if_earlier(current.stamp) > lost => UndoStep::Keep,
            Some(_) => UndoStep::Replace,
            None => UndoStep::TooNew,
        }
    }

    /// Whether the trash may lack a value that this choice would take. `gap` is the time of the last loss that it lacks.
    pub fn may_miss(self, chosen: &[TrashedValue], gap: Option<WallTime>) -> bool {
        let is_in_gap = |time: WallTime| gap.is_some_and(|gap| time <= gap);
        match self {
            Self::Last => chosen.iter().any(|lost| is_in_gap(lost.lost_at)),
            Self::LastSince(since) | Self::AsOf(since) => is_in_gap(since),
            Self::Change(change) => {
                let mut extents = chosen.iter().map(|lost| lost.extent);
                is_in_gap(change.lost_at) || extents.any(|it| it == Extent::Unknown)
            }
        }
    }
}

impl TrashedValue {
    /// Whether an undo that chooses this value passes over `other`, an entry of the same key: a sibling, or a later value.
    pub fn passes_over(&self, other: &Self) -> bool {
        other.dot != self.dot && other.revision >= self.revision
    }
}
