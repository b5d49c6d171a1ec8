//! The contents and the text form of a ticket.

use crdt::DatabaseName;
use kvdb_proto::{Multiaddr, PeerId};

use super::voucher::{OfflineAdmission, Voucher};
use super::{Charter, GroupError, GroupId, Request, Right};
use crate::codec::Standard;
use kvdb_proto::internal::admission::{INVITATION_PREFIX, from_text, to_text};
use kvdb_proto::internal::admission::{InvitationId, InvitationSecret};
use kvdb_proto::internal::codec::Field as _;

const PREFIX: &str = "kvdbticket1_";
/// The prefix of a ticket with a charter. Release 0.7.0 refuses it, and so never joins a group whose rules it does not know.
const CHARTERED_PREFIX: &str = "kvdbticket2_";

/// Everything that a node needs to subscribe to one database. Parse it with [`str::parse`]; `Debug` hides the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ticket {
    /// The database.
    pub database: DatabaseName,
    /// The database's generation.
    pub generation: u64,
    /// Whether the ticket's bearers may only read. This is informational: the group trusts only the issuer's record or signature.
    pub read_only: bool,
    /// The subscriber that issued the ticket. Its identity authenticates the group.
    pub issuer: PeerId,
    /// The issuer's addresses.
    pub addresses: Vec<Multiaddr>,
    pub(crate) group: GroupId,
    pub(crate) secret: InvitationSecret,
    /// `None` if only the issuer redeems the ticket.
    pub(crate) extension: Option<TicketExtension>,
    pub(crate) charter: Charter,
}

/// Lets a ticket work without its issuer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TicketExtension {
    Voucher(Voucher),
    Admission(Box<OfflineAdmission>),
}

impl Ticket {
    /// The text to give to the new subscriber. It contains the secret.
    pub fn reveal(&self) -> String {
        let body = Standard.encode(self);
        if self.charter == Charter::default() {
            return to_text(PREFIX, &body);
        }
        let body = [Standard.encode(&self.charter), body].concat();
        to_text(CHARTERED_PREFIX, &body)
    }

    /// The group's owner, if it has one.
    pub fn owner(&self) -> Option<PeerId> {
        self.charter.owner
    }

    /// The ticket's id in lists and revocations. The id is not secret.
    pub fn id(&self) -> InvitationId {
        self.secret.id()
    }

    /// Whether a text looks like all or part of a ticket or an invitation, instead of a database name. Such a text may contain a secret, so
    /// it must not appear in messages.
    pub fn resembles(text: &str) -> bool {
        let lower_case = text.to_ascii_lowercase();
        [PREFIX, CHARTERED_PREFIX, INVITATION_PREFIX]
            .iter()
            .any(|prefix| lower_case.contains(prefix))
            || DatabaseName::parse(text.trim()).is_err()
    }

    pub(crate) fn right(&self) -> Right {
        if self.read_only {
            Right::Read
        } else {
            Right::Write
        }
    }

    pub(crate) fn voucher(&self) -> Option<&Voucher> {
        match &self.extension {
            Some(TicketExtension::Voucher(voucher)) => Some(voucher),
            _ => None,
        }
    }

    pub(crate) fn admission(&self) -> Option<&OfflineAdmission> {
        match &self.extension {
            Some(TicketExtension::Admission(admission)) => Some(admission),
            _ => None,
        }
    }
}

/// A writer that may admit a ticket's bearer.
#[derive(Debug, Clone)]
pub struct Redeemer {
    /// The writer.
    pub peer: PeerId,
    /// Where to dial it.
    pub addresses: Vec<Multiaddr>,
    /// The request to send to the writer.
    pub request: Request,
}

impl Redeemer {
    /// The writers that a ticket names. The issuer comes first, since it is the most likely to know of a revocation.
    pub fn all(ticket: &Ticket, me: &PeerId) -> Vec<Self> {
        let mut all = vec![Self {
            peer: ticket.issuer,
            addresses: ticket.addresses.clone(),
            request: Request::Redeem(ticket.group, ticket.secret.prove(me, &ticket.issuer)),
        }];
        if let Some(voucher) = ticket.voucher() {
            all.extend(voucher.writers.iter().map(|(peer, addresses)| Self {
                peer: *peer,
                addresses: addresses.clone(),
                request: Request::Present(ticket.group, ticket.issuer, voucher.clone()),
            }));
        }
        all.retain(|it| it.peer != *me);
        all
    }
}

impl std::str::FromStr for Ticket {
    type Err = GroupError;

    /// Finds the ticket in any text, such as a message that quotes it or wraps it over several lines.
    fn from_str(text: &str) -> Result<Self, GroupError> {
        if let Ok(body) = from_text(CHARTERED_PREFIX, text) {
            return Self::decode_chartered(body).map_err(|_| GroupError::Ticket);
        }
        let body = from_text(PREFIX, text).map_err(|_| GroupError::Ticket)?;
        Standard.decode(body).map_err(|_| GroupError::Ticket)
    }
}
