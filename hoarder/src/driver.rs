//! The driver: one task that owns the controller and performs its actions on a [`kvdb::Node`].
//!
//! Each pair of members uses one stream per direction, which also carries heartbeats.

mod access;
mod commands;
mod commits;
mod disks;
mod first_sync;
mod handle_cache;
mod import;
mod links;
mod migration;
mod on_demand;
mod readers;
mod recovery;
mod registry_reader;
pub(crate) mod state;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crdt::{DatabaseId, DatabaseName, RequestId, Signer, VersionVector, Zip215};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hoarder_proto::Moment;
use hoarder_proto::controller::{
    Controller, Input, Options, Output, RecordDone, RegistryError, Start,
};
use hoarder_proto::registry::{Registry, registry_id};
use hoarder_proto::replicas::{Poll, Standing};
use hoarder_proto::wire::{Answer, Code, Frame};
use kvdb::{Database, DurableChange, DurableChanges, Node, PeerId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::fleet::{FleetError, Serving};
use crate::limits::{READERS_PATIENCE, RETRY_DELAY};

pub(crate) use commands::Command;
use commits::Commits;
use handle_cache::HandleCache;
pub(crate) use import::Imports;
use links::Links;
pub(crate) use links::{DroppedFrames, put, receive, send};
use migration::Failure;
use on_demand::Deferred;
use registry_reader::{Record, RegistryReader};
use state::State;
pub(crate) use state::replace_file;
pub(crate) use store::list_all;

/// Interval of controller ticks and of polling durable state.
const TICK: Duration = Duration::from_millis(500);
/// Maximum commands or events handled before the other sources are polled.
const BURST: usize = 256;
/// Databases polled per tick. Changes are also notified, so idle databases cost little.
const SLICE: usize = 8;

/// The results of background tasks.
#[derive(Debug)]
enum Event {
    Input(Box<Input>),
    /// What became of a group of writes.
    Committed(DatabaseId, Vec<Input>),
    Opened(DatabaseId, Database),
    /// Opening failed because the database was dropped or the node is closed.
    NotOpened(DatabaseId),
    /// An idle database was closed, with its durable state if known.
    Closed(DatabaseId, Option<VersionVector>),
    Polled(PeerId, Poll, oneshot::Sender<Standing>),
    /// This member reports that the local one was forgotten.
    RemovedBy(PeerId),
}

impl From<Input> for Event {
    fn from(input: Input) -> Self {
        Self::Input(Box::new(input))
    }
}

/// State that the driver updates and `Fleet` handles read.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Open databases.
    pub(crate) open: AtomicUsize,
    /// Idle databases closed since startup.
    pub(crate) closed: AtomicU64,
    pub(crate) lost: Arc<DroppedFrames>,
    /// Cached default durabilities, cleared whenever the registry changes.
    pub(crate) durabilities: parking_lot::RwLock<BTreeMap<crdt::DatabaseName, crate::Durability>>,
    pub(crate) access: tokio::sync::watch::Sender<crate::fleet::AccessRecords>,
}

/// Starts the driver. Returns its command queue and a future that resolves when it ends.
pub(crate) async fn start(
    node: Node,
    directory: PathBuf,
    options: Options,
    imports: Imports,
    counters: Arc<Counters>,
) -> Result<(mpsc::Sender<Command>, BoxFuture<'static, ()>), Failure> {
    let home = directory.clone();
    let mut state = kvdb::task::spawn_blocking(move || State::open(&home)).await??;
    disks::check(&node, &directory, &mut state).await?;
    node.reserve_database(registry_id()).await;
    let registry = import::open_registry(&node, &directory, state.store, imports.exclusive).await?;
    let (commands, asked) = mpsc::channel(256);
    let (events, happened) = mpsc::channel(1_024);
    let streams = node.streams().ok_or("the node has no network")?;
    let mut others = options.members.clone();
    others.remove(&node.peer_id());
    for peer in &others {
        node.keep_connected(*peer, Vec::new()).await;
    }
    let links = Links::start(streams, others, events.clone(), &counters.lost)
        .ok_or("a fleet is already running on this node")?;
    let durable_changes = node.durable_changes().ok_or("the node has no network")?;
    let ended = events.clone();
    let mut driver = Driver::new(
        (node, registry, state),
        options,
        links,
        durable_changes,
        events,
        counters,
    );
    driver.controller.import_with(imports.settings);
    driver.begin().await?;
    driver.spawn_access_tasks();
    kvdb::task::spawn(driver.run(asked, happened));
    Ok((commands, async move { ended.closed().await }.boxed()))
}

