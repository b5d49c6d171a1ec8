//! The messages of `/kvdb/join/1`: one request and one response per stream.
//!
//! They are framed like `/kvdb/fleet/2`.
//!
//! ```text
//! request    = [0, invitation id, proof, name] | [1, proof, expected size, dialed address, vote]
//! response   = [0, roster, proof] (member) | [1, roster, proof] (replica) | [2, vote, proof] | [3, refusal, proof]
//! roster     = [[peer, [address, …]], …]
//! vote       = [promised round, its proposer, accepted round, its proposer, [founder, …]]
//! invitation = "kvdb1_" + base64url([secret, issuer, is replica, [address, …]] + first 4 bytes of its SHA-256)
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use kvdb_proto::{Multiaddr, PeerId};

use super::{InvitationProof, JoinRefusal, MAX_ADDRESS_BYTES, MAX_ADDRESSES, Proof, Vote};
use crate::limits::{MAX_MEMBER_NAME_BYTES, MAX_MEMBERS};
use crate::names::MemberName;
use crate::wire::WireError;
use crate::wire::codec::{
    Addresses, Boxed, Field as _, Map, Messages as _, OneOf, Standard, Writer, encodings, messages,
    open, records,
};

/// The refusals, in the order of their codes on the wire.
const REFUSALS: [JoinRefusal; 10] = [
    JoinRefusal::Unknown,
    JoinRefusal::Expired,
    JoinRefusal::Used,
    JoinRefusal::Revoked,
    JoinRefusal::Removed,
    JoinRefusal::Full,
    JoinRefusal::WrongSecret,
    JoinRefusal::WrongSize,
    JoinRefusal::Unavailable,
    JoinRefusal::AddOnly,
];

/// The members that a new node starts with, and their known addresses.
pub type Roster = BTreeMap<PeerId, Vec<Multiaddr>>;

/// A request for admission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Redeems an invitation. A replica sends its name, because it cannot write the registry.
    Redeem(InvitationProof, Option<MemberName>),
    /// Asks to join or form the fleet that has the proven secret.
    Hello(Proof, Box<Hello>),
}

/// The state of a node that has no fleet yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub(super) expect: usize,
    /// The address that the sender dialed. Without it, a seed behind NAT could not recognize its own address.
    pub(super) seed: Multiaddr,
    pub(super) vote: Vote,
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The requester is a member.
    Member(Roster),
    /// The requester is an edge replica.
    Replica(Roster),
    /// The responder has no fleet either.
    Forming(Box<Vote>),
    /// The requester was not admitted.
    Refused(JoinRefusal),
}

/// A response as it is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedResponse {
    /// The responder's proof of the fleet secret; zeros unless the requester proved it first.
    pub proof: Proof,
    /// The outcome.
    pub response: Response,
}

pub(super) const ADDRESSES: Addresses = Addresses(MAX_ADDRESSES, MAX_ADDRESS_BYTES);
const ROSTER: Map<Standard, Addresses> = Map("members", MAX_MEMBERS, Standard, ADDRESSES);

messages! { Request:
    0 (Self::Redeem(InvitationProof { id, masked_key }, name))
        [id: "an invitation id", masked_key: "a proof", name: Name]
    1 (Self::Hello(proof, hello)) [proof: "a proof", hello: Boxed(Standard)]
}

messages! { Response:
    0 (Self::Member(roster)) [roster: ROSTER]
    1 (Self::Replica(roster)) [roster: ROSTER]
    2 (Self::Forming(vote)) [vote: Boxed(Standard)]
    3 (Self::Refused(refusal)) [refusal: OneOf("a refusal", &REFUSALS)]
}

records! { Hello [expect: "a fleet size", seed: ADDRESSES, vote]; }

/// The encoding of an optional name, which decodes an invalid name as `None`.
struct Name;

encodings! { |self, value, out, input|
    Name => Option<MemberName>, 1, Standard.write(value, out),
        String::from_utf8_lossy(&input.text("a name", MAX_MEMBER_NAME_BYTES)?).parse().ok();
}

impl Request {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    /// Parses a message.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
}

impl From<Response> for SignedResponse {
    fn from(response: Response) -> Self {
        let proof = Proof::default();
        Self { proof, response }
    }
}

impl SignedResponse {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        let head = |out: &mut Writer, kind, width| _ = out.array(2 + width).uint(kind);
        self.response.write(&mut out, head);
        out.bytes(&self.proof);
        out.into_bytes()
    }

    /// Parses a message.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut reader, width, kind) = open(bytes)?;
        let response = Response::read(kind, width.saturating_sub(1), &mut reader)?;
        let proof = reader.bytes_of("a proof")?;
        reader.finish()?;
        Ok(Self { proof, response })
    }
}

/// A roster's stored form.
pub fn encode_roster(roster: &Roster) -> Bytes {
    ROSTER.encode(roster)
}

/// Parses a roster's stored form.
///
/// # Errors
/// If it is malformed.
pub fn decode_roster(bytes: Bytes) -> Result<Roster, WireError> {
    Ok(ROSTER.decode(bytes)?)
}

/// Runs every join decoder on arbitrary bytes, and returns how many accepted them.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(data: &[u8]) -> usize {
    use super::Token;
    let bytes = || Bytes::copy_from_slice(data);
    let decoded = [
        Request::decode(bytes())
            .map(|request| assert_eq!(Request::decode(request.encode()), Ok(request))),
        SignedResponse::decode(bytes())
            .map(|response| assert_eq!(SignedResponse::decode(response.encode()), Ok(response))),
        Token::decode(bytes()).map(|token| assert_eq!(token.reveal().parse(), Ok(token))),
    ];
    let text = String::from_utf8_lossy(data).parse::<Token>();
    decoded.into_iter().flatten().count() + usize::from(text.is_ok())
}
