//! Maps library errors to problems.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};

use hoarder::controller::RegistryError;
use hoarder::internal::CallError;
use hoarder::read::{FailureKind, ReadFailure};
use hoarder::recovery::RecoveryError;
use hoarder::{Fleet, FleetError, PartitionError, Refusal, UnconfirmedReason};
use kvdb::{
    BackupError, CompactError, CompareError, DatabaseName, DatabaseNameError, DialError, DropError,
    HoldersError, KeyError, OpenDatabaseError, PatternError, ReadError, RepairError, RepairFailure,
    WaitError, WatchError, WriteError, WriteRefusal,
};

use super::{Service, strings};
use crate::limits;
use crate::problem::{Code, Problem, Whereabouts};

/// Follows the reason why a write is not confirmed.
pub(super) const KEEPS_REPLICATING: &str = "; the write is committed and will keep replicating";

/// Runs work that may block, and reports a panic as a problem.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let result = kvdb::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| {
        tracing::error!(%error, "a blocking task panicked");
        Err(Problem::new(Code::Internal, "a task failed; see the log"))
    })
}

pub(super) fn no_database(name: &DatabaseName) -> Problem {
    let detail = format!(
        "there is no database {name} in the fleet; create it with PUT /v1/databases/{name}"
    );
    Problem::new(Code::DatabaseNotFound, detail)
}

/// Converts an error, naming the database if it is missing.
pub(super) fn in_database(name: &DatabaseName, error: FleetError) -> Problem {
    match error {
        FleetError::NoDatabase => no_database(name),
        error => error.into(),
    }
}

/// As [`in_database`], and adds the state of the members that led to the error.
pub(super) async fn diagnosed<T>(
    fleet: &Fleet,
    name: &DatabaseName,
    result: Result<T, FleetError>,
) -> Result<T, Problem> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let cause = Box::pin(fleet.cause_of(name, &error)).await;
    Err(with_cause(in_database(name, error), cause))
}

impl Service {
    /// Converts the error of a database's handle.
    pub(super) fn problem(&self, name: &DatabaseName, error: CallError) -> Problem {
        match error {
            // The usual advice to create the database does not apply, and the caller's token may not cover the granted ones.
            CallError::Open(OpenDatabaseError::NotFound(name)) if self.edge().is_some() => {
                let detail =
                    format!("this replica has no database {name}; see its grant in `kvdb status`");
                Problem::new(Code::DatabaseNotFound, detail)
            }
            CallError::Open(error) => error.into(),
            CallError::Write(error) => error.into(),
            CallError::Read(error) => error.into(),
            CallError::Delete(error) => error.into(),
            CallError::Drop(error) => error.into(),
            CallError::Holders(error) => error.into(),
            CallError::File(error) => error.into(),
            CallError::NoTrash(cause) => cause.into(),
            CallError::UndoNeedsTime | CallError::UndoHasTimeAndChange => Problem::bad_request(
                format!("{error}; specify one of since_ms=, within_ms= and change="),
            ),
            CallError::TrashTooSmall(_) => Problem::new(Code::WouldLose, error.to_string()),
            CallError::Fleet(failure, cause) => with_cause(in_database(name, failure.error), cause),
            CallError::FleetDelete(failure) => super::purge::fleet_problem(name, failure),
        }
    }
}

fn with_cause(mut problem: Problem, cause: Option<String>) -> Problem {
    if let Some(cause) = cause {
        problem.detail = format!("{}; cause: {cause}", problem.detail);
    }
    problem
}

impl From<PartitionError> for Problem {
    fn from(error: PartitionError) -> Self {
        let code = match error {
            PartitionError::NameTooLong | PartitionError::NeedsDatabase => Code::BadDatabaseName,
            PartitionError::Differs | PartitionError::Conflict => Code::DatabaseExists,
            _ => Code::BadRequest,
        };
        let mut problem = Self::new(code, error.to_string());
        if matches!(error, PartitionError::CrossEntity(_)) {
            // The `kvdb import` of earlier releases recognizes this title.
            problem.title = "The keys belong to several entities".into();
        }
        problem
    }
}

/// As [`diagnosed`], for a change that concerns no database.
pub(super) async fn in_registry<T>(
    fleet: &Fleet,
    result: Result<T, FleetError>,
) -> Result<T, Problem> {
    diagnosed(fleet, &hoarder::internal::registry_name(), result).await
}

/// A failed read.
pub(crate) struct ReadProblem {
    pub(crate) problem: Box<Problem>,
    /// The holder that reported the problem.
    pub(crate) served_by: Option<String>,
}