#[expect(
    clippy::disallowed_methods,
    reason = "the driver is where time comes from"
)]
pub(crate) fn now() -> std::time::Instant {
    std::time::Instant::now()
}

/// The wall clock, as time since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "the driver is where time comes from"
)]
fn wall_time() -> Duration {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
}

/// The wall clock in Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    u64::try_from(wall_time().as_millis()).unwrap_or(0) & (u64::MAX >> 1)
}

/// Generates a request id from a timestamp and random bytes. The timestamp keeps concurrent requests adjacent in the store, which
/// avoids a random lookup for each.
#[must_use]
pub fn new_request() -> RequestId {
    RequestId((wall_time().as_micros() << 64 | u128::from(rand::random::<u64>())).to_be_bytes())
}

/// The next command. With `linger`, yields once so that callers that were just answered can join
/// the group commit.
async fn next_in_burst(commands: &mut mpsc::Receiver<Command>, linger: bool) -> Option<Command> {
    let next = commands.try_recv().ok();
    if next.is_some() || !linger {
        return next;
    }
    tokio::task::yield_now().await;
    commands.try_recv().ok()
}

struct Driver {
    node: Node,
    registry: Database,
    state: State,
    controller: Controller,
    links: Links,
    durable_changes: DurableChanges,
    events: mpsc::Sender<Event>,
    started: std::time::Instant,
    handles: HandleCache<Database>,
    counters: Arc<Counters>,
    commits: Commits,
    /// Work that waits for a database to open, with its deadline.
    waiting: BTreeMap<DatabaseId, Vec<(Moment, Deferred)>>,
    /// The position of the search for idle databases.
    searched: Option<(Moment, DatabaseId)>,
    /// Freezes that wait for an open or close in progress.
    freezing: BTreeMap<DatabaseId, u64>,
    /// Freezes that wait for readers, with their deadlines.
    reading: BTreeMap<DatabaseId, (u64, Moment)>,
    /// Open databases in which a live member lags.
    behind: BTreeSet<DatabaseId>,
    /// Closed databases in which an absent member lags.
    owed: BTreeSet<DatabaseId>,
    /// When a member was last asked to open a database.
    woken: BTreeMap<(DatabaseId, PeerId), Moment>,
    records: RegistryReader,
    access: access::AccessState,
    recovery: recovery::Tasks,
    /// What was last said to be on disk.
    durable: BTreeMap<DatabaseId, BTreeMap<PeerId, VersionVector>>,
    /// Where the looking at all of them stands.
    cursor: Option<DatabaseId>,
    callers: BTreeMap<u64, oneshot::Sender<(Code, Answer)>>,
    /// Local readers that wait for their quorum check.
    readers: BTreeMap<u64, (DatabaseName, oneshot::Sender<Result<Serving, FleetError>>)>,
    changes: BTreeMap<u64, oneshot::Sender<Result<RecordDone, RegistryError>>>,
    token: u64,
    /// The free-space measurement in progress. A hung disk blocks at most one.
    measuring: Option<JoinHandle<()>>,
}

