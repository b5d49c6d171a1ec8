//! The messages of `/kvdb/group/1`, one request and one response per stream, and the stored form of a group.
//!
//! ```text
//! request  = [0, group, digest] | [1, group, roster] | [2, group, ticket id, proof]
//! response = [0] (equal) | [1, roster] | [2] (unknown node) | [3, roster, version vector] (admitted) | [4, refusal]
//! roster   = [peer, admission, step, right, signer, signature, …], [[peer, version, state, name, [address, …], signature], …]
//! ticket   = "kvdbticket1_" + base64url(secret, group, database, generation, read-only, issuer, [address, …], 4 bytes of SHA-256)
//! record   = 1, group, database, generation, phase, version vector, [ticket id, verifier, right, expiry, …], roster
//! ```
//!
//! A signature covers `"kvdb/group-change/1"` or `"kvdb/group-presence/1"`, the group, and the items before it. The digest is the
//! first 16 bytes of the roster's SHA-256.

use bytes::Bytes;
use crdt::VersionVector;

use super::machine::{Phase, Record};
use super::roster::{Change, Digest, SignedPresence};
use super::ticket::Issued;
use super::{
    GroupId, MAX_CHANGES, Presence, Right, Roster, SubscriptionState, Ticket, TicketRefusal,
};
use crate::join::InvitationProof;
use crate::limits::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_INVITATIONS};
use crate::wire::codec::{
    Addresses, List, Map, Messages as _, OneOf, Set, Standard, messages, records,
};

/// The protocol's name.
pub const PROTOCOL: &str = "/kvdb/group/1";

/// A request about one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Asks for the roster, unless it has this digest.
    Compare(GroupId, Digest),
    /// As `Compare`, after merging this roster.
    Merge(GroupId, Roster),
    /// Redeems a ticket.
    Redeem(GroupId, InvitationProof),
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The rosters are equal.
    Equal,
    /// The responder's roster differs.
    Roster(Roster),
    /// The responder does not know the group, or the requester.
    Unknown,
    /// The requester is a subscriber, and has caught up once it has these blocks.
    Admitted(Roster, VersionVector),
    /// The ticket is not valid.
    Refused(TicketRefusal),
}

const ADDRESSES: Addresses = Addresses(MAX_ADDRESSES, MAX_ADDRESS_BYTES);
const RIGHT: OneOf<Right> = OneOf("a right", &[Right::Write, Right::Read, Right::Removed]);
const PHASES: [Phase; 3] = [Phase::Subscribed, Phase::Leaving, Phase::Left];
const STATES: [SubscriptionState; 3] = [
    SubscriptionState::Active,
    SubscriptionState::Paused,
    SubscriptionState::Left,
];
const REFUSALS: [TicketRefusal; 3] = [
    TicketRefusal::Unknown,
    TicketRefusal::Expired,
    TicketRefusal::Full,
];

messages! { Request:
    0 (Self::Compare(group, digest)) [group: "a group", digest: "a digest"]
    1 (Self::Merge(group, roster)) [group: "a group", roster]
    2 (Self::Redeem(group, InvitationProof { id, masked_key })) [group: "a group", id, masked_key: "a proof"]
}

messages! { Response:
    0 (Self::Equal) []
    1 (Self::Roster(roster)) [roster]
    2 (Self::Unknown) []
    3 (Self::Admitted(roster, target)) [roster, target]
    4 (Self::Refused(refusal)) [refusal: OneOf("a refusal", &REFUSALS)]
}

records! {
    Change [peer, admission: "an admission", step: "a step", right: RIGHT, by, signature: "a signature"];
    Presence [state: OneOf("a state", &STATES), name, addresses: ADDRESSES];
    SignedPresence [version: "a version", presence, signature: "a signature"];
    Roster [changes: Set("changes", MAX_CHANGES, Standard), presences: Map("presences", MAX_CHANGES, Standard, Standard)];
    Ticket [secret, group: "a group", database: "a name", generation: "a generation", read_only: "a right", issuer, addresses: ADDRESSES];
    Issued [id, verifier: "a verifier", right: RIGHT, expires_ms: "an expiry"];
    Record [
        version: OneOf("a version", &[0_u8, 1]), id: "a group", name: "a name", generation: "a generation",
        phase: OneOf("a phase", &PHASES), target, tickets: List("tickets", MAX_INVITATIONS, Standard), roster
    ];
}

impl Request {
    /// The group that it is about.
    pub fn group(&self) -> &GroupId {
        let (Self::Compare(group, _) | Self::Merge(group, _) | Self::Redeem(group, _)) = self;
        group
    }

    /// The response of a node that has no such group.
    pub fn refusal(&self) -> Response {
        match self {
            Self::Redeem(..) => Response::Refused(TicketRefusal::Unknown),
            _ => Response::Unknown,
        }
    }

    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Self::from_bytes(bytes).ok()
    }
}

impl Response {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Self::from_bytes(bytes).ok()
    }
}

/// Runs every decoder on arbitrary bytes, and returns how many accepted them.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(data: &[u8]) -> usize {
    use crate::wire::codec::Field as _;
    let bytes = || Bytes::copy_from_slice(data);
    let ticket = Standard.decode(bytes()).ok();
    let record = Standard.decode(bytes()).ok();
    let decoded = [
        Request::decode(bytes()).map(|it| assert_eq!(Request::decode(it.encode()), Some(it))),
        Response::decode(bytes()).map(|it| assert_eq!(Response::decode(it.encode()), Some(it))),
        ticket.map(|it: Ticket| assert_eq!(it.reveal().parse(), Ok(it))),
        record.map(|it: Record| assert_eq!(Standard.decode(Standard.encode(&it)), Ok(it))),
    ];
    decoded.into_iter().flatten().count()
}
