//! The driver: the part of the node's event loop that owns the [`Member`] and performs its actions on a [`kvdb::Node`].
//!
//! Each pair of members uses one stream per direction, which also carries heartbeats.

mod access;
mod commands;

pub(crate) mod disks;
mod first_sync;

mod import;
mod links;
mod migration;

pub(crate) mod polls;
mod recovery;
mod registry_reader;
pub(crate) mod state;
mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crdt::ballots::Ballots;
use crdt::{DatabaseId, RequestId, Zip215};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use hoarder_proto::Moment;
use hoarder_proto::controller::{Controller, Input, Options, RecordDone, RegistryError, Start};
use hoarder_proto::internal::{
    BootClockReading, Callers, CommitMode, ControllerSetup, Request, Response,
};
use hoarder_proto::member::{self, Action, Found, Load, Member, Source};
use hoarder_proto::registry::{Registry, registry_id};
use hoarder_proto::wire::Frame;
use kvdb::internal::{Conversions, Disks, Replication};
use kvdb::{Database, Node, PeerId};
use kvdb_proto::health::internal::Impact;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::error::FleetError;
use crate::limits::{MAX_OPEN, MEMBER_TICK, RETRY_DELAY};
use crate::types::{AccessRecords, Serving};

use commands::PendingCall;
pub(crate) use commands::{CallResponse, Command, QueuedCall, WriteWindow};
pub(crate) use import::Imports;
use links::Links;
pub(crate) use links::{DroppedFrames, put, receive, send};
use migration::Failure;
use registry_reader::RegistryReader;
use state::State;
pub(crate) use state::replace_file;
pub(crate) use store::{VALUE_READS, list_all};

/// Maximum commands or events handled before the other sources are polled.
const BURST: usize = 256;

/// The results of background tasks.
#[derive(Debug)]
enum Event {
    Member(member::Event<Database>),
    /// An edge replica has listed its copies.
    Copies(PeerId, hoarder_proto::internal::Copies),
    Vitals(PeerId, hoarder_proto::internal::LastVitals),
    Polled(PeerId, Request, bool, oneshot::Sender<Response>),
    /// The given member reports that the fleet has forgotten this node.
    RemovedBy(PeerId),
}

impl From<member::Event<Database>> for Event {
    fn from(event: member::Event<Database>) -> Self {
        Self::Member(event)
    }
}

impl From<Input> for Event {
    fn from(input: Input) -> Self {
        member::Event::Input(input).into()
    }
}

/// State that the driver updates and `Fleet` handles read.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Open databases.
    pub(crate) open: AtomicUsize,
    /// Idle databases closed since startup.
    pub(crate) closed: AtomicU64,
    /// The fleet has no other member, live or not.
    pub(crate) is_sole_member: AtomicBool,
    pub(crate) lost: Arc<DroppedFrames>,
    pub(crate) window: WriteWindow,
    /// Cached default durabilities, cleared whenever the registry changes.
    pub(crate) durabilities: parking_lot::RwLock<BTreeMap<crdt::DatabaseName, crate::Durability>>,
    pub(crate) layouts: parking_lot::RwLock<Arc<crdt::internal::partition::Layouts>>,
    pub(crate) access: tokio::sync::watch::Sender<AccessRecords>,
    /// The fleet's time. It is trusted only while another member has confirmed it.
    pub(crate) clock: kvdb::internal::Clock,
}

/// Whether a starting member keeps, removes or replaces the zone of its last run.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the names say it")]
pub enum ZoneSetting {
    Keep,
    Remove,
    Set(crate::Zone),
}

/// The settings with which a member starts.
pub(crate) struct MemberSetup {
    pub(crate) options: Options,
    pub(crate) imports: Imports,
    pub(crate) zone: ZoneSetting,
}

impl MemberSetup {
    /// The member keeps the zone of its last run.
    pub(crate) fn new(options: Options, imports: Imports) -> Self {
        let zone = ZoneSetting::Keep;
        Self {
            options,
            imports,
            zone,
        }
    }
}

