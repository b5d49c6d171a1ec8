//! The messages of delegated commits. They travel as bodies of `Call` frames, and only between members of protocol level 3.

use bytes::Bytes;
use crdt::codec::cbor::Writer;
use crdt::{Dot, RequestId, VersionVector, WallTime};

use super::payload::{optional_dot, write_optional_dot};
use super::{Code, WireError, fields, index_of, one_of, open, vv, write_vv};
use crate::limits::{MAX_CALL_BYTES, MAX_GROUP_WRITES};

/// What the store made of one write. `Done` without a dot changed nothing.
pub(crate) type WriteVerdict = (Code, Option<Dot>, Bytes);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Delegation {
    /// Asks a holder to commit these writes. The sender's reports follow, under the same id.
    Request {
        id: u64,
        /// The recipient must not begin the commit after this time.
        expires: WallTime,
        /// When the sender took its reports. From protocol level 4.
        checked: Option<WallTime>,
        writes: Vec<(RequestId, Bytes)>,
    },
    /// The writes are on the sender's disk, or were refused.
    Response {
        id: u64,
        /// What the sender has on disk beyond the recipient's report.
        durable: VersionVector,
        /// One for each write, or none if nothing was attempted.
        verdicts: Vec<WriteVerdict>,
    },
}

impl Delegation {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::with_capacity(256);
        match self {
            Self::Request {
                id,
                expires,
                checked,
                writes,
            } => {
                out.array(4 + usize::from(checked.is_some()))
                    .uint(5)
                    .uint(*id)
                    .uint(expires.0)
                    .array(writes.len());
                for (request, payload) in writes {
                    out.array(2).bytes(&request.0).bytes(payload);
                }
                if let Some(time) = checked {
                    out.uint(time.0);
                }
            }
            Self::Response {
                id,
                durable,
                verdicts,
            } => {
                write_vv(out.array(4).uint(6).uint(*id), durable);
                out.array(verdicts.len());
                for (code, dot, payload) in verdicts {
                    write_optional_dot(out.array(4).uint(index_of(code, &Code::ALL)), *dot);
                    out.bytes(payload);
                }
            }
        }
        out.into_bytes()
    }

    /// `None` for the body of any other call.
    pub(crate) fn decode(body: Bytes) -> Result<Option<Self>, WireError> {
        let (mut reader, count, kind @ (5 | 6)) = open(body)? else {
            return Ok(None);
        };
        let has_time = (kind, count) == (5, 5);
        fields(count, if has_time { 5 } else { 4 })?;
        let id = reader.uint("an id")?;
        let message = if kind == 5 {
            let expires = WallTime(reader.uint("a time")?);
            let mut writes = Vec::new();
            for _ in 0..reader.array("writes", MAX_GROUP_WRITES)? {
                fields(reader.array("a write", 2)?, 2)?;
                let request = RequestId(reader.bytes_of("a request id")?);
                writes.push((request, reader.bytes("a payload", MAX_CALL_BYTES)?));
            }
            let checked = has_time
                .then(|| reader.uint("a time"))
                .transpose()?
                .map(WallTime);
            Self::Request {
                id,
                expires,
                checked,
                writes,
            }
        } else {
            let (durable, mut verdicts) = (vv(&mut reader)?, Vec::new());
            for _ in 0..reader.array("verdicts", MAX_GROUP_WRITES)? {
                fields(reader.array("a verdict", 4)?, 4)?;
                let code = one_of(&mut reader, "a code", &Code::ALL)?;
                let dot = optional_dot(&mut reader)?;
                verdicts.push((code, dot, reader.bytes("a payload", MAX_CALL_BYTES)?));
            }
            Self::Response {
                id,
                durable,
                verdicts,
            }
        };
        reader.finish()?;
        Ok(Some(message))
    }
}
