//! Read errors that keep their kind and message across members.

use kvdb_proto::{PeerId, ReadError, WatchError};
use thiserror::Error;

/// Why a read did not open, or ended early.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct ReadFailure {
    /// The cause, for programs.
    pub kind: FailureKind,
    /// The cause, for people.
    pub message: String,
    /// The other member that refused to open the read, if any.
    pub served_by: Option<Box<PeerId>>,
}

/// The cause of a [`ReadFailure`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureKind {
    /// The fleet has no such database.
    NoDatabase,
    /// No ready holder was reached in time.
    NotReady,
    /// The member cannot sync the registry to learn whether the database exists.
    RegistryNotReady,
    /// The holder failed or was cut off during the response.
    Interrupted,
    /// The awaited write did not arrive in time.
    NotCovered,
    /// Too few nodes had the awaited write on disk in time.
    NotHeld,
    /// The node has no network, so the awaited write cannot replicate.
    NoNetwork,
    /// The watch cannot resume from its position.
    TooOld,
    /// The database or the member was closed.
    Closed,
    /// The database was dropped.
    Dropped,
    /// The store could not be read.
    ReadFailed,
    /// The peer is not a member.
    NoMember,
    /// The member has too many calls in progress.
    QueueFull,
    /// Any other failure.
    Internal,
    /// The deadline is zero.
    NoTime,
    /// This limit on listings or forwarded reads was reached.
    TooManyStreams(usize),
    /// This limit on watches was reached.
    TooManyWatchers(usize),
    /// The store cannot sync the awaited write because of an earlier disk failure.
    Poisoned,
    /// Syncing the awaited write failed.
    CommitFailed,
    /// The member does not serve the database, but these members may.
    NotHolder(Vec<PeerId>),
    /// Only these members could respond, and their release lacks the query.
    Legacy(Vec<PeerId>),
}

impl FailureKind {
    /// A failure of this kind.
    pub fn because(self, message: impl std::fmt::Display) -> ReadFailure {
        ReadFailure {
            kind: self,
            message: message.to_string(),
            served_by: None,
        }
    }
}

impl ReadFailure {
    /// Redirects the requester to other holders.
    pub fn not_holder(holders: Vec<PeerId>) -> Self {
        FailureKind::NotHolder(holders).because("the database is not served here")
    }

    /// Reports that a member's release lacks the query.
    pub fn legacy(member: PeerId) -> Self {
        FailureKind::Legacy(vec![member]).because(format!(
            "member {member} does not support this request; upgrade it"
        ))
    }
}

impl From<ReadError> for ReadFailure {
    fn from(error: ReadError) -> Self {
        let kind = match error {
            ReadError::Closed | ReadError::Reopened | ReadError::Rebasing => FailureKind::Closed,
            ReadError::Dropped => FailureKind::Dropped,
            ReadError::TooManyStreams { limit } => FailureKind::TooManyStreams(limit),
            _ => FailureKind::ReadFailed,
        };
        kind.because(error)
    }
}

impl From<crdt::PartitionError> for ReadFailure {
    fn from(error: crdt::PartitionError) -> Self {
        FailureKind::Internal.because(error)
    }
}

impl From<WatchError> for ReadFailure {
    fn from(error: WatchError) -> Self {
        let kind = match error {
            WatchError::Read(error) => return error.into(),
            WatchError::TooOld { .. } => FailureKind::TooOld,
            WatchError::TooManyWatchers { limit } => FailureKind::TooManyWatchers(limit),
            _ => FailureKind::Internal,
        };
        kind.because(error)
    }
}