/// Starts the driver. Returns its command queue and a future that resolves when it ends.
pub(crate) async fn start(
    node: Node,
    directory: PathBuf,
    setup: MemberSetup,
    counters: Arc<Counters>,
) -> Result<(mpsc::Sender<Command>, BoxFuture<'static, ()>), Failure> {
    let MemberSetup {
        options,
        imports,
        zone,
    } = setup;
    let home = directory.clone();
    let mut state = kvdb::task::spawn_blocking(move || State::open(&home)).await??;
    disks::check(&node, &directory, &mut state).await?;
    node.reserve_database(registry_id()).await;
    let registry = import::open_registry(&node, &directory, state.store, imports.exclusive).await?;
    let unconverted = Conversions(&node).resume().await?;
    let (commands, asked) = mpsc::channel(256);
    let (events, happened) = mpsc::channel(1_024);
    let streams = node.streams().ok_or("the node has no network")?;
    let mut others = options.members.clone();
    others.remove(&node.peer_id());
    for peer in &others {
        node.keep_connected(*peer, Vec::new()).await;
    }
    let replication = Replication::of(&node).ok_or("the node has no network")?;
    let links = Links::start(
        streams,
        replication.event_loop(),
        others,
        events.clone(),
        &counters.lost,
    )
    .ok_or("a fleet is already running on this node")?;
    let durable_changes = replication.changes();
    let event_loop = replication.event_loop();
    let ended = events.clone();
    let started = now();
    let limit = options.max_open_databases;
    Disks(&node).warn_below(options.reserve);
    let mut controller = new_controller(&node, &state, options);
    controller.import_with(imports.settings);
    let saved = counters.clock.join_fleet(node.data_dir());
    controller.resume_time(saved, started.elapsed());
    // An empty controller has no actions yet.
    match zone {
        ZoneSetting::Keep => {}
        ZoneSetting::Remove => drop(controller.set_zone(None)),
        ZoneSetting::Set(zone) => drop(controller.set_zone(Some(zone))),
    }
    if state.draining {
        controller.handle(Input::Drain(true), Moment::ZERO);
    }
    let mut records = RegistryReader::new(registry.clone());
    let entries = records.changes().await?;
    let mut stored = Registry::default();
    for (key, value) in &entries {
        stored.apply(key, value.as_ref());
    }
    counters.layouts.write().clone_from(stored.layouts());
    let synced = first_sync::check(&node, &stored).await?;
    let mut access = access::AccessState::default();
    access.apply(&node, controller.access_rules(&stored)).await;
    let found = load(&node, &stored, &mut controller, limit).await?;
    let recovery = recovery::Tasks::start(&node, &mut controller, unconverted);
    let whole = (registry.merged(), entries);
    let mut driver = Driver {
        member: Member::new(
            controller,
            found,
            whole,
            Database::is_shared,
            started.elapsed(),
        ),
        node,
        registry,
        state,
        links,
        durable_changes,
        events,
        replication,
        commits: FuturesUnordered::new(),
        started,
        counters,
        records,
        access,
        recovery,
        callers: BTreeMap::new(),
        readers: BTreeMap::new(),
        changes: BTreeMap::new(),
        token: 0,
        measuring: None,
        declined: 0,
        is_member: true,
    };
    driver.observe_clock();
    driver.drive().await;
    driver.publish_access_records(synced);
    driver.publish_size();
    driver.spawn_access_tasks();
    event_loop.add(Box::pin(driver.run(asked, happened)));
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
pub(crate) fn wall_time() -> Duration {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
}

/// The wall clock in Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    u64::try_from(wall_time().as_millis()).unwrap_or(0) & (u64::MAX >> 1)
}

/// Generates a request id from a timestamp and random bytes.
#[must_use]
pub fn new_request() -> RequestId {
    kvdb::batch::new_request()
}

fn new_controller(node: &Node, state: &State, options: Options) -> Controller {
    let start = Start {
        me: node.peer_id(),
        boot: rand::random::<u64>() >> 1,
        store: state.store,
        opening: state.opening,
        databases: Vec::new(),
    };
    let setup = ControllerSetup {
        start,
        options,
        signer: Box::new(store::NodeSigner(node.signer())),
        verifier: Box::new(Zip215(rand::make_rng::<rand::rngs::StdRng>())),
        random: Box::new(rand::random),
    };
    setup.current(Moment::ZERO)
}

