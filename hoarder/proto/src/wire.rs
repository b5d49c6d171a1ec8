//! Wire formats in deterministic CBOR: heartbeats, `/kvdb/fleet/2` and `/kvdb/fleet-read/1`.

mod agreement;
pub(crate) mod call;
pub(crate) mod channels;
pub(crate) mod checksums;
pub(crate) mod codec;
mod delegation;
mod delta;
pub(crate) mod disk_speed;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
mod heartbeat;
pub(crate) mod impairments;
pub(crate) mod ops;
mod payload;
pub(crate) mod read;
pub(crate) mod selection;
#[cfg(test)]
mod tests;
mod time;

use crdt::codec::cbor::CborError;
use thiserror::Error;

pub(crate) use agreement::{Message, Vote};
pub(crate) use call::Body;
pub use call::{Answer, Operation};
pub(crate) use delegation::{DelegatedWrite, Delegation, WriteVerdict};
pub use delta::DeltaCodec;
pub use frame::{Code, Cover, CoverAnswer, Frame, Purpose, Report, Verdict, frame_len, header};
#[cfg(any(test, feature = "fuzzing"))]
pub use fuzzing::read_any;
pub use heartbeat::Heartbeat;
pub use ops::{decode_ops, encode_ops};
pub use payload::Refusal;
pub use payload::{Get, decode_entry, decode_outcomes, encode_entry, encode_outcomes};
pub(crate) use time::{ReportedTerms, Standing, TimeMessage, TimeReport};

use crate::limits::MAX_FRAME_BYTES;

/// Why a frame or heartbeat could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WireError {
    /// The CBOR is malformed or does not match the frame kind.
    #[error("malformed: {0}")]
    Cbor(#[from] CborError),
    /// A kind that this version does not know.
    #[error("unknown kind {kind}")]
    UnknownKind {
        /// The number found.
        kind: u64,
    },
    /// The frame length is out of range.
    #[error("invalid frame length {bytes}; expected 1 to {MAX_FRAME_BYTES} bytes")]
    FrameLength {
        /// The length found.
        bytes: u64,
    },
    /// A field has an invalid value.
    #[error("invalid value for {what}")]
    Value {
        /// The field.
        what: &'static str,
    },
}

impl From<codec::WireError> for WireError {
    fn from(error: codec::WireError) -> Self {
        match error {
            codec::WireError::Cbor(error) => Self::Cbor(error),
            codec::WireError::UnknownKind { kind } => Self::UnknownKind { kind },
            codec::WireError::FrameLength { bytes } => Self::FrameLength { bytes },
            codec::WireError::Value { what } => Self::Value { what },
            _ => Self::Value { what: "a message" },
        }
    }
}

/// Decodes a message of at most `limit` bytes.
pub(crate) fn bounded<T: codec::Messages>(
    bytes: bytes::Bytes,
    limit: usize,
) -> Result<T, WireError> {
    if bytes.len() > limit {
        let bytes = bytes.len() as u64;
        return Err(WireError::FrameLength { bytes });
    }
    Ok(T::from_bytes(bytes)?)
}
