//! Names and ids of databases.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use crate::data::limits::MAX_DATABASE_NAME_BYTES;
use crate::util::sha256::Sha256;

/// The identity of a database on every node: a hash of its name and generation.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct DatabaseId(pub [u8; 32]);

/// Orders ids by their bytes.
impl Ord for DatabaseId {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // The first eight bytes almost always decide, which avoids a `memcmp` call that would
        // dominate map lookups.
        let head = |id: &Self| id.0.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
        match head(self).cmp(&head(other)) {
            std::cmp::Ordering::Equal => self.0.cmp(&other.0),
            order => order,
        }
    }
}

impl PartialOrd for DatabaseId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl DatabaseId {
    /// The id of the database with this name in this generation (0 if it was never dropped).
    #[must_use]
    pub fn of(name: &DatabaseName, generation: u64) -> Self {
        let length = u32::try_from(name.as_str().len()).unwrap_or(u32::MAX);
        let hash = Sha256::new()
            .chain_update(b"kvdb/database/1")
            .chain_update(length.to_be_bytes())
            .chain_update(name.as_str())
            .chain_update(generation.to_be_bytes())
            .finalize();
        Self(hash)
    }
}

impl fmt::Display for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The name of a database: 1 to [`MAX_DATABASE_NAME_BYTES`] characters of `A-Z a-z 0-9 . _ -`, no leading dot. A
/// [partition](crate::Partitioning) adds a suffix such as `~16x2~03`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DatabaseName(pub(crate) std::sync::Arc<str>);

/// The text is not a valid database name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid database name ({bytes} bytes); use 1 to {MAX_DATABASE_NAME_BYTES} characters of A-Z a-z 0-9 . _ - with no leading dot"
)]
pub struct DatabaseNameError {
    /// Length of the refused text.
    pub bytes: usize,
}

impl DatabaseName {
    /// Checks a name.
    ///
    /// # Errors
    /// When the text breaks the rule above.
    pub fn parse(text: &str) -> Result<Self, DatabaseNameError> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
        let base = crate::data::partition::split(text).map_or(text, |(base, ..)| base);
        let good = (1..=MAX_DATABASE_NAME_BYTES).contains(&base.len())
            && !text.starts_with('.')
            && base.bytes().all(allowed);
        if good {
            Ok(Self(text.into()))
        } else {
            Err(DatabaseNameError { bytes: text.len() })
        }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DatabaseName {
    type Err = DatabaseNameError;
    fn from_str(text: &str) -> Result<Self, DatabaseNameError> {
        Self::parse(text)
    }
}

impl fmt::Display for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_their_rule() {
        let longest = "n".repeat(MAX_DATABASE_NAME_BYTES);
        for good in ["a", "A.b_c-9", &longest] {
            assert_eq!(DatabaseName::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", ".a", "a/b", "a b", "é", &format!("{longest}n")] {
            assert_eq!(
                DatabaseName::parse(bad),
                Err(DatabaseNameError { bytes: bad.len() }),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn a_name_and_a_generation_give_one_id() {
        let name = DatabaseName::parse("demo").unwrap();
        assert_eq!(DatabaseId::of(&name, 0), DatabaseId::of(&name, 0));
        assert_ne!(DatabaseId::of(&name, 0), DatabaseId::of(&name, 1));
    }
}
