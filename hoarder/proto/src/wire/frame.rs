//! The request and response frames of `/kvdb/fleet/2`.
//!
//! One stream in each direction between members. The modules beside this one define the call bodies.
//!
//! | Kind | Fields |
//! | --- | --- |
//! | 0 probe | number; 0 is an alarm |
//! | 1 alive | number, member, boot id |
//! | 2 probe for | number, member |
//! | 3 lookup | number, epoch (a digest of the membership view) |
//! | 4 view | number, epoch, live members ascending |
//! | 5 state | number (0 if no response is awaited), database; opens the database, but from protocol level 3 only with 0 |
//! | 6 state is | number, database; if held: store id, was ready, ready, write quorum in effect, creator, durable VV |
//! | 7 cover | attempt, database, purpose (0 handoff, 1 conditional write), VV |
//! | 8 covered | attempt, database, verdict (0 yes, 1 not ready, 2 leaving, 3 unknown), epoch, decider |
//! | 9 fallen | database, store id |
//! | 10 call | number, epoch, ms left, request id, database, operation; 0 ms and an empty operation withdraw the call |
//! | 11 reply | number, code, response |
//! | 12 beat | `[0, public key, boot id, counter, capacity, draining, leaving, epoch, clock, signature]`, signed over `"kvdb/beat/1"` and the preceding bytes |
//!
//! From protocol level 3, a `call` can carry a message of agreement as its operation: a vote
//! `[2, decider, round, writer, seq, configuration 16, report number]`, a higher ballot `[3, decider, round, writer]`, or a suspected
//! decider `[4, decider]`. It can also carry a delegation
//! `[5, number, expiry ms, [[request id, ops], …]]`, which the sender's reports follow under the same number, or the response
//! `[6, number, durable entries beyond the report, [[code, writer, seq, outcomes], …]]`. An empty list of results is a refusal.
//!
//! From level 4, it can carry a request for the time `[7, number]`, or the response
//! `[8, number, standing, agreed, system clock ms, time ms]`, where the standing is 0 unsaved, 1 estimated or 2 measured. The ops of a
//! write can then keep an expiry or depend on one, and a delegation ends with the time of its reports.
//!
//! A `state` frame with an even number that has bits 61 and 62 set requests a read lease. The response grants it by adding 1 to
//! the number, and refuses it by repeating the number. From protocol level 3, a number with bit 62 but not bit 61 requests a
//! longer lease, and bits 1 and 2 say how often it is doubled.

use bytes::Bytes;
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::replication::wire as sync;

use super::codec::{Blob, Messages as _, OneOf, Standard, messages, records};
use super::{WireError, bounded};
use crate::limits::{MAX_BEAT_BYTES, MAX_CALL_BYTES, MAX_FRAME_BYTES};
use crate::{Epoch, StoreId};

/// The state of a member's copy of a database, requested for catch-ups and quorum checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The store that has the copy.
    pub store: StoreId,
    /// The member was a ready holder on this store, at least once.
    pub was_ready: bool,
    /// The member is currently a ready holder.
    pub ready: bool,
    /// The write quorum in force at the member; at protocol level 1, its number of holders.
    pub holders: u8,
    /// The creator of the database as the member sees the registry.
    pub creator: Option<PeerId>,
    /// The version vector on the member's disk.
    pub vv: VersionVector,
}

/// The purpose of a [`Cover`] request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The sender is handing off the database or evicting a claim.
    HandOver,
    /// The sender needs agreement that it is the decider of conditional writes.
    Confirm,
}

/// A request to confirm that a version vector is on the recipient's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cover {
    /// A random id per attempt, so that responses to earlier attempts are ignored.
    pub attempt: u64,
    /// The database.
    pub database: DatabaseId,
    /// Why the sender asks.
    pub purpose: Purpose,
    /// The set of blocks.
    pub vv: VersionVector,
}

/// The result of a [`Cover`] request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The responder is a ready holder that is not leaving and has all the blocks on disk.
    Yes,
    /// The responder is not ready.
    NotReady,
    /// The responder is itself handing off the database.
    Leaving,
    /// The responder has no copy.
    Unknown,
}

/// The response to a [`Cover`] request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoverAnswer {
    /// Copied from the request.
    pub attempt: u64,
    /// The database.
    pub database: DatabaseId,
    /// The result of a [`Cover`] request.
    pub verdict: Verdict,
    /// The responder's membership epoch.
    pub epoch: Epoch,
    /// The decider in the responder's view.
    pub decider: Option<PeerId>,
}

/// The status of a forwarded call, which determines whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// Success; the body has the result.
    Done,
    /// Committed, but not confirmed by the deadline; the body lists the holders that have the write.
    Unconfirmed,
    /// The key does not exist.
    Absent,
    /// The database does not exist or was dropped.
    NoDatabase,
    /// Refused: a condition or a limit; nothing was written.
    Refused,
    /// Too few holders; nothing was written.
    NotEnoughHolders,
    /// The responder is not a ready holder or cannot reach a read quorum; nothing was written. Retryable.
    NotReady,
    /// The sender's view is outdated, and the responder sends a newer one. Retryable.
    StaleView,
    /// No response, so the outcome is unknown. Retry with the same request id.
    Broken,
    /// The responder has not merged the read's `at` dot.
    Behind,
    /// A progress notice: the write is waiting for its quorum check or for acknowledgements. Keep waiting.
    Underway,
}

impl Code {
    const ALL: [Self; 11] = [
        Self::Done,
        Self::Unconfirmed,
        Self::Absent,
        Self::NoDatabase,
        Self::Refused,
        Self::NotEnoughHolders,
        Self::NotReady,
        Self::StaleView,
        Self::Broken,
        Self::Behind,
        Self::Underway,
    ];

