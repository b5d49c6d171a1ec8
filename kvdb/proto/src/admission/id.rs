//! The public id of an invitation or a ticket.

use std::fmt;

use thiserror::Error;

use super::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_INVITATIONS, MAX_USES};

/// The public id of an invitation, written as 16 hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InvitationId(pub(super) [u8; 8]);

impl fmt::Display for InvitationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl std::str::FromStr for InvitationId {
    type Err = InviteError;

    fn from_str(text: &str) -> Result<Self, InviteError> {
        let id = hex::FromHex::from_hex(text).ok();
        // Reject uppercase hex, so that each record has exactly one key.
        id.filter(|_| !text.contains(char::is_uppercase))
            .map(Self)
            .ok_or(InviteError::NotFound)
    }
}

/// Why an invitation was not created or revoked. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InviteError {
    /// The number of uses is out of range.
    #[error("an invitation must have 1 to {MAX_USES} uses")]
    Uses,
    /// The lifetime is out of range.
    #[error("an invitation's lifetime must be from 1 ms to 365 days")]
    Ttl,
    /// The token would have no address or too many.
    #[error(
        "a token needs 1 to {MAX_ADDRESSES} addresses of at most {MAX_ADDRESS_BYTES} bytes; check --address and p2p.listen"
    )]
    Addresses,
    /// Too many invitations are active.
    #[error("the fleet has {MAX_INVITATIONS} active invitations; revoke one first")]
    TooMany,
    /// A member predates invitations.
    #[error("a member runs a release without invitations; upgrade it, or use `kvdb members add`")]
    NotUpgraded,
    /// No invitation has this id.
    #[error("no such invitation; see `kvdb invite list`")]
    NotFound,
}
