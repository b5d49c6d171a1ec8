//! Touches, which change the expiry of values.
//!
//! The public [`Op`] has no variant for a touch, so it encodes it as a
//! combination of fields that is otherwise invalid. Only this module knows the encoding. Other code
//! matches on [`Kind`], or works with [`crate::interface::write`].

use crate::data::limits::MAX_UINT;
use crate::data::{Change, Dot, Expiry, Key, Op};

/// The generation of a touch that removes the expiry. It exceeds any real time, and leaves higher
/// numbers for later touches.
const FOREVER: u64 = 1 << 62;

/// A new expiry for the values that an op names. Among a value's touches, the one with the highest
/// generation, then the latest expiry, wins. A touch thus replaces those that its author had seen,
/// and among concurrent touches the longest lifetime wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Touch {
    /// At least the generation of every touch that the author had seen, and greater if this touch
    /// shortens that one's lifetime.
    pub generation: u64,
    /// `None` removes the expiry.
    pub expiry: Option<Expiry>,
}

impl Touch {
    /// The touch that replaces those `seen`. Its generation is at least its expiry time, rather
    /// than a count of touches. So a node that renews a value every second for a minute does not
    /// override a concurrent touch that keeps the value for a day.
    pub(crate) fn after(seen: impl IntoIterator<Item = Self>, expiry: Option<Expiry>) -> Self {
        let above =
            |touch: Self| touch.generation + u64::from(touch.beats(Self { expiry, ..touch }));
        let least = expiry.map_or(FOREVER, |expiry| expiry.unix_ms().min(FOREVER));
        let generation = seen
            .into_iter()
            .map(above)
            .fold(least, u64::max)
            .min(MAX_UINT);
        Self { generation, expiry }
    }

    /// Whether this touch wins against `other`.
    pub fn beats(self, other: Self) -> bool {
        let rank = |touch: Self| {
            (
                touch.generation,
                touch.expiry.map_or(u64::MAX, Expiry::unix_ms),
            )
        };
        rank(self) > rank(other)
    }
}

/// What an op in a block does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Delete,
    Touch(Touch),
}

impl Op {
    pub(crate) fn kind(&self) -> Kind {
        match self.change {
            Change::Put { .. } => Kind::Put,
            Change::Tombstone => self.touch().map_or(Kind::Delete, Kind::Touch),
        }
    }

    /// An op that applies a touch to the values with these dots.
    pub fn touching(key: Key, dots: Vec<Dot>, touch: Touch) -> Self {
        Self {
            key,
            change: Change::Tombstone,
            superseded: dots,
            kept: vec![0, touch.generation, touch.expiry.map_or(0, Expiry::unix_ms)],
        }
    }

    /// If this is `Some`, the op deletes nothing, and `superseded` names the values that it touches.
    pub fn touch(&self) -> Option<Touch> {
        match (&self.change, self.kept.as_slice()) {
            (Change::Tombstone, &[0, generation, expiry]) => Some(Touch {
                generation,
                expiry: Expiry::at_unix_ms(expiry),
            }),
            _ => None,
        }
    }
}
