//! The text form of an invitation.

use bytes::Bytes;
use kvdb_proto::internal::admission::{INVITATION_PREFIX as PREFIX, TextError, from_text, to_text};
use kvdb_proto::{Multiaddr, PeerId};
use thiserror::Error;

use super::message::ADDRESSES;
use super::{InvitationId, InvitationSecret, InviteError, MAX_ADDRESS_BYTES, MAX_ADDRESSES};
use crate::wire::WireError;
use crate::wire::codec::{Field as _, Standard, encodings, records};

/// Everything a node needs to join. Parse it with [`str::parse`]; `Debug` hides the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Token {
    /// The member that redeems the token. Its identity authenticates the fleet to the joiner.
    pub issuer: PeerId,
    /// The issuer's addresses.
    pub addresses: Vec<Multiaddr>,
    /// Whether the token is for an edge replica. This is informational: the issuer trusts only its own record.
    pub replica: bool,
    /// The secret.
    pub secret: InvitationSecret,
}

/// Why text is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The prefix is missing.
    #[error(
        "not an invitation; `kvdb invite` prints one that starts with {PREFIX}, whereas a ticket is for `kvdb subscribe`"
    )]
    Prefix,
    /// The checksum or encoding is wrong.
    #[error(
        "the invitation is truncated or mistyped; copy the whole line that `kvdb invite` printed"
    )]
    Corrupt,
}

records! { Token [] "a token" [secret, issuer, replica: "a role", addresses: ADDRESSES]; }

encodings! { |self, value, out, input|
    Standard => InvitationId, 1, "an id".write(value, out), "an id".read(input)?;
    Standard => InvitationSecret, 1, "a secret".write(value, out), "a secret".read(input)?;
}

impl Token {
    /// Assembles a token.
    ///
    /// # Errors
    /// [`InviteError::Addresses`].
    pub fn new(
        issuer: PeerId,
        addresses: Vec<Multiaddr>,
        replica: bool,
        secret: InvitationSecret,
    ) -> Result<Self, InviteError> {
        let fits = |address: &Multiaddr| (1..=MAX_ADDRESS_BYTES).contains(&address.len());
        if !(1..=MAX_ADDRESSES).contains(&addresses.len()) || !addresses.iter().all(fits) {
            return Err(InviteError::Addresses);
        }
        Ok(Self {
            issuer,
            addresses,
            replica,
            secret,
        })
    }

    /// The invitation's public id.
    pub fn id(&self) -> InvitationId {
        self.secret.id()
    }

    /// The text to give to the joiner. It contains the secret.
    pub fn reveal(&self) -> String {
        to_text(PREFIX, &Standard.encode(self))
    }

    pub(super) fn decode(body: Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(body)?)
    }
}

impl std::str::FromStr for Token {
    type Err = TokenError;

    /// Finds the token in any text, such as a message that quotes it or wraps it over several lines.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let body = from_text(PREFIX, text).map_err(|error| match error {
            TextError::Prefix => TokenError::Prefix,
            TextError::Corrupt => TokenError::Corrupt,
        })?;
        Self::decode(body).map_err(|_| TokenError::Corrupt)
    }
}
