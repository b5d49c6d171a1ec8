//! The network driver: owns the swarm, feeds events to the state machine and executes its outputs.
//!
//! It is a part of the [event loop](super::EventLoop), and never blocks. Log reads run on blocking threads.

mod activity;
mod callers;
mod catch_up;
mod discovery;
mod status_timer;
mod store_tasks;
mod tasks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crdt::{DatabaseId, SnapshotId, Zip215};
use futures::StreamExt as _;
use kvdb_proto::discovery::{Discovery, DiscoveryOptions, Event as DiscoveryEvent, address};
use kvdb_proto::engine::types::EngineEvent;
use kvdb_proto::internal::Change;
use kvdb_proto::replication::access::{Access, Policy};
use kvdb_proto::replication::backend::Backend;
use kvdb_proto::replication::gossip::GossipOptions;
use kvdb_proto::replication::internal::catch_up::{
    AnyFrame, CatchUpOptions, Event as CatchUpEvent,
};
use kvdb_proto::replication::limits::{EVENT_QUEUE, MAX_DURABLE_CHANGES};
use kvdb_proto::replication::machine::{Input, NetMachine, NetMachineOptions, Output};
use kvdb_proto::replication::{Moment, peer_in};
use libp2p::gossipsub::MessageId;
use libp2p::identity::Keypair;
use libp2p::swarm::dial_opts::PeerCondition;
use libp2p::{PeerId, Stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, broadcast, mpsc, oneshot};

use super::EventSource;
use super::app_streams::Streams;
use super::handle::{Command, NetHandle, Shared};
use super::options::{NetworkError, NetworkOptions};
use super::streams::StreamReporter;
use super::streams::{Link, Report, StreamReport, longest_queue};
use super::swarm::{Event, Network};
use super::verifier::BlockVerifier;
use callers::WaitingCallers;
use status_timer::StatusTimer;
use store_tasks::{Deliveries, StoreTasks};
use tasks::{Done, HeldView, TaskSpawner};

/// The sync protocol.
const SYNC: &str = "/kvdb/sync/1";
/// Events handled between polls of the swarm.
const BURST: usize = 64;

/// Starts replication.
///
/// # Errors
/// When an option is out of bounds, or an address cannot be listened on.
pub fn spawn<B: Backend, N: EventSource>(
    options: &NetworkOptions,
    identity: &Keypair,
    backend: B,
    events: N,
) -> Result<NetHandle, NetworkError> {
    let extras = SpawnOptions {
        discovery: DiscoveryOptions::default(),
        dial: &super::DialOptions::default(),
        await_access: false,
    };
    spawn_with(options, extras, identity, backend, events)
}

/// The options of [`crate::NodeConfig`] that the released [`NetworkOptions`] cannot gain.
pub(crate) struct SpawnOptions<'a> {
    pub(crate) discovery: DiscoveryOptions,
    pub(crate) dial: &'a super::DialOptions,
    /// The gate stays paused until the access rules are set.
    pub(crate) await_access: bool,
}

