//! Drives an [`Edge`] and its [`Schedule`]: polls members, saves the state, and opens, drops and rebases databases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::{Backoff, VersionVector};
use futures::future::join_all;
use hoarder_proto::internal::{CopySample, Edge, Request, Response, Schedule};
use hoarder_proto::replicas::{POLL_INTERVAL, Poll};
use kvdb::health::{Reason, Subject};
use kvdb::internal::{EdgeCopy, Excluded, HeldDeletes, RebaseError};
use kvdb::task::spawn_blocking;
use kvdb::{
    Access, Database, DatabaseId, DatabaseName, Dot, DropError, Multiaddr, Node, PeerId, PeerStatus,
};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::backlog::{Evidence, measure, with_excluded};
use super::{ReplicaStatus, state};
use crate::FleetError;
use crate::driver::{now, polls};
use crate::limits::RETRY_DELAY;

/// A copy, and the blocks that its rebase has discarded.
type Rebased = Result<(EdgeCopy, Vec<Dot>), RebaseError>;

pub(super) struct Driver {
    node: Node,
    directory: PathBuf,
    edge: Edge,
    /// The contents of the state file.
    saved: Vec<u8>,
    schedule: Schedule,
    rebase: JoinSet<Rebased>,
    excluded: BTreeMap<DatabaseName, u64>,
    /// The last result of `release_deletes` for each copy; `None` after a failure.
    held: BTreeMap<DatabaseId, Option<HeldDeletes>>,
    targets: BTreeMap<PeerId, Vec<Multiaddr>>,
    started: Instant,
    /// When the last poll began.
    polled_at: Duration,
    status: watch::Sender<ReplicaStatus>,
    waiters: watch::Sender<()>,
}

impl Driver {
    pub(super) async fn load(
        node: Node,
        directory: PathBuf,
        status: watch::Sender<ReplicaStatus>,
        waiters: watch::Sender<()>,
    ) -> Result<Self, String> {
        node.streams().ok_or("a replica needs a network")?;
        let edge = state::load(&directory)?;
        state::repair(&directory, &edge);
        // The site must wait until an interrupted rebase is complete.
        node.set_access(edge.follower().rules()).await;
        let mut driver = Self {
            node,
            directory,
            saved: edge.encode_file(),
            edge,
            schedule: Schedule::default(),
            rebase: JoinSet::new(),
            excluded: BTreeMap::new(),
            held: BTreeMap::new(),
            targets: BTreeMap::new(),
            started: now(),
            polled_at: Duration::ZERO,
            status,
            waiters,
        };
        driver.publish().await;
        driver.set_access(&driver.edge).await;
        if driver.edge.is_joining() {
            // A restored fleet has lost what it once acknowledged.
            join_all(driver.databases().iter().map(Database::forget_absent_peers)).await;
        }
        Ok(driver)
    }

    pub(super) async fn run(mut self, stop: Arc<Notify>) {
        let mut pause = Backoff::new(RETRY_DELAY, POLL_INTERVAL);
        let mut failing = false;
        loop {
            self.connect().await;
            let status = self.status.clone();
            let round = async {
                tokio::select! {
                    () = tokio::time::sleep(pause.next_delay()) => {}
                    Some(ended) = self.rebase.join_next() => {
                        self.rebased(ended.unwrap_or_else(|error| Err(error.into()))).await;
                        pause.reset();
                    }
                }
                self.observe().await;
                self.poll().await
            };
            let responses = tokio::select! {
                responses = round => responses,
                () = stop.notified() => return self.rebase.shutdown().await,
                () = status.closed() => return,
            };
            let applied = self.apply(&responses).await;
            if !std::mem::replace(&mut failing, applied.is_err())
                && let Err(error) = applied
            {
                tracing::error!(%error, "cannot store the fleet's changes; retrying");
            }
            self.publish().await;
            // A saved grant may be out of date.
            if self.is_online() {
                self.release_deletes().await;
            }
            for (member, response) in &responses {
                if let Some(database) = self.schedule.responded(*member, response) {
                    self.start_rebase(database, *member).await;
                }
            }
            self.forget_former_holders().await;
        }
    }

