//! The errors of fleet calls.

use std::time::Duration;

use crdt::{Dot, RequestId};
use hoarder_proto::read::{FailureKind, ReadFailure};
use kvdb::PeerId;
use thiserror::Error;

use crate::limits::MAX_HOLDERS;
use crate::{OptionsError, Refusal, RegistryError, UnconfirmedReason};

/// Why a fleet call failed. Each variant says whether the write may exist.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FleetError {
    /// There is no such database, or it was dropped; nothing was written.
    #[error("no such database in the fleet")]
    NoDatabase,
    /// The write is committed on at least one holder and will replicate, but is not confirmed. Retry with the same request id.
    #[error("{0}")]
    Unconfirmed(Box<Unconfirmed>),
    /// Too few holders are ready, and none is joining; nothing was written.
    #[error("the write requires {needed} holders, with only {ready} ready; nothing was written")]
    NotEnoughHolders {
        /// Ready holders.
        ready: u64,
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// A limit was exceeded or a condition failed; nothing was written.
    #[error("{0}; nothing was written")]
    Refused(Refusal),
    /// No ready holder was reached, or none completed its quorum check, by the deadline; nothing was written.
    #[error("no ready holder was reached; nothing was written")]
    NotReady,
    /// No holder merged the dot in [`crate::ReadOptions::at`] by the deadline.
    #[error("no holder had merged {dot} in time")]
    Behind {
        /// The dot.
        dot: Dot,
    },
    /// The watch token predates the holder's log or does not match it. List again.
    #[error("the watch cannot resume from its token; list again")]
    TooOld,
    /// A listing or watch was interrupted. The items already received are valid but incomplete.
    #[error("the listing or watch was interrupted: {cause}")]
    CutShort {
        /// The underlying failure.
        cause: String,
    },
    /// No response arrived, so the write may exist. Retry with the same request id.
    #[error("no response; the write may or may not exist; retry with the same request id")]
    Unknown {
        /// The id of the request.
        request: RequestId,
    },
    /// A registry operation failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// This member has stopped.
    #[error("the fleet is closed")]
    Closed,
    /// The deadline is zero; nothing was written.
    #[error("a call needs a deadline above 0 ms; nothing was written")]
    NoTime,
    /// The number of holders is out of range; nothing was written.
    #[error("a write must wait for 1 to {MAX_HOLDERS} holders, not {needed}; nothing was written")]
    Durability {
        /// The number of acknowledgements requested.
        needed: u8,
    },
    /// The drain state changed but could not be persisted, so a restart reverts it.
    #[error("the drain state changed, but was not persisted and will revert on restart: {cause}")]
    Forgetful {
        /// The underlying failure.
        cause: String,
    },
    /// The options are invalid.
    #[error("cannot start: {0}")]
    Options(#[from] OptionsError),
    /// The fleet could not be started.
    #[error("cannot start: {cause}{}", advice_on_corruption(cause))]
    Start {
        /// The underlying failure.
        cause: String,
    },
}

/// The failed start has recorded the corrupt table for the next one.
fn advice_on_corruption(cause: &str) -> &'static str {
    if cause.contains("Corruption") {
        "; start the node again, which corrects a flipped bit, or else replace it"
    } else {
        ""
    }
}

/// A committed or no-op write that was not confirmed by its deadline.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}, but not confirmed: {reason}", .dot.map_or("nothing to write".to_owned(), |dot| format!("written as {dot}")))]
pub struct Unconfirmed {
    /// The write's dot; `None` for a no-op whose observed state is on too few disks.
    pub dot: Option<Dot>,
    /// The holders that had the write on disk.
    pub holders: Vec<PeerId>,
    /// The holder that executed the write.
    pub served_by: PeerId,
    /// Why it is not confirmed.
    pub reason: UnconfirmedReason,
    /// The request id to retry with.
    pub request: RequestId,
    /// How long the call took.
    pub took: Duration,
}

impl From<FleetError> for ReadFailure {
    fn from(error: FleetError) -> Self {
        let kind = match error {
            FleetError::NoDatabase => FailureKind::NoDatabase,
            FleetError::NotReady => FailureKind::NotReady,
            FleetError::Registry(RegistryError::Partition(error)) => return error.into(),
            FleetError::Registry(_) => FailureKind::RegistryNotReady,
            FleetError::Refused(Refusal::Busy { .. }) => FailureKind::QueueFull,
            FleetError::Behind { .. } => FailureKind::NotCovered,
            FleetError::TooOld => FailureKind::TooOld,
            FleetError::CutShort { .. } => FailureKind::Interrupted,
            FleetError::Closed => FailureKind::Closed,
            FleetError::NoTime => FailureKind::NoTime,
            _ => FailureKind::Internal,
        };
        kind.because(error)
    }
}

impl From<crdt::PartitionError> for FleetError {
    fn from(error: crdt::PartitionError) -> Self {
        Self::Registry(error.into())
    }
}

impl FleetError {
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Self::NoDatabase)
    }

    /// The error for a read that did not open. `at` is the write that it waited for.
    pub(crate) fn of_read(failure: ReadFailure, at: Option<Dot>) -> Self {
        let cause = failure.message;
        match failure.kind {
            FailureKind::NoDatabase => Self::NoDatabase,
            FailureKind::NotReady => Self::NotReady,
            FailureKind::RegistryNotReady => RegistryError::NotReady.into(),
            FailureKind::NotCovered => at.map_or(Self::NotReady, |dot| Self::Behind { dot }),
            FailureKind::TooOld => Self::TooOld,
            FailureKind::Closed => Self::Closed,
            FailureKind::NoTime => Self::NoTime,
            FailureKind::TooManyStreams(_) | FailureKind::TooManyWatchers(_) => {
                Self::Refused(Refusal::Busy { cause })
            }
            _ => Self::CutShort { cause },
        }
    }
}
