//! The messages of delegated commits. They travel as bodies of `Call` frames, and only between members of protocol level 3.

use bytes::Bytes;
use crdt::{Dot, RequestId, VersionVector, WallTime};

use super::codec::{Blob, List, Messages as _, Nested, PAYLOAD, Standard, messages};
use super::frame::{CODE, Code};
use crate::limits::MAX_GROUP_WRITES;

/// The store's result for one write: its code, dot and payload. `Done` without a dot means that nothing changed.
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
        /// The entries of the sender's durable version vector that exceed the recipient's report.
        durable: VersionVector,
        /// One for each write, or none if nothing was attempted.
        verdicts: Vec<WriteVerdict>,
    },
}

const WRITE: Nested<(Standard, Blob)> = Nested("a write", (Standard, PAYLOAD));
const WRITES: List<Nested<(Standard, Blob)>> = List("writes", MAX_GROUP_WRITES, WRITE);

messages! { Delegation:
    5 (Self::Request { id, expires, writes, checked: None })
        [id: "an id", expires: "a time", writes: WRITES]
    5 (Self::Request { id, expires, writes, checked: Some(checked) })
        [id: "an id", expires: "a time", writes: WRITES, checked: "a time"]
    6 (Self::Response { id, durable, verdicts }) [
        id: "an id", durable,
        verdicts: List("verdicts", MAX_GROUP_WRITES, Nested("a verdict", (CODE, Standard, PAYLOAD)))
    ]
}

impl Delegation {
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(256)
    }
}
