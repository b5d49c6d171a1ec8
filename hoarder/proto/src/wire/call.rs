//! The bodies of `Call` and `Reply` frames.

use bytes::Bytes;
use crdt::{Dot, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impairment;

use super::codec::{Messages as _, OneOf, PAYLOAD, Standard, messages, open};
use super::disk_speed::DiskSpeed;
use super::impairments::Impairments;
use super::{Delegation, Message, TimeMessage, WireError};
use crate::barrier::Durability;
use crate::barrier::UnconfirmedReason::{self, Deadline, Dropped, OtherAttempt, Views};

/// The body of a `Call` frame. Only an operation gets a reply.
#[derive(Debug, PartialEq)]
pub(crate) enum Body {
    /// A read or write, with the fleet's time after which a write must not begin to commit.
    Operation(Operation, Option<WallTime>),
    /// The sender has given up on the call. The body is empty.
    Withdrawal,
    Agreement(Message),
    Delegation(Delegation),
    Time(TimeMessage),
    Impairments(Vec<Impairment>),
    DiskSpeed(DiskSpeed),
}

impl Body {
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        if bytes.is_empty() {
            return Ok(Self::Withdrawal);
        }
        let (mut reader, width, kind) = open(bytes)?;
        let input = &mut reader;
        let body = if Message::KINDS.contains(&kind) {
            Self::Agreement(Message::read(kind, width, input)?)
        } else if Delegation::KINDS.contains(&kind) {
            Self::Delegation(Delegation::read(kind, width, input)?)
        } else if TimeMessage::KINDS.contains(&kind) {
            Self::Time(TimeMessage::read(kind, width, input)?)
        } else if Impairments::KINDS.contains(&kind) {
            Self::Impairments(Impairments::read(kind, width, input)?.0.into_owned())
        } else if DiskSpeed::KINDS.contains(&kind) {
            Self::DiskSpeed(DiskSpeed::read(kind, width, input)?)
        } else if BoundedWrite::KINDS.contains(&kind) {
            let write = BoundedWrite::read(kind, width, input)?;
            let BoundedWrite {
                not_after,
                durability,
                conditional,
                attempt,
                stale,
                payload,
            } = write;
            let write = Operation::Write {
                durability,
                conditional,
                attempt,
                stale,
                payload,
            };
            Self::Operation(write, Some(not_after))
        } else {
            Self::Operation(Operation::read(kind, width, input)?, None)
        };
        reader.finish()?;
        Ok(body)
    }
}

/// The operation in the body of a [`Frame::Call`](super::Frame::Call), if that forwards one.
pub fn forwarded_operation(body: Bytes) -> Option<Operation> {
    match Body::decode(body) {
        Ok(Body::Operation(operation, _)) => Some(operation),
        _ => None,
    }
}

/// A read or write request. Its payload is opaque to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// A read.
    Read {
        /// Skip the quorum check, and allow a previously ready holder that is catching up to respond.
        stale: bool,
        /// Check the holder set with other members instead of relying on the registry lease. Overrides `stale`.
        confirmed: bool,
        /// What to read.
        payload: Bytes,
    },
    /// A write.
    Write {
        /// The acknowledgements to wait for; `None` uses the database's default. A write that asks for fewer than the write
        /// quorum skips the quorum check, and later reads may miss it.
        durability: Option<Durability>,
        /// The write has a condition or otherwise needs agreement, so it goes to the decider.
        conditional: bool,
        /// Commit even if too few holders are available for the quorum check or the confirmation.
        attempt: bool,
        /// Allow a previously ready holder that is catching up to execute an unconditional `local` or `prefer` write.
        stale: bool,
        /// What to write.
        payload: Bytes,
    },
}

messages! { Operation:
    0 (Self::Read { stale, confirmed, payload })
        [stale: "stale", confirmed: "confirmed", payload: PAYLOAD]
    1 (Self::Write { durability, conditional, attempt, stale, payload }) [
        durability, conditional: "conditional", attempt: "attempt", stale: "stale", payload: PAYLOAD
    ]
}

/// An [`Operation::Write`] with its deadline by the fleet's time, which no delay on the way extends. From protocol level 5.
struct BoundedWrite {
    not_after: WallTime,
    durability: Option<Durability>,
    conditional: bool,
    attempt: bool,
    stale: bool,
    payload: Bytes,
}

messages! { BoundedWrite:
    11 (Self { not_after, durability, conditional, attempt, stale, payload }) [
        not_after: "a time", durability, conditional: "conditional", attempt: "attempt", stale: "stale", payload: PAYLOAD
    ]
}

impl Operation {
    /// As [`Self::encode`], but a write also carries `not_after`, its deadline in the fleet's time.
    pub(crate) fn encode_bounded(&self, not_after: Option<WallTime>) -> Bytes {
        match (self.clone(), not_after) {
            (
                Self::Write {
                    durability,
                    conditional,
                    attempt,
                    stale,
                    payload,
                },
                Some(not_after),
            ) => BoundedWrite {
                not_after,
                durability,
                conditional,
                attempt,
                stale,
                payload,
            }
            .to_bytes(64),
            _ => self.encode(),
        }
    }

    /// The body's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(64)
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
}

/// The body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The member that served the call.
    pub served_by: PeerId,
    /// The serving holder was not ready.
    pub stale: bool,
    /// The write's dot, if a block was committed.
    pub dot: Option<Dot>,
    /// The holders that have the write on disk. With a refusal, a local caller gets a non-empty list only if no attempt of its request can
    /// take effect.
    pub holders: Vec<PeerId>,
    /// Why fewer holders than requested acknowledged the write. With `Done`, the durability allowed that.
    pub reason: Option<UnconfirmedReason>,
    /// The store's encoded result.
    pub payload: Bytes,
}

messages! { Answer:
    0 (Self { served_by, stale, dot, holders, reason, payload }) [
        served_by, stale: "stale", dot, holders,
        reason: OneOf("a reason", &[None, Some(Deadline), Some(Dropped), Some(Views), Some(OtherAttempt)]),
        payload: PAYLOAD
    ]
}

impl Answer {
    /// Creates a response with only a payload.
    #[must_use]
    pub fn plain(served_by: PeerId, payload: Bytes) -> Self {
        Self {
            served_by,
            stale: false,
            dot: None,
            holders: Vec::new(),
            reason: None,
            payload,
        }
    }

    /// The body's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(128)
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
}
