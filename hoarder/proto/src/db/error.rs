//! The error of a [`Db`](super::Db), and the kind of each lower layer's error.

use std::error::Error as StdError;
use std::fmt;

use crdt::{KeyError, WriteRefusal};
use kvdb_proto::WriteError;

use crate::read::{FailureKind, ReadFailure};
use crate::wire::Refusal;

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
    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The underlying error, if it has this type. That of a real database is a `hoarder::Error`.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.cause.downcast_ref()
    }
}

/// An error of this kind.
pub fn db_error(kind: ErrorKind, cause: impl Into<Box<dyn StdError + Send + Sync>>) -> DbError {
    let cause = cause.into();
    DbError { kind, cause }
}

impl From<KeyError> for DbError {
    fn from(error: KeyError) -> Self {
        db_error(ErrorKind::Invalid, error)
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

/// The kind of a failed write to a local copy.
pub fn kind_of_write(error: &WriteError) -> ErrorKind {
    match error {
        WriteError::Refused(WriteRefusal::Condition { .. }) => ErrorKind::ConditionFailed,
        WriteError::Refused(WriteRefusal::Arriving { .. }) | WriteError::Unknown { .. } => {
            ErrorKind::MaybeWritten
        }
        WriteError::Refused(_)
        | WriteError::ReadOnly
        | WriteError::NotGranted { .. }
        | WriteError::NotWriter { .. } => ErrorKind::Invalid,
        WriteError::QueueFull { .. }
        | WriteError::HistoryFull { .. }
        | WriteError::Repairing
        | WriteError::TimeUnknown
        | WriteError::DiskFull { .. } => ErrorKind::Unavailable,
        WriteError::Dropped => ErrorKind::NoDatabase,
        WriteError::Closed => ErrorKind::Closed,
        _ => ErrorKind::Failed,
    }
}

/// The kind of a holder's refusal.
pub fn kind_of_refusal(refusal: &Refusal) -> ErrorKind {
    match refusal {
        Refusal::Write(WriteRefusal::Condition { .. }) => ErrorKind::ConditionFailed,
        Refusal::Busy { .. } | Refusal::Full { .. } | Refusal::NotEnoughHolders { .. } => {
            ErrorKind::Unavailable
        }
        _ => ErrorKind::Invalid,
    }
}

/// The kind of a failed read.
pub fn kind_of_read(failure: &ReadFailure) -> ErrorKind {
    match failure.kind {
        FailureKind::NoDatabase | FailureKind::Dropped => ErrorKind::NoDatabase,
        FailureKind::Closed => ErrorKind::Closed,
        FailureKind::NoTime => ErrorKind::Invalid,
        FailureKind::ReadFailed | FailureKind::Internal => ErrorKind::Failed,
        _ => ErrorKind::Unavailable,
    }
}
