//! The text form of invitations and tickets.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// The start of an invitation to a fleet.
pub const INVITATION_PREFIX: &str = "kvdb1_";

/// Why text cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextError {
    /// The prefix is missing.
    Prefix,
    /// The checksum or encoding is wrong.
    Corrupt,
}

fn checksum(body: &[u8]) -> [u8; 4] {
    let hash = Sha256::digest(body);
    hash.first_chunk().copied().unwrap_or_default()
}

/// Encodes binary data as text without spaces, with a checksum against copying errors.
pub fn to_text(prefix: &str, body: &[u8]) -> String {
    let encoded = URL_SAFE_NO_PAD.encode([body, &checksum(body)].concat());
    format!("{prefix}{encoded}")
}

/// Reverses [`to_text`]. Reads only visible ASCII, because terminals, mail and chat programs add line breaks and invisible characters.
///
/// # Errors
/// See [`TextError`].
pub fn from_text(prefix: &str, text: &str) -> Result<Bytes, TextError> {
    let text: String = text.chars().filter(char::is_ascii_graphic).collect();
    let encoded = text.strip_prefix(prefix).ok_or(TextError::Prefix)?;
    let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    let parts = bytes.split_last_chunk();
    let checked = parts.filter(|(body, sum)| checksum(body) == **sum);
    let (body, _) = checked.ok_or(TextError::Corrupt)?;
    Ok(Bytes::copy_from_slice(body))
}
