//! Drives a [`Follower`]: polls members, saves its state, and opens and drops databases.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use crdt::Backoff;
use futures::future::join_all;
use hoarder_proto::replicas::{Follower, MAX_STANDING_BYTES, POLL_INTERVAL, Poll, Standing};
use kvdb::health::{Reason, Subject};
use kvdb::task::spawn_blocking;
use kvdb::{Database, DatabaseId, DatabaseName, DropError, LocalRole, Multiaddr, Node, PeerId};
use tokio::sync::{Notify, watch};

use super::ReplicaStatus;
use crate::FleetError;
use crate::driver::{now, polls, state::replace_file};
use crate::limits::RETRY_DELAY;

pub(super) const STATE_FILE: &str = "replica.state";

pub(super) fn save(path: &Path, standing: &Standing) -> io::Result<()> {
    replace_file(path, &standing.encode_file())
}

fn read(path: &Path) -> io::Result<Standing> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_STANDING_BYTES)
        .read_to_end(&mut bytes)?;
    Standing::decode_file(&bytes).map_err(io::Error::other)
}

pub(super) struct Driver {
    node: Node,
    path: PathBuf,
    follower: Follower,
    targets: BTreeMap<PeerId, Vec<Multiaddr>>,
    started: Instant,
    status: watch::Sender<ReplicaStatus>,
    waiters: watch::Sender<()>,
}

impl Driver {
    pub(super) async fn load(
        node: Node,
        path: PathBuf,
        status: watch::Sender<ReplicaStatus>,
        waiters: watch::Sender<()>,
    ) -> Result<Self, String> {
        node.streams().ok_or("a replica needs a network")?;
        let follower = Follower::new(read(&path).map_err(|error| {
            format!(
                "cannot read {}: {error}; delete it and join again with a new replica invitation",
                path.display()
            )
        })?);
        node.set_access(follower.rules()).await;
        let driver = Self {
            node,
            path,
            follower,
            targets: BTreeMap::new(),
            started: now(),
            status,
            waiters,
        };
        driver.publish().await;
        Ok(driver)
    }

    pub(super) async fn run(mut self, stop: Arc<Notify>) {
        let mut pause = Backoff::new(RETRY_DELAY, POLL_INTERVAL);
        let mut failing = false;
        loop {
            self.connect().await;
            let round = async {
                tokio::time::sleep(pause.next_delay()).await;
                self.poll().await
            };
            let responses = tokio::select! {
                responses = round => responses,
                () = stop.notified() => return,
                () = self.status.closed() => return,
            };
            let applied = self.apply(responses).await;
            if !std::mem::replace(&mut failing, applied.is_err())
                && let Err(error) = applied
            {
                tracing::error!(%error, "cannot store the fleet's changes; check the disk; retrying");
            }
            self.publish().await;
            self.forget_former_holders().await;
        }
    }

    async fn connect(&mut self) {
        let targets = self.follower.targets(self.started.elapsed());
        for (peer, addresses) in &targets {
            if self.targets.remove(peer).as_ref() != Some(addresses) {
                self.node.keep_connected(*peer, addresses.clone()).await;
            }
        }
        for peer in std::mem::replace(&mut self.targets, targets).into_keys() {
            self.node.release_peer(peer).await;
        }
    }

    async fn poll(&self) -> Vec<(PeerId, Standing)> {
        // A wait for a sync needs a session, and a holder reopens an idle database only if the hashes differ.
        let hash = |database: &Database| match self.waiters.receiver_count() {
            0 => (database.id(), database.merged().hash()),
            _ => (database.id(), [0; 32]),
        };
        let poll = &Poll(
            self.status
                .borrow()
                .databases
                .values()
                .flatten()
                .map(hash)
                .collect(),
        );
        let connected = self.node.peers().into_iter().map(|status| status.peer);
        let polls = connected
            .filter(|peer| self.targets.contains_key(peer))
            .map(|peer| async move { Some((peer, polls::poll(&self.node, peer, poll).await?)) });
        join_all(polls).await.into_iter().flatten().collect()
    }

    /// Advances the follower only once its drops and its new state are on disk, so that a crash or failure repeats them.
    async fn apply(&mut self, responses: Vec<(PeerId, Standing)>) -> io::Result<()> {
        let (mut next, mut dropped) = (self.follower.clone(), Vec::new());
        for (member, response) in responses {
            dropped.extend(next.receive(member, response, self.started.elapsed()));
        }
        if next.standing() != self.follower.standing() {
            self.node.set_access(next.rules()).await;
            for (name, generation) in dropped {
                match self.node.drop_generation(&name, generation).await {
                    Ok(()) => {
                        tracing::warn!(%name, "the fleet dropped the database; deleted the local copy");
                    }
                    Err(DropError::NotFound(_)) => {}
                    Err(error) => return Err(io::Error::other(error)),
                }
            }
            let (path, standing) = (self.path.clone(), next.standing().clone());
            spawn_blocking(move || save(&path, &standing)).await??;
        }
        self.follower = next;
        Ok(())
    }

    /// Opens the granted databases and updates the status.
    async fn publish(&self) {
        let assignment = self.follower.assignment();
        let mut databases = BTreeMap::new();
        for name in assignment.iter().flat_map(|it| it.databases.keys()) {
            databases.insert(name.clone(), Err(FleetError::NoDatabase));
        }
        let wanted: Vec<_> = self.follower.databases().collect();
        for (name, generation) in wanted {
            databases.insert(name.clone(), self.open(name, generation).await);
        }
        self.report_health(&databases);
        self.status.send_replace(ReplicaStatus {
            removed: assignment.is_none(),
            read_only: self.follower.rules().role == LocalRole::ReadOnlyReplica,
            databases,
            last_contact: self.follower.last_contact().map(|at| self.started + at),
            connected: self.node.peers().iter().any(|peer| peer.syncing),
        });
    }

    /// Stops retaining history for former holders, once a current one is known.
    async fn forget_former_holders(&self) {
        let Some(assignment) = self.follower.assignment() else {
            return;
        };
        for (name, granted) in &assignment.databases {
            let opened = self.status.borrow().databases.get(name).cloned();
            let Some(Ok(database)) = opened else { continue };
            let known = database.known_peers().await.into_iter().map(|it| it.peer);
            let (current, former): (Vec<_>, Vec<_>) =
                known.partition(|peer| granted.holders.contains(peer));
            if !current.is_empty() {
                join_all(former.into_iter().map(|peer| database.forget_peer(peer))).await;
            }
        }
    }

    fn report_health(&self, databases: &BTreeMap<DatabaseName, Result<Database, FleetError>>) {
        let syncing = self.node.peers().into_iter().filter(|peer| peer.syncing);
        let mut sample = self.follower.observe(&syncing.map(|it| it.peer).collect());
        for (name, database) in databases {
            if let Err(FleetError::Start { cause }) = database {
                let describe = || (Subject::database(name), cause.clone());
                sample.findings.add(Reason::DatabaseUnavailable, describe);
            }
        }
        self.node.fleet_health().send_replace(Some(sample));
    }

    async fn open(&self, name: &DatabaseName, generation: u64) -> Result<Database, FleetError> {
        let before = self.status.borrow().databases.get(name).cloned();
        if let Some(Ok(open)) = &before
            && !open.is_closed()
            && open.id() == DatabaseId::of(name, generation)
        {
            return Ok(open.clone());
        }
        self.node.database_at(name, generation).await.map_err(|error| {
            let cause = format!("cannot open generation {generation} of {name}: {error}; repair the local copy, or join again with an empty data directory");
            FleetError::Start { cause }
        })
    }
}
