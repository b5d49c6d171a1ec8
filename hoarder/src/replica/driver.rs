//! Drives an [`EdgeMachine`]: observes the node, performs the actions, and publishes the status.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hoarder_proto::internal::{
    CopyRecords, CopySample, EdgeAction, EdgeMachine, EdgeObservation, LongPoll, PollReply, Vitals,
};
use kvdb::health::{Reason, Subject};
use kvdb::internal::{
    Conversions, CopyPhase, CopyRecord, Disks, EdgeCopy, EdgeStore, HeldDeletes, RebaseError,
};
use kvdb::task::spawn_blocking;
use kvdb::{
    Access, Database, DatabaseId, DatabaseInfo, DatabaseName, DropError, Multiaddr, Node, PeerId,
};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::outage::Outage;
use super::{ReplicaStatus, Signals, state};
use crate::FleetError;
use crate::driver::{now, polls};

/// How long the first opening of a formerly standalone database waits for the fleet's time.
const TIME_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a long poll.
struct EndedPoll {
    member: PeerId,
    reply: Option<PollReply>,
}

pub(super) struct Driver {
    node: Node,
    store: EdgeStore,
    directory: PathBuf,
    machine: EdgeMachine,
    /// The granted copies, or why they cannot be used.
    copies: BTreeMap<DatabaseId, Result<Database, String>>,
    /// The formerly standalone databases whose expiries have yet to be converted to the fleet's time.
    unconverted: BTreeMap<DatabaseName, DatabaseInfo>,
    /// The last result of `release_deletes` for each copy.
    held: BTreeMap<DatabaseId, HeldDeletes>,
    targets: BTreeMap<PeerId, Vec<Multiaddr>>,
    polls: JoinSet<EndedPoll>,
    open_polls: BTreeMap<PeerId, AbortHandle>,
    /// The errors of the last plan, which are not logged again.
    errors: BTreeSet<String>,
    started: Instant,
    outage: Outage,
    status: watch::Sender<ReplicaStatus>,
    signals: Arc<Signals>,
}

impl Driver {
    pub(super) async fn load(
        node: Node,
        directory: PathBuf,
        status: watch::Sender<ReplicaStatus>,
        signals: Arc<Signals>,
    ) -> Result<Self, String> {
        node.streams().ok_or("a replica needs a network")?;
        let mut edge = state::load(&directory)?;
        let migrated = state::migrate(&node, &directory, &mut edge).await;
        migrated.map_err(|error| format!("cannot load the replica's records: {error}"))?;
        let unconverted = Conversions(&node).resume().await;
        let unconverted = unconverted.map_err(|it| it.to_string())?.into_iter();
        let mut driver = Self {
            unconverted: unconverted.map(|info| (info.name.clone(), info)).collect(),
            machine: EdgeMachine::new(node.peer_id(), edge),
            store: EdgeStore(node.clone()),
            outage: Outage::load(&node).await,
            node,
            directory,
            copies: BTreeMap::new(),
            held: BTreeMap::new(),
            targets: BTreeMap::new(),
            polls: JoinSet::new(),
            open_polls: BTreeMap::new(),
            errors: BTreeSet::new(),
            started: now(),
            status,
            signals,
        };
        driver.step().await.map_err(|it| it.to_string())?;
        Ok(driver)
    }

    pub(super) async fn run(mut self) {
        let signals = Arc::clone(&self.signals);
        let status = self.status.clone();
        loop {
            tokio::select! {
                () = tokio::time::sleep(self.machine.pause()) => {}
                () = signals.hurry.notified() => self.machine.hurry(),
                Some(ended) = self.polls.join_next_with_id() => {
                    let Ok((task, EndedPoll { member, reply })) = ended else { continue };
                    if self.open_polls.get(&member).is_some_and(|it| it.id() == task) {
                        if let Some(offset) = reply.as_ref().and_then(|it| it.offset) {
                            self.node.clock().set_offset(offset);
                        }
                        self.machine.responded(member, reply, self.started.elapsed());
                    }
                }
                () = signals.stop.notified() => return,
                () = status.closed() => return,
            }
            if let Err(error) = self.step().await
                && self.errors.insert(error.to_string())
            {
                tracing::error!(%error, "cannot read the replica's records; retrying");
            }
        }
    }

