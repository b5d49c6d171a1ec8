//! The signed data that an issuer adds to a ticket, so that the ticket works while the issuer is offline.

use std::collections::BTreeMap;
use std::fmt;

use crdt::mutation::Defect;
use crdt::{Verifier, VersionVector};
use kvdb_proto::{Multiaddr, PeerId};

use super::revocation::{is_revoked, valid_from};
use super::roster::{Digest, message, verify};
use super::{GroupError, GroupId, IssuedTicket, Right, Roster, Ticket, TicketRefusal};
use crate::codec::Standard;
use kvdb_proto::internal::codec::Field as _;

const VOUCHER: &[u8] = b"kvdb/group-voucher/1";
const ADMISSION: &[u8] = b"kvdb/group-admission/1";

/// Most writers that a voucher names.
pub(crate) const MAX_NAMED_WRITERS: usize = 3;

/// Lets other writers admit a ticket's bearer; the signature is the secret. Only releases 0.7.0 and 0.8.0 sign vouchers, in groups without
/// an owner, because several writers cannot count a ticket's uses.
///
/// **The rule.** A writer redeems a voucher that names it, if it knows the same restrictions as the issuer did, and no revocation. If the
/// writer knows more restrictions, the bearer might be a restricted node. If it knows fewer, the new subscriber would send its writes to a
/// restricted node.
#[derive(Clone, PartialEq, Eq)]
pub struct Voucher {
    pub(crate) ticket: IssuedTicket,
    pub(crate) issued_ms: u64,
    /// The number and the digest of the restrictions that the issuer knew.
    pub(crate) restrictions: usize,
    pub(crate) digest: Digest,
    pub(crate) writers: BTreeMap<PeerId, Vec<Multiaddr>>,
    pub(crate) signature: [u8; 64],
}

impl fmt::Debug for Voucher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Voucher({:?}, ..)", self.ticket)
    }
}

impl Voucher {
    pub(crate) fn message(&self, group: &GroupId) -> Vec<u8> {
        message(VOUCHER, group, &Standard.encode(self))
    }

    /// Returns the ticket if this node may redeem the voucher. `None` leaves the decision to the other named writers.
    pub(crate) fn check(
        &self,
        group: &GroupId,
        issuer: &PeerId,
        me: &PeerId,
        roster: &Roster,
        verifier: &mut dyn Verifier,
    ) -> Result<Option<IssuedTicket>, TicketRefusal> {
        let is_authentic = roster.right(issuer).is_some()
            && verify(verifier, issuer, self.message(group), self.signature).is_some();
        if !is_authentic || !self.writers.contains_key(me) || roster.charter.owner.is_some() {
            return Ok(None);
        }
        if is_revoked(roster, self.ticket.id) {
            return Err(TicketRefusal::Revoked);
        }
        if roster.restrictions().count() < self.restrictions {
            return Ok(None);
        }
        let is_void = roster.restrictions_digest() != self.digest
            && !Defect::VoucherOutlivesRemoval.is_active();
        if is_void || self.issued_ms < valid_from(roster, issuer) {
            return Err(TicketRefusal::Unknown);
        }
        // If this node has left or was restored since the voucher was issued, it may have lost a restriction or a revocation.
        let is_informed = valid_from(roster, me) <= self.issued_ms;
        let are_writers = [issuer, me]
            .iter()
            .all(|peer| roster.right(peer) == Some(Right::Write));
        Ok((is_informed && are_writers).then_some(self.ticket))
    }
}

/// A writer's response to a valid ticket.
#[derive(Debug, Clone)]
pub struct TicketAdmission {
    /// The writer.
    pub by: PeerId,
    /// Its roster.
    pub roster: Roster,
    /// The blocks that it has.
    pub target: VersionVector,
}

/// The issuer's response, given in advance to one node that cannot connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OfflineAdmission {
    pub(crate) peer: PeerId,
    pub(crate) roster: Roster,
    pub(crate) target: VersionVector,
    pub(crate) signature: [u8; 64],
}

impl OfflineAdmission {
    pub(crate) fn message(&self, group: &GroupId) -> Vec<u8> {
        message(ADMISSION, group, &Standard.encode(self))
    }
}

impl TicketAdmission {
    /// The admission inside a ticket for one node; `None` for any other ticket.
    ///
    /// # Errors
    /// The ticket is another node's, or is forged.
    pub fn enclosed(
        ticket: &Ticket,
        me: &PeerId,
        verifier: &mut dyn Verifier,
    ) -> Result<Option<Self>, GroupError> {
        let Some(admission) = ticket.admission() else {
            return Ok(None);
        };
        if admission.peer != *me {
            return Err(GroupError::OtherBearer(admission.peer));
        }
        verify(
            verifier,
            &ticket.issuer,
            admission.message(&ticket.group),
            admission.signature,
        )
        .ok_or(GroupError::Ticket)?;
        Ok(Some(Self {
            by: ticket.issuer,
            roster: admission.roster.clone(),
            target: admission.target.clone(),
        }))
    }
}
