//! The messages of delegated commits. They travel as bodies of `Call` frames, and only between members of protocol level 3.

use bytes::Bytes;
use crdt::{Dot, RequestId, VersionVector, WallTime};

use super::codec::{List, Messages as _, Nested, PAYLOAD, Standard, messages, records};
use super::frame::{CODE, Code};
use crate::limits::MAX_GROUP_WRITES;

/// A write that another holder is asked to commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DelegatedWrite {
    pub(crate) request: RequestId,
    pub(crate) payload: Bytes,
}

/// The store's result for one write. `Done` without a dot means that nothing changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WriteVerdict {
    pub(crate) code: Code,
    pub(crate) dot: Option<Dot>,
    pub(crate) payload: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Delegation {
    /// Asks a holder to commit these writes. The sender's reports follow, under the same id.
    Request {
        id: u64,
        /// The recipient must not begin the commit after this time.
        expires: WallTime,
        /// When the sender took its reports. From protocol level 4.
        checked: Option<WallTime>,
        writes: Vec<DelegatedWrite>,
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

const WRITES: List<Nested<Standard>> =
    List("writes", MAX_GROUP_WRITES, Nested("a write", Standard));

records! {
    DelegatedWrite [request, payload: PAYLOAD];
    WriteVerdict [code: CODE, dot, payload: PAYLOAD];
}

messages! { Delegation:
    5 (Self::Request { id, expires, writes, checked: None })
        [id: "an id", expires: "a time", writes: WRITES]
    5 (Self::Request { id, expires, writes, checked: Some(checked) })
        [id: "an id", expires: "a time", writes: WRITES, checked: "a time"]
    6 (Self::Response { id, durable, verdicts }) [
        id: "an id", durable,
        verdicts: List("verdicts", MAX_GROUP_WRITES, Nested("a verdict", Standard))
    ]
}

impl Delegation {
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(256)
    }
}
