//! The error of a [`Db`](super::Db).

use std::error::Error as StdError;
use std::fmt;

use crdt::{InvalidClaim, KeyError};

/// The class of an error. Only [`ErrorKind::MaybeWritten`] can leave a write behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is malformed or exceeds a limit, or the node's mode does not allow the call.
    Invalid,
    /// The database was dropped, or is not granted to this replica.
    NoDatabase,
    /// A write's precondition does not hold.
    ConditionFailed,
    /// The call may succeed later.
    Unavailable,
    /// The write may exist. If the error has a request id, the database's `retry` finds out.
    MaybeWritten,
    /// The node is closed.
    Closed,
    /// The node cannot start, or its store has failed.
    Failed,
}

/// A failed call of a [`Db`](super::Db). [`DbError::kind`] says what to do about it.
pub struct DbError {
    kind: ErrorKind,
    cause: Box<dyn StdError + Send + Sync>,
}

impl DbError {
    /// An error of this kind, for a wrapper or mock of a database.
    pub fn new(kind: ErrorKind, cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        let cause = cause.into();
        Self { kind, cause }
    }

    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The underlying error, if it has type `E`. For an embedded database, that type is
    /// `hoarder::Error`.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.cause.downcast_ref()
    }
}

impl From<InvalidClaim> for DbError {
    fn from(error: InvalidClaim) -> Self {
        Self::new(ErrorKind::Invalid, error)
    }
}

impl From<KeyError> for DbError {
    fn from(error: KeyError) -> Self {
        Self::new(ErrorKind::Invalid, error)
    }
}

impl fmt::Display for DbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

/// Includes the message, because this is what `unwrap` prints.
impl fmt::Debug for DbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind)
    }
}

impl StdError for DbError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source()
    }
}