impl ReadProblem {
    pub(super) fn new(name: &DatabaseName, failure: ReadFailure) -> Self {
        if failure.kind == FailureKind::NoDatabase {
            return no_database(name).into();
        }
        Self {
            served_by: failure.served_by.as_ref().map(ToString::to_string),
            problem: Box::new(failure.into()),
        }
    }
}

impl<E: Into<Problem>> From<E> for ReadProblem {
    fn from(error: E) -> Self {
        Self {
            problem: Box::new(error.into()),
            served_by: None,
        }
    }
}

impl From<ReadFailure> for Problem {
    fn from(ReadFailure { kind, message, .. }: ReadFailure) -> Self {
        let problem = |code| Self::new(code, &message);
        match kind {
            FailureKind::NoDatabase => problem(Code::DatabaseNotFound),
            FailureKind::NotReady
            | FailureKind::RegistryNotReady
            | FailureKind::Interrupted
            | FailureKind::Legacy(_) => problem(Code::NotReady),
            FailureKind::NotHolder(_) => problem(Code::StaleView),
            FailureKind::NoTime => problem(Code::BadRequest),
            FailureKind::QueueFull => problem(Code::QueueFull),
            FailureKind::TooManyStreams(limit) => problem(Code::TooManyStreams).with_limit(limit),
            FailureKind::TooManyWatchers(limit) => problem(Code::TooManyWatchers).with_limit(limit),
            FailureKind::Poisoned if disk_full(&message) => out_of_space(&message),
            FailureKind::CommitFailed if disk_full(&message) => {
                out_of_space(&message).maybe_written()
            }
            FailureKind::Poisoned => problem(Code::Poisoned),
            FailureKind::CommitFailed => problem(Code::CommitFailed),
            FailureKind::NotCovered => problem(Code::NotCovered),
            FailureKind::NotHeld => problem(Code::NotHeld),
            FailureKind::NoNetwork => problem(Code::NoNetwork),
            FailureKind::TooOld => problem(Code::TooOld),
            FailureKind::Closed => problem(Code::Closed),
            FailureKind::Dropped => problem(Code::Dropped),
            FailureKind::ReadFailed => problem(Code::ReadFailed),
            FailureKind::NoMember => problem(Code::NoMember),
            FailureKind::Internal => problem(Code::Internal),
        }
    }
}

impl From<KeyError> for Problem {
    fn from(error: KeyError) -> Self {
        Self(error.into())
    }
}

impl From<DatabaseNameError> for Problem {
    fn from(error: DatabaseNameError) -> Self {
        Self::new(Code::BadDatabaseName, error.to_string())
    }
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let detail = error.to_string();
        match error {
            WriteError::Refused(refusal) => refusal.into(),
            WriteError::QueueFull { limit, .. } => {
                Self::new(Code::QueueFull, detail).with_limit(limit)
            }
            WriteError::HistoryFull { limit, .. } => Self::new(Code::HistoryFull, detail)
                .with_limit(usize::try_from(limit).unwrap_or(usize::MAX)),
            WriteError::DiskFull { .. } => Self::new(Code::DiskFull, detail),
            WriteError::ReadOnly | WriteError::NotGranted { .. } => super::edge::refused(detail),
            WriteError::NotWriter { .. } => super::groups::not_writer(detail),
            WriteError::NotOwner { .. } => super::groups::not_owner(detail),
            WriteError::TimeUnknown => Self::new(Code::NotReady, detail),
            WriteError::Repairing => Self::new(Code::Repairing, detail),
            WriteError::Dropped => Self::new(Code::Dropped, detail),
            WriteError::Closed => Self::new(Code::Closed, detail),
            WriteError::Poisoned { cause } if disk_full(&cause) => out_of_space(&detail),
            WriteError::Poisoned { .. } => Self::new(Code::Poisoned, detail),
            WriteError::Read { .. } => Self::new(Code::ReadFailed, detail),
            WriteError::Unknown { cause } if disk_full(&cause) => {
                out_of_space(&detail).maybe_written()
            }
            WriteError::Unknown { .. } => Self::new(Code::CommitFailed, detail),
            // An unknown failure may have written.
            _ => Self::new(Code::Internal, detail).maybe_written(),
        }
    }
}

