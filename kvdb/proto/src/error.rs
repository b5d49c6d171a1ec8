//! The error of read operations.

use thiserror::Error;

/// A read error. A missing key is not an error.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The database is closed.
    #[error("the database is closed")]
    Closed,
    /// The database was dropped on this node.
    #[error("the database was dropped")]
    Dropped,
    /// A stalled listing was interrupted so that the store could be reopened after a disk failure.
    #[error("the listing was interrupted to reopen the store after a disk failure; list again")]
    Reopened,
    /// Too many listing streams are open.
    #[error("the limit of {limit} open listing streams is reached; try again later")]
    TooManyStreams {
        /// The limit.
        limit: usize,
    },
    /// The store could not be read.
    #[error("cannot read from the store: {cause}")]
    Store {
        /// The failure.
        cause: String,
    },
    /// This edge replica is rebuilding its copy without the writes that its grant excludes.
    #[error("this replica is rebasing its copy onto the fleet's; try again")]
    Rebasing,
}

/// Wraps a store error.
pub fn read_error<E: std::error::Error>(error: &E) -> ReadError {
    ReadError::Store {
        cause: error.to_string(),
    }
}
