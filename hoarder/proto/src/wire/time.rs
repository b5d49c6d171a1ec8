//! The exchange of the fleet's time, in bodies of `Call` frames from protocol level 4.

use bytes::Bytes;
use crdt::WallTime;
use crdt::codec::cbor::Writer;

use super::{WireError, fields, invalid, open};

const REQUEST: u64 = 7;
const RESPONSE: u64 = 8;

/// How far a member's time binds the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Guess = 0,
    /// It rests on one clock.
    Provisional = 1,
    Fixed = 2,
}

/// A member's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeReport {
    pub(crate) system: WallTime,
    pub(crate) time: WallTime,
    pub(crate) standing: Standing,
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
                out.array(5)
                    .uint(RESPONSE)
                    .uint(id)
                    .uint(report.standing as u64);
                out.uint(report.system.0).uint(report.time.0)
            }
        };
        out.into_bytes()
    }

    /// `None` for any other body.
    pub(crate) fn decode(body: Bytes) -> Result<Option<Self>, WireError> {
        let (mut reader, count, kind @ REQUEST..=RESPONSE) = open(body)? else {
            return Ok(None);
        };
        fields(count, if kind == REQUEST { 2 } else { 5 })?;
        let id = reader.uint("an id")?;
        let message = if kind == REQUEST {
            Self::Request(id)
        } else {
            let report = TimeReport {
                standing: match reader.uint("a standing")? {
                    0 => Standing::Guess,
                    1 => Standing::Provisional,
                    2 => Standing::Fixed,
                    _ => return Err(invalid("a standing")),
                },
                system: WallTime(reader.uint("a clock")?),
                time: WallTime(reader.uint("a time")?),
            };
            Self::Response(id, report)
        };
        reader.finish()?;
        Ok(Some(message))
    }
}
