//! Watch positions and resume tokens.

use std::fmt;
use std::str::FromStr;

use crdt::{Dot, ReplicaId, VersionVector};
use thiserror::Error;

/// A position in a replica's own log: a revision and the block that was merged at it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    /// The revision; 0 is before the first block.
    pub revision: u64,
    /// The block at that revision, if known.
    pub dot: Option<Dot>,
    /// Checksum of the version vector at this position.
    pub sum: VvSum,
}

/// An incremental version vector checksum. After data loss, a block can reappear at the same revision with different
/// predecessors; the checksum distinguishes the two histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VvSum(u64);

impl VvSum {
    /// Computes the checksum of a version vector.
    #[must_use]
    pub fn of(vv: &VersionVector) -> Self {
        vv.iter().fold(Self::default(), |sum, (replica, seq)| {
            sum.raised(&replica, 0, seq)
        })
    }

    /// The checksum after raising one entry.
    #[must_use]
    pub fn raised(self, replica: &ReplicaId, from: u64, to: u64) -> Self {
        Self(
            self.0
                .wrapping_sub(mark(replica, from))
                .wrapping_add(mark(replica, to)),
        )
    }

    /// The checksum after merging one more block.
    #[must_use]
    pub fn with(self, dot: &Dot) -> Self {
        self.raised(&dot.replica, dot.seq.saturating_sub(1), dot.seq)
    }

    /// Undoes [`Self::with`].
    pub(super) fn without(self, dot: &Dot) -> Self {
        self.raised(&dot.replica, dot.seq, dot.seq.saturating_sub(1))
    }
}

/// The checksum as a number; 0 for an empty version vector.
pub fn checksum(sum: VvSum) -> u64 {
    sum.0
}

/// Hashes one version vector entry. Replica ids are already hashes, so this only mixes in `seq`, as splitmix64 does. A `seq` of 0 yields 0,
/// like a missing entry.
fn mark(replica: &ReplicaId, seq: u64) -> u64 {
    let id = replica.0.iter().fold(0_u64, |id, byte| {
        id.rotate_left(8).wrapping_mul(0x0100_0000_01b3) ^ u64::from(*byte)
    });
    let mut mixed = id.wrapping_add(seq.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    if seq == 0 { 0 } else { mixed ^ (mixed >> 31) }
}

impl Position {
    /// The token for resuming from this position, if it has one.
    #[must_use]
    pub fn token(&self) -> Option<WatchToken> {
        // An entry without a block marks a replacement of all rows, from which no watch can resume.
        let dot = self.dot.filter(|dot| dot.seq > 0);
        (self.revision == 0 || dot.is_some()).then_some(WatchToken {
            at: Self { dot, ..*self },
            seen: None,
        })
    }
}

/// A position for resuming a watch on the node that issued it. All changes up to it have been delivered.
///
/// The text form is `<revision>-<dot>-<sum>`, or `0` before the first block, followed by `-<revision>-<sum>` if events
/// exposed later state. A token is valid while the node's log has that block at that revision with the same predecessors,
/// includes all delivered changes, and retains every later block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchToken {
    /// The position, whose `dot` is `None` only at revision 0.
    pub(super) at: Position,
    /// A later position whose values events may already have carried.
    #[doc(hidden)]
    pub seen: Option<Seen>,
}

/// A revision and its version vector checksum.
pub(super) type Seen = (u64, VvSum);

impl WatchToken {
    /// The revision through which all changes have been delivered.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.at.revision
    }

    /// The block at that revision; `None` only at revision 0.
    #[must_use]
    pub fn dot(&self) -> Option<Dot> {
        self.at.dot
    }

    /// The checksum of the version vector that the token's events reflect; `None` if they also exposed part of a later state.
    #[doc(hidden, alias = "internal")]
    pub fn reflected_checksum(&self) -> Option<u64> {
        self.seen.is_none().then_some(self.at.sum.0)
    }
}

/// The text is not a valid watch token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid watch token: expected <revision>-<dot>-<sum>, or 0")]
pub struct WatchTokenError;

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.at.dot {
            Some(dot) => write!(f, "{}-{dot}-{:016x}", self.at.revision, self.at.sum.0)?,
            None => f.write_str("0")?,
        }
        self.seen.map_or(Ok(()), |(revision, sum)| {
            write!(f, "-{revision}-{:016x}", sum.0)
        })
    }
}

impl FromStr for WatchToken {
    type Err = WatchTokenError;

    fn from_str(text: &str) -> Result<Self, WatchTokenError> {
        let (at, seen) = match text.split('-').collect::<Vec<_>>()[..] {
            ["0"] => (Position::default(), None),
            ["0", seen, told] => (Position::default(), Some((seen, told))),
            [revision, replica, seq, sum] => (place(revision, replica, seq, sum)?, None),
            [revision, replica, seq, sum, seen, told] => {
                (place(revision, replica, seq, sum)?, Some((seen, told)))
            }
            _ => return Err(WatchTokenError),
        };
        let seen = seen
            .map(|(revision, sum)| Ok((number(revision)?, hex(sum)?)))
            .transpose()?;
        if seen.is_some_and(|(revision, _)| revision <= at.revision) {
            return Err(WatchTokenError);
        }
        Ok(Self { at, seen })
    }
}

fn place(revision: &str, replica: &str, seq: &str, sum: &str) -> Result<Position, WatchTokenError> {
    let dot = format!("{replica}-{seq}")
        .parse()
        .map_err(|_| WatchTokenError)?;
    Ok(Position {
        revision: number(revision)?,
        dot: Some(dot),
        sum: hex(sum)?,
    })
}

/// Accepts only the canonical form that `Display` writes: no sign and no leading zero.
fn number(text: &str) -> Result<u64, WatchTokenError> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) || text.starts_with('0') {
        return Err(WatchTokenError);
    }
    text.parse().map_err(|_| WatchTokenError)
}

fn hex(text: &str) -> Result<VvSum, WatchTokenError> {
    if text.len() != 16
        || !text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    {
        return Err(WatchTokenError);
    }
    u64::from_str_radix(text, 16)
        .map(VvSum)
        .map_err(|_| WatchTokenError)
}

/// Fuzzing entry point: asserts that the text is either rejected or the canonical form of its token. Returns whether it parsed.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(text: &str) -> bool {
    let token = text.parse::<WatchToken>();
    assert!(
        token.is_err() || token.is_ok_and(|token| token.to_string() == text),
        "two forms of {text:?}"
    );
    token.is_ok()
}
