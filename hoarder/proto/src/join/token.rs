//! The text form of an invitation.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kvdb_proto::{Multiaddr, PeerId};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::message::ADDRESSES;
use super::{InvitationId, InvitationSecret, InviteError, MAX_ADDRESS_BYTES, MAX_ADDRESSES};
use crate::wire::WireError;
use crate::wire::codec::{Field as _, Standard, encodings, records};

pub(crate) const PREFIX: &str = "kvdb1_";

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
    #[error("not an invitation; `kvdb invite` prints one that starts with {PREFIX}")]
    Prefix,
    /// The checksum or encoding is wrong.
    #[error(
        "the invitation is truncated or mistyped; copy the whole line that `kvdb invite` printed"
    )]
    Corrupt,
}

records! { Token [] "a token" [secret, issuer, replica: "a role", addresses: ADDRESSES]; }

encodings! { |self, value, out, input|
    Standard => InvitationSecret, 1, out.bytes(&value.0), InvitationSecret(input.bytes_of("a secret")?);
    Standard => InvitationId, 1, out.bytes(&value.0), InvitationId(input.bytes_of("an id")?);
}

fn checksum(body: &[u8]) -> [u8; 4] {
    let hash = Sha256::digest(body);
    hash.first_chunk().copied().unwrap_or_default()
}

/// Encodes binary data as text without spaces, with a checksum against copying errors.
pub(crate) fn to_text(prefix: &str, body: &[u8]) -> String {
    let encoded = URL_SAFE_NO_PAD.encode([body, &checksum(body)].concat());
    format!("{prefix}{encoded}")
}

/// Reverses [`to_text`]. Reads only visible ASCII, because terminals, mail and chat programs add line breaks and invisible characters.
pub(crate) fn from_text(prefix: &str, text: &str) -> Result<Bytes, TokenError> {
    let text: String = text.chars().filter(char::is_ascii_graphic).collect();
    let encoded = text.strip_prefix(prefix).ok_or(TokenError::Prefix)?;
    let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    let parts = bytes.split_last_chunk();
    let checked = parts.filter(|(body, sum)| checksum(body) == **sum);
    let (body, _) = checked.ok_or(TokenError::Corrupt)?;
    Ok(Bytes::copy_from_slice(body))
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

    /// Ignores whitespace, because terminals and mail wrap long lines.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        Self::decode(from_text(PREFIX, text)?).map_err(|_| TokenError::Corrupt)
    }
}