    async fn step(&mut self) -> Result<(), RebaseError> {
        let signals = Arc::clone(&self.signals);
        let _records = signals.records.lock().await;
        let seen = self.observe().await?;
        let mut errors = BTreeSet::new();
        let mut may_save = true;
        for action in self.machine.plan(&seen, self.started.elapsed()) {
            let blocks_save = matches!(
                action,
                EdgeAction::Store(_) | EdgeAction::Drop(..) | EdgeAction::Revoke(..)
            );
            if (may_save || !matches!(action, EdgeAction::Save(_)))
                && let Err(error) = self.perform(action, &seen.records).await
            {
                may_save &= !blocks_save;
                errors.insert(error.to_string());
            }
        }
        for error in errors.difference(&self.errors) {
            tracing::error!(%error, "cannot follow the fleet; retrying");
        }
        self.errors = errors;
        self.outage
            .record(&self.node, !self.machine.is_online())
            .await;
        self.publish(self.store.records().await?);
        Ok(())
    }

    fn members(&self) -> impl Iterator<Item = kvdb::PeerStatus> {
        let peers = self.node.peers().into_iter();
        peers.filter(|it| self.node.access(&it.peer) == Access::Member)
    }

    async fn observe(&mut self) -> Result<EdgeObservation, RebaseError> {
        let edge = Arc::new(self.machine.edge().clone());
        let me = self.node.peer_id();
        let granted = edge
            .follower()
            .databases()
            .map(|(name, it)| DatabaseId::of(name, it));
        let granted: BTreeSet<_> = granted.collect();
        self.copies.retain(|id, copy| {
            granted.contains(id) && copy.as_ref().is_ok_and(|it| !it.is_closed())
        });
        let records = self.store.records().await?;
        let mut samples = BTreeMap::new();
        for (id, database) in &self.copies {
            let (Ok(database), Some(record)) = (database, records.get(id).cloned()) else {
                continue;
            };
            let copy = EdgeCopy::new(database);
            let edge = Arc::clone(&edge);
            let sessions = self.store.sessions(*id).await;
            let is_built = sessions.is_downloading && copy.is_built().await;
            let limits = (copy.space(), copy.is_history_full());
            let sample = copy.view(move |view| {
                let mut sample = CopySample::of(&edge, &me, &record, sessions, is_built, view)?;
                (sample.space, sample.is_history_full) = limits;
                Ok(sample)
            });
            // The store reports its own failures.
            samples.extend(sample.await.ok().map(|it| (*id, it)));
        }
        let peers = self.node.peers().into_iter();
        let neighbours = peers
            .filter(|status| status.syncing && self.node.access(&status.peer) != Access::Member);
        Ok(EdgeObservation {
            neighbours: neighbours.map(|it| it.peer).collect(),
            vitals: Vitals::of(
                self.node.health().counts.into_keys(),
                Disks(&self.node).least_free_bytes(),
                samples.values().map(CopySample::backlog).sum(),
            ),
            members: self.members().map(|it| it.peer).collect(),
            records,
            samples,
            is_awaited: self.signals.waiters.receiver_count() > 0,
        })
    }

