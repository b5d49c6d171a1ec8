//! The frames of `/kvdb/fleet-watches/1`, from protocol level 5: several watches on one stream, with credit-based flow control.
//!
//! Each watch has a channel, whose number the requester chooses and never reuses. A channel carries one request and its responses,
//! encoded as in `/kvdb/fleet-read/1`. The holder starts with [`CHANNEL_WINDOW`] bytes of credit for each channel, and pays
//! [`channel_cost`] for each response.

use bytes::Bytes;

use super::WireError;
use super::codec::{Blob, Messages as _, messages};
use crate::limits::MAX_FRAME_BYTES;

/// The credit that one [`ChannelFrame::Credit`] returns.
pub const CHANNEL_CREDIT: u32 = 32 << 10;
/// A channel's initial and largest credit.
pub const CHANNEL_WINDOW: u32 = 2 * CHANNEL_CREDIT;
/// The minimum cost of a response, which covers the receiver's bookkeeping.
const MIN_COST: u32 = 128;

const BODY: Blob = Blob("a message", MAX_FRAME_BYTES);

/// The credit that a response costs. It is capped at one credit step: the requester returns only whole steps, so the holder could wait
/// forever for more.
pub fn channel_cost(response: &[u8]) -> u32 {
    let bytes = u32::try_from(response.len()).unwrap_or(u32::MAX);
    bytes.clamp(MIN_COST, CHANNEL_CREDIT)
}

/// A frame, with the number of its channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelFrame {
    /// The request that opens the channel.
    Open(u64, Bytes),
    /// One of its responses.
    Response(u64, Bytes),
    /// The requester has consumed responses that cost [`CHANNEL_CREDIT`].
    Credit(u64),
    /// The sender sends nothing more on the channel. The channel is freed by the requester's `Close`.
    Close(u64),
}

messages! { ChannelFrame:
    0 (Self::Open(channel, request)) [channel: "a channel", request: BODY]
    1 (Self::Response(channel, response)) [channel: "a channel", response: BODY]
    2 (Self::Credit(channel)) [channel: "a channel"]
    3 (Self::Close(channel)) [channel: "a channel"]
}

impl ChannelFrame {
    /// The frame's body.
    pub fn encode(&self) -> Bytes {
        self.to_bytes(256)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_encoding() {
        for (frame, bytes) in [
            (ChannelFrame::Open(7, "a".into()), &b"\x83\x00\x07\x41a"[..]),
            (ChannelFrame::Response(7, "a".into()), b"\x83\x01\x07\x41a"),
            (ChannelFrame::Credit(7), b"\x82\x02\x07"),
            (ChannelFrame::Close(7), b"\x82\x03\x07"),
        ] {
            assert_eq!(frame.encode(), bytes);
            assert_eq!(ChannelFrame::decode(bytes.into()), Ok(frame));
        }
    }
}
