//! The messages of `/kvdb/group/1` to `/kvdb/group/3`, one request and one response per stream, and the stored form of a group.
//!
//! ```text
//! request  = [0, group, digest] | [1, group, roster] | [2, group, ticket id, proof] | [3, group, issuer, voucher] | [4, group, abridged]
//! response = [0] (equal) | [1, roster] | [2] (unknown node) | [3, roster, version vector] (admitted) | [4, refusal]
//!          | [5] (no open copy) | [6, roster, version vector] (removed) | [7, [position, …]] (agreed) | [8, abridged, merged]
//! roster   = [peer, admission, step, right, signer, signature, …], [[peer, version, state, name, [address, …], signature], …]
//! ticket   = "kvdbticket1_" + base64url(secret, group, database, generation, read-only, issuer, [address, …], signed?, 4 bytes of SHA-256)
//!          | "kvdbticket2_" + base64url(charter, the same items)
//! charter  = owner or empty, time of the succession + 1 or 0
//! record   = 4, group, database, generation, phase, version vector, [ticket id, verifier, right, expiry, …], roster, review, extension, disputes,
//!            charter, [version vector at the arrival?], [inherited relay, …], uses, [[peer, given address], …], entrance,
//!            used ticket id?
//!
//! entrance    = number of other nodes' blocks, wanted blocks as in a sync frame, time of the join + 1 or 0
//! uses        = [[ticket id, limit, [bearer, …]], …]
//! abridged    = digest, [part id, …], roster, extension
//! review      = term + 1 or 0, [change id, …], cutoffs, [version vector?], [[peer, version vector], …]
//! extension   = [[change id, term, [lifted change id, …], signature], …], [[peer, declaration, signature], …], [revocation, …]
//! revocation  = signer, [0, ticket id] | [1, time], signature
//! disputes    = [peer, right, signer, number of the peer's changes, …]
//! signed      = [0, voucher] | [1, peer, roster, extension, version vector, signature]
//! voucher     = ticket id, right, expiry, time of issue, number of restrictions, their digest, [[writer, [address, …]], …], signature
//! declaration = version, readable, term + 1 or 0, digest of the heard change ids, cutoffs
//! cutoffs     = [[writer id, seq], …]
//! ```
//!
//! Requests from 3 on and responses from 6 on need version 2 of the protocol. Version 3 adds only the refusal of a used ticket, so
//! only a bearer asks for it. A part id is the first 4 bytes of the digest of a roster with only one node's changes, bases, presence,
//! declaration and revocations. A position counts the roster's presences from 0.
//!
//! In version 2 of the protocol, a roster's extension follows its message, unless it is empty. A record of version 1 ends with its roster,
//! one of version 2 has no charter, arrival or relays, and one of version 3 no uses or given addresses. A ticket without an entry in
//! `uses` admits any number of nodes. A ticket has a charter only if that is not the default. Revocations and disputes that are
//! missing at the end are empty.
//!
//! A signature covers `"kvdb/group-KIND/1"`, for `change`, `presence`, `declaration`, `revocation`, `voucher`, `admission`, or `basis` and
//! the change's signature; then the group; and then the items before it, without a map's key. A change's id is the first 16 bytes of its
//! signature. A digest is the first 16 bytes of a SHA-256, and that of a roster includes its extension.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use crdt::VersionVector;
use kvdb_proto::PeerId;
use kvdb_proto::internal::WantedBlocks;

use super::abridged::AbridgedRoster;
use super::declaration::{CopyReview, Declaration, SignedDeclaration};
use super::dispute::{Dispute, Disputes, MAX_DISPUTES};
use super::first_copy::Entrance;
use super::issuer::{IssuedTicket, StoredTicket};
use super::record::{Phase, Record};
use super::revocation::{MAX_REVOCATIONS, Revocation, Revocations, Revoked};
use super::roster::{Basis, Change, Digest, RosterExtension, SignedPresence};
use super::ticket::TicketExtension;
use super::uses::Uses;
use super::voucher::{MAX_NAMED_WRITERS, OfflineAdmission, Voucher};
use super::{
    Charter, GroupId, MAX_CHANGES, MAX_CUTOFFS, Presence, Right, Roster, SubscriptionState, Ticket,
    TicketRefusal,
};
use kvdb_proto::internal::admission::{
    InvitationId, InvitationProof, InvitationSecret, MemberName,
};
use kvdb_proto::internal::admission::{
    MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_INVITATIONS, MAX_USES,
};
use kvdb_proto::internal::codec::{
    Addresses, Boxed, Capped, Decoded, Field, FlatVector, List, Map, Messages, Omitted, OneOf,
    Reader, Set, Tail, encodings, messages, open, records,
};

