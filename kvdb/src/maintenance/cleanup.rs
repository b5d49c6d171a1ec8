//! Drives [`CleanupMachine`], which deletes expired values and old request outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseId, Expiry};
use futures::future::{OptionFuture, join_all};
use kvdb_proto::expiry::internal::{ConsultedReplica, Survey};
use kvdb_proto::expiry::{
    CleanupAction, CleanupMachine, CleanupOptions, Scan, Scanned, cutoff, internal,
};
use kvdb_proto::replication::internal::Contact;
use kvdb_proto::{ReadError, WriteError};
use libp2p::PeerId;

use super::Network;
use super::clocks::ReplicaTimes;
use crate::clock::saved::BUSY_TIME;
use crate::shards::{Shard, Shards};
use crate::transport::NetHandle;
use crate::transport::survey::Surveys;

/// Lets a new session sync before a pass surveys it, and bounds the rate of such passes.
const SESSION_DELAY: Duration = Duration::from_millis(250);

/// Holds parts of a node and not the node itself, so that it does not keep the node alive.
#[derive(Debug, Clone)]
pub(crate) struct Cleanup {
    pub(crate) me: PeerId,
    pub(crate) shards: Arc<Shards>,
    pub(crate) net: Option<NetHandle>,
    pub(crate) grace: Duration,
    pub(crate) home: std::path::PathBuf,
    pub(crate) clocks: Arc<super::clocks::Clocks>,
}

impl Cleanup {
    /// Runs until it is aborted.
    pub(crate) async fn run(self) {
        let surveys = Surveys::default();
        let serve = OptionFuture::from(self.net.as_ref().map(|net| surveys.serve(net)));
        tokio::join!(serve, self.clean_up(&surveys));
    }

    async fn clean_up(&self, surveys: &Surveys) {
        let mut machine = CleanupMachine::new(self.me, CleanupOptions::new(self.grace));
        // Tests simulate the passing of hours by restarting with a later clock. Treated as a clock jump, that would restart the retention
        // period.
        if cfg!(debug_assertions) && std::env::var_os("KVDB_TEST_STEADY_TIME").is_some() {
            machine.assume_steady_time(self.clocks.own.now());
        }
        let mut waiting = BTreeSet::new();
        let mut first_expiries = BTreeMap::new();
        // `expiring` lists the databases, open or closed, that have expiring values. `changed` lists those that may have new pending
        // lifetimes to start.
        let mut expiring = BTreeSet::new();
        let mut changed = BTreeSet::new();
        let mut met = 0;
        let times = ReplicaTimes::new(self.grace);
        let network = Network(self.net.as_ref());
        loop {
            match machine.next(|| self.revisions(), &network, self.clocks.own.now()) {
                CleanupAction::Sleep(pause) => {
                    first_expiries.retain(|id, expiry: &mut Option<Expiry>| {
                        expiry.is_some() && self.shards.of(id).is_some()
                    });
                    let first = first_expiries
                        .values()
                        .flatten()
                        .map(|it| it.unix_ms())
                        .min();
                    let soon = Duration::from_millis(self.clocks.own.now().0) + BUSY_TIME;
                    if first.is_some_and(|it| Duration::from_millis(it) < soon) {
                        self.clocks.own.mark_in_use();
                    }
                    if !expiring.is_empty() {
                        self.clocks.own.mark_needed();
                    }
                    for database in std::mem::take(&mut changed) {
                        let started = super::lifetimes::start(&self.shards, &self.clocks, database);
                        changed.extend(started.await.is_none().then_some(database));
                    }
                    if first.is_some_and(|it| Duration::from_millis(it) < soon + crate::idle::ROUND)
                    {
                        let overdue = cutoff(self.clocks.own.now(), self.grace, true);
                        self.sleep(pause, first.is_some_and(|it| it <= overdue.0), &mut met)
                            .await;
                    } else {
                        crate::idle::pause(pause).await;
                    }
                }
                CleanupAction::Scan(scan) => {
                    let scanned = self.scan(scan).await;
                    let first = scanned.as_ref().ok().and_then(Scanned::first_expiry);
                    first_expiries.insert(scan.database, first);
                    if first.is_some() {
                        expiring.insert(scan.database);
                        changed.insert(scan.database);
                    } else {
                        expiring.remove(&scan.database);
                    }
                    // A scan follows every write, so saving the time here keeps stamps from falling far back after a reboot.
                    self.clocks.own.mark_needed();
                    machine.scanned(scanned);
                }
                CleanupAction::Consult(database) => {
                    // Ask edge replicas for their time only if a value has expired. Discarding old request outcomes does not depend on it.
                    let first = first_expiries.get(&database).copied().flatten();
                    let has_expired =
                        first.is_some_and(|expiry| expiry.unix_ms() <= self.clocks.own.now().0);
                    let times = has_expired.then_some(&times);
                    let absent = self
                        .consult_all(&mut machine, database, times, surveys)
                        .await;
                    if absent.is_empty() {
                        waiting.remove(&database);
                    } else if waiting.insert(database) {
                        tracing::warn!(%database, ?absent, "keeping expired values that absent peers may have renewed; start them, or see `kvdb peers --known DATABASE`");
                    }
                }
                CleanupAction::Delete(database, ops, durability) => {
                    let keys = ops.len();
                    let write = async {
                        let engine = &self.shard(&database)?.engine;
                        engine.write(database, ops, None, durability).await
                    };
                    machine.deleted(write.await.map(|_| keys));
                }
                CleanupAction::Forget {
                    database,
                    before,
                    keep,
                    limit,
                } => {
                    let forget = async {
                        let engine = &self.shard(&database)?.engine;
                        engine.forget(database, before, keep, limit).await
                    };
                    machine.forgot(forget.await);
                }
            }
        }
    }

