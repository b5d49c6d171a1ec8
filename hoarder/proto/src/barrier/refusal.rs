//! Refuses a write before its commit if the barrier could not confirm it.

use thiserror::Error;

use super::Durability;
use crate::limits::MAX_WAITING_WRITES;

/// Why a write was refused before its commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refused {
    /// Too few holders are ready, and none is joining.
    #[error("the write requires {needed} holders, with only {ready} ready; nothing was written")]
    NotEnoughHolders {
        /// Ready holders, this one included.
        ready: usize,
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// The write requires more acknowledgements than the database has holders.
    #[error(
        "the write requires {needed} holders, but the database has {holders}; nothing was written"
    )]
    MoreThanHolders {
        /// The number of acknowledgements requested.
        needed: u8,
        /// The database's holder count N.
        holders: u8,
    },
    /// Too many writes are awaiting confirmation.
    #[error(
        "reached the limit of {MAX_WAITING_WRITES} writes awaiting confirmation; retry later; nothing was written"
    )]
    TooManyWaiting,
}

/// Checks whether a write may be committed.
///
/// # Errors
/// If the write could not be confirmed.
pub fn admit(
    durability: Durability,
    holders: u8,
    ready: usize,
    joining: usize,
    waiting: usize,
) -> Result<(), Refused> {
    let needed = durability.needed();
    if needed > holders {
        return Err(Refused::MoreThanHolders { needed, holders });
    }
    if waiting >= MAX_WAITING_WRITES {
        return Err(Refused::TooManyWaiting);
    }
    match durability {
        Durability::Require(k) if ready < usize::from(k) && joining == 0 => {
            Err(Refused::NotEnoughHolders { ready, needed: k })
        }
        _ => Ok(()),
    }
}