/// A version of the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupProtocol {
    /// The version that release 0.6.0 speaks.
    V1,
    /// Rosters have an extension.
    #[default]
    V2,
    /// A refusal can say that the ticket was used.
    V3,
}

impl GroupProtocol {
    /// All versions, newest first.
    pub const ALL: [Self; 3] = [Self::V3, Self::V2, Self::V1];

    /// The name that streams negotiate.
    pub fn name(self) -> &'static str {
        match self {
            Self::V1 => "/kvdb/group/1",
            Self::V2 => "/kvdb/group/2",
            Self::V3 => "/kvdb/group/3",
        }
    }

    /// The closest refusal that a bearer of this version can decode.
    pub(crate) fn express(self, refusal: TicketRefusal) -> TicketRefusal {
        match refusal {
            TicketRefusal::Revoked if self < Self::V2 => TicketRefusal::Unknown,
            TicketRefusal::Used if self < Self::V3 => TicketRefusal::Unknown,
            refusal => refusal,
        }
    }
}

pub(crate) const RECORD_VERSION: u8 = 4;

/// A request about one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Asks for the roster, unless it has this digest.
    Compare(GroupId, Digest),
    /// As `Compare`, after merging this roster.
    Merge(GroupId, Roster),
    /// Redeems a ticket.
    Redeem(GroupId, InvitationProof),
    /// Redeems the ticket of another issuer.
    Present(GroupId, PeerId, Voucher),
    /// As `Merge` if the receiver can restore the abridged roster, and otherwise as `Compare`.
    Update(GroupId, AbridgedRoster),
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The rosters are equal.
    Equal,
    /// The responder's roster differs.
    Roster(Roster),
    /// The responder does not know the group, or the requester, or cannot judge the voucher.
    Unknown,
    /// The requester is a subscriber, and has caught up once it has these blocks.
    Admitted(Roster, VersionVector),
    /// The ticket is not valid.
    Refused(TicketRefusal),
    /// The responder cannot open its copy. Release 0.6.0 treats this as a lost response.
    Unavailable,
    /// As `Roster`, for a removed node, with the blocks that the responder had when it last heard of a restriction.
    Removed(Roster, VersionVector),
    /// As `Equal`, for an `Update`. The subscribers at these positions among the roster's presences have that roster too.
    Agreed(BTreeSet<usize>),
    /// As `Roster`, for an `Update`.
    Difference {
        /// The responder's roster, without the parts that the request had or named.
        roster: AbridgedRoster,
        /// The responder has restored the request's roster, and merged the entries that it accepts.
        has_merged: bool,
    },
}

const ADDRESSES: Addresses = Addresses(MAX_ADDRESSES, MAX_ADDRESS_BYTES);
const AT_MOST_ONE: List<Standard> = List("version vectors", 1, Standard);
const CHANGE_IDS: Set<&str> = Set("changes", MAX_CHANGES, "a change");
const CUTOFFS: Map<&str, &str> = Map("cutoffs", MAX_CUTOFFS, "a replica", "a seq");
const USES: Map<Standard, Standard> = Map("tickets", MAX_INVITATIONS, Standard, Standard);
const GIVEN_ADDRESSES: Map<Standard, Addresses> =
    Map("addresses", MAX_CHANGES, Standard, ADDRESSES);
