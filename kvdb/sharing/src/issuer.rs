//! A writer's side of tickets: it issues, lists, revokes and redeems them.

use std::time::Duration;

use crdt::VersionVector;
use kvdb_proto::discovery::address::is_dialable;
use kvdb_proto::identity::peer_of;
use kvdb_proto::{Multiaddr, PeerId};

use super::record::Record;
use super::revocation::{MAX_REVOCATIONS, Revoked, is_revoked, valid_from};
use super::ticket::TicketExtension;
use super::uses::Uses;
use super::voucher::{OfflineAdmission, Voucher};
use super::{
    Group, GroupError, GroupProtocol, Host, LocalCopy, MAX_CHANGES, MAX_SUBSCRIBERS, Response,
    Right, Ticket, TicketRefusal, bounded, union,
};
use kvdb_proto::internal::admission::{InvitationId, InvitationProof, InvitationSecret};
use kvdb_proto::internal::admission::{MAX_INVITATIONS, MAX_TTL, MAX_USES};

/// What a new ticket grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TicketTerms {
    /// The right of its bearers.
    pub right: Right,
    /// How long it admits nodes.
    pub ttl: Duration,
    /// How many nodes it admits.
    pub uses: u32,
}

/// A ticket without its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuedTicket {
    /// See [`Ticket::id`].
    pub id: InvitationId,
    /// The right that the ticket grants.
    pub right: Right,
    /// When it expires, in Unix ms.
    pub expires_ms: u64,
    /// How many further nodes it admits; `None` for a ticket of release 0.8.0 or earlier, which admits any number.
    pub uses_left: Option<u32>,
}

/// The issuer's record of a ticket. It is enough to check a proof of the secret, but not to produce a proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredTicket {
    pub(crate) id: InvitationId,
    pub(crate) verifier: [u8; 32],
    pub(crate) right: Right,
    pub(crate) expires_ms: u64,
    /// `None` for a ticket of release 0.8.0 or earlier.
    pub(crate) uses: Option<Uses>,
}

impl StoredTicket {
    pub(crate) fn public(&self) -> IssuedTicket {
        IssuedTicket {
            id: self.id,
            right: self.right,
            expires_ms: self.expires_ms,
            uses_left: self.uses.as_ref().map(Uses::left),
        }
    }
}

/// A group's operations on tickets. Each secret must be random.
#[derive(Debug)]
pub struct TicketIssuer<'a>(pub(crate) &'a mut Group);

