//! One error type for all modes.

use std::error::Error as StdError;
use std::fmt;

use ErrorKind::{Closed, Failed, Invalid, MaybeWritten, NoDatabase, Unavailable};
use hoarder_proto::internal::files::FileError;
use hoarder_proto::internal::kind_of_write;
use kvdb::{
    Batch, CloseError, DatabaseName, DatabaseNameError, DeleteError, Key, KeyError,
    OpenDatabaseError, OpenError, RequestId, WriteError,
};

use super::{ErrorKind, StartFailure};
use crate::counter::CounterError;
use crate::group::GroupError;
use crate::handle::CallError;
use crate::join::JoinError;
use crate::read::{DeleteFailure, ReadFailure};
use crate::{FleetError, PartitionError, RegistryError, WriteOptions};

/// A write that may exist, with its request id.
#[derive(Clone)]
pub(super) struct Unsettled {
    pub(super) database: DatabaseName,
    pub(super) write: Repeatable,
    pub(super) options: WriteOptions,
}

/// The write that a retry sends again.
#[derive(Clone)]
pub(super) enum Repeatable {
    Batch(Batch),
    /// A counter add outside a fleet. Its batch has a request id derived from the subtotal's writer, so a retry must repeat the
    /// whole add with the caller's id.
    Add(Key, i64, RequestId),
}

/// A failed call. [`Error::kind`] says what to do about it.
pub struct Error {
    kind: ErrorKind,
    cause: Box<dyn StdError + Send + Sync>,
    /// The state of the fleet that led to the cause.
    diagnosis: Option<String>,
    pub(super) write: Option<Box<Unsettled>>,
}

/// Creates an error of a kind.
pub(super) trait Because {
    fn because(self, cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Error;
}

impl Because for ErrorKind {
    fn because(self, cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Error {
        let cause = cause.into();
        Error {
            kind: self,
            cause,
            diagnosis: None,
            write: None,
        }
    }
}

impl Error {
    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The request id of a write that may exist. A member's writes have one, as do all updates, writes that wait for other
    /// nodes or have a deadline, and batches that were given one. A prefix deletion has none, and is safe to repeat.
    pub fn request(&self) -> Option<RequestId> {
        match &self.write.as_ref()?.write {
            Repeatable::Batch(batch) => batch.request_id(),
            Repeatable::Add(.., request) => Some(*request),
        }
    }

    /// Whether the node failed to start because its directory or port is in use. A later attempt may succeed.
    pub fn is_in_use(&self) -> bool {
        self.downcast_ref().is_some_and(super::is_in_use)
    }

    pub(super) fn leaving(self, write: Unsettled) -> Self {
        let cause = match self.kind {
            MaybeWritten => self.cause,
            _ => format!("the write may exist, and its retry failed: {self}").into(),
        };
        Self {
            kind: MaybeWritten,
            cause,
            diagnosis: self.diagnosis.filter(|_| self.kind == MaybeWritten),
            write: Some(Box::new(write)),
        }
    }

    /// The lower layer's error, such as a [`FleetError`], if it has this type.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.cause.downcast_ref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)?;
        self.diagnosis
            .iter()
            .try_for_each(|it| write!(f, "; cause: {it}"))
    }
}

/// Includes the message, because this is what `unwrap` and a failed `main` print.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.kind)
            .field("message", &self.to_string())
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source()
    }
}

/// Implements `From` for each type, with the kind that its `match` arms give.
macro_rules! classify {
    ($($source:ty { $($pattern:pat => $kind:expr,)+ })+) => {$(
        impl From<$source> for Error {
            fn from(error: $source) -> Self {
                match &error { $($pattern => $kind,)+ }.because(error)
            }
        }
    )+};
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Open(error) => error.into(),
            CallError::Write(error) => error.into(),
            CallError::Delete(error) => error.into(),
            CallError::Read(error) => ReadFailure::from(error).into(),
            CallError::FleetDelete(error) => error.into(),
            CallError::Holders(error) => Invalid.because(error),
            CallError::NoTrash(_)
            | CallError::TrashTooSmall(_)
            | CallError::UndoNeedsTime
            | CallError::UndoHasTimeAndChange => Invalid.because(error),
            CallError::File(error) => error.into(),
            CallError::Drop(error) => Failed.because(error),
            CallError::Fleet(failure, diagnosis) => Self {
                diagnosis,
                ..failure.error.into()
            },
        }
    }
}

impl From<StartFailure> for Error {
    fn from(error: StartFailure) -> Self {
        match error {
            StartFailure::Open(error) => error.into(),
            StartFailure::Join(error) => error.into(),
            StartFailure::Fleet(error) => error.into(),
        }
    }
}

impl From<DeleteFailure> for Error {
    fn from(error: DeleteFailure) -> Self {
        match error {
            DeleteFailure::NotStarted(failure) => failure.into(),
            _ => MaybeWritten.because(error),
        }
    }
}

impl From<CounterError> for Error {
    fn from(error: CounterError) -> Self {
        match error {
            CounterError::Call(error) => (*error).into(),
            CounterError::Read(failure) => failure.into(),
            CounterError::Fleet(error) => error.into(),
            CounterError::Busy(_) | CounterError::Elsewhere => Unavailable.because(error),
            _ => Invalid.because(error),
        }
    }
}

classify! {
    FileError { error => error.kind(), }
    KeyError { _ => Invalid, }
    PartitionError { _ => Invalid, }
    DatabaseNameError { _ => Invalid, }
    OpenError { _ => Failed, }
    CloseError { _ => Failed, }
    GroupError {
        GroupError::NotFound(_) => NoDatabase,
        GroupError::Unreachable { .. } | GroupError::Unsent { .. } => Unavailable,
        GroupError::Failed { .. } => Failed,
        _ => Invalid,
    }
    JoinError {
        JoinError::Unavailable { .. } => Unavailable,
        JoinError::Storage { .. } | JoinError::Fleet(_) => Failed,
        _ => Invalid,
    }
    OpenDatabaseError {
        OpenDatabaseError::Closed => Closed,
        OpenDatabaseError::NotFound(_) => NoDatabase,
        OpenDatabaseError::Partition(_) => Invalid,
        _ => Failed,
    }
    WriteError { error => kind_of_write(error), }
    ReadFailure { failure => failure.error_kind(), }
    FleetError {
        FleetError::Refused(refusal) => refusal.error_kind(),
        FleetError::Unconfirmed(_)
        | FleetError::Unknown { .. }
        | FleetError::Registry(RegistryError::Unknown | RegistryError::Unconfirmed | RegistryError::Retiring) => MaybeWritten,
        FleetError::NotReady
        | FleetError::NotEnoughHolders { .. }
        | FleetError::Behind { .. }
        | FleetError::Registry(RegistryError::NotReady) => Unavailable,
        FleetError::NoDatabase => NoDatabase,
        FleetError::Closed => Closed,
        FleetError::Start { .. } => Failed,
        _ => Invalid,
    }
    DeleteError {
        DeleteError::Write(WriteError::ReadOnly | WriteError::NotGranted { .. } | WriteError::NotWriter { .. } | WriteError::NotOwner { .. }) => Invalid,
        _ => MaybeWritten,
    }
}
