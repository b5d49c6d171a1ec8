//! The header that is staged with a mirror, and says how its records will be applied.

use bytes::Bytes;

use crate::data::codec::cbor::{Reader, Writer};
use crate::data::{Dot, Key, Sibling, VersionVector, WallTime};
use crate::transfer::snapshot::purpose::{is_rebase, rebase_head};
use crate::transfer::snapshot::{Purpose, SnapshotError, codec};

/// The values that a rebase in place does not download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Omit {
    /// Omit the values that have expired by this time.
    pub expired_by: WallTime,
    /// Also omit the values of the blocks that the local copy has merged.
    pub merged: bool,
    /// Also omit the values at keys that the local copy lacks.
    pub new_keys: bool,
}

/// How a complete mirror is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Join,
    /// Replaces the local copy, but only when the edge replica triggers the switch.
    Rebase,
    /// As `Rebase`, but the switch leaves the rows unchanged, and the edge replica rewrites them
    /// afterwards.
    RebaseInPlace(Omit),
    /// Replaces a local copy that may be corrupt, so the mirror reuses none of its entries.
    Repair(Purpose),
    /// Replaces an intact local copy that has refused blocks, so the mirror reuses its entries.
    Rollback,
}

impl Goal {
    pub(crate) fn purpose(self) -> Purpose {
        match self {
            Self::Join => Purpose::Join,
            Self::Rebase | Self::RebaseInPlace(_) | Self::Rollback => Purpose::ReplaceAndLose,
            Self::Repair(purpose) => purpose,
        }
    }

    /// Whether applying the mirror needs a sibling's value. A join needs none from a merged block,
    /// because the local copy either has that value or has removed it.
    pub(super) fn needs_value(self, key: &Key, value: &Sibling, is_merged: bool) -> bool {
        match self {
            Self::Join => !is_merged,
            Self::RebaseInPlace(omit) if !key.is_reserved() => {
                !(value.is_expired(omit.expired_by) || omit.merged && is_merged)
            }
            _ => true,
        }
    }

    pub(crate) fn uses_copy(self) -> bool {
        !matches!(self, Self::Repair(_))
    }
}

/// The staged header of a mirror. It is encoded as `[[witness], [writer, seq, …], sender, 0]`, and
/// wrapped with its purpose like a snapshot's header. For a rebase in place, the last item is 1,
/// and the [`Omit`] follows. For a rollback, it is 2.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub goal: Goal,
    /// A block that the first sender had and the local copy lacked. The staged records are worth
    /// keeping until the copy has that block.
    pub witness: Option<Dot>,
    /// That sender's peer id.
    pub sender: Bytes,
    /// The blocks of which no value is staged. A join does not stage the values of the blocks that it has merged.
    pub merged: VersionVector,
}

impl Header {
    pub fn encode(&self) -> Bytes {
        let merged = self.merged.iter().filter(|_| self.goal == Goal::Join);
        let merged: Vec<_> = merged.map(|(replica, seq)| Dot { replica, seq }).collect();
        let mut out = Writer::default();
        out.array(4);
        for dots in [self.witness.as_slice(), &merged] {
            out.array(2 * dots.len());
            for dot in dots {
                out.bytes(&dot.replica.0).uint(dot.seq);
            }
        }
        out.bytes(&self.sender);
        match self.goal {
            Goal::RebaseInPlace(it) => out
                .uint(1)
                .uint(it.expired_by.0)
                .uint(u64::from(it.merged) | u64::from(it.new_keys) << 1),
            Goal::Rollback => out.uint(2),
            _ => out.uint(0),
        };
        match self.goal {
            Goal::Rebase | Goal::RebaseInPlace(_) => rebase_head(out.as_slice()),
            goal => goal.purpose().wrap(out.into_bytes()),
        }
    }

    /// Returns `None` if the staged header is a snapshot's and not a mirror's.
    pub fn decode(staged: &Bytes) -> Option<Self> {
        let (purpose, bytes) = Purpose::unwrap(staged.clone()).ok()?;
        let mut input = Reader::new(bytes);
        input.array_of("a header", 4).ok()?;
        let mut dots = || -> Result<Vec<Dot>, SnapshotError> {
            let count = input.array("dots", input.left())? / 2;
            (0..count).map(|_| codec::dot(&mut input)).collect()
        };
        let mut this = Self {
            goal: match purpose {
                _ if is_rebase(staged) => Goal::Rebase,
                Purpose::Join => Goal::Join,
                purpose => Goal::Repair(purpose),
            },
            witness: dots().ok()?.pop(),
            merged: (dots().ok()?.iter().map(|dot| (dot.replica, dot.seq))).collect(),
            sender: input.bytes("a sender", input.left()).ok()?,
        };
        let flag = input.uint("a flag").ok()?;
        if flag == 2 {
            this.goal = Goal::Rollback;
        } else if flag > 0 {
            let expired_by = WallTime(input.uint("a time").ok()?);
            let flags = input.uint("flags").ok()?;
            this.goal = Goal::RebaseInPlace(Omit {
                expired_by,
                merged: flags & 1 > 0,
                new_keys: flags & 2 > 0,
            });
        }
        Some(this)
    }
}

/// Whether the data staged under this header may include a value from one of these blocks.
pub fn may_hold_values_of(staged: &Bytes, blocks: &VersionVector) -> bool {
    Header::decode(staged)
        .is_none_or(|header| header.goal != Goal::Join || !header.merged.dominates(blocks))
}
