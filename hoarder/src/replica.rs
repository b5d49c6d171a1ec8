//! The library API of an edge replica.

mod driver;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hoarder_proto::replicas::{Assignment, Standing};
use kvdb::{Database, DatabaseName, Multiaddr, Node, PeerId};
use tokio::sync::{Notify, watch};

use crate::FleetError;
use driver::{Driver, STATE_FILE};

/// How long a replica's first start waits for its assignment.
const FIRST_CONTACT: Duration = Duration::from_secs(10);

/// A node that syncs some of a fleet's databases without being a member. Reads and writes are local, so they work offline and
/// have none of the fleet's quorum guarantees.
///
/// Cloning is cheap. The replica stops following the fleet on [`Replica::close`] or when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Replica {
    status: watch::Receiver<ReplicaStatus>,
    stop: Arc<Notify>,
}

/// The state of a [`Replica`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The fleet has removed this replica.
    pub removed: bool,
    /// Writes fail with [`kvdb::WriteError::ReadOnly`].
    pub read_only: bool,
    /// The granted databases, as [`Replica::database`] returns them. Empty before the first contact and after removal.
    pub databases: BTreeMap<DatabaseName, Result<Database, FleetError>>,
    /// When a member last responded in this run.
    pub last_contact: Option<Instant>,
}

impl Replica {
    /// Marks a directory as belonging to a replica that [`Fleet::add_replica`](crate::Fleet::add_replica) has admitted. One
    /// member with a reachable address is enough.
    ///
    /// # Errors
    /// There are no members or too many, or the state file cannot be written.
    pub fn enroll(directory: &Path, members: Vec<(PeerId, Vec<Multiaddr>)>) -> io::Result<()> {
        let limit = crate::limits::MAX_MEMBERS;
        if !(1..=limit).contains(&members.len()) {
            let problem = format!("a replica needs 1 to {limit} members to contact");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let assignment = Assignment {
            members: members.into_iter().collect(),
            ..Assignment::default()
        };
        driver::save(&directory.join(STATE_FILE), &Standing::Replica(assignment))
    }

    /// Whether a directory belongs to a replica.
    pub fn is_enrolled(directory: &Path) -> bool {
        directory.join(STATE_FILE).exists()
    }

    /// Starts an enrolled node, which from then on connects only to the fleet's members. The first start waits up to 10 s for
    /// the list of databases; later ones need no member. The data arrives in the background.
    ///
    /// # Errors
    /// [`FleetError::Start`] if the node has no network, or its state file is missing or corrupt.
    pub async fn start(node: Node, directory: PathBuf) -> Result<Self, FleetError> {
        let (sender, mut status) = watch::channel(ReplicaStatus::default());
        let driver = Driver::load(node, directory.join(STATE_FILE), sender).await;
        let driver = driver.map_err(|cause| FleetError::Start { cause })?;
        let stop = Arc::new(Notify::new());
        kvdb::task::spawn(driver.run(Arc::clone(&stop)));
        let assigned = status.wait_for(|it| it.removed || !it.databases.is_empty());
        if tokio::time::timeout(FIRST_CONTACT, assigned).await.is_err() {
            tracing::warn!(
                "no member has responded yet; this replica has no databases until one does"
            );
        }
        Ok(Self { status, stop })
    }

    /// The local copy of a granted database. If the fleet drops and re-creates it, call this again.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`] if it is not granted or does not exist; [`FleetError::Start`] if it cannot be opened.
    pub fn database(&self, name: &DatabaseName) -> Result<Database, FleetError> {
        let found = self.status.borrow().databases.get(name).cloned();
        found.unwrap_or(Err(FleetError::NoDatabase))
    }

    /// The replica's current state.
    pub fn status(&self) -> ReplicaStatus {
        self.status.borrow().clone()
    }

    /// Stops following the fleet. Call it before closing the node.
    pub async fn close(&self) {
        self.stop.notify_one();
        let mut status = self.status.clone();
        while status.changed().await.is_ok() {}
    }
}