const RIGHT: OneOf<Right> = OneOf("a right", &[Right::Write, Right::Read, Right::Removed]);
const GRANTED: OneOf<Right> = OneOf("a right", &[Right::Write, Right::Read]);
const PHASES: [Phase; 3] = [Phase::Subscribed, Phase::Leaving, Phase::Left];
const STATES: [SubscriptionState; 3] = [
    SubscriptionState::Active,
    SubscriptionState::Paused,
    SubscriptionState::Left,
];
const REFUSALS: [TicketRefusal; 5] = [
    TicketRefusal::Unknown,
    TicketRefusal::Expired,
    TicketRefusal::Full,
    TicketRefusal::Revoked,
    TicketRefusal::Used,
];

messages! { Request:
    0 (Self::Compare(group, digest)) [group: "a group", digest: "a digest"]
    1 (Self::Merge(group, roster)) [group: "a group", roster]
    2 (Self::Redeem(group, InvitationProof { id, masked_key })) [group: "a group", id, masked_key: "a proof"]
    3 (Self::Present(group, issuer, voucher)) [group: "a group", issuer, voucher]
    4 (Self::Update(group, roster)) [group: "a group", roster]
}

messages! { TicketExtension:
    0 (Self::Voucher(voucher)) [voucher]
    1 (Self::Admission(admission)) [admission: Boxed(Standard)]
}

messages! { Revoked:
    0 (Self::Ticket(id)) [id]
    1 (Self::IssuedBefore(time)) [time: Capped("a time")]
}

/// The usual encoding of a type in this crate.
pub(crate) struct Standard;
/// An enum, as an array that begins with its kind.
struct Variant;
/// The last field, which is empty if it is missing.
struct OrEmpty<F>(F);
/// A roster with its extension.
struct Extended;

messages! { Response:
    0 (Self::Equal) []
    1 (Self::Roster(roster)) [roster]
    2 (Self::Unknown) []
    3 (Self::Admitted(roster, target)) [roster, target]
    4 (Self::Refused(refusal)) [refusal: OneOf("a refusal", &REFUSALS)]
    5 (Self::Unavailable) []
    6 (Self::Removed(roster, held)) [roster, held]
    7 (Self::Agreed(positions)) [positions: Set("subscribers", MAX_CHANGES, "a position")]
    8 (Self::Difference { roster, has_merged }) [roster, has_merged: "a flag"]
}

encodings! { |self, value, out, input|
    Standard => PeerId, 1, "a peer id".write(value, out), "a peer id".read(input)?;
    Standard => InvitationId, 1, "an id".write(value, out), "an id".read(input)?;
    Standard => InvitationSecret, 1, "a secret".write(value, out), "a secret".read(input)?;
    Standard => Option<MemberName>, 1, "a name".write(value, out), "a name".read(input)?;
    Standard => WantedBlocks, 1, out.uint(value.encode()), WantedBlocks::decode(input.uint("the wanted blocks")?);
    Standard => VersionVector, 1, FlatVector.write(value, out), FlatVector.read(input)?;
    Standard => Option<VersionVector>, 1, AT_MOST_ONE.write(&value.as_slice().to_vec(), out),
        Field::<Vec<VersionVector>>::read(&AT_MOST_ONE, input)?.pop();
    {M: Messages} Variant => M, 1, value.write(out, |out, kind, width| _ = out.array(1 + width).uint(kind)),
        {
            let width = input.array("a variant", usize::from(u8::MAX))?.saturating_sub(1);
            M::read(input.uint("a kind")?, width, input)?
        };
    {T: Default, F: Field<T>} OrEmpty<F> => T, 1, self.0.write(value, out),
        if input.left() > 0 { self.0.read(input)? } else { T::default() };
    Extended => Roster, 5, (Standard.write(value, out), Standard.write(&value.extension, out)),
        {
            let roster: Roster = Standard.read(input)?;
            Roster { extension: Standard.read(input)?, ..roster }
        };
}

