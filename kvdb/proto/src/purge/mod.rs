//! Purge: erases deleted values from the disks of all nodes.
//!
//! A purge is an ordinary delete followed by a *horizon*: the heads of the deleting replica. A node
//! that has merged the horizon has the values only in its history and in stale files, so it
//! truncates the first and rewrites the second. It also repeats the request to its own peers.
//!
//! Several purges merge into one horizon, which names no key. Before truncating, a node gives connected peers 5 s to fetch what
//! they lack.
//!
//! | Hazard | Rule |
//! | --- | --- |
//! | A node erases before the value or its delete arrives | It accepts a horizon only after merging it |
//! | The origin crashes or never returns | Every holder saves the horizon and repeats the request; all steps are idempotent |
//! | The deletes fail over between holders | The holder that starts the purge first merges each writer's last delete |
//! | A put races with the purge | The delete names its siblings, and erasing changes no row |
//! | An attempt or a lost proposal brings the value back in a block | The node that merges it extends the horizon: see `late` |
//! | A stale peer's snapshot writes the value to disk again | Any staged or joined snapshot repeats the rewrite, but not the truncation |
//! | An interrupted snapshot stays staged | Its chunks are discarded within 30 s |
//! | A sender keeps its view for a receiver that has disconnected | The purge closes the view, and the receiver starts over |
//! | A node stops just after discarding a snapshot | Each chunk updates a record in the same write, and completion is tied to that record |
//! | A node is restored, repaired or wiped | Completion is tied to the local copy; peers ask again at each new session and once a minute |
//! | The trash has the value | The job erases the entries up to its truncation point, once for each horizon |
//! | A repair or another purge overtakes the job | The job leaves the trash of a new copy alone, and completes only its own horizon |
//! | A node brings its copy into a group | It forgets its own horizon, and the group's earlier purges spare the values that the group never had |
//! | A former holder has remains | A node without the database erases those of all removed copies |
//! | A peer predates purge | It refuses `/kvdb/purge/1`, sees only a delete and a higher floor, and stays pending |

mod codec;
mod deletion;
mod job;
pub(crate) mod late;
mod machine;
mod peers;
mod schedule;
pub(crate) mod terms;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use crdt::{Backoff, DatabaseId, DatabaseName, Heads, VersionVector};

use crate::PeerId;

pub use deletion::{Deletion, Selection};
pub use job::{Step, StepResult};
pub use machine::{Action, Job, PurgeMachine, Stored, StoredReplica, Target};
pub use peers::Link;
pub use schedule::{PurgeScheduler, PurgeStore};

/// The stream protocol: one request and one response.
pub const PROTOCOL: &str = "/kvdb/purge/1";
/// Maximum size of a request, enough for a horizon of 160,000 writers.
pub const MAX_REQUEST_BYTES: u64 = 4 << 20;
/// Maximum requests in flight in each direction.
pub const MAX_REQUESTS: usize = 16;
/// Maximum disconnected peers per database that are remembered as done.
pub const MAX_OFFLINE_PEERS: usize = 1_024;
/// Interval for asking a finished peer again, in case its replica was replaced.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Intervals for asking a peer that has not finished.
const PEER_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Consecutive failed requests after which a connected peer is reported as unreachable.
const MAX_FAILED_REQUESTS: u32 = 3;
/// Intervals for repeating a blocked or failed job.
const JOB_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Time for an interrupted snapshot transfer to resume before its chunks are discarded.
const STAGING_GRACE: Duration = Duration::from_secs(30);
/// How long a node keeps spreading a purge after its own replica was removed.
const REMOVED_RETENTION: Duration = Duration::from_hours(24);

/// Asks a node to erase everything that was deleted or overwritten up to a horizon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The database.
    pub database: DatabaseId,
    /// Its name, by which a node finds a closed replica.
    pub name: DatabaseName,
    /// The blocks that the node must merge first.
    pub horizon: VersionVector,
}

impl Request {
    /// Covers everything that a replica with these heads has merged.
    pub fn new(database: DatabaseId, name: DatabaseName, heads: &Heads) -> Self {
        let horizon = heads
            .iter()
            .map(|(dot, _)| (dot.replica, dot.seq))
            .collect();
        Self {
            database,
            name,
            horizon,
        }
    }
}

/// One node's progress. Every state but `Done` is pending and is retried automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PurgeState {
    /// The node's store no longer contains the values.
    Done = 0,
    /// The node is discarding history or rewriting files.
    Erasing = 1,
    /// The node has not merged the delete yet, or is receiving a snapshot.
    Behind = 2,
    /// A listing, backup or outgoing snapshot still reads the old files.
    Blocked = 3,
    /// The node hit a storage error; its log has the cause.
    Failed = 4,
    /// The node is offline or does not respond.
    Unreachable = 5,
    /// The node runs a release without purge, and finishes after an upgrade.
    Unsupported = 6,
}

impl PurgeState {
    /// Whether the node is expected to finish without an operator's help.
    pub fn is_in_progress(self) -> bool {
        matches!(self, Self::Erasing | Self::Behind | Self::Blocked)
    }
}

impl fmt::Display for PurgeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Done => "done",
            Self::Erasing => "erasing",
            Self::Behind => "behind",
            Self::Blocked => "blocked",
            Self::Failed => "failed",
            Self::Unreachable => "unreachable",
            Self::Unsupported => "unsupported",
        })
    }
}

/// The progress of all purges of a database so far.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PurgeReport {
    /// Keys that this call deleted.
    pub deleted: u64,
    /// Each node's progress, ordered by id. Empty if the reporting node knows of no purge.
    pub nodes: Vec<(PeerId, PurgeState)>,
}

impl PurgeReport {
    /// Whether a purge is known and no node is pending.
    pub fn is_complete(&self) -> bool {
        !self.nodes.is_empty()
            && self
                .nodes
                .iter()
                .all(|(_, state)| *state == PurgeState::Done)
    }
}