    fn databases(&self) -> Vec<Database> {
        self.status
            .borrow()
            .databases
            .values()
            .flatten()
            .cloned()
            .collect()
    }

    fn copy(&self, database: &Database) -> EdgeCopy {
        EdgeCopy::new(database, self.node.data_dir())
    }

    fn members(&self) -> impl Iterator<Item = PeerStatus> {
        self.node
            .peers()
            .into_iter()
            .filter(|it| self.node.access(&it.peer) == Access::Member)
    }

    fn is_online(&self) -> bool {
        self.edge.follower().last_contact() >= Some(self.polled_at)
            && self.members().next().is_some()
    }

    async fn set_access(&self, edge: &Edge) {
        self.node
            .set_access(edge.rules(&self.node.peer_id(), self.schedule.rebasing()))
            .await;
    }

    async fn connect(&mut self) {
        let mut targets = self.edge.targets(self.started.elapsed());
        targets.extend(self.edge.site());
        for (peer, addresses) in &targets {
            if self.targets.remove(peer).as_ref() != Some(addresses) {
                self.node.keep_connected(*peer, addresses.clone()).await;
            }
        }
        for peer in std::mem::replace(&mut self.targets, targets).into_keys() {
            self.node.release_peer(peer).await;
        }
    }

    async fn observe(&mut self) {
        let mut samples = BTreeMap::new();
        for (name, generation) in self.edge.follower().databases() {
            let opened = self.status.borrow().databases.get(name).cloned();
            let sample = match opened {
                Some(Ok(database)) => self.sample(&database).await,
                _ => CopySample::default(),
            };
            samples.insert(DatabaseId::of(name, generation), sample);
        }
        self.schedule.observe(samples, self.started.elapsed());
        if let Ok(counts) = with_excluded(&self.node, Excluded::counts).await {
            self.excluded = counts;
        }
    }

    async fn sample(&self, database: &Database) -> CopySample {
        let (id, name) = (database.id(), database.name());
        let (mut sample, quorum) = (
            measure(&self.node, &self.edge, database, Evidence::Saved).await,
            self.edge.quorum(name),
        );
        let holders: Vec<_> = self
            .members()
            .filter(|it| quorum.includes(&it.peer))
            .collect();
        let mut sessions = holders
            .iter()
            .flat_map(|it| &it.databases)
            .filter(|it| it.database == id);
        sample.has_caught_up =
            self.is_online() && !holders.is_empty() && sessions.all(|it| it.synced);
        if let Some(scope) = self
            .edge
            .grant()
            .and_then(|it| it.scope(&self.node.peer_id(), name))
            && let Some((holder, fleet)) = quorum.base(self.node.durable(id).await)
        {
            sample.base = Some(holder);
            sample.obstacles = self
                .copy(database)
                .obstacles(fleet, scope)
                .await
                .unwrap_or_default();
        }
        sample
    }

    async fn poll(&mut self) -> Vec<(PeerId, Response)> {
        let (now, is_awaited) = (self.started.elapsed(), self.waiters.receiver_count() > 0);
        let is_due = now + POLL_INTERVAL > self.polled_at + self.edge.interval();
        if !(is_due || is_awaited || self.schedule.is_urgent()) && self.is_online() {
            return Vec::new();
        }
        self.polled_at = now;
        // An acknowledgement needs a session, and a holder reopens an idle database only if the hashes differ.
        let hash = |it: &Database| {
            let wakes = is_awaited || self.schedule.is_sending(&it.id());
            (it.id(), if wakes { [0; 32] } else { it.merged().hash() })
        };
        let poll = Poll(self.databases().iter().map(hash).collect());
        let members = self
            .members()
            .filter(|it| self.targets.contains_key(&it.peer));
        let polls: Vec<_> = members
            .map(|it| self.poll_one(it.peer, poll.clone()))
            .collect();
        join_all(polls).await.into_iter().flatten().collect()
    }

    async fn poll_one(&self, member: PeerId, poll: Poll) -> Option<(PeerId, Response)> {
        let report = Some(self.schedule.report(member, self.excluded.values().sum()));
        let mut request = Request { poll, report };
        let mut response = polls::poll(&self.node, member, &request).await;
        if response.is_none() && (self.edge.grant().is_none() || self.edge.is_joining()) {
            // The member may run 0.3.0.
            request.report = None;
            response = polls::poll(&self.node, member, &request).await;
        }
        Some((member, response?))
    }

