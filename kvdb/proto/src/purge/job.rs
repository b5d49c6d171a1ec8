//! The order of the steps in a [`Job`].

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use crdt::DatabaseId;

use super::{Job, PurgeState};

/// How long connected peers have to fetch the history before it is truncated, which spares them a snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Blocks discarded in one engine turn.
const TRUNCATE_BLOCKS: usize = 256;

/// One operation of a job, on an open or closed database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Sync the store, then wait up to this long until the connected peers have the merged blocks.
    /// Peers that run the same job wait for this node's acknowledgement.
    Spread(DatabaseId, Duration),
    /// Submit `Work::Truncate`.
    #[expect(missing_docs, reason = "the fields of `Work::Truncate`")]
    Truncate {
        database: DatabaseId,
        through: u64,
        limit: usize,
        /// The log floor after the previous step.
        floor: u64,
    },
    /// Sync the store.
    Sync(DatabaseId),
    /// Erase the deleted records of a database, if given, and the remains of removed replicas. First abort the outgoing snapshots
    /// whose receivers have disconnected.
    EraseFiles(Option<DatabaseId>),
    /// See [`Job::DiscardStaged`].
    DiscardStaged(DatabaseId),
}

/// The result of a [`Step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    /// The step is complete.
    Done,
    /// The log now has this floor.
    Truncated(u64),
    /// The files are in use, or the database was closed meanwhile.
    Blocked,
    /// The store returned an error.
    Failed,
}

impl Job {
    /// The step to begin with.
    pub fn first_step(self) -> Step {
        match self {
            Self::Erase(database, _) => Step::Spread(database, CATCH_UP_TIMEOUT),
            Self::EraseRemoved(_) => Step::EraseFiles(None),
            Self::DiscardStaged(database) => Step::DiscardStaged(database),
        }
    }

    /// Whether the job was planned for this [copy](super::StoredReplica::copy) of its database. Only then may it purge the trash.
    ///
    /// A repair during the job can bring a purged value back, which the new copy then loses after the job's truncation point. If the job
    /// stored its horizon in that trash, the repetition for the new copy would spare the value.
    #[doc(hidden, alias = "internal")]
    pub fn is_for_copy(self, copy: u64) -> bool {
        matches!(self, Self::Erase(_, target) if target.copy == copy)
    }

    /// The next step, or the outcome of the job.
    pub fn after(self, step: Step, result: StepResult) -> ControlFlow<PurgeState, Step> {
        let floor = match (step, result) {
            (_, StepResult::Failed) => return Break(PurgeState::Failed),
            (Step::Spread(..), StepResult::Done) => 0,
            // Continue only if the floor has advanced. Otherwise a snapshot join still needs the rest of the log, and the job is blocked.
            (Step::Truncate { floor, .. }, StepResult::Truncated(new)) if new != floor => new,
            (Step::Sync(database), StepResult::Done) => {
                return Continue(Step::EraseFiles(Some(database)));
            }
            (Step::EraseFiles(_) | Step::DiscardStaged(_), StepResult::Done) => {
                return Break(PurgeState::Done);
            }
            _ => return Break(PurgeState::Blocked),
        };
        match self {
            Self::Erase(database, target) if floor < target.through => Continue(Step::Truncate {
                database,
                through: target.through,
                limit: TRUNCATE_BLOCKS,
                floor,
            }),
            Self::Erase(database, _) => Continue(Step::Sync(database)),
            _ => Break(PurgeState::Blocked),
        }
    }
}
