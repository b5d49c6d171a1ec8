//! The [`ErrorKind`] of each lower layer's error.

use crdt::WriteRefusal;
use kvdb_proto::WriteError;

use super::ErrorKind;
use crate::read::{FailureKind, ReadFailure};
use crate::wire::Refusal;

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
        | WriteError::NotWriter { .. }
        | WriteError::NotOwner { .. } => ErrorKind::Invalid,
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

impl Refusal {
    /// The kind of a holder's refusal.
    #[doc(hidden, alias = "internal")]
    pub fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Write(WriteRefusal::Condition { .. }) => ErrorKind::ConditionFailed,
            Self::Busy { .. } | Self::Full { .. } | Self::NotEnoughHolders { .. } => {
                ErrorKind::Unavailable
            }
            _ => ErrorKind::Invalid,
        }
    }
}

impl ReadFailure {
    /// The kind of a failed read.
    #[doc(hidden, alias = "internal")]
    pub fn error_kind(&self) -> ErrorKind {
        match self.kind {
            FailureKind::NoDatabase | FailureKind::Dropped => ErrorKind::NoDatabase,
            FailureKind::Closed => ErrorKind::Closed,
            FailureKind::NoTime => ErrorKind::Invalid,
            FailureKind::ReadFailed | FailureKind::Internal => ErrorKind::Failed,
            _ => ErrorKind::Unavailable,
        }
    }
}
