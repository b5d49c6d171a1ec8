//! The groups' background task: reports the node's changes to each group, and starts the roster exchanges and rollbacks that are due.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::api::groups::Sharing;
use crate::idle::{self, note_activity};
use crate::{DatabaseId, DatabaseName, Multiaddr, PeerId};
use crdt::VersionVector;
use kvdb_proto::internal::StreamNumber;
use kvdb_proto::replication::internal::PeerConnection;
use kvdb_sharing::{Group, GroupError, Rollback};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::driver::Driver;
use super::messages::exchange;
use super::salvage::NewSalvage;
use super::state::failed;
use crate::clock::{now, wall_ms};

/// The interval between ticks on an active node. It also batches the roster changes that a node forwards.
const TICK: Duration = Duration::from_millis(500);
/// The delay after a failed exchange.
const BACKOFF: Duration = Duration::from_secs(3);

/// The key of a background task. At most one task runs for each key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    /// Includes the stream number, so that an exchange on a new stream does not wait for one that hangs on the old connection.
    Exchange(DatabaseId, PeerId, Option<StreamNumber>),
    Rollback(DatabaseId),
}

struct GroupSummary {
    name: DatabaseName,
    id: DatabaseId,
    is_subscribed: bool,
    is_due: bool,
}

impl GroupSummary {
    fn of(group: &Group) -> Self {
        Self {
            name: group.database().0.clone(),
            id: group.database_id(),
            is_subscribed: group.is_subscribed(),
            is_due: group.is_due(wall_ms()),
        }
    }
}

pub(super) struct Ticker {
    started: Instant,
    jobs: BTreeMap<Job, JoinHandle<()>>,
    /// The node's connections and addresses at the last tick.
    connections: BTreeMap<PeerId, PeerConnection>,
    addresses: Vec<Multiaddr>,
    /// See [`Group::routine_blocks`]. `None` if the copy was not open.
    routine: BTreeMap<DatabaseName, Option<VersionVector>>,
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.jobs.values().for_each(JoinHandle::abort);
    }
}

impl Ticker {
    pub(super) fn new() -> Self {
        Self {
            started: now(),
            jobs: BTreeMap::new(),
            connections: BTreeMap::new(),
            addresses: Vec::new(),
            routine: BTreeMap::new(),
        }
    }

    pub(super) async fn run(mut self, driver: Weak<Driver>, wake: Arc<Notify>) {
        while let Some(driver) = driver.upgrade() {
            let has_groups = self.tick(&driver).await;
            drop(driver);
            tokio::select! {
                () = idle::pause(TICK), if has_groups => {}
                () = wake.notified() => {}
            }
        }
    }

    /// Returns whether the node has any group.
    async fn tick(&mut self, driver: &Arc<Driver>) -> bool {
        let connections = Sharing(&driver.node).connections();
        let addresses = driver.node.dialable_addresses();
        let running = self.jobs.len();
        self.jobs.retain(|_, job| !job.is_finished());
        let may_call = driver.is_changed.swap(false, SeqCst)
            || running != self.jobs.len()
            || connections != self.connections
            || addresses != self.addresses;
        // A peer that has just left was connected until now, however long ago the last tick was.
        let seen: Vec<_> = self
            .connections
            .keys()
            .chain(connections.keys())
            .copied()
            .collect();
        driver.note_seen(seen.into_iter()).await;
        self.connections = connections;
        self.addresses = addresses;
        let groups = driver.map_groups(GroupSummary::of).await;
        for GroupSummary {
            name,
            id,
            is_subscribed,
            is_due,
        } in &groups
        {
            let may_call = may_call || *is_due;
            let is_due = may_call || (*is_subscribed && !self.is_settled(driver, name).await);
            if is_due || !self.jobs.is_empty() {
                note_activity();
            }
            if is_due && self.observe(driver, name, *id, may_call).await.is_err() {
                driver.mark_changed();
            }
        }
        !groups.is_empty()
    }

    /// Whether the copy has only routine blocks since the group last observed it, so that this tick can skip the group.
    async fn is_settled(&self, driver: &Driver, name: &DatabaseName) -> bool {
        match (driver.copies.open(name).await, self.routine.get(name)) {
            (Ok(copy), Some(Some(routine))) => routine.dominates(&copy.merged()),
            (Err(_), Some(None)) => true,
            _ => false,
        }
    }

    async fn observe(
        &mut self,
        driver: &Arc<Driver>,
        name: &DatabaseName,
        id: DatabaseId,
        may_call: bool,
    ) -> Result<(), GroupError> {
        let presence = driver.presence(name, id).await;
        let now = self.started.elapsed();
        let observed = driver.update_group(name, |group, host| {
            group.observe(presence, host);
            if group.forward(now) {
                driver.mark_changed();
            }
            let mut due = host.peers.connections.clone();
            due.retain(|peer, connection| {
                may_call
                    && !self
                        .jobs
                        .contains_key(&Job::Exchange(id, *peer, connection.stream))
                    && group.request(peer).is_some()
            });
            let routine = host.copy.map(|it| group.routine_blocks(it));
            Ok((due, routine, group.rollback(host, now)))
        });
        let (due, routine, rollback) = observed.await?;
        self.routine.insert(name.clone(), routine);
        for (peer, connection) in due {
            let calls = exchange(Arc::clone(driver), name.clone(), peer);
            let job = async {
                if calls.await.is_none() {
                    sleep(BACKOFF).await;
                }
            };
            let slot = self.jobs.entry(Job::Exchange(id, peer, connection.stream));
            slot.or_insert_with(|| crate::task::spawn(job));
        }
        if let Some(plan) = rollback {
            let job = crate::task::spawn(roll_back(Arc::clone(driver), name.clone(), plan));
            self.jobs.insert(Job::Rollback(id), job);
        }
        Ok(())
    }
}

async fn roll_back(driver: Arc<Driver>, name: DatabaseName, plan: Rollback) {
    let replace = async {
        let copy = driver.copies.open(&name).await.map_err(failed)?;
        let files = Arc::clone(&driver.salvage);
        let owned = name.clone();
        let created = crate::task::spawn_blocking(move || files.create(&owned, plan.elsewhere));
        let NewSalvage { path, writer } = created.await.map_err(failed)?.map_err(failed)?;
        let repaired = Sharing::roll_back(&copy, plan.from, writer).await;
        if repaired.is_err() {
            // Remove the file if it is empty: the values are still in the copy, or an earlier attempt has saved them.
            driver.salvage.remove_if_empty(&path);
        }
        repaired.map(|()| path).map_err(failed)
    };
    match replace.await {
        Ok(path) => {
            tracing::warn!(database = %name, saved_to = %path.display(), "discarded writes of a former writer that the group has refused");
        }
        Err(error) => {
            tracing::warn!(database = %name, %error, "cannot discard the writes that the group has refused; will retry");
        }
    }
    // This stores nothing, and so cannot fail.
    let ended = driver.update_group(&name, |group, _| {
        group.end_rollback();
        Ok(())
    });
    drop(ended.await);
    driver.hurry();
}
