//! Builds keys from arbitrary text and numbers.

use std::fmt::Write as _;

use crate::data::key::{Key, KeyError, Prefix};

/// A path that grows by one segment per call. Each call returns a new builder, so a common prefix can be reused.
///
/// ```
/// let user = crdt::KeyBuilder::new("users").folded("Ada");
/// let key = user.segment("a/b").number(7).key().unwrap();
/// assert_eq!(key.as_str(), "/users/ada/a%2Fb/00000000000000000007");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyBuilder(String);

impl KeyBuilder {
    /// Starts a path with one [segment](Self::segment). The default builder starts at the root.
    pub fn new(segment: &str) -> Self {
        Self::default().segment(segment)
    }

    /// Appends any text as exactly one segment; different texts give different segments.
    ///
    /// `%`, `/`, ASCII control characters and the segments `.` and `..` are percent-encoded. Empty text becomes `%`.
    #[must_use]
    pub fn segment(&self, text: &str) -> Self {
        let mut path = format!("{}/", self.0);
        if text.is_empty() {
            path.push('%');
        }
        for c in text.chars() {
            if matches!(c, '%' | '/') || c.is_ascii_control() || matches!(text, "." | "..") {
                let _ = write!(path, "%{:02X}", u32::from(c));
            } else {
                path.push(c);
            }
        }
        Self(path)
    }

    /// Appends a case-insensitive name: see [`Self::fold_case`].
    #[must_use]
    pub fn folded(&self, text: &str) -> Self {
        self.segment(&Self::fold_case(text))
    }

    /// Appends a number padded to 20 digits, so that byte order is numeric order.
    #[must_use]
    pub fn number(&self, number: u64) -> Self {
        Self(format!("{}/{number:020}", self.0))
    }

    /// Appends a signed number in numeric order, by adding 2^63 to it.
    #[must_use]
    pub fn signed(&self, number: i64) -> Self {
        self.number(number.abs_diff(i64::MIN))
    }

    /// The path as a key.
    ///
    /// # Errors
    /// If the path is too long or has no segment.
    pub fn key(&self) -> Result<Key, KeyError> {
        Key::parse(&self.0)
    }

    /// The path as a prefix.
    ///
    /// # Errors
    /// If the path is too long.
    pub fn prefix(&self) -> Result<Prefix, KeyError> {
        Prefix::parse(&self.0)
    }

    /// The path as text; empty for the root.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Unescapes the segments of `key` that follow this path. Returns `None` unless there are exactly `N`, each escaped as
    /// [`Self::segment`] does.
    pub fn decode<const N: usize>(&self, key: &str) -> Option<[String; N]> {
        let below = key.strip_prefix(&self.0)?.strip_prefix('/')?;
        let segments: Option<Vec<String>> = below.split('/').map(unescape).collect();
        segments?.try_into().ok()
    }

    /// Maps all case variants of a text to one lowercase form, regardless of locale: `Straße` and `STRASSE` give `strasse`.
    /// Applies no Unicode normalization.
    pub fn fold_case(text: &str) -> String {
        let mut folded = String::with_capacity(text.len());
        for c in text.chars().flat_map(char::to_lowercase) {
            match c {
                // Dotless i is a separate letter, although its uppercase is I.
                'ı' => folded.push(c),
                _ => folded.extend(c.to_uppercase().flat_map(char::to_lowercase)),
            }
        }
        folded
    }
}

impl From<&Key> for KeyBuilder {
    fn from(key: &Key) -> Self {
        Self(key.to_string())
    }
}

fn unescape(segment: &str) -> Option<String> {
    if segment == "%" {
        return Some(String::new());
    }
    let mut parts = segment.split('%');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        text.push(u8::from_str_radix(code, 16).ok()?.into());
        text.push_str(rest);
    }
    (KeyBuilder::new(&text).0.strip_prefix('/') == Some(segment)).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_round_trips_as_one_segment() {
        let pieces = ["", ".", "/", "%", "2F", "\0", "\n", "é", " "];
        let base = KeyBuilder::new("base");
        for a in pieces {
            for b in pieces {
                for text in pieces.map(|c| [a, b, c].concat()) {
                    let key = base.segment(&text).key().unwrap();
                    assert_eq!(base.decode(key.as_str()), Some([text]));
                }
            }
        }
    }

    #[test]
    fn foreign_keys_do_not_decode() {
        for key in [
            "/a", "/ab/c", "/a/b/c", "/a/%41", "/a/%2f", "/a/5%", "/a/%1é",
        ] {
            assert_eq!(KeyBuilder::new("a").decode::<1>(key), None, "{key}");
        }
    }

    #[test]
    fn numbers_sort_numerically() {
        let root = KeyBuilder::default();
        let unsigned = [0, 9, 10, u64::MAX / 2, u64::MAX].map(|n| root.number(n));
        let signed = [i64::MIN, -10, -9, 0, i64::MAX].map(|n| root.signed(n));
        for paths in [unsigned, signed] {
            assert!(paths.is_sorted_by(|a, b| a.as_str() < b.as_str()));
        }
    }

    #[test]
    fn case_variants_fold_together() {
        assert_eq!(
            KeyBuilder::fold_case("Ada ßẞSS Σςσ Iı"),
            "ada ssssss σσσ iı"
        );
    }

    #[test]
    fn length_limit_applies_after_escaping() {
        let key = KeyBuilder::new(&"/".repeat(400)).key();
        assert_eq!(key, Err(KeyError::TooLong { bytes: 1201 }));
    }
}
