//! Drives a node's [`Group`]s: stores their changes, puts their rules in force, and carries their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crdt::internal::partition::is_partition;
use crdt::{VersionVector, Zip215};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use hoarder_proto::internal::group::{
    Group, GroupError, Host, MAX_MESSAGE_BYTES, PROTOCOL, Presence, Request, Response, Right,
    Rollback, SubscriptionState,
};
use kvdb::internal::{Exchange, Sharing};
use kvdb::{
    DatabaseId, DatabaseName, Multiaddr, Node, OpenDatabaseError, PeerId, RepairLoss, Stream,
};
use kvdb_proto::internal::GroupRules;
use tokio::sync::{Mutex, Notify};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use super::state::{State, failed};
use crate::MemberName;
use crate::driver::{now, wall_ms};
use crate::limits::RETRY_DELAY;
use crate::local::LocalCopies;
use crate::salvage::SalvageFile;

const EXCHANGE: Exchange = Exchange {
    protocol: PROTOCOL,
    request_bytes: MAX_MESSAGE_BYTES,
    response_bytes: MAX_MESSAGE_BYTES,
    timeout: Duration::from_secs(30),
};
/// Most requests that a node serves at once.
const MAX_SERVED: usize = 64;
/// Between looks at the connections. It also gathers the changes that a node forwards.
const TICK: Duration = Duration::from_millis(500);
/// After a failed exchange or rollback.
const BACKOFF: Duration = Duration::from_secs(3);
/// An admission reconnects the guest, which must first have read the response.
const LINGER: Duration = Duration::from_millis(200);

/// The subscriptions, and what the node has been told of them.
#[derive(Debug, Default)]
struct Applied {
    state: State,
    rules: Option<GroupRules>,
    kept: BTreeMap<PeerId, Vec<Multiaddr>>,
}

#[derive(Debug)]
pub(super) struct Driver {
    pub(super) node: Node,
    pub(super) copies: LocalCopies,
    /// Held during a caller's change.
    pub(super) changing: Mutex<()>,
    name: Option<MemberName>,
    has_key: bool,
    applied: Mutex<Applied>,
    /// Requests may be due.
    is_changed: AtomicBool,
    wake: Arc<Notify>,
    /// They hold the driver only while they work, so that dropping the node's handles stops it.
    tasks: parking_lot::Mutex<Vec<AbortHandle>>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.close();
    }
}

/// Asks a connected peer.
pub(super) async fn ask(node: &Node, peer: PeerId, request: &Request) -> Option<Response> {
    Response::decode(
        EXCHANGE
            .try_call(&node.streams()?, peer, &request.encode())
            .await?,
    )
}

impl Driver {
    pub(super) async fn start(
        node: Node,
        name: Option<MemberName>,
        has_key: bool,
    ) -> Result<Arc<Self>, String> {
        let mut state = State::load(&node).await?;
        let voided = state.void_restored_tickets(&node).await;
        voided.map_err(|it| it.to_string())?;
        let (shared, groups) = (state.shared_database().cloned(), state.groups.clone());
        let driver = Arc::new(Self {
            copies: LocalCopies::new(node.clone()),
            node,
            changing: Mutex::default(),
            name,
            has_key,
            applied: Mutex::new(Applied {
                state,
                ..Applied::default()
            }),
            is_changed: true.into(),
            wake: Arc::default(),
            tasks: parking_lot::Mutex::default(),
        });
        if let (Some(name), Err(error)) = (shared, driver.check_private()) {
            return Err(format!("{name} is shared by tickets, but {error}"));
        }
        if let Some(incoming) = driver
            .node
            .streams()
            .and_then(|it| it.accept_queued(PROTOCOL))
        {
            let server = kvdb::task::spawn(serve(Arc::downgrade(&driver), incoming));
            driver.tasks.lock().push(server.abort_handle());
        }
        driver.apply(&mut *driver.applied.lock().await).await;
        for (name, group) in groups.iter().filter(|it| it.1.is_subscribed()) {
            match driver.node.database_at(name, group.database().1).await {
                Ok(_) => {}
                // It was dropped through the `kvdb` crate alone, which knows no groups.
                Err(OpenDatabaseError::Generation { .. }) => {
                    let left = driver.update_group(name, |group, _| {
                        group.leave(&VersionVector::default());
                        Ok(())
                    });
                    left.await.map_err(|it| it.to_string())?;
                }
                Err(error) => tracing::error!(%name, %error, "cannot open a subscribed database"),
            }
        }
        let ticks =
            kvdb::task::spawn(Ticker::new().run(Arc::downgrade(&driver), Arc::clone(&driver.wake)));
        driver.tasks.lock().push(ticks.abort_handle());
        Ok(driver)
    }