/// Loads the fleet's local databases. One that cannot be read is left out, so that the others are still served.
async fn load(
    node: &Node,
    registry: &Registry,
    controller: &mut Controller,
    mut slots: usize,
) -> Result<Vec<(DatabaseId, Found<Database>)>, Failure> {
    let mut all = Vec::new();
    let stored = node.databases()?;
    if stored.len() > slots.max(MAX_OPEN) {
        // Too many databases to open them all. Opening an arbitrary subset would only delay the start, so open none.
        slots = 0;
    }
    for info in stored {
        let mut inspect = || {
            let ballots = node.stored_ballots(&info.name)?;
            let unfinished = ballots.as_ref().and_then(Ballots::unfinished);
            if let Some(last) = unfinished.and_then(|(_, mut blocks)| blocks.pop()) {
                controller.found_unfinished(info.id, last.dot());
            }
            Ok::<_, Failure>(ballots.as_ref().map(Ballots::merged))
        };
        let found = match Load::of(&info.id, &info.name, &node.peer_id(), registry, slots > 0) {
            Load::Skip => continue,
            Load::Report => Ok(Found::Closed(None)),
            Load::Inspect => inspect().map(Found::Closed),
            Load::Open => {
                let opened = node.database_at(&info.name, info.generation).await;
                slots -= usize::from(opened.is_ok());
                let opened = opened.map_err(Failure::from);
                opened.and_then(|database| inspect().map(|_| Found::Open(database)))
            }
        };
        match found {
            Ok(found) => all.push((info.id, found)),
            Err(error) => tracing::error!(name = %info.name, %error, "cannot read a database"),
        }
    }
    Ok(all)
}

struct Driver {
    node: Node,
    registry: Database,
    state: State,
    member: Member<Database>,
    links: Links,
    replication: Replication,
    durable_changes: broadcast::Receiver<DatabaseId>,
    /// The group commits and agreement steps that the engine is working on.
    commits: FuturesUnordered<BoxFuture<'static, member::Event<Database>>>,
    events: mpsc::Sender<Event>,
    started: std::time::Instant,
    counters: Arc<Counters>,
    records: RegistryReader,
    access: access::AccessState,
    recovery: recovery::Tasks,
    callers: BTreeMap<u64, PendingCall>,
    readers: BTreeMap<u64, oneshot::Sender<Result<Serving, FleetError>>>,
    changes: BTreeMap<u64, oneshot::Sender<Result<RecordDone, RegistryError>>>,
    token: u64,
    /// The free-space measurement in progress. A hung disk blocks at most one.
    measuring: Option<JoinHandle<()>>,
    /// The number of declined databases, as last logged.
    declined: usize,
    is_member: bool,
}

