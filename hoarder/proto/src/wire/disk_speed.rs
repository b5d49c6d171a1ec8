//! The comparison of disks, in the body of a `Call` frame from protocol level 5: `[17]` asks, and `[18, microseconds]` responds.

use super::codec::messages;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskSpeed {
    Request,
    /// The median time of the sender's recent syncs.
    Response(u64),
}

messages! { DiskSpeed:
    17 (Self::Request) []
    18 (Self::Response(micros)) [micros: "a duration"]
}
