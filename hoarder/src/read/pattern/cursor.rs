//! The position of a pattern watch in one database.

use std::fmt;
use std::str::FromStr;

use crdt::internal::partition::MAX_PARTITIONS;
use kvdb::{WatchCursor, WatchTokenError};

/// A pattern watch's position in one database. Its text form is the incarnation, a colon, and the positions joined by `~`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseCursor {
    /// The start of the database's id, which changes when the database is dropped and created again.
    pub(super) incarnation: u64,
    /// One for each partition.
    pub(super) positions: Vec<Position>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Position {
    /// The listing is incomplete.
    Unlisted,
    At(WatchCursor),
    /// The copy had this checksum, but no token, as after a snapshot. Any change needs a new listing.
    Listed(u64),
}

impl Position {
    /// Whether a copy with this checksum has exactly the changes that were delivered.
    pub(super) fn matches(&self, checksum: u64) -> bool {
        match self {
            Self::Unlisted => false,
            Self::At(cursor) => cursor.token().reflected_checksum() == Some(checksum),
            Self::Listed(own) => *own == checksum,
        }
    }
}

impl fmt::Display for DatabaseCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.incarnation)?;
        for (index, position) in self.positions.iter().enumerate() {
            f.write_str(if index == 0 { ":" } else { "~" })?;
            match position {
                Position::Unlisted => {}
                Position::At(cursor) => cursor.fmt(f)?,
                Position::Listed(checksum) => write!(f, "={checksum:016x}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for DatabaseCursor {
    type Err = WatchTokenError;

    fn from_str(text: &str) -> Result<Self, WatchTokenError> {
        let hex = |text| u64::from_str_radix(text, 16).map_err(|_| WatchTokenError);
        let position = |text| match str::strip_prefix(text, '=') {
            Some(checksum) => hex(checksum).map(Position::Listed),
            None if text.is_empty() => Ok(Position::Unlisted),
            None => text.parse().map(Position::At),
        };
        let (incarnation, positions) = text.split_once(':').ok_or(WatchTokenError)?;
        if positions.matches('~').count() >= MAX_PARTITIONS.into() {
            return Err(WatchTokenError);
        }
        Ok(Self {
            incarnation: hex(incarnation)?,
            positions: positions
                .split('~')
                .map(position)
                .collect::<Result<_, _>>()?,
        })
    }
}