impl Driver {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        mut events: mpsc::Receiver<Event>,
    ) {
        let mut ticks = tokio::time::interval(MEMBER_TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut disk_changes = 0;
        loop {
            let deadlines = [
                self.controller().deadline(),
                Callers::deadline(&self.member),
            ];
            let deadline = deadlines.into_iter().flatten().min();
            let deadline = deadline.map(|at| (self.started + at).into());
            // Registering a timer can cost a system call, so an unchanged one is kept.
            if let Some(at) = deadline.filter(|at| *at != alarm.deadline()) {
                alarm.as_mut().reset(at);
            }
            tokio::select! {
                command = commands.recv() => {
                    let mut next = command;
                    let mut left = BURST;
                    if next.is_none() {
                        return;
                    }
                    while let Some(command) = next {
                        if let Command::Close(reply) = command {
                            return Box::pin(self.shut_down(reply)).await;
                        }
                        self.command(command).await;
                        left -= 1;
                        next = if left > 0 { self.next_in_burst(&mut commands).await } else { None };
                    }
                    self.drive().await;
                }
                Some(event) = events.recv() => {
                    self.event(event).await;
                    for _ in 1..BURST {
                        let Ok(event) = events.try_recv() else { break };
                        self.event(event).await;
                    }
                }
                Some(committed) = self.commits.next() => self.handle(committed).await,
                changed = self.durable_changes.recv() => {
                    // After an overflow, any database may have changed.
                    if changed.is_err() {
                        self.durable_changes = self.replication.changes();
                    }
                    self.handle(member::Event::Changed(changed.ok())).await;
                }
                () = &mut alarm, if deadline.is_some() => self.wake().await,
                _ = ticks.tick() => {
                    self.poll_recovery();
                    let refuses = self.report_impairments().await;
                    let wall_ms = wall_ms();
                    self.handle(member::Event::Tick { wall_ms, refuses }).await;
                }
            }
            // Report disk changes at once, because the writes until the next tick could exceed a small disk's reserve.
            if std::mem::replace(&mut disk_changes, Disks(&self.node).changes()) != disk_changes {
                self.report_impairments().await;
            }
            while self.member.flush(self.now()) {
                self.drive().await;
            }
        }
    }

    async fn wake(&mut self) {
        let now = self.observe_clock();
        if self.controller().deadline().is_some_and(|at| now >= at) {
            self.input(Input::Tick(wall_ms())).await;
        }
        let is_wanted = |token| {
            let caller = self.callers.get(&token);
            caller.is_some_and(|caller| !caller.reply.is_closed() && caller.guard.allows())
        };
        Callers(&mut self.member).resume(now, is_wanted);
        self.drive().await;
    }

    /// Takes the next queued command. If there is none while a group commit is forming, yields once, so that callers that have just
    /// received a response can add their next writes to that group.
    async fn next_in_burst(&mut self, commands: &mut mpsc::Receiver<Command>) -> Option<Command> {
        if commands.is_empty() {
            self.drive().await;
            if self.member.is_filling() {
                tokio::task::yield_now().await;
            }
        }
        commands.try_recv().ok()
    }

    /// Reports the disks' problems and fsync time to the controller. Returns whether a store refuses replicated writes.
    async fn report_impairments(&mut self) -> bool {
        let report = Disks(&self.node).impairments();
        let now = self.observe_clock();
        let is_behind = report.iter().any(|it| it.impact == Impact::Behind);
        let sync_time = Disks(&self.node).sync_time();
        self.member.run(now, |controller, now| {
            ((), controller.report_impairments(report, now))
        });
        self.member.run(now, |controller, now| {
            ((), controller.report_sync_time(sync_time, now))
        });
        self.drive().await;
        is_behind || self.node.refuses_writes().is_some()
    }

    async fn shut_down(mut self, reply: oneshot::Sender<()>) {
        self.input(Input::Leave).await;
        // Allow time for the final heartbeat to be sent.
        tokio::time::sleep(RETRY_DELAY).await;
        let _ = reply.send(());
    }

    /// Gives the controller the current clock readings. Call it before each command and event: the host may have been suspended meanwhile.
    fn observe_clock(&mut self) -> Moment {
        let now = self.now();
        let clock = &self.counters.clock;
        let started = self.started;
        let by_boot_clock = || {
            Some(BootClockReading {
                time: clock.current(),
                at: started.elapsed(),
            })
        };
        self.member
            .controller_mut()
            .observe_clock(wall_ms(), now, by_boot_clock);
        now
    }

    async fn event(&mut self, event: Event) {
        let now = self.observe_clock();
        match event {
            Event::Member(event) => self.member.handle(event, now),
            Event::Polled(peer, poll, is_new, reply) => {
                drop(reply.send(self.polled(peer, &poll, is_new)));
            }
            Event::Copies(peer, copies) => {
                self.member.controller_mut().report_copies(peer, &copies);
            }
            Event::Vitals(peer, vitals) => {
                self.member.controller_mut().report_vitals(peer, vitals);
            }
            Event::RemovedBy(peer) => self.member.run(now, |it, _| ((), it.removed_by(&peer))),
        }
        self.drive().await;
    }

    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    fn controller(&self) -> &Controller {
        self.member.controller()
    }

    async fn input(&mut self, input: Input) {
        self.handle(member::Event::Input(input)).await;
    }

    async fn handle(&mut self, event: member::Event<Database>) {
        let now = self.observe_clock();
        self.member.handle(event, now);
        self.drive().await;
    }

    /// Performs the member's actions until it is idle.
    async fn drive(&mut self) {
        loop {
            let polled = self.now();
            let mut actions = self.member.poll(polled);
            while let Some(merged) = self.member.controller_mut().next_merged() {
                self.replication.assume_merged(merged);
            }
            let is_idle = actions.is_empty();
            for action in actions.drain(..) {
                self.perform(action, polled).await;
            }
            self.member.recycle(actions);
            if is_idle {
                break;
            }
        }
        let (open, closed) = self.member.open_databases();
        self.counters.open.store(open, Relaxed);
        self.counters.closed.store(closed, Relaxed);
    }

    /// Sets the node's clock to the fleet's time. `time` was computed at `polled`, so the delay since is added, in case the process
    /// was paused.
    fn set_time(&self, time: hoarder_proto::controller::FleetTime, polled: Moment) {
        let late = u64::try_from(self.now().saturating_sub(polled).as_millis()).unwrap_or(0);
        let current = time
            .reference
            .map(|crdt::WallTime(unix_ms)| crdt::WallTime(unix_ms + late));
        let terms = self.controller().time_terms();
        if self.controller().is_time_agreed() {
            self.counters.clock.set(current, terms);
        } else {
            self.counters.clock.doubt(current, terms);
        }
    }

    async fn perform(&mut self, action: Action<Database>, polled: Moment) {
        let node = &self.node;
        let events = &self.events;
        match action {
            Action::Publish(heartbeat) => self.links.all(&Frame::Beat(heartbeat)),
            Action::Send(peer, frame) => self.links.send(peer, &frame),
            Action::LetIn(peer) => {
                node.let_in(peer).await;
                node.keep_connected(peer, Vec::new()).await;
                self.links.add(peer);
            }
            Action::Poll(database) => {
                let states = self
                    .replication
                    .durable(&database, self.member.take_spare_states());
                self.member
                    .handle(member::Event::Durable(database, states), self.now());
            }
            Action::ReadRegistry => self.read_registry().await,
            Action::RegistryChanged => self.registry_changed().await,
            Action::WriteRegistry(token, entries) => {
                store::write_registry(self.registry.clone(), token, entries, events.clone());
            }
            Action::SetStore(store) => self.state.renew(store).await,
            Action::Open(database, name, generation) => {
                store::open(node.clone(), database, name, generation, events.clone());
            }
            Action::Close(handle) => store::close(handle, events.clone()),
            Action::Destroy {
                database,
                name,
                generation,
                dropped,
            } => {
                let copy = store::CopyToDelete {
                    database,
                    name,
                    generation,
                    dropped,
                };
                store::destroy(node.clone(), copy, events.clone());
            }
            Action::Commit(handle, group, began) => {
                let mode = CommitMode::of(&self.member, &handle.id(), began);
                self.commits
                    .push(Box::pin(store::commit(handle, group, mode)));
            }
            Action::Agree(handle, task) => self.commits.push(Box::pin(store::agree(handle, task))),
            Action::SetTime(time) => self.set_time(time, polled),
            Action::Read(handle, call, payload) => {
                store::read(handle, call, payload, events.clone());
            }
            Action::Sync(handle) => handle.sync_soon(),
            Action::ForgetAbsentPeers(handle) => handle.forget_absent_peers().await,
            Action::Measure(databases) => {
                if self.measuring.as_ref().is_none_or(JoinHandle::is_finished) {
                    self.measuring = Some(store::measure(node.clone(), databases, events.clone()));
                }
            }
            Action::Reply(token, code, answer) => {
                if let Some(caller) = self.callers.remove(&token) {
                    let _ = caller.reply.send(CallResponse { code, answer });
                }
            }
            Action::Record(token, outcome) => respond(&mut self.changes, token, outcome),
            Action::Located(token, source) => respond(&mut self.readers, token, serving(source)),
        }
    }

    fn publish_size(&self) {
        let is_sole = self.controller().membership().known() == 1;
        self.counters.is_sole_member.store(is_sole, Relaxed);
    }

    async fn read_registry(&mut self) {
        let mut merged = self.registry.merged();
        match self.records.changes().await {
            Ok(entries) => {
                if !entries.is_empty() {
                    self.counters.durabilities.write().clear();
                    merged = self.registry.merged();
                }
                let event = member::Event::Registry(merged, entries);
                self.member.handle(event, self.now());
            }
            Err(error) => tracing::warn!(%error, "cannot read the fleet's registry; retrying"),
        }
    }

    async fn registry_changed(&mut self) {
        self.publish_size();
        self.counters
            .layouts
            .write()
            .clone_from(self.controller().registry().layouts());
        self.update_access_records().await;
        let controller = self.member.controller();
        let rules = controller.access_rules(controller.registry());
        self.access.apply(&self.node, rules).await;
        let controller = self.member.controller();
        if std::mem::replace(&mut self.is_member, controller.is_member()) && !self.is_member {
            tracing::error!(
                "this node was forgotten and is no longer a fleet member; rejoin with a new identity"
            );
        }
        let declined = controller
            .registry()
            .declined_by(&self.node.peer_id())
            .count();
        if std::mem::replace(&mut self.declined, declined) < declined {
            tracing::warn!(
                "not enough free disk space for a database; leaving it to other members"
            );
        }
    }
}

/// A caller may have given up, so a failure to respond is ignored.
fn respond<T>(callers: &mut BTreeMap<u64, oneshot::Sender<T>>, token: u64, response: T) {
    if let Some(caller) = callers.remove(&token) {
        let _ = caller.send(response);
    }
}

fn serving(source: Source<Database>) -> Result<Serving, FleetError> {
    match source {
        Source::Ready(database) => Ok(Serving::Here(database)),
        Source::Stale(database, holders) => Ok(Serving::Stale(database, holders)),
        Source::Elsewhere(holders) if holders.is_empty() => Err(FleetError::NotReady),
        Source::Elsewhere(holders) => Ok(Serving::There(holders)),
        Source::Unknown => Err(FleetError::NoDatabase),
    }
}