    /// Advances the state only once its consequences and the state itself are on disk, so that a crash or failure repeats them.
    async fn apply(&mut self, responses: &[(PeerId, Response)]) -> Result<(), RebaseError> {
        let (mut next, mut dropped) = (self.edge.clone(), Vec::new());
        for (member, response) in responses {
            dropped.extend(next.receive(*member, response.clone(), self.started.elapsed()));
        }
        let file = next.encode_file();
        if file != self.saved {
            self.set_access(&next).await;
            for (name, generation) in dropped {
                match self.node.drop_generation(&name, generation).await {
                    Ok(()) => {
                        tracing::warn!(%name, "the fleet dropped the database; deleted the local copy");
                    }
                    Err(DropError::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            self.exclude_revoked(&next).await?;
            let (directory, edge) = (self.directory.clone(), next.clone());
            spawn_blocking(move || state::save(&directory, &edge)).await??;
        }
        (self.edge, self.saved) = (next, file);
        Ok(())
    }

    /// Sets aside the site's unconfirmed writes to the databases that it can no longer send.
    async fn exclude_revoked(&self, next: &Edge) -> Result<(), RebaseError> {
        for copy in self.node.databases()? {
            if !next.excludes_anew(&self.edge, &copy.id) {
                continue;
            }
            let database = self.node.database_at(&copy.name, copy.generation).await?;
            let mut sent = VersionVector::default();
            if !self.edge.is_joining() {
                sent = measure(&self.node, &self.edge, &database, Evidence::Saved)
                    .await
                    .confirmed;
            }
            let site = self.edge.site_keys(self.node.peer_id());
            self.copy(&database).exclude_unsent(sent, site).await?;
        }
        Ok(())
    }

    fn has_synced_with_quorum(&self, database: &Database) -> bool {
        let quorum = self.edge.quorum(database.name());
        let holders = self.members().filter(|it| quorum.includes(&it.peer));
        let synced = holders
            .flat_map(|it| it.databases)
            .filter(|it| it.database == database.id() && it.synced);
        quorum.is_met_by(synced.count())
    }

    async fn release_deletes(&mut self) {
        let (mut before, mut settled) = (std::mem::take(&mut self.held), BTreeMap::new());
        for database in self.databases() {
            let id = database.id();
            if self.schedule.rebasing() == Some(id) {
                continue;
            }
            let last = before.remove(&id);
            let was_failing = matches!(last, Some(None));
            let synced_at = self.has_synced_with_quorum(&database).then(now);
            let held = self.copy(&database).release_deletes(last.flatten()).await;
            if !was_failing && let Err(error) = &held {
                tracing::error!(database = %database.name(), %error, "cannot apply the deletes that a rebase has held; retrying");
            }
            if held.as_ref().is_ok_and(HeldDeletes::is_settled) {
                settled.extend(synced_at.map(|at| (id, at)));
            }
            self.held.insert(id, held.ok());
        }
        self.status.send_modify(|it| it.settled = settled);
    }

    async fn start_rebase(&mut self, id: DatabaseId, holder: PeerId) {
        let database = self.databases().into_iter().find(|it| it.id() == id);
        let scope = database
            .as_ref()
            .and_then(|it| self.edge.grant()?.scope(&self.node.peer_id(), it.name()));
        let Some((database, scope)) = database.zip(scope) else {
            return self.rebased(Err("the grant has changed".into())).await;
        };
        tracing::warn!(database = %database.name(), "the fleet cannot take this copy's history; rebasing it");
        self.set_access(&self.edge).await;
        let (copy, site) = (
            self.copy(&database),
            self.edge.site_keys(self.node.peer_id()),
        );
        self.rebase
            .spawn(async move { copy.rebase(holder, scope, site).await.map(|it| (copy, it)) });
    }

    /// Saves the discarded blocks first, or after a restart the site would bring them back.
    async fn conclude(&mut self, rebased: Rebased) -> Result<(), RebaseError> {
        self.held.clear();
        let (copy, discarded) = rebased?;
        self.edge.rebased(discarded);
        let (directory, edge) = (self.directory.clone(), self.edge.clone());
        spawn_blocking(move || state::save(&directory, &edge)).await??;
        copy.conclude().await
    }

    async fn rebased(&mut self, rebased: Rebased) {
        let outcome = self.conclude(rebased).await;
        self.schedule
            .rebased(outcome.is_ok(), self.started.elapsed());
        match outcome {
            Ok(()) => tracing::info!("rebase complete"),
            Err(error) => tracing::warn!(%error, "the rebase failed; retrying"),
        }
        self.set_access(&self.edge).await;
    }

    /// Completes a rebase that a crash or a failure has interrupted.
    async fn recover(&mut self, database: Database) -> Result<Database, FleetError> {
        let copy = self.copy(&database);
        if self.schedule.rebasing() != Some(database.id()) && copy.is_interrupted() {
            let rebased = copy.finish().await.map(|it| (copy, it));
            self.conclude(rebased).await.map_err(|error| {
                let cause = format!(
                    "cannot complete the rebase of {}: {error}; check the disk",
                    database.name()
                );
                FleetError::Start { cause }
            })?;
        }
        Ok(database)
    }

    /// Opens the granted databases and updates the status.
    async fn publish(&mut self) {
        let follower = self.edge.follower().clone();
        let assignment = follower.assignment();
        let mut databases = BTreeMap::new();
        for (name, granted) in assignment
            .map(|it| it.databases.clone())
            .unwrap_or_default()
        {
            let mut opened = Err(FleetError::NoDatabase);
            if granted.exists {
                opened = async {
                    self.recover(self.open(&name, granted.generation).await?)
                        .await
                }
                .await;
            }
            databases.insert(name, opened);
        }
        self.report_health(&databases);
        let last_contact = follower.last_contact().map(|at| self.started + at);
        let settled = self.status.borrow().settled.clone();
        self.status.send_replace(ReplicaStatus {
            removed: assignment.is_none(),
            read_only: assignment.is_none_or(|it| it.read_only),
            databases,
            last_contact,
            connected: self.members().any(|it| it.syncing),
            offline_since: (!self.is_online()).then(|| last_contact.unwrap_or(self.started)),
            settled,
            edge: Arc::new(self.edge.clone()),
        });
    }

    /// Stops retaining history for former holders, once a current one is known.
    async fn forget_former_holders(&self) {
        let Some(assignment) = self.edge.follower().assignment() else {
            return;
        };
        for (name, granted) in &assignment.databases {
            let opened = self.status.borrow().databases.get(name).cloned();
            let Some(Ok(database)) = opened else { continue };
            let known = database.known_peers().await.into_iter().map(|it| it.peer);
            let site = self.edge.site();
            let known = known.filter(|peer| !site.contains_key(peer));
            let (current, former): (Vec<_>, Vec<_>) =
                known.partition(|peer| granted.holders.contains(peer));
            if !current.is_empty() {
                join_all(former.into_iter().map(|peer| database.forget_peer(peer))).await;
            }
        }
    }

    fn report_health(&self, databases: &BTreeMap<DatabaseName, Result<Database, FleetError>>) {
        let syncing: BTreeSet<_> = self
            .members()
            .filter(|it| it.syncing)
            .map(|it| it.peer)
            .collect();
        let mut sample = self
            .edge
            .observe(&syncing, self.is_online(), &self.excluded);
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
        if kvdb::internal::Partitions(&self.node)
            .conflicts_with(name)
            .await
        {
            let cause = format!(
                "cannot sync {name}: the local database has other partitioning; export it, and join again with an empty data directory"
            );
            return Err(FleetError::Start { cause });
        }
        let granted = name.clone();
        with_excluded(&self.node, move |it| it.readmit(&granted))
            .await
            .map_err(|error| {
                let cause =
                    format!("cannot update the excluded writes of {name}: {error}; check the disk");
                FleetError::Start { cause }
            })?;
        self.node.database_at(name, generation).await.map_err(|error| {
            let cause = format!("cannot open generation {generation} of {name}: {error}; repair the local copy, or join again with an empty data directory");
            FleetError::Start { cause }
        })
    }
}