    async fn perform(
        &mut self,
        action: EdgeAction,
        records: &CopyRecords,
    ) -> Result<(), RebaseError> {
        let record_of = |id| records.get(&id).ok_or("the copy has no record");
        match action {
            EdgeAction::SetAccess(rules) => self.node.set_access(*rules).await,
            EdgeAction::Connect(targets) => self.connect(targets).await,
            EdgeAction::Poll(member, poll) => self.poll(member, poll),
            EdgeAction::Store(record) => self.store.store(record).await?,
            EdgeAction::Open(name, generation) => {
                let opened = self.open(&name, generation).await;
                self.copies
                    .insert(DatabaseId::of(&name, generation), opened);
            }
            EdgeAction::Drop(name, generation) => {
                match self.node.drop_generation(&name, generation).await {
                    Ok(()) => {
                        tracing::warn!(%name, "the fleet dropped the database; deleted the local copy");
                    }
                    Err(DropError::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
                if let Some(record) = records.get(&DatabaseId::of(&name, generation)) {
                    delete_copy(&self.store, record.clone()).await?;
                }
                self.machine.dropped(name, generation);
            }
            EdgeAction::Revoke(record, quorum) => {
                if !self.node.databases()?.iter().any(|it| it.id == record.id()) {
                    return delete_copy(&self.store, record).await;
                }
                let sent = quorum.confirmed(&self.store.sessions(record.id()).await.acknowledged);
                self.copy(&record).await?.revoke(record, sent).await?;
            }
            EdgeAction::Save(file) => {
                let directory = self.directory.clone();
                let write = move || state::write(&directory, &file).map(|()| file);
                self.machine.saved(spawn_blocking(write).await??);
            }
            EdgeAction::Download(id, holder) => {
                if let Some(Ok(database)) = self.copies.get(&id).filter(|_| holder.is_some())
                    && !self.store.sessions(id).await.is_downloading
                {
                    if let Err(error) = EdgeCopy::new(database).check_space() {
                        self.machine
                            .switched(id, Err(error.to_string()), self.started.elapsed());
                        return Err(error);
                    }
                    tracing::warn!(database = %database.name(), "the fleet cannot take this copy's history; rebasing it");
                }
                self.store.download(id, holder).await;
            }
            EdgeAction::Switch(record, plan) => {
                let id = record.id();
                let is_new = plan.is_some();
                self.held.remove(&id);
                let switched = async { self.copy(&record).await?.switch(plan).await }.await;
                let switched = switched
                    .map_err(|error| format!("the rebase of {} failed: {error}", record.name));
                if !is_new {
                    self.copies
                        .extend(switched.clone().err().map(|cause| (id, Err(cause))));
                } else if let Some(next) =
                    self.machine
                        .switched(id, switched.clone(), self.started.elapsed())
                {
                    Box::pin(self.perform(next, records)).await?;
                }
                switched?;
                tracing::info!(database = %record.name, "rebase complete");
            }
            EdgeAction::Survey(survey) => {
                let id = survey.record.id();
                let copy = self.copy(&survey.record).await?;
                let evictor = copy.survey(*survey).await?;
                self.machine.surveyed(id, evictor, self.started.elapsed());
            }
            EdgeAction::Evict(id, evictor) => {
                let record = record_of(id)?;
                if record.eviction.is_none() {
                    tracing::warn!(database = %record.name, "short of space; dropping expired and deleted values until the next rebase");
                }
                self.copy(record).await?.evict(*evictor).await?;
            }
            EdgeAction::FollowOmitted(id, add_only) => {
                let record = record_of(id)?;
                self.copy(record).await?.follow_omitted(add_only).await?;
            }
            EdgeAction::RenewPurge(id) => self.copy(record_of(id)?).await?.renew_purge().await?,
            EdgeAction::ReleaseDeletes(id) => {
                let copy = self.copy(record_of(id)?).await?;
                let held = copy.release_deletes(self.held.remove(&id)).await?;
                self.machine.released(&id, held.is_settled());
                self.held.insert(id, held);
            }
            EdgeAction::DropRegained(record) => {
                self.copy(&record).await?.drop_regained(record).await?;
            }
            EdgeAction::Forget(database, peer) => self.store.forget(database, peer).await,
        }
        Ok(())
    }

    async fn copy(&self, record: &CopyRecord) -> Result<EdgeCopy, RebaseError> {
        Ok(EdgeCopy::new(
            &self
                .node
                .database_at(&record.name, record.generation)
                .await?,
        ))
    }

    async fn open(&mut self, name: &DatabaseName, generation: u64) -> Result<Database, String> {
        if kvdb::internal::Partitions(&self.node)
            .conflicts_with(name)
            .await
        {
            return Err(format!(
                "cannot sync {name}: the local database has other partitioning; save it with `kvdb export --db {name} > FILE`, and join again with an empty data directory"
            ));
        }
        if let Some(copy) = self.unconverted.get(name) {
            self.node.clock().wait(TIME_TIMEOUT).await;
            let converted = Conversions(&self.node).finish(copy).await;
            converted.map_err(|error| format!("cannot convert the expiries of {name}: {error}"))?;
            self.unconverted.remove(name);
        }
        self.node.database_at(name, generation).await.map_err(|error| {
            format!("cannot open generation {generation} of {name}: {error}; repair the local copy, or join again with an empty data directory")
        })
    }

    async fn connect(&mut self, targets: BTreeMap<PeerId, Vec<Multiaddr>>) {
        for (peer, addresses) in &targets {
            if self.targets.remove(peer).as_ref() != Some(addresses) {
                self.node.keep_connected(*peer, addresses.clone()).await;
            }
        }
        for peer in std::mem::replace(&mut self.targets, targets).into_keys() {
            self.node.release_peer(peer).await;
        }
    }

    fn poll(&mut self, member: PeerId, poll: LongPoll) {
        let node = self.node.clone();
        let task = async move {
            let reply = polls::long_poll(&node, member, poll).await;
            EndedPoll { member, reply }
        };
        if let Some(earlier) = self.open_polls.insert(member, self.polls.spawn(task)) {
            earlier.abort();
        }
    }

    fn publish(&self, records: CopyRecords) {
        let edge = self.machine.edge();
        let is_online = self.machine.is_online();
        let syncing: BTreeSet<_> = self
            .members()
            .filter(|it| it.syncing)
            .map(|it| it.peer)
            .collect();
        let assignment = edge.follower().assignment();
        let mut health = self.machine.health(&syncing, &records);
        let mut databases = BTreeMap::new();
        for (name, granted) in assignment.iter().flat_map(|it| &it.databases) {
            let copy = self.copies.get(&DatabaseId::of(name, granted.generation));
            let copy = copy.map_or(Err(FleetError::NoDatabase), |opened| {
                opened.clone().map_err(|cause| {
                    let describe = || (Subject::database(name), cause.clone());
                    health.findings.add(Reason::DatabaseUnavailable, describe);
                    FleetError::Start { cause }
                })
            });
            databases.insert(name.clone(), copy);
        }
        self.node.fleet_health().send_replace(Some(health));
        let last_contact = edge.follower().last_contact().map(|at| self.started + at);
        self.status.send_replace(ReplicaStatus {
            removed: assignment.is_none(),
            read_only: assignment.is_none_or(|it| it.read_only),
            databases,
            last_contact,
            connected: !syncing.is_empty(),
            offline_since: (!is_online).then(|| {
                (
                    last_contact.unwrap_or(self.started),
                    self.outage.before_start,
                )
            }),
            settled: self
                .machine
                .settled()
                .map(|(id, at)| (id, self.started + at))
                .collect(),
            edge: Arc::new(edge.clone()),
            records: Arc::new(records),
        });
    }
}

/// Deletes a copy, if there is one, and then records that.
pub(super) async fn delete_copy(
    store: &EdgeStore,
    mut record: CopyRecord,
) -> Result<(), RebaseError> {
    match store.0.remove_copy(&record.name, record.generation).await {
        Ok(()) | Err(DropError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    record.phase = CopyPhase::Gone;
    record.is_rebasing = false;
    record.holds_deletes = false;
    store.store(record).await
}