    /// Waits for the next pass. While a standalone node has overdue values, a new session ends the wait, so that a short visit counts.
    /// `met` is the number of sessions that had begun before the last pass.
    async fn sleep(&self, pause: Duration, is_overdue: bool, met: &mut u64) {
        let new_session = async {
            let is_waiting =
                is_overdue && self.clocks.fleet.read().is_none() && !self.clocks.own.is_edge();
            let net = self.net.as_ref().filter(|_| is_waiting)?;
            let mut changes = net.durable_changes();
            while sessions_begun(net)? == *met {
                changes.next().await?;
            }
            tokio::time::sleep(SESSION_DELAY).await;
            Some(())
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Some(()) = new_session => {}
        }
        *met = self.net.as_ref().and_then(sessions_begun).unwrap_or(0);
    }

    fn shard(&self, database: &DatabaseId) -> Result<&Arc<Shard>, WriteError> {
        self.shards.of(database).ok_or(WriteError::Closed)
    }

    /// Performs a [`CleanupAction::Consult`], and returns the known peers that are absent.
    async fn consult_all(
        &self,
        machine: &mut CleanupMachine,
        database: DatabaseId,
        times: Option<&ReplicaTimes>,
        surveys: &Surveys,
    ) -> BTreeSet<PeerId> {
        let contacts = self.contacts(database).await;
        let replicas = self.consult_replicas(database, times).await;
        let (horizon, survey) = self.consult(database, surveys).await.unzip();
        machine.consulted(horizon.filter(|_| replicas.is_some()));
        if let Some(survey) = &survey {
            machine.surveyed(survey, &Network(self.net.as_ref()));
        }
        let absent = survey.unwrap_or_default().absent;
        let mut replicas = replicas.unwrap_or_default();
        let unreached = |&peer: &PeerId| ConsultedReplica { peer, time: None };
        replicas.extend(absent.iter().map(unreached));
        machine.replicas_consulted(replicas, contacts.unwrap_or_default());
        absent
    }

