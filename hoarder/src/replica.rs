//! The library API of an edge replica.

pub(crate) mod backlog;
mod driver;
mod outage;
pub(crate) mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::internal::partition::Layout;
use futures::future::{join_all, select_ok};
use futures::stream::{self, Stream};
use hoarder_proto::internal::{CopyRecords, Edge};
use hoarder_proto::replicas::POLL_INTERVAL;
use kvdb::{Database, DatabaseId, DatabaseName, Multiaddr, Node, PeerId};
use tokio::sync::{Notify, watch};

use crate::limits::RETRY_DELAY;
use crate::{FleetError, PartitionError, RegistryError};
use driver::Driver;

/// How long a replica's first start waits for its assignment.
const FIRST_CONTACT: Duration = Duration::from_secs(10);

/// A node that syncs some of a fleet's databases without being a member. Reads and writes are local, so they work offline and
/// have none of the fleet's quorum guarantees.
///
/// Cloning is cheap. The replica stops following the fleet on [`Replica::close`] or when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Replica {
    status: watch::Receiver<ReplicaStatus>,
    node: Node,
    signals: Arc<Signals>,
}

/// The signals and the lock that the handles share with the driver.
#[derive(Debug, Default)]
struct Signals {
    stop: Notify,
    hurry: Notify,
    /// Subscribed to by each call that waits for the fleet.
    waiters: watch::Sender<()>,
    /// Held to change the stored records.
    records: tokio::sync::Mutex<()>,
}

impl Signals {
    /// Asks for sessions with the holders, until the result is dropped.
    fn wait(&self) -> watch::Receiver<()> {
        let waiting = self.waiters.subscribe();
        self.hurry.notify_one();
        waiting
    }
}

// Earlier releases implemented these traits. That is still sound: a panic cannot leave the shared handles half updated.
impl std::panic::UnwindSafe for Replica {}
impl std::panic::RefUnwindSafe for Replica {}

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
    /// Whether a member is connected.
    pub connected: bool,
    /// While offline: an instant during the outage, and how long the outage had lasted by then.
    offline_since: Option<(Instant, Duration)>,
    /// When each copy was last up to date, with no held delete to repeat.
    settled: BTreeMap<DatabaseId, Instant>,
    edge: Arc<Edge>,
    records: Arc<CopyRecords>,
}

impl ReplicaStatus {
    /// A granted database whose first copy is still arriving, if there is one. It lacks keys that the fleet has.
    pub fn incomplete(&self) -> Option<DatabaseName> {
        let mut granted = self.edge.follower().databases();
        let lacks = |(name, generation): &(&DatabaseName, u64)| {
            self.records
                .get(&DatabaseId::of(name, *generation))
                .is_none_or(|it| !it.is_complete())
        };
        granted.find(lacks).map(|(name, _)| name.base_name())
    }

