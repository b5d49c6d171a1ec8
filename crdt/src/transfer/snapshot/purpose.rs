//! Whether a snapshot joins or replaces the replica. The purpose is staged with the snapshot, so it survives a restart.

use bytes::Bytes;

use super::SnapshotError;
use crate::data::codec::cbor::{Reader, Writer};

/// The maximum length of the snapshot header inside a staged header.
const MAX_HEAD_BYTES: usize = 128;

/// The purpose code of a rebase: a replacement that is built, and then waits until the edge replica
/// triggers the switch.
const REBASE: u64 = 3;

/// As [`Purpose::wrap`], for a rebase.
pub fn rebase_head(head: &[u8]) -> Bytes {
    let mut out = Writer::with_capacity(head.len() + 8);
    out.array(2).uint(REBASE).bytes(head);
    out.into_bytes()
}

/// Whether a staged header is from [`rebase_head`].
pub fn is_rebase(staged: &Bytes) -> bool {
    let mut input = Reader::new(staged.clone());
    input.array_of("a staged head", 2).is_ok()
        && input.uint("a purpose").is_ok_and(|it| it == REBASE)
}

/// How a snapshot is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Purpose {
    /// The union of both merged sets.
    #[default]
    Join,
    /// Replace the replica, provided that the snapshot covers every locally merged block.
    Replace,
    /// Replace the replica, losing the blocks that the snapshot does not cover.
    ReplaceAndLose,
}

impl Purpose {
    /// Whether the snapshot replaces the local state.
    #[must_use]
    pub fn replaces(self) -> bool {
        self != Self::Join
    }

    /// Encodes a header for staging: unchanged for a join, otherwise `[1 or 2, head]`.
    #[must_use]
    pub fn wrap(self, head: Bytes) -> Bytes {
        let number = match self {
            Self::Join => return head,
            Self::Replace => 1,
            Self::ReplaceAndLose => 2,
        };
        let mut out = Writer::with_capacity(head.len() + 8);
        out.array(2).uint(number).bytes(&head);
        out.into_bytes()
    }

    /// Decodes a staged header into its purpose and the original header.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn unwrap(staged: Bytes) -> Result<(Self, Bytes), SnapshotError> {
        // A wrapped header is an array of two items, whereas a plain snapshot header has seven.
        if staged.first() != Some(&0x82) {
            return Ok((Self::Join, staged));
        }
        let mut input = Reader::new(staged);
        input.array_of("a staged head", 2)?;
        let purpose = match input.uint("a purpose")? {
            1 => Self::Replace,
            2 | REBASE => Self::ReplaceAndLose,
            _ => return Err(SnapshotError::Value { what: "a purpose" }),
        };
        let head = input.bytes("a head", MAX_HEAD_BYTES)?;
        input.finish()?;
        Ok((purpose, head))
    }
}