    /// Whether the same call may succeed elsewhere or later.
    #[must_use]
    pub fn is_retried(self) -> bool {
        matches!(self, Self::NotReady | Self::StaleView | Self::Broken)
    }

    /// Whether the code guarantees that nothing was written.
    #[must_use]
    pub fn is_unwritten(self) -> bool {
        matches!(
            self,
            Self::NoDatabase
                | Self::Refused
                | Self::NotEnoughHolders
                | Self::NotReady
                | Self::StaleView
        )
    }
}

/// One message between two members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A liveness probe.
    Probe {
        /// Echoed in the response.
        id: u64,
    },
    /// The response to a direct or indirect probe.
    Alive {
        /// Copied from the request.
        id: u64,
        /// The probed member.
        member: PeerId,
        /// The member's boot id.
        boot: u64,
    },
    /// A request to probe another member on the sender's behalf.
    ProbeFor {
        /// Echoed in the response.
        id: u64,
        /// The member to probe.
        target: PeerId,
    },
    /// A request for the recipient's live members.
    Lookup {
        /// Echoed in the response.
        id: u64,
        /// The sender's membership epoch.
        epoch: Epoch,
    },
    /// The sender's live members, in response to `Lookup` or to a request with a different epoch.
    View {
        /// The request's id, or 0 if unsolicited.
        id: u64,
        /// The digest of the live members.
        epoch: Epoch,
        /// The live members, ascending.
        live: Vec<PeerId>,
    },
    /// A request for a [`Report`] on a database.
    State {
        /// Echoed in the response.
        id: u64,
        /// The database.
        database: DatabaseId,
    },
    /// The response to `State`.
    StateIs {
        /// Copied from the request.
        id: u64,
        /// The database.
        database: DatabaseId,
        /// `None` if the member has no copy.
        report: Option<Report>,
    },
    /// A request to confirm that a version vector is on the recipient's disk.
    Cover(Cover),
    /// The response to a [`Cover`] request.
    Covered(CoverAnswer),
    /// A notice that the recipient's store was rolled back: it has less on disk than it acknowledged.
    Fallen {
        /// The database.
        database: DatabaseId,
        /// The affected store.
        store: StoreId,
    },
    /// A forwarded read or write.
    Call {
        /// Echoed in the response.
        call: u64,
        /// The sender's membership epoch.
        epoch: Epoch,
        /// Time left, in milliseconds.
        deadline_ms: u64,
        /// The request id, which retries reuse.
        request: [u8; 16],
        /// The database.
        database: DatabaseId,
        /// The encoded operation.
        body: Bytes,
    },
    /// An encoded heartbeat.
    Beat(Bytes),
    /// The response to `Call`.
    Reply {
        /// Copied from the request.
        call: u64,
        /// The status.
        code: Code,
        /// The encoded result.
        body: Bytes,
    },
}

/// The header of a frame with this body.
///
/// # Errors
/// When the body is empty or longer than a frame may be.
pub fn header(body: &[u8]) -> Result<[u8; 4], WireError> {
    Ok(sync::header(body)?)
}

/// Decodes the length in a header.
///
/// # Errors
/// If the length is out of range.
pub fn frame_len(header: [u8; 4]) -> Result<usize, WireError> {
    Ok(sync::frame_len(header)?)
}

impl Frame {
    /// The frame's bytes, without the header.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(match self {
            Self::Call { body, .. } | Self::Reply { body, .. } => 128 + body.len(),
            _ => 128,
        })
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        bounded(bytes, MAX_FRAME_BYTES)
    }
}

messages! { Frame:
    0 (Self::Probe { id }) [id: "an id"]
    1 (Self::Alive { id, member, boot }) [id: "an id", member, boot: "a boot id"]
    2 (Self::ProbeFor { id, target }) [id: "an id", target]
    3 (Self::Lookup { id, epoch }) [id: "an id", epoch]
    4 (Self::View { id, epoch, live }) [id: "an id", epoch, live]
    5 (Self::State { id, database }) [id: "an id", database]
    6 (Self::StateIs { id, database, report: None }) [id: "an id", database]
    6 (Self::StateIs { id, database, report: Some(report) }) [id: "an id", database, report]
    7 (Self::Cover(cover)) [cover]
    8 (Self::Covered(answer)) [answer]
    9 (Self::Fallen { database, store }) [database, store]
    10 (Self::Call { call, epoch, deadline_ms, request, database, body }) [
        call: "a call", epoch, deadline_ms: "a deadline", request: "a request id", database,
        body: Blob("an operation", MAX_CALL_BYTES)
    ]
    11 (Self::Reply { call, code, body })
        [call: "a call", code: CODE, body: Blob("an answer", MAX_CALL_BYTES)]
    12 (Self::Beat(beat)) [beat: Blob("a beat", MAX_BEAT_BYTES)]
}

records! {
    Report [store, was_ready: "was ready", ready: "ready", holders: "holders", creator, vv];
    Cover [attempt: "an attempt", database, purpose: PURPOSE, vv];
    CoverAnswer [attempt: "an attempt", database, verdict: VERDICT, epoch, decider];
}

pub(super) const CODE: OneOf<Code> = OneOf("a code", &Code::ALL);
const PURPOSE: OneOf<Purpose> = OneOf("a purpose", &[Purpose::HandOver, Purpose::Confirm]);
const VERDICT: OneOf<Verdict> = {
    use Verdict::{Leaving, NotReady, Unknown, Yes};
    OneOf("a verdict", &[Yes, NotReady, Leaving, Unknown])
};
