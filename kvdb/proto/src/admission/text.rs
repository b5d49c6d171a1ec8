//! The text form of invitations and tickets.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// The start of an invitation to a fleet.
pub const INVITATION_PREFIX: &str = "kvdb1_";

/// How many occurrences of a prefix are tried, which bounds the work for a long text.
const MAX_PREFIXES: usize = 8;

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

/// Reverses [`to_text`], for the first encoding with this prefix in any text. Mail and chat programs add line breaks, quotation marks and
/// invisible characters, and capitalize the first letter, so it reads only the characters of base64url, and finds the end by the checksum.
///
/// # Errors
/// See [`TextError`].
pub fn from_text(prefix: &str, text: &str) -> Result<Bytes, TextError> {
    let mut letters = String::new();
    // The positions in `letters` at which a word ends.
    let mut ends = Vec::new();
    for c in text.chars().chain([' ']) {
        if !c.is_ascii_alphanumeric() && ends.last() != Some(&letters.len()) {
            ends.push(letters.len());
        }
        if c.is_ascii_alphanumeric() || matches!(c, '-' | '_') {
            letters.push(c);
        }
    }
    let lower_case = letters.to_ascii_lowercase();
    let mut error = TextError::Prefix;
    for (at, _) in lower_case.match_indices(prefix).take(MAX_PREFIXES) {
        let start = at + prefix.len();
        let lengths = ends.iter().filter_map(|end| end.checked_sub(start));
        if let Some(body) = decode_start(letters.split_at(start).1, lengths) {
            return Ok(body);
        }
        error = TextError::Corrupt;
    }
    Err(error)
}

/// Decodes the longest start of `letters` that has one of these ascending lengths, and ends with its checksum. Takes linear time.
fn decode_start(letters: &str, lengths: impl Iterator<Item = usize>) -> Option<Bytes> {
    // The bytes of any start of the text are a start of these.
    let padding = "A".repeat(letters.len().next_multiple_of(4) - letters.len());
    let bytes = URL_SAFE_NO_PAD.decode([letters, &padding].concat()).ok()?;
    let mut hash = Sha256::new();
    let mut hashed = 0;
    let mut found = None;
    for length in lengths {
        let Some((body, sum)) = bytes.get(..length * 3 / 4)?.split_last_chunk::<4>() else {
            continue;
        };
        hash.update(body.get(hashed..)?);
        hashed = body.len();
        if hash.clone().finalize().starts_with(sum) {
            found = Some(body);
        }
    }
    // The last character may have bits that belong to no byte.
    let body = found.filter(|body| letters.starts_with(&to_text("", body)))?;
    Some(Bytes::copy_from_slice(body))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "kvdbticket1_";

    #[test]
    fn encoding_is_found_in_any_text() {
        for length in 0..100 {
            let body: Vec<u8> = (0..length).map(|it: u8| it.wrapping_mul(251)).collect();
            let text = to_text(PREFIX, &body);
            let (head, tail) = text.split_at(text.len() / 2);
            for message in [
                text.clone(),
                format!("\"{text}\""),
                format!("```sh\nkvdb subscribe {text} --merge\n```"),
                format!("Here it is: [{text}]. Thanks, Zoë"),
                format!("> {head}\r\n> {tail}\r\n> -- \r\n> Ann"),
                format!("_{text}_"),
                format!("K{}", text.split_at(1).1),
                format!("not {PREFIX}…, but\u{a0}“{head}\u{200b}{tail}”"),
            ] {
                assert_eq!(
                    from_text(PREFIX, &message),
                    Ok(body.clone().into()),
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn incomplete_encoding_is_corrupt_whatever_follows() {
        let text = to_text(PREFIX, &[7; 50]);
        for end in PREFIX.len()..text.len() {
            let message = format!("{}. See you", text.split_at(end).0);
            assert_eq!(from_text(PREFIX, &message), Err(TextError::Corrupt));
        }
        assert_eq!(from_text(PREFIX, "See you"), Err(TextError::Prefix));
    }
}
