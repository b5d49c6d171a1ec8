//! The exchange of the fleet's time, in bodies of `Call` frames from protocol level 4.

use bytes::Bytes;
use crdt::WallTime;
use crdt::codec::cbor::Writer;

use super::{WireError, fields, open};

const REQUEST: u64 = 7;
const GUESS: u64 = 8;
const AGREED: u64 = 9;

/// A member's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeReport {
    pub(crate) system: WallTime,
    pub(crate) time: WallTime,
    /// Whether `time` is the fleet's, and not a guess.
    pub(crate) is_agreed: bool,
}

/// A message with the id of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeMessage {
    Request(u64),
    Response(u64, TimeReport),
}

impl TimeMessage {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::with_capacity(32);
        match *self {
            Self::Request(id) => out.array(2).uint(REQUEST).uint(id),
            Self::Response(id, report) => {
                let kind = if report.is_agreed { AGREED } else { GUESS };
                out.array(4).uint(kind).uint(id);
                out.uint(report.system.0).uint(report.time.0)
            }
        };
        out.into_bytes()
    }

    /// `None` for any other body.
    pub(crate) fn decode(body: Bytes) -> Result<Option<Self>, WireError> {
        let (mut reader, count, kind @ REQUEST..=AGREED) = open(body)? else {
            return Ok(None);
        };
        fields(count, if kind == REQUEST { 2 } else { 4 })?;
        let id = reader.uint("an id")?;
        let message = if kind == REQUEST {
            Self::Request(id)
        } else {
            let report = TimeReport {
                system: WallTime(reader.uint("a clock")?),
                time: WallTime(reader.uint("a time")?),
                is_agreed: kind == AGREED,
            };
            Self::Response(id, report)
        };
        reader.finish()?;
        Ok(Some(message))
    }
}