/// Like [`spawn`], with the options of [`crate::NodeConfig`].
pub(crate) fn spawn_with<B: Backend, N: EventSource>(
    options: &NetworkOptions,
    extras: SpawnOptions<'_>,
    identity: &Keypair,
    backend: B,
    events: N,
) -> Result<NetHandle, NetworkError> {
    let SpawnOptions {
        discovery,
        dial,
        await_access,
    } = extras;
    options.check()?;
    let me = identity.public().to_peer_id();
    let signer = kvdb_proto::identity::signer(identity).ok_or(NetworkError::Identity)?;
    let exempt: Vec<PeerId> = options.bootstrap.iter().filter_map(peer_in).collect();
    let network = Network::new(identity, options, &discovery, dial, &exempt)?;
    network.gate().set_paused(await_access);
    let seeds = options
        .bootstrap
        .iter()
        .filter(|seed| peer_in(seed) != Some(me));
    // A seed's name is resolved here unless the first attempt needs it, and is also dialled as it is if any attempt does.
    let first_choice = dial.first_choice();
    let names = seeds.clone().filter(|it| address::host_name(it).is_some());
    let dns_seeds = names.filter(|it| !first_choice.tunnels(it)).cloned();
    let dns_seeds = dns_seeds.collect();
    let bootstrap = seeds.filter(|seed| address::host_name(seed).is_none() || dial.tunnels(seed));
    let bootstrap = bootstrap.cloned().collect();
    let (commands, command_queue) = mpsc::channel(64);
    // Assume that this node is behind until a bootstrap peer shows otherwise.
    let behind_at = (!options.bootstrap.is_empty()).then(Instant::now);
    let shared = Arc::new(Mutex::new(Shared {
        behind_at,
        ..Shared::default()
    }));
    let streams = Streams::new(network.control(), commands.downgrade(), network.links());
    let (durable, _) = broadcast::channel(MAX_DURABLE_CHANGES);

    let machine_options = NetMachineOptions {
        me,
        bootstrap,
        gossip: GossipOptions {
            boot: rand::random::<u64>() >> 1,
            interval: options.rebroadcast_interval,
        },
        signer: Box::new(signer),
        verifier: Box::new(Zip215(rand::make_rng::<rand::rngs::StdRng>())),
        gossip_random: Box::new(rand::random),
        random: Box::new(rand::random),
    };
    let machine = if B::KEEPS_MIRRORS {
        NetMachine::current(machine_options, CatchUpOptions::default())
    } else {
        NetMachine::new(machine_options)
    };
    let machine = Arc::new(Mutex::new(machine));
    let event_loop = network.event_loop.clone();
    let handle = NetHandle {
        peer: me,
        gate: network.gate(),
        shared: Arc::clone(&shared),
        machine: Arc::downgrade(&machine),
        event_loop: event_loop.clone(),
        commands,
        streams,
        durable: durable.clone(),
        chosen: Arc::default(),
        started: Instant::now(),
    };
    let (reports, stream_events) = mpsc::channel(EVENT_QUEUE);
    let (done, finished) = mpsc::channel(EVENT_QUEUE);
    accept(&network, done.clone())?;
    let mut driver = Driver {
        backend,
        network,
        machine,
        is_standalone: discovery.is_standalone,
        discovery: Discovery::new(me, discovery, dns_seeds),
        identified: false,
        links: BTreeMap::new(),
        deliveries: Deliveries::new(),
        arriving: None,
        early: BTreeMap::new(),
        views: BTreeMap::new(),
        callers: WaitingCallers::default(),
        started: handle.started,
        status_timer: StatusTimer::new(),
        shared,
        durable,
        reports,
        verifier: Arc::default(),
        queued: Arc::default(),
        tasks: TaskSpawner { done },
    };
    driver.change_access(|policy| policy.allow = options.allowed());
    event_loop.add(Box::pin(driver.run(
        events,
        command_queue,
        stream_events,
        finished,
    )));
    Ok(handle)
}

fn accept<V: Send + Sync + 'static>(
    network: &Network,
    done: mpsc::Sender<Done<V>>,
) -> Result<(), NetworkError> {
    let mut incoming = network
        .links()
        .listen(SYNC)
        .ok_or_else(|| NetworkError::Setup {
            cause: format!("{SYNC} is already registered"),
        })?;
    crate::task::spawn(async move {
        while let Some((peer, stream)) = incoming.recv().await {
            if done.send(Done::Incoming(peer, stream)).await.is_err() {
                return;
            }
        }
    });
    Ok(())
}

pub(super) struct Driver<B: Backend> {
    backend: B,
    network: Network,
    /// Shared with the handles, which read acknowledgements from it. The lock is held for one call, never while the machine's outputs are
    /// executed.
    machine: Arc<Mutex<NetMachine<OwnedSemaphorePermit>>>,
    discovery: Discovery,
    is_standalone: bool,
    /// A peer has announced its addresses since the last status update.
    identified: bool,
    links: BTreeMap<PeerId, Link>,
    deliveries: Deliveries,
    /// A new stream, until the machine accepts or rejects it.
    arriving: Option<Stream>,
    /// Streams accepted before their connection was reported.
    early: BTreeMap<PeerId, Stream>,
    /// Views of outgoing snapshots.
    views: BTreeMap<SnapshotId, Arc<B::View>>,
    callers: WaitingCallers,
    started: Instant,
    status_timer: StatusTimer,
    shared: Arc<Mutex<Shared>>,
    durable: broadcast::Sender<DatabaseId>,
    reports: mpsc::Sender<StreamReport>,
    verifier: Arc<BlockVerifier>,
    /// Bytes queued for all peers.
    queued: Arc<AtomicUsize>,
    tasks: TaskSpawner<B::View>,
}