records! {
    Change [peer, admission: "an admission", step: "a step", right: RIGHT, by, signature: "a signature"];
    Presence [state: OneOf("a state", &STATES), name, addresses: ADDRESSES];
    SignedPresence [version: "a version", presence, signature: "a signature"];
    Roster [changes: Set("changes", MAX_CHANGES, Standard), presences: Map("presences", MAX_CHANGES, Standard, Standard), extension: Omitted, charter: Omitted];
    Charter [owner: "an owner", succeeded_ms: Capped("a time")];
    AbridgedRoster [digest: "a digest", omitted: Set("parts", MAX_CHANGES, "a part"), enclosed: Extended];
    Basis [term: "a term", lifts: CHANGE_IDS, signature: "a signature"];
    Declaration [is_readable: "a state", term: Capped("a term"), heard: "a digest", cutoffs: CUTOFFS];
    SignedDeclaration [version: Capped("a version"), declaration, signature: "a signature"];
    RosterExtension [bases: Map("bases", MAX_CHANGES, "a change", Standard), declarations: Map("declarations", MAX_CHANGES, Standard, Standard), revocations];
    Revocation [by, revoked: Variant, signature: "a signature"];
    Revocations [all: OrEmpty(Set("revocations", MAX_REVOCATIONS, Standard))];
    Dispute [peer, right: RIGHT, by, changes: "a count"];
    Disputes [all: OrEmpty(List("disputes", MAX_DISPUTES, Standard))];
    IssuedTicket [id, right: GRANTED, expires_ms: "an expiry", uses_left: Omitted];
    Voucher [
        ticket, issued_ms: Capped("a time"), restrictions: "a count", digest: "a digest",
        writers: Map("writers", MAX_NAMED_WRITERS, Standard, ADDRESSES), signature: "a signature"
    ];
    OfflineAdmission [peer, roster: Extended, target, signature: "a signature"];
    CopyReview [term: Capped("a term"), heard: CHANGE_IDS, cutoffs: CUTOFFS, heard_at, at_removal: Map("writers", MAX_CHANGES, Standard, Standard)];
    Ticket [secret, group: "a group", database: "a name", generation: "a generation", read_only: "a right", issuer, addresses: ADDRESSES, extension: Tail(Variant), charter: Omitted];
    StoredTicket [id, verifier: "a verifier", right: RIGHT, expires_ms: "an expiry", uses: Omitted];
    Entrance [blocks: "a count", wanted, joined_ms: Capped("a time")];
    Uses [limit: "a count", bearers: Set("bearers", MAX_USES as usize, Standard)];
    Record [
        version: OneOf("a version", &[0, 1, 2, 3, RECORD_VERSION]), id: "a group", name: "a name", generation: "a generation",
        phase: OneOf("a phase", &PHASES), target, tickets: List("tickets", MAX_INVITATIONS, Standard), roster, review: Omitted, disputes: Omitted, arrival: Omitted, inherited_relays: Omitted,
        given_addresses: Omitted, entrance: Omitted, used_ticket: Omitted
    ];
}

impl RosterExtension {
    pub(crate) fn append_to(&self, encoded: &[u8]) -> Bytes {
        let extension = (*self != Self::default()).then(|| Standard.encode(self));
        [encoded, &extension.unwrap_or_default()].concat().into()
    }

    fn read_last(mut input: Reader) -> Decoded<Self> {
        let extension = OrEmpty(Standard).read(&mut input)?;
        input.finish()?;
        Ok(extension)
    }
}

fn decode_extended<M: Messages>(
    bytes: Bytes,
    roster: fn(&mut M) -> Option<&mut Roster>,
) -> Decoded<M> {
    let (mut input, width, kind) = open(bytes)?;
    let mut message = M::read(kind, width, &mut input)?;
    match roster(&mut message) {
        Some(roster) => roster.extension = RosterExtension::read_last(input)?,
        None => input.finish()?,
    }
    Ok(message)
}

impl Record {
    pub(crate) fn encode(&self) -> Bytes {
        let counted = |ticket: &StoredTicket| Some((ticket.id, ticket.uses.clone()?));
        let uses: BTreeMap<_, _> = self.tickets.iter().filter_map(counted).collect();
        let parts = [
            Standard.encode(self),
            Standard.encode(&self.review),
            Standard.encode(&self.roster.extension),
            Standard.encode(&self.disputes),
            Standard.encode(&self.roster.charter),
            Standard.encode(&self.arrival.as_deref().cloned()),
            ADDRESSES.encode(&self.inherited_relays),
            USES.encode(&uses),
            GIVEN_ADDRESSES.encode(&self.given_addresses),
            Standard.encode(&self.entrance),
            Tail(Standard).encode(&self.used_ticket),
        ];
        parts.concat().into()
    }