#[expect(clippy::missing_errors_doc, reason = "`GroupError` gives the causes")]
impl TicketIssuer<'_> {
    /// Issues a ticket that only this node redeems. The roster does not change.
    pub fn issue(
        self,
        secret: InvitationSecret,
        TicketTerms { right, ttl, uses }: TicketTerms,
        addresses: &[Multiaddr],
        host: &Host<'_>,
    ) -> Result<Ticket, GroupError> {
        self.0.check_governs()?;
        // Every writer would refuse the ticket as revoked.
        if self.0.roster().extension.revocations.is_full() {
            return Err(GroupError::RevocationLimit);
        }
        let addresses = self.0.dialable(addresses, host);
        let tickets = &mut self.0.record.tickets;
        tickets.retain(|it| host.now_ms < it.expires_ms);
        if addresses.is_empty() {
            return Err(GroupError::NoAddress);
        }
        if !(Duration::from_secs(1)..=MAX_TTL).contains(&ttl) || tickets.len() >= MAX_INVITATIONS {
            return Err(GroupError::TicketLimit);
        }
        if !(1..=MAX_USES).contains(&uses) {
            return Err(GroupError::InvalidUses);
        }
        tickets.push(StoredTicket {
            id: secret.id(),
            verifier: secret.stored_key(),
            right,
            expires_ms: host.now_ms + u64::try_from(ttl.as_millis()).unwrap_or_default(),
            uses: Some(Uses::new(uses)),
        });
        Ok(Ticket {
            addresses,
            ..self.ticket(secret, right, None)
        })
    }

    /// Admits one node now, and returns a ticket that contains the roster, so the node needs no connection. Users repeat this call to carry
    /// later changes of the roster to that node, so it never changes the right of a known node.
    ///
    /// This node dials the other at `address` from now on, so an issuer behind NAT can admit a node that it can reach.
    pub fn issue_to(
        mut self,
        peer: PeerId,
        address: Option<Multiaddr>,
        secret: InvitationSecret,
        right: Right,
        host: &Host<'_>,
    ) -> Result<Ticket, GroupError> {
        self.0.check_governs()?;
        if peer == self.0.me || peer.to_bytes().last_chunk().and_then(peer_of) != Some(peer) {
            return Err(GroupError::InvalidBearer);
        }
        if !address.as_ref().is_none_or(is_dialable) {
            return Err(GroupError::InvalidAddress);
        }
        let copy = host.copy.ok_or_else(GroupError::unreadable_copy)?;
        let Record {
            roster, disputes, ..
        } = &self.0.record;
        let right = roster.right(&peer).unwrap_or(right);
        if right == Right::Removed {
            return Err(GroupError::RemovedBearer(peer));
        }
        if disputes.open(roster).any(|it| it.peer == peer) {
            self.grant(peer, right, host)?;
        }
        let target = self.admit(peer, right, copy, host)?;
        let given = &mut self.0.record.given_addresses;
        given.extend(address.map(|it| (peer, it)));
        let mut admission = OfflineAdmission {
            peer,
            roster: self.0.roster().clone(),
            target,
            signature: [0; 64],
        };
        admission.signature = host.signer.sign(&admission.message(self.0.id()));
        Ok(self.ticket(
            secret,
            right,
            Some(TicketExtension::Admission(admission.into())),
        ))
    }

    fn ticket(
        &self,
        secret: InvitationSecret,
        right: Right,
        extension: Option<TicketExtension>,
    ) -> Ticket {
        let record = &self.0.record;
        Ticket {
            database: record.name.clone(),
            generation: record.generation,
            read_only: right == Right::Read,
            issuer: self.0.me,
            addresses: Vec::new(),
            group: record.id,
            secret,
            extension,
            charter: record.roster.charter,
        }
    }

    /// This node's valid tickets, oldest first. One without uses left is still valid for the nodes that have used it.
    pub fn list(&self, now_ms: u64) -> Vec<IssuedTicket> {
        let all = self.0.record.tickets.iter().map(StoredTicket::public);
        all.filter(|ticket| now_ms < ticket.expires_ms && !is_revoked(self.0.roster(), ticket.id))
            .collect()
    }

    /// Revokes any writer's ticket by its text, or one of this node's by its id. An unknown id may be mistyped, so it is refused.
    pub fn revoke(self, ticket_or_id: &str, host: &Host<'_>) -> Result<InvitationId, GroupError> {
        self.0.check_governs()?;
        let is_known = |id: &InvitationId| {
            is_revoked(self.0.roster(), *id) || self.0.record.tickets.iter().any(|it| it.id == *id)
        };
        let id = match ticket_or_id.parse::<Ticket>() {
            Ok(ticket) => match ticket.admission() {
                Some(admission) => return Err(GroupError::AlreadyAdmitted(admission.peer)),
                None => self.0.is_of(&ticket).then(|| ticket.id()),
            },
            Err(_) => ticket_or_id.trim().parse().ok().filter(is_known),
        };
        let record = &mut self.0.record;
        let id = id.ok_or_else(|| GroupError::NoTicket(record.name.clone()))?;
        if !is_revoked(&record.roster, id) {
            let revocations = &mut record.roster.extension.revocations;
            if revocations.all.len() >= MAX_REVOCATIONS / 2 {
                return Err(GroupError::RevocationLimit);
            }
            revocations.add(&record.id, self.0.me, Revoked::Ticket(id), host);
        }
        record.tickets.retain(|it| it.id != id);
        Ok(id)
    }

    /// Voids all of this node's tickets, as after a restore: the backup may predate a restriction that has voided them.
    pub fn void_all(self, host: &Host<'_>) {
        let me = self.0.me;
        let Record {
            id,
            roster,
            tickets,
            ..
        } = &mut self.0.record;
        let end = host.now_ms.max(valid_from(roster, &me)) + 1;
        tickets.clear();
        roster
            .extension
            .revocations
            .add(id, me, Revoked::IssuedBefore(end), host);
        roster.prune();
    }

    /// Redeems one of this node's tickets.
    pub(crate) fn redeem(
        mut self,
        peer: PeerId,
        protocol: GroupProtocol,
        proof: &InvitationProof,
        host: &Host<'_>,
    ) -> Result<Response, TicketRefusal> {
        self.0.check_governs().map_err(|_| TicketRefusal::Unknown)?;
        if is_revoked(self.0.roster(), proof.id) {
            return Err(TicketRefusal::Revoked);
        }
        let is_proven = |ticket: &&StoredTicket| {
            ticket.id == proof.id && proof.verify(&ticket.verifier, &peer, &self.0.me)
        };
        let mut tickets = self.0.record.tickets.iter();
        let stored = tickets.find(is_proven).ok_or(TicketRefusal::Unknown)?;
        if stored.uses.as_ref().is_some_and(|it| !it.admits(&peer)) {
            return Err(TicketRefusal::Used);
        }
        let ticket = stored.public();
        let response = self.respond(peer, protocol, ticket, host)?;
        if matches!(response, Response::Admitted(..)) {
            let stored = self
                .0
                .record
                .tickets
                .iter_mut()
                .find(|it| it.id == ticket.id);
            if let Some(uses) = stored.and_then(|it| it.uses.as_mut()) {
                uses.bearers.insert(peer);
            }
        }
        Ok(response)
    }

    /// Redeems another writer's ticket.
    pub(crate) fn redeem_voucher(
        mut self,
        peer: PeerId,
        issuer: &PeerId,
        voucher: &Voucher,
        host: &mut Host<'_>,
    ) -> Result<Response, TicketRefusal> {
        match voucher.check(
            self.0.id(),
            issuer,
            &self.0.me,
            self.0.roster(),
            host.verifier,
        )? {
            Some(ticket) if self.0.is_subscribed() => {
                self.respond(peer, GroupProtocol::V2, ticket, host)
            }
            _ => Ok(Response::Unknown),
        }
    }

    fn respond(
        &mut self,
        peer: PeerId,
        protocol: GroupProtocol,
        ticket: IssuedTicket,
        host: &Host<'_>,
    ) -> Result<Response, TicketRefusal> {
        if ticket.expires_ms <= host.now_ms {
            return Err(TicketRefusal::Expired);
        }
        let Some(copy) = host.copy else {
            return Ok(Response::Unavailable);
        };
        let target = self.admit(peer, ticket.right, copy, host)?;
        Ok(Response::Admitted(
            self.0.roster_for(&peer, protocol).unwrap_or_default(),
            target,
        ))
    }

    /// Admits a node, and returns the blocks that it must fetch. A ticket never reduces a node's right.
    fn admit(
        &mut self,
        peer: PeerId,
        right: Right,
        copy: &LocalCopy,
        host: &Host<'_>,
    ) -> Result<VersionVector, TicketRefusal> {
        if self.0.roster().right(&peer).is_none_or(|it| it > right) {
            self.grant(peer, right, host)?;
        }
        self.0.refresh(host);
        // The node also dates its admission by this declaration, because its own clock may be slow.
        let record = &mut self.0.record;
        record.roster.renew_declaration(&record.id, self.0.me, host);
        let accepted = copy.accepted(self.0.roster(), host.peers);
        Ok(bounded(&union([&accepted, self.0.target()].into_iter())))
    }

    fn grant(&mut self, peer: PeerId, right: Right, host: &Host<'_>) -> Result<(), TicketRefusal> {
        let subscribers = self.0.roster().subscribers();
        let changes = self.0.roster().changes.len();
        if changes >= MAX_CHANGES / 2
            || (subscribers.len() >= MAX_SUBSCRIBERS && !subscribers.contains_key(&peer))
        {
            return Err(TicketRefusal::Full);
        }
        self.0.set_right(peer, right, host);
        Ok(())
    }
}
