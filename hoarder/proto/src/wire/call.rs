//! The bodies of `Call` and `Reply` frames.

use bytes::Bytes;
use crdt::Dot;
use crdt::codec::cbor::Writer;
use kvdb_proto::PeerId;

use super::payload::{optional_dot, write_optional_dot};
use super::{WireError, fields, flag, invalid, open, peer, peers, write_peers};
use crate::barrier::{Durability, UnconfirmedReason};
use crate::limits::MAX_CALL_BYTES;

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
        /// The write has a condition, so only the decider may execute it.
        conditional: bool,
        /// Commit even if too few holders are available for the quorum check or the confirmation.
        attempt: bool,
        /// Allow a previously ready holder that is catching up to execute an unconditional `local` or `prefer` write.
        stale: bool,
        /// What to write.
        payload: Bytes,
    },
}

impl Operation {
    /// The body's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(64);
        match self {
            Self::Read {
                stale,
                confirmed,
                payload,
            } => writer
                .array(4)
                .uint(0)
                .uint(u64::from(*stale))
                .uint(u64::from(*confirmed))
                .bytes(payload),
            Self::Write {
                durability,
                conditional,
                attempt,
                stale,
                payload,
            } => {
                let (mode, k) = durability.map_or((3, 0), Durability::numbers);
                writer
                    .array(7)
                    .uint(1)
                    .uint(mode)
                    .uint(k)
                    .uint(u64::from(*conditional))
                    .uint(u64::from(*attempt));
                writer.uint(u64::from(*stale)).bytes(payload)
            }
        };
        writer.into_bytes()
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut reader, count, kind) = open(bytes)?;
        let operation = match kind {
            0 => {
                fields(count, 4)?;
                Self::Read {
                    stale: flag(&mut reader, "stale")?,
                    confirmed: flag(&mut reader, "confirmed")?,
                    payload: reader.bytes("a payload", MAX_CALL_BYTES)?,
                }
            }
            1 => {
                fields(count, 7)?;
                let mode = reader.uint("a durability")?;
                let k = reader.uint("a number of holders")?;
                let durability = match (mode, k) {
                    (3, 0) => None,
                    _ => Some(Durability::from_numbers(mode, k).ok_or(invalid("a durability"))?),
                };
                Self::Write {
                    durability,
                    conditional: flag(&mut reader, "conditional")?,
                    attempt: flag(&mut reader, "attempt")?,
                    stale: flag(&mut reader, "stale")?,
                    payload: reader.bytes("a payload", MAX_CALL_BYTES)?,
                }
            }
            kind => return Err(WireError::UnknownKind { kind }),
        };
        reader.finish()?;
        Ok(operation)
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
    /// The holders that have it on disk.
    pub holders: Vec<PeerId>,
    /// Why fewer holders than requested acknowledged the write. With `Done`, the durability allowed that.
    pub reason: Option<UnconfirmedReason>,
    /// The store's encoded result.
    pub payload: Bytes,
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
        let mut writer = Writer::with_capacity(128);
        let reason = match self.reason {
            None => 0,
            Some(UnconfirmedReason::Deadline) => 1,
            Some(UnconfirmedReason::Dropped) => 2,
            Some(UnconfirmedReason::Views) => 3,
        };
        writer
            .array(8)
            .uint(0)
            .bytes(&self.served_by.to_bytes())
            .uint(u64::from(self.stale));
        write_optional_dot(&mut writer, self.dot);
        write_peers(&mut writer, &self.holders);
        writer.uint(reason).bytes(&self.payload);
        writer.into_bytes()
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut reader, count, kind) = open(bytes)?;
        if kind != 0 {
            return Err(WireError::UnknownKind { kind });
        }
        fields(count, 8)?;
        let answer = Self {
            served_by: peer(&mut reader)?,
            stale: flag(&mut reader, "stale")?,
            dot: optional_dot(&mut reader)?,
            holders: peers(&mut reader)?,
            reason: match reader.uint("a reason")? {
                0 => None,
                1 => Some(UnconfirmedReason::Deadline),
                2 => Some(UnconfirmedReason::Dropped),
                3 => Some(UnconfirmedReason::Views),
                _ => return Err(invalid("a reason")),
            },
            payload: reader.bytes("a payload", MAX_CALL_BYTES)?,
        };
        reader.finish()?;
        Ok(answer)
    }
}
