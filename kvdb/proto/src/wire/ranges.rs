//! Range reconciliation frames, kinds 21 to 23.

use crdt::{Digest, Key};

use crate::codec::{List, OneOf, Standard, Valid, records};
use crate::limits::replication::MAX_RANGE_PARTS;

/// A key range with an exclusive lower bound and an inclusive upper bound.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Span {
    /// The exclusive lower bound; `None` starts at the first key.
    pub after: Option<Key>,
    /// The inclusive upper bound; `None` ends at the last key.
    pub through: Option<Key>,
}

/// A summary of a subrange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The part's last key. The part begins after the previous part's last key.
    pub through: Key,
    /// The number of keys in the part.
    pub keys: u64,
    /// The sum of the checksums of all siblings in the part.
    pub digest: Digest,
}

/// Why a range is not compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeRefusal {
    /// Too many comparisons now; ask again later.
    Busy,
    /// The store cannot read.
    Unable,
}

/// A frame of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeFrame {
    /// Requests a summary of a range.
    Ask {
        /// Echoed in the response.
        number: u64,
        /// The range.
        span: Span,
    },
    /// Subrange summaries from one snapshot.
    Parts {
        /// The request's number.
        number: u64,
        /// The hash of that snapshot's version vector.
        vv_hash: [u8; 32],
        /// Contiguous ascending parts from the start of the range. No key follows the last part up
        /// to `through` or the end of the range.
        parts: Vec<Part>,
        /// How far the parts reach, if not to the range's end.
        through: Option<Key>,
    },
    /// The request was refused.
    Refused {
        /// The request's number.
        number: u64,
        /// The reason.
        reason: RangeRefusal,
    },
}

impl RangeFrame {
    pub(super) fn exceeds_its_end(&self) -> bool {
        matches!(self, Self::Parts { parts, through: Some(end), .. }
            if parts.last().is_some_and(|it| it.through > *end))
    }

    pub(super) fn size_hint(&self) -> usize {
        let len = |key: &Option<Key>| key.as_ref().map_or(0, |key| key.as_bytes().len());
        match self {
            Self::Ask { span, .. } => len(&span.after) + len(&span.through),
            Self::Parts { parts, through, .. } => {
                len(through)
                    + parts
                        .iter()
                        .map(|part| part.through.as_bytes().len() + 30)
                        .sum::<usize>()
            }
            Self::Refused { .. } => 0,
        }
    }
}

records! {
    Span [after: "a key", through: "a key"];
    Part [through: "a part's last key", keys: "a number of keys", digest: "a digest"];
}

pub(super) const SPAN: Valid<Standard, Span> = Valid("a range", Standard, |it| {
    it.through.is_none() || it.after < it.through
});
pub(super) const PARTS: Valid<List<Standard>, Vec<Part>> =
    Valid("a part", List("parts", MAX_RANGE_PARTS, Standard), |all| {
        all.is_sorted_by(|a, b| a.through < b.through) && all.iter().all(|it| it.keys > 0)
    });
pub(super) const REFUSAL: OneOf<RangeRefusal> =
    OneOf("a reason", &[RangeRefusal::Busy, RangeRefusal::Unable]);