impl From<WriteRefusal> for Problem {
    fn from(refusal: WriteRefusal) -> Self {
        let detail = refusal.to_string();
        match refusal {
            WriteRefusal::TooManyOps { .. } => {
                Self::new(Code::BatchTooLarge, detail).with_limit(limits::MAX_BLOCK_OPS)
            }
            WriteRefusal::Condition { current, .. } => {
                Self::new(Code::ConditionFailed, detail).with_current(current)
            }
            WriteRefusal::TooManySeen { .. } => {
                Self::new(Code::TooManySeen, detail).with_limit(limits::MAX_OP_SUPERSEDED)
            }
            WriteRefusal::TooManySiblings { .. } => {
                Self::new(Code::TooManySiblings, detail).with_limit(limits::MAX_WRITER_SIBLINGS)
            }
            WriteRefusal::ValueTooLarge { .. } => Self::new(Code::ValueTooLong, detail),
            WriteRefusal::BatchTooLarge { .. } => {
                Self::new(Code::BatchTooLarge, detail).with_limit(limits::MAX_BLOCK_BYTES)
            }
            WriteRefusal::AddOnly { .. } => super::edge::refused(detail),
            WriteRefusal::Arriving { .. } => Self::new(Code::RequestArriving, detail),
            _ => Self::bad_request(detail),
        }
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        ReadFailure::from(error).into()
    }
}

impl From<PatternError> for Problem {
    fn from(error: PatternError) -> Self {
        let problem = Self::new(Code::BadPattern, error.to_string());
        match error {
            PatternError::TooMany { limit, .. }
            | PatternError::TooLong { limit, .. }
            | PatternError::TooCostly { limit }
            | PatternError::TooLarge { limit } => problem.with_limit(limit),
            _ => problem,
        }
    }
}

impl From<OpenDatabaseError> for Problem {
    fn from(error: OpenDatabaseError) -> Self {
        let detail = error.to_string();
        match error {
            OpenDatabaseError::NotFound(name) => Self::new(
                Code::DatabaseNotFound,
                format!("{detail}; create it with PUT /v1/databases/{name}"),
            ),
            OpenDatabaseError::Partition(error) => error.into(),
            OpenDatabaseError::Name(_) => Self::new(Code::BadDatabaseName, detail),
            OpenDatabaseError::TooManyOpen { limit } => {
                Self::new(Code::TooManyDatabases, detail).with_limit(limit)
            }
            OpenDatabaseError::Closed => Self::new(Code::Closed, detail),
            OpenDatabaseError::Unavailable { .. } => Self::new(Code::DirectoryUnavailable, detail),
            OpenDatabaseError::Damaged { .. } => Self::new(Code::DatabaseDamaged, detail),
            OpenDatabaseError::Store { cause } if disk_full(&cause) => out_of_space(&detail),
            _ => Self::new(Code::Internal, detail),
        }
    }
}

impl From<DropError> for Problem {
    fn from(error: DropError) -> Self {
        let detail = error.to_string();
        match error {
            DropError::Partition(error) => error.into(),
            DropError::NotFound(_) => Self::new(Code::DatabaseNotFound, detail),
            DropError::Store { cause } if disk_full(&cause) => {
                out_of_space(&detail).maybe_written()
            }
            DropError::Subscribed(_) => Self::bad_request(detail),
            DropError::Closed => Self::new(Code::Closed, detail),
            DropError::Unavailable { .. } => Self::new(Code::DirectoryUnavailable, detail),
            _ => Self::new(Code::Internal, detail).maybe_written(),
        }
    }
}

impl From<HoldersError> for Problem {
    fn from(error: HoldersError) -> Self {
        let code = match error {
            HoldersError::Closed => Code::Closed,
            HoldersError::NoNetwork => Code::NoNetwork,
            HoldersError::Sync(error) => return error.into(),
            _ => Code::NotHeld,
        };
        Self::new(code, error.to_string())
    }
}

impl From<DialError> for Problem {
    fn from(error: DialError) -> Self {
        Self::new(Code::DialFailed, error.to_string())
    }
}

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        let detail = error.to_string();
        let code = match error {
            BackupError::NotABackup { .. } | BackupError::OtherFormat { .. } => Code::BadRequest,
            BackupError::Busy { .. } => Code::BackupBusy,
            BackupError::Unavailable { .. } => Code::DirectoryUnavailable,
            BackupError::Closed => Code::Closed,
            BackupError::Io { source, .. }
                if matches!(source.kind(), StorageFull | QuotaExceeded) =>
            {
                Code::DiskFull
            }
            _ => Code::BackupFailed,
        };
        Self::new(code, detail)
    }
}

impl From<CompactError> for Problem {
    fn from(error: CompactError) -> Self {
        match error {
            CompactError::Read(error) => error.into(),
            CompactError::Write(error) => error.into(),
            other => Self::new(Code::Internal, other.to_string()),
        }
    }
}

