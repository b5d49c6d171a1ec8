//! Wire encoding of sync frames and gossip messages. Wire types are separate from the internal types.

pub(crate) mod catch_up;
mod frame;
mod message;
mod packed;
mod ranges;
mod snapshot;
pub(crate) mod spread;

pub use frame::{
    ErrorCode, Frame, HaveEntry, HaveKind, Hello, PROTOCOL_VERSION, Summary, frame_len, header,
};
pub use message::{Announce, Message};
pub use ranges::{Part, RangeFrame, RangeRefusal, Span};
pub use snapshot::{ChunkName, EndReason, Resume, SnapshotFrame};

pub use crate::codec::WireError;