    pub(crate) fn decode(me: &PeerId, bytes: Bytes) -> Decoded<Self> {
        let mut input = Reader::new(bytes);
        let mut record: Self = Standard.read(&mut input)?;
        let version = std::mem::replace(&mut record.version, RECORD_VERSION);
        record.review = match version {
            2.. => Standard.read(&mut input)?,
            _ => CopyReview::migrated(&record.roster, me),
        };
        record.roster.extension = OrEmpty(Standard).read(&mut input)?;
        record.disputes = Standard.read(&mut input)?;
        if version >= 3 {
            record.roster.charter = Standard.read(&mut input)?;
            let arrival: Option<VersionVector> = Standard.read(&mut input)?;
            record.arrival = arrival.map(Arc::new);
            record.inherited_relays = ADDRESSES.read(&mut input)?;
        }
        if version >= 4 {
            let uses: BTreeMap<InvitationId, Uses> = USES.read(&mut input)?;
            for ticket in &mut record.tickets {
                ticket.uses = uses.get(&ticket.id).cloned();
            }
            record.given_addresses = GIVEN_ADDRESSES.read(&mut input)?;
            record.entrance = Standard.read(&mut input)?;
        } else if !record.target.is_empty() {
            record.entrance = Entrance::EMPTY;
        }
        record.used_ticket = Tail(Standard).read(&mut input)?;
        input.finish()?;
        Ok(record)
    }
}

impl Ticket {
    /// Reads the body of a ticket that begins with a charter.
    pub(crate) fn decode_chartered(bytes: Bytes) -> Decoded<Self> {
        let mut input = Reader::new(bytes);
        let charter: Charter = Standard.read(&mut input)?;
        let ticket: Self = Standard.read(&mut input)?;
        input.finish()?;
        Ok(Self { charter, ..ticket })
    }
}

impl Request {
    /// The group that the request is about.
    pub fn group(&self) -> &GroupId {
        let (Self::Compare(group, _)
        | Self::Merge(group, _)
        | Self::Update(group, _)
        | Self::Redeem(group, _)
        | Self::Present(group, ..)) = self;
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
        match self {
            Self::Merge(_, roster) => roster.extension.append_to(&self.to_bytes(0)),
            _ => self.to_bytes(0),
        }
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        decode_extended(bytes, |request| match request {
            Self::Merge(_, roster) => Some(roster),
            _ => None,
        })
        .ok()
    }
}

impl Response {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Roster(roster) | Self::Admitted(roster, _) | Self::Removed(roster, _) => {
                roster.extension.append_to(&self.to_bytes(0))
            }
            _ => self.to_bytes(0),
        }
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        decode_extended(bytes, |response| match response {
            Self::Roster(roster) | Self::Admitted(roster, _) | Self::Removed(roster, _) => {
                Some(roster)
            }
            _ => None,
        })
        .ok()
    }
}

/// Runs every decoder on arbitrary bytes, and returns how many accepted them.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(data: &[u8]) -> usize {
    let bytes = || Bytes::copy_from_slice(data);
    let ticket = Standard.decode(bytes());
    let ticket = ticket.or_else(|_| Ticket::decode_chartered(bytes())).ok();
    let me = PeerId::from_bytes(&[0, 0]).ok();
    let record = |bytes| Record::decode(&me?, bytes).ok();
    let decoded = [
        Request::decode(bytes())
            .map(|request| assert_eq!(Request::decode(request.encode()), Some(request))),
        Response::decode(bytes())
            .map(|response| assert_eq!(Response::decode(response.encode()), Some(response))),
        ticket.map(|ticket: Ticket| assert_eq!(ticket.reveal().parse(), Ok(ticket))),
        record(bytes()).map(|original| assert_eq!(record(original.encode()), Some(original))),
    ];
    decoded.into_iter().flatten().count()
}