impl Driver {
    fn new(
        (node, registry, state): (Node, Database, State),
        options: Options,
        links: Links,
        durable_changes: DurableChanges,
        events: mpsc::Sender<Event>,
        counters: Arc<Counters>,
    ) -> Self {
        let (me, limit) = (node.peer_id(), options.max_open_databases);
        let start = Start {
            me,
            boot: rand::random::<u64>() >> 1,
            store: state.store,
            opening: state.opening,
            databases: Vec::new(),
        };
        let signer: Box<dyn Signer + Send> = Box::new(store::NodeSigner(node.signer()));
        let verifier = Box::new(Zip215(rand::make_rng::<rand::rngs::StdRng>()));
        let controller = Controller::new(
            start,
            options,
            signer,
            verifier,
            Box::new(rand::random),
            Moment::ZERO,
        );
        Self {
            node,
            records: RegistryReader::new(registry.clone()),
            registry,
            state,
            controller,
            links,
            durable_changes,
            events,
            started: now(),
            handles: HandleCache::new(limit),
            counters,
            commits: Commits::default(),
            waiting: BTreeMap::new(),
            searched: None,
            freezing: BTreeMap::new(),
            reading: BTreeMap::new(),
            behind: BTreeSet::new(),
            owed: BTreeSet::new(),
            woken: BTreeMap::new(),
            durable: BTreeMap::new(),
            cursor: None,
            callers: BTreeMap::new(),
            readers: BTreeMap::new(),
            changes: BTreeMap::new(),
            token: 0,
            measuring: None,
            access: access::AccessState::default(),
            recovery: recovery::Tasks::default(),
        }
    }