    pub(super) fn close(&self) {
        self.tasks.lock().drain(..).for_each(|it| it.abort());
    }

    /// Between two open nodes, a subscription would sync every database.
    pub(super) fn check_private(&self) -> Result<(), GroupError> {
        let is_private = self.has_key || !self.node.is_open_to_all();
        is_private.then_some(()).ok_or(GroupError::Open)
    }

    pub(super) fn check_plain(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let is_plain = !is_partition(name)
            && self
                .copies
                .parts(name)
                .is_ok_and(|it| it.partitioning().is_none());
        is_plain
            .then_some(())
            .ok_or_else(|| GroupError::Partitioned(name.clone()))
    }

    pub(super) async fn group(&self, name: &DatabaseName) -> Option<Group> {
        self.applied.lock().await.state.groups.get(name).cloned()
    }

    pub(super) async fn names(&self) -> Vec<DatabaseName> {
        let state = &self.applied.lock().await.state;
        let names: BTreeSet<_> = state.groups.keys().chain(state.paused.keys()).collect();
        names.into_iter().cloned().collect()
    }

    /// A pause does not outlast its generation.
    pub(super) async fn is_paused(&self, name: &DatabaseName) -> bool {
        let Some(generation) = self.applied.lock().await.state.paused.get(name).copied() else {
            return false;
        };
        let copy = self.copies.open(name).await;
        copy.is_ok_and(|it| it.id() == DatabaseId::of(name, generation))
    }

    pub(super) async fn merged(&self, name: &DatabaseName) -> VersionVector {
        let copy = self.copies.open(name).await;
        copy.map(|it| it.merged()).unwrap_or_default()
    }

    pub(super) async fn set_paused(
        &self,
        name: &DatabaseName,
        generation: Option<u64>,
    ) -> Result<(), GroupError> {
        let mut applied = self.applied.lock().await;
        applied
            .state
            .set_paused(&self.node, name, generation)
            .await?;
        self.apply(&mut applied).await;
        self.hurry();
        Ok(())
    }

    pub(super) async fn set_leaving(&self, database: Option<DatabaseId>) {
        let mut applied = self.applied.lock().await;
        (applied.state.leaving, applied.state.is_withdrawn) = (database, false);
        self.apply(&mut applied).await;
        self.hurry();
    }

    pub(super) async fn withdraw_leaving(&self) {
        let mut applied = self.applied.lock().await;
        applied.state.is_withdrawn = true;
        self.apply(&mut applied).await;
    }

    async fn is_leaving(&self, name: &DatabaseName) -> bool {
        let state = &self.applied.lock().await.state;
        let id = |group: &Group| DatabaseId::of(name, group.database().1);
        state.leaving.is_some() && state.leaving == state.groups.get(name).map(id)
    }