impl From<CompareError> for Problem {
    fn from(error: CompareError) -> Self {
        let code = match error {
            CompareError::NoNetwork => Code::NoNetwork,
            CompareError::Closed => Code::Closed,
            _ => Code::PeerNotConnected,
        };
        Self::new(code, error.to_string())
    }
}

impl From<RepairError> for Problem {
    fn from(error: RepairError) -> Self {
        let code = match error {
            RepairError::Compare(error) => return error.into(),
            RepairError::Read(error) => return error.into(),
            RepairError::Engine(error) => return error.into(),
            RepairError::Failed(RepairFailure::ReadOnlyPeer) => Code::BadRequest,
            RepairError::Failed(RepairFailure::NotConnected) => Code::PeerNotConnected,
            RepairError::Failed(RepairFailure::Lacking(_)) | RepairError::NotKnown => {
                Code::WouldLose
            }
            RepairError::Open(error) => return error.into(),
            _ => Code::RepairFailed,
        };
        Self::new(code, error.to_string())
    }
}

impl From<FleetError> for Problem {
    fn from(error: FleetError) -> Self {
        let detail = error.to_string();
        match error {
            FleetError::NoDatabase => Self::new(Code::DatabaseNotFound, detail),
            FleetError::Unconfirmed(unconfirmed) => {
                let holders = strings(&unconfirmed.holders);
                let took_ms = u64::try_from(unconfirmed.took.as_millis()).ok();
                let write = Whereabouts {
                    dot: unconfirmed.dot.map(|dot| dot.to_string()),
                    holders,
                    request: None,
                    took_ms,
                };
                let detail = match unconfirmed.reason {
                    UnconfirmedReason::Paused
                    | UnconfirmedReason::Private
                    | UnconfirmedReason::OnlyWriter => detail,
                    _ => format!("{detail}{KEEPS_REPLICATING}"),
                };
                Self::new(Code::Unconfirmed, detail).with_write(write)
            }
            FleetError::NotEnoughHolders { .. } => Self::new(Code::NotEnoughHolders, detail),
            FleetError::Refused(refusal) => {
                let code = match refusal {
                    Refusal::Write(refusal) => return refusal.into(),
                    Refusal::Busy { .. } => Code::QueueFull,
                    Refusal::NotEnoughHolders { .. } => Code::NotEnoughHolders,
                    Refusal::MoreThanHolders { .. } | Refusal::Malformed { .. } => Code::BadRequest,
                    Refusal::Full { cause } if disk_full(&cause) => Code::DiskFull,
                    Refusal::Full { .. } => Code::HistoryFull,
                };
                Self::new(code, detail)
            }
            FleetError::NotReady => Self::new(Code::NotReady, detail),
            FleetError::Behind { .. } => Self::new(Code::NotCovered, detail),
            FleetError::Unknown { .. } => Self::new(Code::NoAnswer, detail),
            FleetError::Registry(error) => error.into(),
            FleetError::Closed | FleetError::CutShort { .. } => Self::new(Code::Closed, detail),
            FleetError::TooOld => Self::new(Code::TooOld, detail),
            FleetError::NoTime | FleetError::Durability { .. } => Self::bad_request(detail),
            FleetError::Options(_) | FleetError::Start { .. } | FleetError::Forgetful { .. } => {
                Self::new(Code::Internal, detail)
            }
        }
    }
}

impl From<RegistryError> for Problem {
    fn from(error: RegistryError) -> Self {
        let detail = error.to_string();
        match error {
            RegistryError::Invite(error) => error.into(),
            RegistryError::Partition(error) => error.into(),
            RegistryError::Exists => Self::new(Code::DatabaseExists, detail),
            RegistryError::ReservedName => Self::new(Code::BadDatabaseName, detail),
            RegistryError::TooMany => {
                Self::new(Code::TooManyDatabases, detail).with_limit(hoarder::limits::MAX_DATABASES)
            }
            RegistryError::NotThere => Self::new(Code::DatabaseNotFound, detail),
            RegistryError::Holders { .. } => {
                Self::bad_request(detail).with_limit(hoarder::limits::MAX_HOLDERS.into())
            }
            RegistryError::Members { members, .. } => Self::bad_request(detail).with_limit(members),
            RegistryError::Durability { holders, .. } => {
                Self::bad_request(detail).with_limit(holders.into())
            }
            RegistryError::IsMember
            | RegistryError::InvalidGrant
            | RegistryError::Grant(_)
            | RegistryError::TooManyReplicas
            | RegistryError::Gone
            | RegistryError::Identity => Self::bad_request(detail),
            RegistryError::TooManyMembers => {
                Self::bad_request(detail).with_limit(hoarder::limits::MAX_MEMBERS)
            }
            RegistryError::NotReady
            | RegistryError::Away
            | RegistryError::NoMajority
            | RegistryError::Outdated
            | RegistryError::NeededHolder { .. } => Self::new(Code::NotReady, detail),
            RegistryError::Unconfirmed => Self::new(Code::RegistryUnconfirmed, detail),
            _ => Self::new(Code::NoAnswer, detail),
        }
    }
}

