//! The error of all decoders.

use crdt::codec::cbor::CborError;
use thiserror::Error;

use crate::limits::replication::MAX_FRAME_BYTES;

/// Why bytes are not a frame or message of this protocol.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WireError {
    /// The CBOR is invalid for this kind.
    #[error("malformed: {0}")]
    Cbor(#[from] CborError),
    /// A kind that this version does not know.
    #[error("unknown kind {kind}")]
    UnknownKind {
        /// The number found.
        kind: u64,
    },
    /// An invalid frame length.
    #[error("invalid frame length of {bytes} bytes; must be 1 to {MAX_FRAME_BYTES}")]
    FrameLength {
        /// The length in the header.
        bytes: u64,
    },
    /// A message exceeds the size limit.
    #[error("a message of {bytes} bytes, the limit is {limit}")]
    MessageTooLarge {
        /// Its length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// An invalid field value.
    #[error("invalid value for {what}")]
    Value {
        /// The field.
        what: &'static str,
    },
}