    /// Changes or creates a group. Nothing changes unless that succeeds and is stored. Not cancel safe.
    pub(super) async fn update<T>(
        &self,
        name: &DatabaseName,
        change: impl FnOnce(&mut Option<Group>, &mut Host<'_>) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let merged = &self.merged(name).await;
        let mut applied = self.applied.lock().await;
        let mut group = applied.state.groups.get(name).cloned();
        let result = {
            let (signer, verifier) = (&*self.node.signer(), &mut Zip215(rand::rng()));
            change(
                &mut group,
                &mut Host {
                    signer,
                    verifier,
                    now_ms: wall_ms(),
                    merged,
                },
            )?
        };
        if let Some(group) = group {
            let before = applied.state.groups.get(name);
            let is_new = !before.is_some_and(|it| it.is_stored_as(&group));
            let rights = |it: &Group| it.roster().rights();
            let changes = is_new.then(|| (before.map(rights).unwrap_or_default(), rights(&group)));
            applied.state.put_group(&self.node, group).await?;
            if let Some((before, after)) = changes {
                log_changes(name, &before, &after);
                self.apply(&mut applied).await;
                self.is_changed.store(true, SeqCst);
                if before.is_empty() {
                    self.wake.notify_one();
                }
            }
        }
        Ok(result)
    }

    /// As [`Self::update`], for an existing group.
    pub(super) async fn update_group<T>(
        &self,
        name: &DatabaseName,
        change: impl FnOnce(&mut Group, &mut Host<'_>) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let no_group = || GroupError::NotShared(name.clone());
        self.update(name, |group, host| {
            change(group.as_mut().ok_or_else(no_group)?, host)
        })
        .await
    }

    async fn apply(&self, applied: &mut Applied) {
        let (node, rules) = (&self.node, applied.state.rules());
        if applied.rules.as_ref() != Some(&rules) {
            if !applied.state.groups.is_empty() {
                node.admit_guests(true).await;
            }
            Sharing(node)
                .set_rules(applied.rules.insert(rules).clone())
                .await;
        }
        let mut wanted = BTreeMap::<PeerId, Vec<Multiaddr>>::new();
        for (peer, addresses) in applied.state.groups.values().flat_map(Group::wanted_peers) {
            let known = wanted.entry(peer).or_default();
            let new = addresses
                .iter()
                .filter(|it| !known.contains(it))
                .cloned()
                .collect::<Vec<_>>();
            known.extend(new);
        }
        for peer in applied.kept.keys().filter(|it| !wanted.contains_key(it)) {
            node.release_peer(*peer).await;
        }
        for (peer, addresses) in &wanted {
            if applied.kept.get(peer) != Some(addresses) {
                node.keep_connected(*peer, addresses.clone()).await;
            }
        }
        applied.kept = wanted;
    }

    fn hurry(&self) {
        self.is_changed.store(true, SeqCst);
        self.wake.notify_one();
    }

    /// Waits until the subscribers that are connected have this node's roster, or one has heard that it left.
    pub(super) async fn announced(&self, name: &DatabaseName, limit: Duration) {
        self.hurry();
        let has_heard = |group: Group| {
            let (wanted, connected) = (group.wanted_peers(), self.node.peers());
            let mut peers = connected.iter().filter(|it| wanted.contains_key(&it.peer));
            peers.all(|it| group.is_subscribed() && group.request(&it.peer).is_none())
        };
        let heard = async {
            while !self.group(name).await.is_none_or(has_heard) {
                sleep(RETRY_DELAY).await;
            }
        };
        drop(timeout(limit, heard).await);
    }

    async fn respond(&self, peer: PeerId, request: Request) -> Option<Response> {
        let name = {
            let groups = &self.applied.lock().await.state.groups;
            let found = groups.iter().find(|it| it.1.id() == request.group());
            found.map(|it| it.0.clone())
        };
        let Some(name) = name else {
            return Some(request.refusal());
        };
        let response =
            self.update_group(&name, |group, host| Ok(group.respond(peer, &request, host)));
        let response = response.await.ok()?;
        match response {
            Response::Admitted(..) => self.hurry(),
            Response::Roster(_) => self.is_changed.store(true, SeqCst),
            _ => {}
        }
        Some(response)
    }

    /// Exchanges rosters with a peer, until they agree or the next tick is as good.
    async fn exchange(self: Arc<Self>, name: DatabaseName, peer: PeerId) -> Option<()> {
        for _ in 0..2 {
            let Some(request) = self.group(&name).await.and_then(|it| it.request(&peer)) else {
                break;
            };
            let response = ask(&self.node, peer, &request).await?;
            let handled = self.update_group(&name, |group, host| {
                group.responded(peer, &request, response, host);
                Ok(())
            });
            handled.await.ok()?;
        }
        Some(())
    }

    async fn rollback_due(&self, name: &DatabaseName, now: Duration) -> Option<Rollback> {
        let copy = self.copies.open(name).await.ok()?;
        let sessions = Sharing(&self.node).sessions(copy.id()).await.into_iter();
        let sessions = sessions
            .map(|(peer, (durable, _))| (peer, durable))
            .collect();
        let author = |replica: &_| copy.author(replica).ok().flatten();
        let mut applied = self.applied.lock().await;
        let group = applied.state.groups.get_mut(name)?;
        group.rollback(&copy.merged(), &sessions, author, now)
    }

    async fn roll_back(self: Arc<Self>, name: DatabaseName, plan: Rollback) -> Option<()> {
        let replace = async {
            let copy = self.copies.open(&name).await.map_err(failed)?;
            let (node, owned) = (self.node.clone(), name.clone());
            let file = kvdb::task::spawn_blocking(move || SalvageFile::create(node, &owned)).await;
            let mut file = file.map_err(failed)?.map_err(failed)?;
            file.elsewhere = plan.accepted;
            let path = file.path().to_owned();
            let repaired = copy
                .repair(plan.from, RepairLoss::Accept, Box::new(file))
                .await;
            if repaired.is_err() {
                // The values are still in the copy, or an earlier attempt has saved them.
                SalvageFile::remove_if_empty(&path);
            }
            repaired.map(|_| path).map_err(failed)
        };
        match replace.await {
            Ok(path) => {
                tracing::warn!(database = %name, saved_to = %path.display(), "discarded writes of a former writer that the group has refused");
                Some(())
            }
            Err(error) => {
                tracing::warn!(database = %name, %error, "cannot discard the writes that the group has refused; will retry");
                None
            }
        }
    }
}

fn log_changes(
    database: &DatabaseName,
    before: &BTreeMap<PeerId, Right>,
    after: &BTreeMap<PeerId, Right>,
) {
    let peers: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    for peer in peers
        .into_iter()
        .filter(|it| before.get(it) != after.get(it))
    {
        let right = after.get(peer).unwrap_or(&Right::Removed);
        tracing::info!(%database, %peer, ?right, "a subscriber's right has changed");
    }
}

async fn serve(driver: Weak<Driver>, incoming: BoxStream<'static, (PeerId, Stream)>) {
    let respond = |(peer, stream)| {
        let driver = driver.clone();
        async move {
            let _pin = driver.upgrade().map(|it| it.node.pin_connection(peer));
            let handle = |peer, bytes| async move {
                let (driver, request) = (driver.upgrade()?, Request::decode(bytes)?);
                // In a task, so that the exchange's timeout cannot interrupt an update.
                let response = tokio::spawn(async move { driver.respond(peer, request).await });
                Some(response.await.ok()??.encode())
            };
            EXCHANGE.respond(peer, stream, handle).await;
            sleep(LINGER).await;
        }
    };
    incoming.for_each_concurrent(MAX_SERVED, respond).await;
}

/// The background work: one exchange for each group and peer, and one rollback for each group, which has no peer.
struct Ticker {
    started: Instant,
    jobs: BTreeMap<(DatabaseName, Option<PeerId>), JoinHandle<()>>,
    /// The age of each connection at the last tick.
    connected: BTreeMap<PeerId, Duration>,
    addresses: Vec<Multiaddr>,
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.jobs.values().for_each(JoinHandle::abort);
    }
}

impl Ticker {
    fn new() -> Self {
        Self {
            started: now(),
            jobs: BTreeMap::new(),
            connected: BTreeMap::new(),
            addresses: Vec::new(),
        }
    }

