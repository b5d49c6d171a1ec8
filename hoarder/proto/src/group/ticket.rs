//! A ticket, and what its issuer remembers of it.

use crdt::DatabaseName;
use kvdb_proto::{Multiaddr, PeerId};

use super::{GroupError, GroupId, Request, Right};
use crate::join::token::{self, from_text, to_text};
use crate::join::{InvitationId, InvitationSecret};
use crate::wire::codec::{Field as _, Standard};

const PREFIX: &str = "kvdbticket1_";

/// Everything that a node needs to subscribe to one database. Parse it with [`str::parse`]; `Debug` hides the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ticket {
    /// The database.
    pub database: DatabaseName,
    /// The database's generation.
    pub generation: u64,
    /// Whether its bearers may only read. The issuer relies on its own record instead.
    pub read_only: bool,
    /// The subscriber that redeems the ticket. Its identity authenticates the group.
    pub issuer: PeerId,
    /// The issuer's addresses.
    pub addresses: Vec<Multiaddr>,
    pub(super) group: GroupId,
    pub(super) secret: InvitationSecret,
}

/// The issuer's record. It can check a proof of the secret, but cannot produce one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Issued {
    pub(super) id: InvitationId,
    pub(super) verifier: [u8; 32],
    pub(super) right: Right,
    pub(super) expires_ms: u64,
}

impl Ticket {
    /// The text to give to the new subscriber. It contains the secret.
    pub fn reveal(&self) -> String {
        to_text(PREFIX, &Standard.encode(self))
    }

    /// Whether a text is, or is part of, a ticket or an invitation instead of a database's name. Such a text must stay out of messages.
    pub fn resembles(text: &str) -> bool {
        text.contains(PREFIX)
            || text.contains(token::PREFIX)
            || DatabaseName::parse(text.trim()).is_err()
    }
}

impl Request {
    /// Asks a ticket's issuer to admit this node.
    pub fn redeem(ticket: &Ticket, me: &PeerId) -> Self {
        Self::Redeem(ticket.group, ticket.secret.prove(me, &ticket.issuer))
    }
}

impl std::str::FromStr for Ticket {
    type Err = GroupError;

    /// Ignores whitespace, because terminals and mail wrap long lines.
    fn from_str(text: &str) -> Result<Self, GroupError> {
        let body = from_text(PREFIX, text).map_err(|_| GroupError::Ticket)?;
        Standard.decode(body).map_err(|_| GroupError::Ticket)
    }
}
