//! The signed data that an issuer adds to a ticket, so that the ticket works while the issuer is offline.

use std::collections::BTreeMap;
use std::fmt;

use crdt::mutation::Defect;
use crdt::{Verifier, VersionVector};
use kvdb_proto::{Multiaddr, PeerId};

use super::reach::Reachability;
use super::revocation::{is_revoked, valid_from};
use super::roster::{Digest, message, verify};
use super::{
    GroupError, GroupId, Host, IssuedTicket, Right, Roster, SubscriptionState, Ticket,
    TicketRefusal,
};
use crate::codec::Standard;
use kvdb_proto::internal::codec::Field as _;

const VOUCHER: &[u8] = b"kvdb/group-voucher/1";
const ADMISSION: &[u8] = b"kvdb/group-admission/1";

/// Most writers that a voucher names. Each makes the ticket longer.
pub(crate) const MAX_NAMED_WRITERS: usize = 3;
const ADDRESSES_PER_WRITER: usize = 3;

/// Lets other writers admit a ticket's bearer. The signature is the secret, so the issuer does not store it.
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
    /// Signs a voucher for the writers that a bearer is most likely to reach. `None` in an owned group, if there is no other
    /// writer, or while a subscriber runs release 0.6.0, which neither reads vouchers nor forwards revocations.
    pub(crate) fn sign(
        group: &GroupId,
        me: &PeerId,
        ticket: IssuedTicket,
        roster: &Roster,
        host: &Host<'_>,
    ) -> Option<Self> {
        let others = roster.writers().into_iter().filter(|it| it != me);
        let mut writers: Vec<_> = others
            .filter_map(|writer| Some((writer, roster.presence(&writer)?)))
            .collect();
        writers.retain(|(_, it)| it.state != SubscriptionState::Left);
        if writers.is_empty() || roster.is_mixed() || roster.charter.owner.is_some() {
            return None;
        }
        writers.sort_by_key(|(peer, presence)| {
            let is_offline = !host.peers.connections.contains_key(peer);
            (is_offline, Reachability::widest(&presence.addresses))
        });
        let best = |all: &[Multiaddr]| all.iter().take(ADDRESSES_PER_WRITER).cloned().collect();
        let named = writers.into_iter().take(MAX_NAMED_WRITERS);
        let mut voucher = Self {
            ticket,
            issued_ms: host.now_ms.max(valid_from(roster, me)),
            restrictions: roster.restrictions().count(),
            digest: roster.restrictions_digest(),
            writers: named
                .map(|(peer, it)| (peer, best(&it.addresses)))
                .collect(),
            signature: [0; 64],
        };
        voucher.signature = host.signer.sign(&voucher.message(group));
        Some(voucher)
    }

    fn message(&self, group: &GroupId) -> Vec<u8> {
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