    async fn run(mut self, driver: Weak<Driver>, wake: Arc<Notify>) {
        while let Some(driver) = driver.upgrade() {
            let has_groups = self.tick(&driver).await;
            drop(driver);
            drop(
                timeout(
                    if has_groups { TICK } else { Duration::MAX },
                    wake.notified(),
                )
                .await,
            );
        }
    }

    /// Returns whether the node has any group.
    async fn tick(&mut self, driver: &Arc<Driver>) -> bool {
        let (mut names, mut readers, mut is_due) = (Vec::new(), Vec::new(), false);
        for (name, group) in &driver.applied.lock().await.state.groups {
            names.push(name.clone());
            readers.extend(
                (group.is_subscribed() && group.right() == Right::Read).then(|| name.clone()),
            );
            is_due |= group.is_subscribed() && !group.target().is_empty();
        }
        let (running, addresses) = (self.jobs.len(), driver.node.dialable_addresses());
        self.jobs.retain(|_, job| !job.is_finished());
        let connected = driver
            .node
            .peers()
            .into_iter()
            .map(|it| (it.peer, it.connected_for));
        let before = std::mem::replace(&mut self.connected, connected.collect());
        let stayed = |peer: &PeerId| {
            before
                .get(peer)
                .is_some_and(|age| self.connected.get(peer) >= Some(age))
        };
        // A new peer may have spoken since the last tick.
        let is_gone = |peer: &PeerId| {
            !self.connected.contains_key(peer) || (before.contains_key(peer) && !stayed(peer))
        };
        is_due |= driver.is_changed.swap(false, SeqCst)
            || running != self.jobs.len()
            || addresses != self.addresses
            || !before.keys().chain(self.connected.keys()).all(stayed);
        let mut due = Vec::new();
        for name in names.iter().filter(|_| is_due) {
            let is_paused = driver.is_paused(name).await || driver.is_leaving(name).await;
            let presence = Presence {
                state: if is_paused {
                    SubscriptionState::Paused
                } else {
                    SubscriptionState::Active
                },
                name: driver.name.clone(),
                addresses: addresses.clone(),
            };
            let observed = driver.update_group(name, |group, host| {
                group.observe(presence, |peer| !is_gone(peer), host);
                let peers = self
                    .connected
                    .keys()
                    .filter(|it| group.request(it).is_some());
                Ok(peers.map(|it| (name.clone(), *it)).collect::<Vec<_>>())
            });
            match observed.await {
                Ok(peers) => due.extend(peers),
                Err(_) => driver.is_changed.store(true, SeqCst),
            }
        }
        self.addresses = addresses;
        for (name, peer) in due {
            self.spawn(
                (name.clone(), Some(peer)),
                Arc::clone(driver).exchange(name, peer),
            );
        }
        for name in readers {
            if let Some(plan) = driver.rollback_due(&name, self.started.elapsed()).await {
                self.spawn(
                    (name.clone(), None),
                    Arc::clone(driver).roll_back(name, plan),
                );
            }
        }
        !names.is_empty()
    }

    /// Starts a job unless it is running. One that fails blocks its place for a while.
    fn spawn(
        &mut self,
        key: (DatabaseName, Option<PeerId>),
        job: impl Future<Output = Option<()>> + Send + 'static,
    ) {
        self.jobs.entry(key).or_insert_with(|| {
            kvdb::task::spawn(async {
                if job.await.is_none() {
                    sleep(BACKOFF).await;
                }
            })
        });
    }
}