    /// Everything but the time of the last contact.
    fn summary(&self) -> impl PartialEq + use<> {
        let id = |database: &Result<Database, _>| database.as_ref().ok().map(Database::id);
        let databases = self
            .databases
            .iter()
            .map(|(name, database)| (name.clone(), id(database)));
        let databases: Vec<_> = databases.collect();
        (
            self.removed,
            self.read_only,
            self.connected,
            databases,
            self.incomplete(),
        )
    }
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
        let mut edge = Edge::default();
        edge.admitted(members.into_iter().collect(), None);
        state::save(directory, &edge)
    }

    /// Whether a directory belongs to a replica.
    pub fn is_enrolled(directory: &Path) -> bool {
        directory.join(state::FILE).exists()
    }

    pub(crate) async fn start_driver(node: Node, directory: PathBuf) -> Result<Self, FleetError> {
        let (sender, mut status) = watch::channel(ReplicaStatus::default());
        let signals = Arc::<Signals>::default();
        let driver = Driver::load(node.clone(), directory, sender, Arc::clone(&signals)).await;
        let driver = driver.map_err(|cause| FleetError::Start { cause })?;
        crate::local::switch_trash(&node, false).await;
        kvdb::task::spawn(driver.run());
        let assigned = status.wait_for(|it| !it.edge.is_joining());
        if tokio::time::timeout(FIRST_CONTACT, assigned).await.is_err() {
            tracing::warn!(
                "no member has responded yet; the invitation's grant takes effect when one does"
            );
        }
        Ok(Self {
            status,
            node,
            signals,
        })
    }

    /// The local copy of a granted database. If the fleet drops and re-creates it, call this again.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`] if it is not granted or does not exist; [`FleetError::Start`] if it cannot be opened;
    /// [`FleetError::Registry`] if it is partitioned.
    pub fn database(&self, name: &DatabaseName) -> Result<Database, FleetError> {
        let databases = &self.status.borrow().databases;
        let exists = |copy: &Result<_, _>| !copy.as_ref().is_err_and(FleetError::is_missing);
        databases
            .get(name)
            .cloned()
            .filter(exists)
            .unwrap_or_else(|| {
                let partition = databases
                    .range(name.partition_range())
                    .find(|(_, it)| exists(it));
                let partitioning = partition.and_then(|(name, _)| name.partitioning());
                Err(partitioning.map_or(FleetError::NoDatabase, |partitioning| {
                    PartitionError::NeedsPartition(partitioning).into()
                }))
            })
    }

    /// The copies of a database's partitions, or its only copy.
    pub(crate) fn copies(&self, name: &DatabaseName) -> Result<Vec<Database>, FleetError> {
        match self.database(name) {
            Err(FleetError::Registry(RegistryError::Partition(
                PartitionError::NeedsPartition(it),
            ))) => Layout::new(name, it)?
                .names()
                .iter()
                .map(|it| self.database(it))
                .collect(),
            plain => Ok(vec![plain?]),
        }
    }

    /// The replica's current state.
    pub fn status(&self) -> ReplicaStatus {
        self.status.borrow().clone()
    }

    /// Yields the current state, and again within a few seconds of each change other than `last_contact`. Ends when the replica
    /// is closed.
    pub fn changes(&self) -> impl Stream<Item = ReplicaStatus> + Send + Unpin + use<> {
        let start = (self.status.clone(), None);
        Box::pin(stream::unfold(start, |(mut receiver, last)| async move {
            let is_new = |status: &ReplicaStatus| last != Some(status.summary());
            let status = receiver.wait_for(is_new).await.ok()?.clone();
            let summary = Some(status.summary());
            Some((status, (receiver, summary)))
        }))
    }

    /// Waits, without a timeout, until the local copy has caught up with the connected holders, and one of them has all its
    /// earlier writes on disk.
    ///
    /// # Errors
    /// As [`Replica::database`] once a member has responded, or [`FleetError::Closed`].
    pub async fn synced(&self, name: &DatabaseName) -> Result<(), FleetError> {
        let _waiting = self.signals.wait();
        while self.status.has_changed().is_ok() {
            let status = self.status();
            if (status.removed || status.last_contact.is_some())
                && let copies = self.copies(name)?
                && copies.iter().all(|copy| {
                    status
                        .records
                        .get(&copy.id())
                        .is_some_and(kvdb::internal::CopyRecord::is_complete)
                })
                && are_synced(&self.node, &copies).await
            {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(FleetError::Closed)
    }

    /// Stops following the fleet. Call it before closing the node.
    pub async fn close(&self) {
        self.signals.stop.notify_one();
        let mut status = self.status.clone();
        while status.changed().await.is_ok() {}
    }

    /// Whether a rebase has discarded a block.
    #[doc(hidden, alias = "internal")]
    pub fn has_discarded(&self, dot: kvdb::Dot) -> bool {
        self.status
            .borrow()
            .records
            .values()
            .any(|it| it.has_discarded(dot))
    }

    /// The replica's knowledge of its fleet, such as the members and its grant.
    #[doc(hidden, alias = "internal")]
    pub fn edge(&self) -> Arc<Edge> {
        Arc::clone(&self.status.borrow().edge)
    }

    /// The granted databases whose copies, with all their partitions, have been downloaded whole.
    #[doc(hidden, alias = "internal")]
    pub fn downloaded(&self) -> BTreeSet<DatabaseName> {
        let status = self.status.borrow();
        let mut whole = BTreeSet::new();
        let mut partial = BTreeSet::new();
        for (name, generation) in status.edge.follower().databases() {
            match status.records.get(&DatabaseId::of(name, generation)) {
                Some(record) if record.is_downloaded() => whole.insert(name.base_name()),
                _ => partial.insert(name.base_name()),
            };
        }
        &whole - &partial
    }

    /// Whether a replica knows the fleet's time, from which a time to live counts.
    #[doc(hidden, alias = "internal")]
    pub fn knows_time(&self) -> bool {
        self.node.clock().known().is_some()
    }
}

pub(crate) async fn are_synced(node: &Node, copies: &[Database]) -> bool {
    !join_all(copies.iter().map(|it| is_synced(node, it)))
        .await
        .contains(&false)
}

/// Whether a copy has caught up with all connected peers that share it, and one of them has it all on disk.
async fn is_synced(node: &Node, database: &Database) -> bool {
    let mut waits = Vec::new();
    let is_holder = |status: &kvdb::PeerStatus| {
        !matches!(node.access(&status.peer), kvdb::Access::Replica { .. })
    };
    for peer in node.peers().into_iter().filter(is_holder) {
        match peer
            .databases
            .iter()
            .find(|it| it.database == database.id())
        {
            Some(session) if !session.synced => return false,
            Some(_) => waits.push(Box::pin(database.wait_for_peer(peer.peer, POLL_INTERVAL))),
            None => {}
        }
    }
    !waits.is_empty() && select_ok(waits).await.is_ok()
}
