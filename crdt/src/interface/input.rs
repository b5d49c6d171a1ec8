//! Inputs of the replica state machine.

use crate::data::block::{Block, Change, Expiry, RequestId};
use crate::data::clock::{Stamp, WallTime};
use crate::data::dot::{Dot, ReplicaId};
use crate::data::key::Key;
use crate::interface::source::Source;

/// One input of the replica state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Queued local writes, evaluated in order and grouped into few blocks.
    Write(Vec<LocalWrite>),
    /// Verified blocks of this database from elsewhere, in any order.
    Blocks {
        /// The blocks.
        blocks: Vec<Block>,
        /// The sending peer.
        source: Source,
    },
    /// Discard the oldest history. The caller must ensure that it is no longer needed.
    Truncate {
        /// Returned in the resulting effect.
        token: Token,
        /// The last revision to drop.
        through: u64,
        /// Maximum number of blocks to discard in this turn.
        limit: usize,
    },
    /// Discard request outcomes, oldest first: those stamped before `before`, and any in excess of
    /// `keep`. When a fleet's holder discards the excess, it skips the oldest 65,536, because an
    /// offline holder may have other attempts of those requests.
    Forget {
        /// Returned in the resulting effect.
        token: Token,
        /// The oldest stamp to retain.
        before: Stamp,
        /// Maximum number of outcomes to retain.
        keep: u64,
        /// Maximum number of outcomes to discard in this turn.
        limit: usize,
    },
}

/// A caller-chosen handle that matches an effect to its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// One caller's batch, applied atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalWrite {
    /// Returned in the resulting effect.
    pub token: Token,
    /// The caller's id of this write: a retry gets the recorded outcome.
    pub request: Option<RequestId>,
    /// The ops. If several write the same key, the last one wins.
    pub ops: Vec<LocalOp>,
}

/// One op of a local write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalOp {
    /// The key.
    pub key: Key,
    /// The put or delete.
    pub change: Change,
    /// The precondition and seen dots. Boxed because most ops have neither.
    pub terms: Option<Box<Terms>>,
}

impl LocalOp {
    /// Creates an unconditional op that replaces all siblings.
    #[must_use]
    pub fn new(key: Key, change: Change) -> Self {
        Self {
            key,
            change,
            terms: None,
        }
    }
}

/// An op's precondition and the siblings that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Terms {
    /// The precondition. If it fails, the whole batch is refused.
    pub condition: Option<Condition>,
    /// The siblings that the caller has seen; the op replaces only these. `None` replaces all siblings.
    pub seen: Option<Vec<Dot>>,
}

/// A precondition on a key. It is evaluated on the state before the batch, so ops in one batch do not see each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key has no unexpired value.
    IfAbsent,
    /// The key's winner has this dot.
    IfMatch(Dot),
}

impl Condition {
    /// Evaluates the condition against the current winner.
    #[must_use]
    pub fn holds(self, winner: Option<Dot>) -> bool {
        match self {
            Self::IfAbsent => winner.is_none(),
            Self::IfMatch(dot) => winner == Some(dot),
        }
    }
}

// The public type has no variant for a touch or an attempt, so both are encoded as fields that are otherwise invalid.
impl LocalOp {
    /// Sets or removes the expiry of the unexpired values at a key. The outcome is
    /// [`Replaced`](crate::OpOutcome::Replaced), or [`Absent`](crate::OpOutcome::Absent) if there are none.
    pub fn touch(key: Key, expiry: Option<Expiry>) -> Self {
        Self::with_number(key, expiry.map_or(0, Expiry::unix_ms))
    }

    /// The new expiry, if the op is a touch.
    pub fn touches(&self) -> Option<Option<Expiry>> {
        let number = self.number().filter(|_| !self.key.is_reserved());
        number.map(Expiry::at_unix_ms)
    }

    /// Marks a write, as its last op, as an attempt of a request that other nodes may attempt too.
    ///
    /// The request is then recorded even if it changes nothing. Its block is stamped by `began`
    /// instead of the time of the commit, so that it loses against later attempts even if its
    /// commit is delayed.
    pub fn attempt(began: WallTime) -> Self {
        Self::with_number(Key::ballots(), began.0)
    }

    /// When the attempt began, if the op is such a mark.
    pub(crate) fn attempted(&self) -> Option<WallTime> {
        (self.number().filter(|_| self.key.is_reserved())).map(WallTime)
    }

    /// Encodes a number as a seen dot with seq 0, which no real block has.
    fn with_number(key: Key, number: u64) -> Self {
        let replica = ReplicaId(u128::from(number).to_be_bytes());
        let terms = Terms {
            condition: None,
            seen: Some(vec![Dot { replica, seq: 0 }]),
        };
        Self {
            terms: Some(Box::new(terms)),
            ..Self::new(key, Change::Tombstone)
        }
    }

    fn number(&self) -> Option<u64> {
        match (&self.change, self.terms.as_ref()?.seen.as_deref()?) {
            (Change::Tombstone, [Dot { replica, seq: 0 }]) => {
                u64::try_from(u128::from_be_bytes(replica.0)).ok()
            }
            _ => None,
        }
    }
}