/// The gossip message that an [`Output::Verdict`] is about.
#[derive(Clone, Copy)]
struct ReceivedGossip<'a> {
    id: &'a MessageId,
    from: &'a PeerId,
}

impl<B: Backend> Driver<B> {
    async fn run<N: EventSource>(
        mut self,
        mut events: N,
        mut commands: mpsc::Receiver<Command>,
        mut streams: mpsc::Receiver<StreamReport>,
        mut finished: mpsc::Receiver<Done<B::View>>,
    ) {
        let mut handles = true;
        let mut alarm = std::pin::pin!(tokio::time::sleep(Moment::ZERO));
        let reply = loop {
            self.timers();
            let wake = self
                .wake()
                .map(|at| tokio::time::Instant::from_std(self.started + at));
            // Registering a timer can cost a system call, so an unchanged one is kept.
            if let Some(at) = wake.filter(|at| *at != alarm.deadline()) {
                alarm.as_mut().reset(at);
            }
            tokio::select! {
                event = self.network.next() => self.network_event(event),
                Some(report) = streams.recv() => {
                    self.stream_event(report);
                    for _ in 1..BURST {
                        let Ok(report) = streams.try_recv() else { break };
                        self.stream_event(report);
                    }
                }
                Some(done) = finished.recv() => {
                    self.finished(done);
                    for _ in 1..BURST {
                        let Ok(done) = finished.try_recv() else { break };
                        self.finished(done);
                    }
                }
                Some(delivered) = self.deliveries.next() => {
                    self.touch_status();
                    self.input(delivered);
                }
                batch = events.next() => match batch {
                    Some(batch) => batch.into_iter().for_each(|event| self.input(Input::News(event))),
                    // The engine has stopped.
                    None => break None,
                },
                command = commands.recv(), if handles => match command {
                    Some(Command::Close(reply)) => break Some(reply),
                    Some(command) => self.command(command),
                    None => handles = false,
                },
                () = &mut alarm, if wake.is_some() => {}
            }
        };
        self.close().await;
        drop(commands);
        if let Some(reply) = reply {
            // The caller may have stopped waiting.
            let _ = reply.send(());
        }
    }