    /// Returns the time up to which expired values may be deleted, and the survey of the copies. The peers' blocks are surveyed
    /// after their clocks are read, so that the survey includes every touch made before that time.
    async fn consult(
        &self,
        database: DatabaseId,
        surveys: &Surveys,
    ) -> Option<(crdt::WallTime, Survey)> {
        let shared = self.shards.of(&database)?.engine.shared(&database)?;
        let now = self.clocks.own.known()?;
        // A withheld database's expiries have not been converted to the fleet's time yet.
        if let Some(net) = &self.net
            && net.gate.policy().rules.is_withheld(&database)
        {
            return None;
        }
        let fleet = self.clocks.fleet.read().clone();
        if let Some(fleet) = fleet
            && let Some(allowed) = fleet(database).await
        {
            return allowed.then_some((now, Survey::default()));
        }
        let Some(net) = &self.net else {
            let home = self.home.clone();
            let mut known = crate::task::spawn_blocking(move || super::peer_progress::load(&home))
                .await
                .ok()?;
            let mut survey = Survey::default();
            survey.absent.extend(
                known
                    .holders
                    .remove(&database)
                    .unwrap_or_default()
                    .into_keys(),
            );
            return Some((now, survey));
        };
        let horizon = super::clocks::earliest(net, database, now).await?;
        let survey = surveys.start(net, database).await?;
        super::clocks::catch_up(&shared, &survey.merged).await?;
        Some((horizon, survey))
    }

    async fn contacts(&self, database: DatabaseId) -> Option<BTreeMap<PeerId, Contact>> {
        let net = self.net.as_ref()?;
        let now = self.clocks.own.known()?;
        net.call(move |it| it.contacts(database, now)).await
    }

    async fn consult_replicas(
        &self,
        database: DatabaseId,
        times: Option<&ReplicaTimes>,
    ) -> Option<Vec<ConsultedReplica>> {
        let Some(net) = &self.net else {
            return Some(Vec::new());
        };
        let shared = &self.shards.of(&database)?.engine.shared(&database)?;
        let consult = |(peer, vv): (PeerId, Option<crdt::VersionVector>)| async move {
            let time = async {
                super::clocks::catch_up(shared, &vv?).await?;
                times?.get(net, peer).await
            };
            ConsultedReplica {
                peer,
                time: time.await,
            }
        };
        let replicas = net.writable_replicas(database).await?;
        Some(join_all(replicas.into_iter().map(consult)).await)
    }

    fn revisions(&self) -> BTreeMap<DatabaseId, u64> {
        let revision = |id| {
            let shared = self.shards.of(&id)?.engine.shared(&id)?;
            Some((id, shared.stats().meta.revision))
        };
        let open = self.shards.open_databases();
        open.into_iter().filter_map(revision).collect()
    }

    async fn scan(&self, scan: Scan) -> Result<Scanned, WriteError> {
        let shard = Arc::clone(self.shard(&scan.database)?);
        let known = match &self.net {
            // If the network has stopped, fail instead of assuming that there are no peers.
            Some(net) => net.try_holders(scan.database).await,
            None => Some(BTreeMap::new()),
        };
        let known = known.ok_or(WriteError::Closed)?;

        let peers = internal::awaited(&scan.database, known, &Network(self.net.as_ref()));
        let read = move || {
            shard.read(|store| {
                let view = store.snapshot(&scan.database)?;
                scan.run_awaiting(&view, view.requests()?, &peers)
            })
        };
        super::blocking(read).await.map_err(|error| match error {
            ReadError::Closed => WriteError::Closed,
            error => WriteError::Read {
                cause: error.to_string(),
            },
        })
    }
}

/// Reads the machine itself, because the published status lags behind the acknowledgements that wake the caller.
fn sessions_begun(net: &NetHandle) -> Option<u64> {
    net.read(|it| it.sync_machine().met())
}