impl From<RecoveryError> for Problem {
    fn from(error: RecoveryError) -> Self {
        let code = match error {
            RecoveryError::Busy | RecoveryError::NoReport { .. } | RecoveryError::NoData => {
                Code::NotReady
            }
            RecoveryError::Forgotten | RecoveryError::NotApproved { .. } => Code::BadRequest,
            RecoveryError::Unconfirmed => Code::RegistryUnconfirmed,
            _ => Code::NoAnswer,
        };
        Self::new(code, error.to_string())
    }
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Self {
        ReadFailure::from(error).into()
    }
}

impl From<WaitError> for Problem {
    fn from(error: WaitError) -> Self {
        let code = if matches!(error, WaitError::NotCovered { .. }) {
            Code::NotCovered
        } else {
            Code::Closed
        };
        Self::new(code, error.to_string())
    }
}

/// The file system has refused a write. The reserve is gone then, so a delete may fail too.
fn out_of_space(detail: &str) -> Problem {
    Problem::new(
        Code::DiskFull,
        format!("{detail}; remove other files from that disk or enlarge it, and retry"),
    )
}

fn disk_full(cause: &str) -> bool {
    kvdb_platform::errors::Cause::DiskFull.is_in(cause)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::problem::Outcome;

    #[test]
    fn refused_writes_are_final() {
        let key = || kvdb::Key::parse("/k").unwrap();
        let failed = WriteRefusal::Condition {
            key: key(),
            current: None,
        };
        let seen = WriteRefusal::TooManySeen { dots: 4_097 };
        for (refusal, status, code) in [
            (failed, 412, Code::ConditionFailed),
            (seen, 413, Code::TooManySeen),
            (
                WriteRefusal::TooManySiblings { key: key() },
                409,
                Code::TooManySiblings,
            ),
            (
                WriteRefusal::TooManyOps { ops: 9 },
                413,
                Code::BatchTooLarge,
            ),
            (
                WriteRefusal::ValueTooLarge { bytes: 9 },
                413,
                Code::ValueTooLong,
            ),
            (
                WriteRefusal::BatchTooLarge { bytes: 9 },
                413,
                Code::BatchTooLarge,
            ),
        ] {
            let problem = Problem::from(WriteError::Refused(refusal));
            assert_eq!((problem.status, problem.code), (status, code));
            assert!(problem.outcome == Outcome::NotWritten && !problem.retry);
        }
    }

    #[test]
    fn write_errors_state_their_outcome_and_whether_to_retry() {
        let cause = || "bad sector".to_owned();
        let full = || "No space left on device".to_owned();
        let queue = WriteError::QueueFull {
            limit: 7,
            waited: Duration::ZERO,
        };
        let none = Outcome::NotWritten;
        let maybe = Outcome::MaybeWritten;
        for (error, status, code, outcome, retry) in [
            (queue, 429, Code::QueueFull, none, true),
            (WriteError::Closed, 503, Code::Closed, none, true),
            (
                WriteError::Poisoned { cause: cause() },
                503,
                Code::Poisoned,
                none,
                true,
            ),
            (
                WriteError::Poisoned {
                    cause: "Disk quota exceeded".into(),
                },
                507,
                Code::DiskFull,
                none,
                true,
            ),
            (
                WriteError::Read { cause: cause() },
                500,
                Code::ReadFailed,
                none,
                false,
            ),
            (
                WriteError::Unknown { cause: cause() },
                503,
                Code::CommitFailed,
                maybe,
                true,
            ),
            (
                WriteError::Unknown { cause: full() },
                507,
                Code::DiskFull,
                maybe,
                true,
            ),
        ] {
            let problem = Problem::from(error);
            assert_eq!(
                problem.detail.contains("enlarge it"),
                code == Code::DiskFull
            );
            assert_eq!(
                (problem.status, problem.code, problem.outcome, problem.retry),
                (status, code, outcome, retry)
            );
        }
        let open = Problem::from(OpenDatabaseError::TooManyOpen { limit: 1_024 });
        assert_eq!(
            (open.status, open.limit, open.retry),
            (429, Some(1_024), true)
        );
    }
}