    /// Loads the registry and the fleet's local databases.
    async fn begin(&mut self) -> Result<(), Failure> {
        if self.state.draining {
            self.input(Input::Drain(true)).await;
        }
        let records = self.records.changes().await?;
        let mut registry = Registry::default();
        for (key, value) in &records {
            registry.apply(key, value.as_ref());
        }
        let synced = self.check_first_sync(&registry).await?;
        self.apply_access(self.controller.access_rules(&registry))
            .await;
        // The controller must know the local databases before it sees the claims. A database that
        // was dropped in the meantime is deleted without being opened.
        let mut stored = Vec::new();
        for info in self.node.databases()? {
            let live = registry.live(&info.id).is_some();
            let offered = registry
                .offers(&info.name)
                .contains_key(&self.node.peer_id());
            let unreadable = if !live && !offered {
                None
            } else if !offered && self.handles.free_slots() > 0 {
                let open = self.node.database_at(&info.name, info.generation).await;
                open.map(|open| self.handles.opened(info.id, open, Moment::ZERO))
                    .err()
                    .map(|error| error.to_string())
            } else {
                let found = self.node.stored(&info.name);
                found
                    .map(|vv| stored.extend(vv.map(|vv| (info.id, vv))))
                    .err()
                    .map(|error| error.to_string())
            };
            if let Some(error) = unreadable {
                // Treat it as absent, so that the other databases are still served.
                tracing::error!(name = %info.name, error, "cannot read a database");
                continue;
            }
            if offered || registry.name_of(&info.id).is_some() {
                self.controller.found(info.id);
            }
        }
        self.apply_registry(records).await;
        self.publish_access_records(synced);
        for (database, vv) in stored {
            self.stored(database, vv).await;
        }
        let all: Vec<DatabaseId> = self.handles.after(None).chain([registry_id()]).collect();
        self.poll_durable(all).await;
        self.counters.open.store(self.handles.len(), Relaxed);
        Ok(())
    }

    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        mut events: mpsc::Receiver<Event>,
    ) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let deadline = self
                .controller
                .deadline()
                .map(|at| (self.started + at).into());
            // Registering a timer can cost a system call, so an unchanged one is kept.
            if let Some(at) = deadline.filter(|at| *at != alarm.deadline()) {
                alarm.as_mut().reset(at);
            }
            tokio::select! {
                command = commands.recv() => {
                    let (mut next, mut left) = (command, BURST);
                    if next.is_none() {
                        return;
                    }
                    while let Some(command) = next {
                        if let Command::Close(reply) = command {
                            return self.shut_down(reply).await;
                        }
                        self.command(command).await;
                        left -= 1;
                        next = if left > 0 { next_in_burst(&mut commands, self.commits.is_filling()).await } else { None };
                    }
                }
                Some(event) = events.recv() => {
                    self.event(event).await;
                    for _ in 1..BURST {
                        let Ok(event) = events.try_recv() else { break };
                        self.event(event).await;
                    }
                }
                Some(change) = self.durable_changes.next() => {
                    let changed = match change {
                        DurableChange::Of(changed) => changed.into_iter().filter(|id| self.is_ours(id)).collect(),
                        DurableChange::Missed => self.handles.after(None).chain([registry_id()]).collect(),
                    };
                    self.poll_durable(changed).await;
                }
                () = &mut alarm, if deadline.is_some() => self.input(Input::Tick(wall_ms())).await,
                _ = ticks.tick() => {
                    let wanted = self.slice();
                    self.forget_former_holders(&wanted).await;
                    self.poll_durable(wanted).await;
                    self.reopen_lagging();
                    self.advance_freezes().await;
                    self.poll_recovery().await;
                    self.input(Input::Refuses(self.node.refuses_writes().is_some())).await;
                    self.measure();
                    self.input(Input::Tick(wall_ms())).await;
                }
            }
            self.commit().await;
        }
    }

    async fn forget_former_holders(&mut self, databases: &[DatabaseId]) {
        for id in databases {
            if self.controller.is_sole_holder(id)
                && let Some(database) = self.handles.get(id)
            {
                database.forget_absent_peers().await;
            }
        }
    }

    async fn shut_down(mut self, reply: oneshot::Sender<()>) {
        self.input(Input::Leave).await;
        // Give the final heartbeat time to leave.
        tokio::time::sleep(RETRY_DELAY).await;
        let _ = reply.send(());
    }

    async fn event(&mut self, event: Event) {
        match event {
            Event::Input(input) => {
                match &*input {
                    // Acknowledgements bypass the controller. A report older than them would look
                    // like a rollback.
                    Input::Frame(_, Frame::State { database, .. }) => {
                        self.poll_durable(vec![*database]).await;
                        // Either side may have blocks that the other lacks.
                        self.wake(*database);
                    }
                    // The controller must see its write before the completion, or it would write
                    // again.
                    Input::RegistryWritten(..) => self.read_registry().await,
                    _ => {}
                }
                self.input(*input).await;
            }
            Event::Committed(id, answers) => {
                self.commits.done(&id);
                for answer in answers {
                    self.input(answer).await;
                }
            }
            // Dropped while it was being opened.
            Event::Opened(id, _) if self.controller.registry().is_dropped(&id) => {
                self.not_opened(id);
                self.destroy(id);
                self.open_and_evict();
            }
            Event::Opened(id, database) => self.opened(id, database).await,
            Event::NotOpened(id) => {
                self.not_opened(id);
                self.open_and_evict();
            }
            Event::Polled(peer, poll, reply) => drop(reply.send(self.polled(peer, &poll))),
            Event::RemovedBy(peer) => {
                let outputs = self.controller.removed_by(&peer);
                self.outputs(outputs).await;
            }
            Event::Closed(id, vv) => self.closed(id, vv).await,
        }
    }

    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    async fn outputs(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            for input in self.output(output).await {
                self.input(input).await;
            }
        }
    }

    /// Processes an input and the inputs that immediately result from it.
    async fn input(&mut self, input: Input) {
        let (mut first, mut inputs) = (Some(input), std::collections::VecDeque::new());
        while let Some(input) = first.take().or_else(|| inputs.pop_front()) {
            let now = self.now();
            for output in self.controller.handle(input, now) {
                inputs.extend(self.output(output).await);
            }
        }
    }

    /// Measures free space for the databases that may not fit.
    fn measure(&mut self) {
        let cramped = self.controller.cramped();
        let idle = self.measuring.as_ref().is_none_or(JoinHandle::is_finished);
        if cramped.is_empty() || !idle {
            return;
        }
        let registry = self.controller.registry();
        let named = |database| Some((database, registry.name_of(&database)?.0.clone()));
        let named = cramped.into_iter().filter_map(named).collect();
        self.measuring = Some(store::measure(
            self.node.clone(),
            named,
            self.events.clone(),
        ));
    }

    fn is_ours(&self, database: &DatabaseId) -> bool {
        *database == registry_id() || self.handles.get(database).is_some()
    }

    /// The databases to poll: the registry, those with lagging members, and the next few others.
    fn slice(&mut self) -> Vec<DatabaseId> {
        let mut slice: Vec<DatabaseId> = self.handles.after(self.cursor).take(SLICE).collect();
        self.cursor = if slice.len() < SLICE {
            None
        } else {
            slice.last().copied()
        };
        slice.extend(self.behind.iter().copied().chain([registry_id()]));
        slice
    }

    /// Reports changes in the local and remote durable state of these databases to the controller.
    async fn poll_durable(&mut self, wanted: Vec<DatabaseId>) {
        for database in wanted {
            let changed = self.node.durable(database).await;
            // Registry entries must precede the version vector that covers them.
            if database == registry_id() {
                self.read_registry().await;
            }
            let connected: Vec<PeerId> = changed.iter().map(|(peer, _)| *peer).collect();
            let me = self.node.peer_id();
            // Forget members that closed the database, so that their state is reported again.
            if let Some(known) = self.durable.get_mut(&database) {
                known.retain(|peer, _| *peer == me || connected.contains(peer));
            }
            for (peer, vv) in changed {
                let known = self.durable.entry(database).or_default();
                if known.get(&peer) != Some(&vv) {
                    known.insert(peer, vv.clone());
                    self.handles.touch(&database, self.started.elapsed());
                    Box::pin(self.input(Input::Durable(database, peer, vv))).await;
                }
            }
            if self.handles.get(&database).is_some() {
                self.wake_others(database, &connected);
            }
        }
    }

    /// Hands in what has changed in the registry.
    async fn read_registry(&mut self) {
        match self.records.changes().await {
            Ok(changes) => self.apply_registry(changes).await,
            Err(error) => tracing::warn!(%error, "cannot read the fleet's registry; retrying"),
        }
    }

    async fn apply_registry(&mut self, changes: Vec<Record>) {
        if !changes.is_empty() {
            let (was_member, me) = (self.controller.is_member(), self.node.peer_id());
            let declined = self.controller.registry().declined_by(&me).count();
            self.counters.durabilities.write().clear();
            Box::pin(self.input(Input::RegistryMerged(self.registry.merged()))).await;
            Box::pin(self.input(Input::Registry(changes))).await;
            self.update_access_records().await;
            let rules = self.controller.access_rules(self.controller.registry());
            self.apply_access(rules).await;
            if was_member && !self.controller.is_member() {
                tracing::error!(
                    "this node was forgotten and is no longer a fleet member; rejoin with a new identity"
                );
            }
            if self.controller.registry().declined_by(&me).count() > declined {
                tracing::warn!(
                    "not enough free disk space for a database; leaving it to other members"
                );
            }
        }
    }

    /// Reports the durable state of a closed database.
    async fn stored(&mut self, database: DatabaseId, vv: VersionVector) {
        let me = self.node.peer_id();
        self.durable
            .entry(database)
            .or_default()
            .insert(me, vv.clone());
        self.input(Input::Durable(database, me, vv)).await;
    }

    /// Performs an action, and returns its completions if they are immediate.
    async fn output(&mut self, output: Output) -> Vec<Input> {
        match output {
            Output::Publish(beat) => self.links.all(&Frame::Beat(beat)),
            Output::Send(peer, frame) => self.links.send(peer, &frame),
            Output::LetIn(peer) => {
                self.node.let_in(peer).await;
                self.node.keep_connected(peer, Vec::new()).await;
                self.links.add(peer);
            }
            Output::Open(database) | Output::Thaw(database) => {
                self.freezing.remove(&database);
                self.reading.remove(&database);
                self.handles.want(database);
                self.open_and_evict();
                // Before anything of a new one has come.
                self.measure();
            }
            Output::Freeze(database, number)
                if self.handles.get(&database).is_some_and(Database::is_shared) =>
            {
                self.reading
                    .insert(database, (number, self.now() + READERS_PATIENCE));
            }
            Output::Freeze(database, number) => return self.freeze(database, number).await,
            Output::Destroy(database) => self.destroy(database),
            Output::WriteRegistry(token, changes) => {
                store::write_registry(self.registry.clone(), token, changes, self.events.clone());
            }
            Output::SetStore(store) => {
                self.state.renew(store).await;
            }
            Output::Commit(call, database, request, payload) => {
                self.use_open(database, Deferred::Commit(call, request, payload));
            }
            Output::Read(call, database, payload) => {
                self.use_open(database, Deferred::Read(call, payload));
            }
            Output::Reply(token, code, answer) => {
                if let Some(caller) = self.callers.remove(&token) {
                    // The caller may have given up.
                    let _ = caller.send((code, answer));
                } else {
                    self.checked(token, code);
                }
            }
            Output::Record(token, outcome) => {
                if let Some(caller) = self.changes.remove(&token) {
                    let _ = caller.send(outcome);
                }
            }
        }
        Vec::new()
    }

    /// Deletes a dropped database, or the local copy after a hand-off.
    fn destroy(&mut self, database: DatabaseId) {
        self.handles.remove(&database);
        self.freezing.remove(&database);
        self.reading.remove(&database);
        self.behind.remove(&database);
        self.owed.remove(&database);
        self.durable.remove(&database);
        self.run_deferred(database);
        let Some((name, generation)) = self.controller.registry().name_of(&database) else {
            return;
        };
        let dropped = self.controller.registry().is_dropped(&database);
        store::destroy(
            self.node.clone(),
            (name.clone(), generation, database),
            dropped,
            self.events.clone(),
        );
    }

    /// Freezes the databases whose readers have finished or run out of time.
    async fn advance_freezes(&mut self) {
        let now = self.now();
        let read =
            |database: &DatabaseId| self.handles.get(database).is_some_and(Database::is_shared);
        let due = self
            .reading
            .iter()
            .filter(|(database, (_, until))| now >= *until || !read(database));
        for database in due.map(|(database, _)| *database).collect::<Vec<_>>() {
            let Some((number, _)) = self.reading.remove(&database) else {
                continue;
            };
            for input in self.freeze(database, number).await {
                self.input(input).await;
            }
        }
    }

    /// A closed database merges and accepts nothing more.
    async fn freeze(&mut self, database: DatabaseId, number: u64) -> Vec<Input> {
        let Some(open) = self.handles.remove(&database) else {
            // Wait for an open or close in progress. A closed database is already frozen.
            let under_way =
                self.handles.is_opening(&database) || self.handles.is_closing(&database);
            if under_way {
                self.freezing.insert(database, number);
                return Vec::new();
            }
            self.run_deferred(database);
            return vec![Input::Frozen(database, number)];
        };
        // Read the version vector after closing, so that the hand-off covers every block.
        match open.close_and_tell().await {
            Ok(vv) => vec![
                Input::Durable(database, self.node.peer_id(), vv),
                Input::Frozen(database, number),
            ],
            Err(error) => {
                tracing::warn!(%database, %error, "cannot close a database for hand-off");
                Vec::new()
            }
        }
    }
}
