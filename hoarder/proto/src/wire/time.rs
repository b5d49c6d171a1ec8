//! The exchange of the fleet's time, in bodies of `Call` frames from protocol level 4.

use super::codec::{Messages as _, OneOf, messages};
use bytes::Bytes;
use crdt::WallTime;

/// How far a member's time binds the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The member has only its system clock.
    Guess,
    /// It rests on one clock.
    Provisional,
    Fixed,
}

/// A member's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeReport {
    pub(crate) system: WallTime,
    pub(crate) time: WallTime,
    pub(crate) standing: Standing,
    /// The member has the time, and no reason to doubt it.
    pub(crate) is_agreed: bool,
}

/// A message with the id of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeMessage {
    Request(u64),
    Response(u64, TimeReport),
}

messages! { TimeMessage:
    7 (Self::Request(id)) [id: "an id"]
    8 (Self::Response(id, TimeReport { system, time, standing, is_agreed })) [
        id: "an id",
        standing: OneOf("a standing", &[Standing::Guess, Standing::Provisional, Standing::Fixed]),
        is_agreed: OneOf("a flag", &[false, true]),
        system: "a clock", time: "a time"
    ]
}

impl TimeMessage {
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(32)
    }
}