    fn link(&self, stream: Stream, peer: PeerId, epoch: u64) -> Link {
        let verifier = Arc::clone(&self.verifier);
        let queued = Arc::clone(&self.queued);
        let reporter = StreamReporter {
            peer,
            epoch,
            reports: self.reports.clone(),
        };
        Link::start(&self.network.event_loop, stream, reporter, verifier, queued)
    }

    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    fn wake(&self) -> Option<Moment> {
        [
            self.machine.lock().wake(),
            self.discovery.wake(),
            self.status_timer.wake(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Runs the timers that are due.
    fn timers(&mut self) {
        let now = self.now();
        if self.machine.lock().wake().is_some_and(|at| at <= now) {
            // An edge replica's liveness check of its source cannot wait for the next health sample. Polling here is cheap, because a
            // replica has few links.
            if self.machine.lock().access().rules.role != crate::LocalRole::Full {
                self.report_slow_frames();
            }
            self.input(Input::Tick);
        }
        if self.discovery.wake().is_some_and(|at| at <= now) {
            self.poll_discovery();
        }
        if self.status_timer.take_due(now) {
            self.publish_status();
        }
    }

    fn report_slow_frames(&mut self) {
        let slow = self.links.iter().filter(|(_, link)| link.progress.take());
        let slow: Vec<PeerId> = slow.map(|(peer, _)| *peer).collect();
        if !slow.is_empty() {
            let outputs = self.machine.lock().frames_arriving(&slow, self.now());
            self.execute(outputs);
        }
    }

    /// Postpones the ping and write timeouts of links that are transferring data. On a slow link, pings and writes can wait behind that
    /// data for minutes.
    fn postpone_timeouts(&mut self) {
        let moving = self.machine.lock().moving_links();
        for (peer, at) in moving {
            self.discovery.link_moved(&peer, at);
            let at = tokio::time::Instant::from_std(self.started + at);
            self.network.pinger.link_moved(peer, at);
            if let Some(link) = self.links.get(&peer) {
                link.has_moved.store(true, Ordering::Relaxed);
            }
        }
    }

    fn count(&self, what: &'static str) {
        *self.shared.lock().counters.entry(what).or_default() += 1;
    }

    fn touch_status(&mut self) {
        self.status_timer.schedule(self.now());
    }

    fn publish_status(&mut self) {
        let now = self.now();
        let machine = self.machine.lock();
        let peers = machine.peers(now);
        let databases: usize = peers.iter().map(|peer| peer.databases.len()).sum();
        self.status_timer.adapt_to(databases);
        let mut shared = self.shared.lock();
        activity::note_peers(&shared.peers, &peers);
        shared.set_peers(peers, self.started + now);
        activity::set_status(&mut shared.epochs, machine.streams());
        shared.paths = self.network.paths();
        shared.met = machine.sync_machine().met();
        let failures = machine.dial_failures();
        let failures = failures.chain(self.discovery.failures()).collect();
        activity::set_status(&mut shared.dial_failures, failures);
        if std::mem::take(&mut self.identified) {
            shared.identified.notify_one();
        }
    }

    /// Runs the machine and executes its outputs.
    fn input(&mut self, input: Input<OwnedSemaphorePermit>) {
        if let Input::News(EngineEvent::Opened(database, _)) = &input {
            crate::idle::note_activity();
            self.discover(DiscoveryEvent::Opened(*database));
        }
        if let Input::News(EngineEvent::Advanced(database, progress)) = &input
            && (!progress.sealed.is_empty() || progress.sealed_overflow)
        {
            self.demand(*database);
        }
        let durable = input.tells_durable();
        let mut machine = self.machine.lock();
        let from = if let Input::Stream(peer, ..) = &input {
            Some(*peer)
        } else {
            None
        };
        if let Some(peer) = from
            && durable.is_some()
            && let Some(interval) = machine.send_interval_to(&peer)
        {
            self.network.pinger.heard(peer, interval);
        }
        let met = machine.sync_machine().met();
        let outputs = machine.handle(input, self.now());
        if machine.sync_machine().met() != met {
            self.await_records(from, machine.access());
        }
        drop(machine);
        self.execute(outputs);
        if let Some(database) = durable.filter(|_| self.durable.receiver_count() > 0) {
            let _ = self.durable.send(database);
        }
    }

    /// Pauses sending to the peer `only`, or to all peers, until they are recorded; see [`NetHandle::new_peers`]. Skips the peers that the
    /// access rules list, since a fleet records those in its registry.
    fn await_records(&self, only: Option<PeerId>, policy: &Policy) {
        for (peer, link) in &self.links {
            if only.is_none_or(|it| it == *peer)
                && !policy.rules.peers.contains_key(peer)
                && let Some(new_peers) = &self.shared.lock().new_peers
            {
                let (resume, pause) = oneshot::channel();
                drop(new_peers.try_send(resume));
                *link.pause.lock() = Some(pause);
            }
        }
    }

    /// Runs the machine on a gossip message and passes the verdict to the swarm.
    fn gossip(&mut self, from: PeerId, id: &MessageId, topic: String, data: bytes::Bytes) {
        let outputs = self
            .machine
            .lock()
            .handle(Input::Gossip(from, topic, data), self.now());

        for output in outputs {
            self.output(output, Some(ReceivedGossip { id, from: &from }));
        }
        self.execute(Vec::new());
    }

    fn execute(&mut self, mut outputs: Vec<Output<OwnedSemaphorePermit>>) {
        for output in outputs.drain(..) {
            self.output(output, None);
        }
        let mut machine = self.machine.lock();
        machine.recycle_outputs(outputs);
        let actions = machine.take_catch_up_actions();
        drop(machine);
        for action in actions {
            self.perform(action);
        }
    }

    fn output(
        &mut self,
        output: Output<OwnedSemaphorePermit>,
        message: Option<ReceivedGossip<'_>>,
    ) {
        match output {
            Output::Dial {
                target,
                peer,
                address,
            } => {
                // A dial by discovery, perhaps to a stale address, must not block this one.
                let outcome = if peer.is_some_and(|peer| self.discovery.is_dialling(&peer)) {
                    self.network
                        .dial_if(PeerCondition::Disconnected, peer, vec![address])
                } else {
                    self.network.dial(peer, vec![address])
                };
                self.input(Input::Dialled(target, outcome));
            }
            Output::Redial(peer, addresses) => {
                if self.network.dial(Some(peer), addresses).is_err() {
                    self.count("dials_failed");
                }
            }
            Output::DialDone(ticket, outcome) => self.callers.finish_dial(ticket, outcome),
            Output::Disconnect(peer) => self.network.disconnect(peer),
            Output::CloseConnection(connection) => self.network.close_connection(connection),
            Output::OpenStream(peer) => self.open_stream(peer),
            Output::Link(peer, epoch) => {
                if let Some(stream) = self.arriving.take() {
                    self.links.insert(peer, self.link(stream, peer, epoch));
                    let mut shared = self.shared.lock();
                    shared.new_stream.notify_one();
                    shared.upnp.peer_connected();
                }
            }
            Output::Unlink(peer) => drop(self.links.remove(&peer)),
            Output::Send(peer, frame) => {
                self.network.pinger.sending(peer, &frame);
                let frame = self.machine.lock().outgoing(&peer, frame);
                self.send(peer, frame);
            }
            Output::OpenView { .. }
            | Output::ReadView { .. }
            | Output::Stage { .. }
            | Output::ReadRange { .. } => {
                self.store_tasks().snapshot_work(output);
            }
            Output::CloseView(id) => {
                if let Some(view) = self.views.remove(&id) {
                    // Dropping the view can block until a read in progress ends.
                    crate::task::spawn_blocking(move || drop(view));
                }
            }
            Output::ReadLog { .. } | Output::Deliver(_) | Output::DeliverGossip { .. } => {
                self.store_tasks().block_work(output);
            }
            Output::PauseGossip(peer, pause) => self.network.pause_gossip(peer, pause),
            Output::Subscribe(topic) => {
                if let Err(error) = self.network.subscribe(&topic) {
                    self.count("gossip_subscribe_failed");
                    tracing::warn!(
                        topic,
                        error,
                        "cannot subscribe to the database's gossip topic"
                    );
                }
            }
            Output::Unsubscribe(topic) => self.network.unsubscribe(&topic),
            Output::Publish(topic, data) => {
                let outcome = self.network.publish(&topic, data);
                self.count(outcome.err().unwrap_or("gossip_published"));
            }
            Output::Verdict(verdict) => {
                if let Some(ReceivedGossip { id, from }) = message {
                    self.network.verdict(id, from, verdict);
                }
            }
            Output::Count(what) => self.count(what),
            Output::Repaired(database, outcome) => self.callers.finish_repair(database, outcome),
            // The machine already logs it and shows it in the status.
            Output::Disagreement(..) => self.touch_status(),
        }
    }

    fn send(&mut self, peer: PeerId, frame: AnyFrame) {
        if let Some(error) = (self.links.get(&peer)).and_then(|link| link.send(frame).err()) {
            tracing::warn!(%peer, %error, "disconnecting");
            self.input(Input::QueueFull(peer));
        } else if let Some((worst, queued)) =
            longest_queue(&self.links, self.queued.load(Ordering::Relaxed))
        {
            tracing::warn!(peer = %worst, queued, "send queues are full; disconnecting the peer with the largest backlog");
            self.input(Input::QueueFull(worst));
        }
    }

    fn store_tasks(&self) -> StoreTasks<'_, B> {
        StoreTasks {
            backend: &self.backend,
            views: &self.views,
            deliveries: &self.deliveries,
            tasks: &self.tasks,
        }
    }

    fn open_stream(&self, peer: PeerId) {
        let links = self.network.links();
        self.tasks.spawn(async move {
            let stream = links
                .open(peer, SYNC)
                .await
                .map_err(|error| error.to_string());
            Done::Opened(peer, stream)
        });
    }

    fn stream_event(
        &mut self,
        StreamReport {
            peer,
            epoch,
            report,
        }: StreamReport,
    ) {
        activity::note_report(&report);
        self.touch_status();
        match report {
            Report::Sync(event) => self.input(Input::Stream(peer, epoch, event)),
            Report::CatchUp(database, frame, _room) => {
                self.catch_up_event(CatchUpEvent::Frame(peer, database, frame), Some(epoch));
            }
        }
    }

    fn finished(&mut self, done: Done<B::View>) {
        self.touch_status();
        match done {
            Done::ViewOpened(id, opened) => {
                let opened = opened.map(|HeldView { opened, view }| {
                    self.views.insert(id, view);
                    opened
                });
                self.input(Input::ViewOpened(id, opened));
            }
            Done::CatchUp(event) => self.catch_up_event(event, None),
            Done::Discovery(event) => self.discover(event),
            Done::Input(input) => self.input(*input),
            Done::Opened(peer, outcome) => {
                let outcome = outcome.map(|stream| self.arriving = Some(stream));
                self.input(Input::StreamOpened(peer, outcome));
            }
            Done::Incoming(peer, stream) if self.machine.lock().is_connected(&peer) => {
                self.accepted(peer, stream);
            }
            Done::Incoming(peer, stream) => {
                if self.early.len() < EVENT_QUEUE {
                    self.early.insert(peer, stream);
                }
            }
        }
        // Drop the stream if the machine did not accept it.
        self.arriving = None;
    }

    fn accepted(&mut self, peer: PeerId, stream: Stream) {
        self.arriving = Some(stream);
        self.input(Input::StreamAccepted(peer));
        self.arriving = None;
    }

    fn network_event(&mut self, event: Event) {
        activity::note_event(&event);
        let is_routine = match &event {
            Event::Gossip { .. } | Event::Discovery(DiscoveryEvent::Pong(..)) => true,
            Event::Input(input) => matches!(**input, Input::Ping(..)),
            _ => false,
        };
        if is_routine {
            self.status_timer.schedule_routine(self.now());
        } else {
            self.touch_status();
        }
        match event {
            Event::Discovery(event) => self.discover(event),
            Event::Change(change) => self.apply(change),
            Event::Nearby(neighbour) => self.nearby(neighbour),
            Event::Upnp(mapped) => self.shared.lock().upnp.update(&mapped),
            Event::Announced(addresses) => self.shared.lock().announced = addresses,
            Event::Identified {
                peer,
                agent,
                protocol,
            } => {
                let addresses = self.discovery.addresses(&peer).to_vec();
                self.input(Input::Identified {
                    peer,
                    agent,
                    protocol,
                    addresses,
                });
            }
            Event::Connected(peer, mut input) => {
                if let Input::Connected { count, .. } = &mut *input {
                    *count = self.discovery.counted_connections(&peer);
                }
                self.input(*input);
                if self.machine.lock().is_configured(&peer) {
                    // Exempt the peer now, because its configured address may not have included the peer id.
                    self.network.exempt(&peer);
                }
                if let Some(stream) = self.early.remove(&peer) {
                    self.accepted(peer, stream);
                }
            }
            Event::Disconnected { peer, left, cause } => {
                tracing::debug!(%peer, left, cause, "connection closed");
                self.early.remove(&peer);
                self.input(Input::Disconnected { peer, left });
            }
            Event::IncomingFailed { address, cause } => {
                self.count("incoming_failed");
                tracing::info!(%address, cause, "inbound connection failed");
            }
            Event::Listening(address) => {
                tracing::info!(%address, "listening");
                self.shared.lock().listen.push(address);
            }
            Event::ListenEnded(address, cause) => {
                if cause.is_some() {
                    tracing::warn!(%address, cause, "no longer listening");
                } else {
                    tracing::info!(%address, "no longer listening");
                }
                self.shared
                    .lock()
                    .listen
                    .retain(|listening| *listening != address);
            }
            Event::Gossip {
                from,
                id,
                topic,
                data,
            } => self.gossip(from, &id, topic, data),
            Event::Input(input) => self.input(*input),
        }
    }

    /// Updates the gate and the machine in one step.
    fn change_access(&mut self, change: impl FnOnce(&mut Policy)) {
        crate::idle::note_activity();
        let mut policy = self.machine.lock().access().clone();
        let before = policy.allow.clone();
        change(&mut policy);
        for (peer, access) in &policy.rules.peers {
            if matches!(access, Access::Member | Access::Replica { .. }) {
                self.network.exempt(peer);
            }
        }
        let policy = Arc::new(policy);
        self.network.set_policy(&policy);
        let mut machine = self.machine.lock();
        let met = machine.sync_machine().met();
        let outputs = machine.set_access(policy, self.now());
        if machine.sync_machine().met() != met {
            self.await_records(None, machine.access());
        }
        drop(machine);
        self.execute(outputs);
        self.apply(Change::Policy);
        let now = self.now();
        self.machine
            .lock()
            .dial_added_peers(&mut self.discovery, &before, now);
        self.touch_status();
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Connect(peer, reply) => {
                let outputs = self.machine.lock().connect(peer);
                self.execute(outputs);
                let _ = reply.send(());
            }
            Command::Discover(event) => self.discover(event),
            Command::Dial(address, reply, taken) => {
                let ticket = self.callers.next_dial();
                let (room, outputs) = self.machine.lock().dial(address, ticket, self.now());
                // The caller may have stopped waiting.
                let _ = taken.send(room);
                if room {
                    self.callers.add_dial(ticket, reply);
                }
                self.execute(outputs);
            }

            Command::Call(call) => call(&mut self.machine.lock()),
            Command::Access(change, reply) => {
                self.change_access(change);
                let _ = reply.send(());
            }
            Command::Visit(relay, reply) => {
                self.apply(Change::Visit(relay));
                self.poll_discovery();
                let _ = reply.send(());
            }
            Command::LatestAddress(peer, reply) => drop(reply.send(self.latest_address(&peer))),
            Command::Probe(address, reply) => self.network.probe(address, reply),
            Command::DiscardStaged(database) => {
                let outputs = self.machine.lock().discard_staged(database);
                self.execute(outputs);
            }
            Command::AbortInterruptedSnapshots => {
                let outputs = self.machine.lock().abort_interrupted_snapshots();
                self.execute(outputs);
            }
            Command::Download(database, holder) => {
                let outputs = self.machine.lock().download(database, holder, self.now());
                self.execute(outputs);
            }
            Command::Demand(database) => self.demand(database),
            Command::Hurry(database, blocks) => {
                self.demand(database);
                let outputs = self.machine.lock().hurry(database, &blocks, self.now());
                self.execute(outputs);
            }
            Command::ExchangeReports(reply) => {
                let outputs = self.machine.lock().exchange_reports(self.now());
                let _ = reply.send(!outputs.is_empty());
                self.execute(outputs);
            }
            Command::AskPeers(database, since, reply) => {
                let since = since.saturating_duration_since(self.started);
                let outputs = self.machine.lock().ask_peers(&database, since, self.now());
                self.execute(outputs);
                let _ = reply.send(since);
            }
            Command::Observe(probes, reply) => {
                for (peer, database) in probes {
                    self.machine.lock().probe(peer, database);
                }
                self.report_slow_frames();
                let _ = reply.send(self.machine.lock().observe(self.now()));
                self.postpone_timeouts();
            }
            Command::Dropped(databases) => {
                let outputs = self.machine.lock().drop_databases(&databases, self.now());
                self.execute(outputs);
            }
            Command::Compare(database, peer, reply) => {
                let (begun, outputs) = self.machine.lock().compare(database, peer, self.now());
                // The caller may have stopped waiting.
                let _ = reply.send(begun);
                self.execute(outputs);
            }
            Command::Repair(database, peer, purpose, reply) => {
                if !self.callers.add_repair(database, reply) {
                    return;
                }
                let outputs = self
                    .machine
                    .lock()
                    .repair(database, peer, purpose, self.now());
                self.execute(outputs);
            }

            Command::Close(_) => {}
        }
    }

    async fn close(mut self) {
        let peers: Vec<PeerId> = self.machine.lock().connected_peers().collect();
        self.links.clear();
        self.network.links().close();
        for peer in peers {
            self.network.disconnect(peer);
        }
        // Give connections a short time to close cleanly.
        let farewell = async {
            while self.machine.lock().connected_peers().next().is_some() {
                if let Event::Disconnected { peer, left, .. } = self.network.next().await {
                    // Outputs are ignored during shutdown.
                    drop(
                        self.machine
                            .lock()
                            .handle(Input::Disconnected { peer, left }, self.now()),
                    );
                }
            }
        };
        let _ = tokio::time::timeout(Moment::from_millis(500), farewell).await;
        self.network.leave_lan().await;
        let mut shared = self.shared.lock();
        shared.listen.clear();
        shared.announced.clear();
        shared.relays.clear();
        shared.dial_failures.clear();
        shared.peers.clear();
    }
}
