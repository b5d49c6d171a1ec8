//! A driver for a few sync machines, with a network that reorders frames between peers but not on one stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crdt::internal::mirror::{Request, respond};
use crdt::limits::CHUNK_BYTES;
use crdt::snapshot::Chunk;
use crdt::testing::MemoryStore;
use crdt::{
    Block, Change, DatabaseId, Key, LocalOp, SnapshotId, Source, Store as _, VersionVector,
    View as _,
};

use super::engine::TestEngine;
use crate::PeerId;
use crate::access::Policy;
use crate::limits::replication::{MAX_FRAME_BYTES, MAX_SYNC_GAP};
use crate::replication::Moment;
use crate::replication::backend::{PlainLog, PlainView, SnapshotView as _, read, read_view};
use crate::replication::catch_up::{
    Action, AnyFrame, CatchUpFrame, CatchUpOptions, Event, RESPONSE_FRAME_BYTES, survey,
};
use crate::replication::machine::source;
use crate::replication::ranges::read_range;
use crate::replication::sync::{
    DisconnectReason, Input, Output, RepairFailure, Report, SyncMachine,
};
use crate::wire::{Frame, Hello, RangeFrame, SnapshotFrame};

pub(super) fn peer(n: u8) -> PeerId {
    let mut seed = [n; 32];
    let secret = libp2p_identity::ed25519::SecretKey::try_from_bytes(&mut seed).unwrap();
    libp2p_identity::Keypair::from(libp2p_identity::ed25519::Keypair::from(secret))
        .public()
        .to_peer_id()
}

/// The release whose protocol a node speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Current,
    /// Transfers whole snapshots, and reads no catch-up, packed or spread frame.
    V0_5,
}

impl Release {
    pub(super) fn machine(self, me: PeerId, boot: u64) -> SyncMachine {
        match self {
            Self::Current => SyncMachine::current(me, boot, CatchUpOptions::default()),
            Self::V0_5 => SyncMachine::new(me, boot),
        }
    }

    /// The first frame of a standalone node.
    pub(super) fn hello(self) -> Hello {
        let mut machine = self.machine(peer(1), 1);
        match machine.handle(Input::PeerUp(peer(2)), Moment::ZERO)[..] {
            [Output::Send(_, Frame::Hello(hello))] => hello,
            ref other => panic!("{other:?}"),
        }
    }
}

/// The releases at the two ends of a transfer of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Releases {
    pub(super) sender: Release,
    pub(super) receiver: Release,
}

impl Releases {
    pub(super) const CURRENT: Self = Self {
        sender: Release::Current,
        receiver: Release::Current,
    };
    /// The pairs that transfer whole snapshots.
    pub(super) const WITH_0_5: [Self; 2] = [
        Self {
            receiver: Release::V0_5,
            ..Self::CURRENT
        },
        Self {
            sender: Release::V0_5,
            ..Self::CURRENT
        },
    ];
    pub(super) const ALL: [Self; 3] = [Self::CURRENT, Self::WITH_0_5[0], Self::WITH_0_5[1]];
}

/// Work for a node's engine or store, or a result on its way back to the machine.
pub(super) enum Job {
    Output(Output),
    Action(Action),
    Join(DatabaseId),
    Input(Input),
    Event(Event),
}

impl Job {
    pub(super) fn is_log_read(&self) -> bool {
        matches!(self, Self::Output(Output::ReadLog { .. }))
    }

    fn is_engine_event(&self) -> bool {
        matches!(self, Self::Input(Input::News(_)))
    }

    /// Whether a driver keeps the order of the two jobs. A read, for example, may overtake a delivery.
    fn is_ordered_with(&self, other: &Self) -> bool {
        let is_delivery = |job: &Self| matches!(job, Self::Output(Output::Deliver { .. }));
        (self.is_engine_event() && other.is_engine_event())
            || (is_delivery(self) && is_delivery(other))
    }
}

pub(super) struct Node {
    pub(super) id: PeerId,
    release: Release,
    pub(super) engine: TestEngine,
    pub(super) machine: SyncMachine,
    pub(super) views: BTreeMap<SnapshotId, PlainView<MemoryStore>>,
    boots: u64,
    /// The transfers of rows that the node has begun.
    pub(super) begun: usize,
    /// The frames on their way to this node, by sender.
    pub(super) links: BTreeMap<PeerId, VecDeque<AnyFrame>>,
    /// The senders whose frames do not arrive for now.
    pub(super) stalled: BTreeSet<PeerId>,
    /// The store never finishes opening a view.
    pub(super) views_hang: bool,
    /// No job runs, as if the disk had stalled.
    pub(super) engine_hangs: bool,
    pub(super) jobs: Vec<Job>,
    pub(super) reports: Vec<Report>,
    pub(super) cut: Vec<(PeerId, DisconnectReason)>,
    pub(super) repairs: Vec<Result<(), RepairFailure>>,
    /// The number of sent frames of each kind, and of log reads.
    pub(super) sent: BTreeMap<&'static str, usize>,
    pub(super) most_queued: usize,
    /// The databases of the frames with blocks, as sent.
    pub(super) order: Vec<DatabaseId>,
}

impl Node {
    pub(super) fn count(&self, kind: &str) -> usize {
        self.sent.get(kind).copied().unwrap_or(0)
    }

    pub(super) fn vv(&self, db: &DatabaseId) -> VersionVector {
        self.engine.replica(db).vv()
    }
}

/// A frame that one node has sent to another.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) frame: AnyFrame,
}

impl Sent {
    pub(super) fn blocks(&self) -> usize {
        match &self.frame {
            AnyFrame::Sync(Frame::Blocks { blocks, .. })
            | AnyFrame::Packed(Frame::Blocks { blocks, .. }) => blocks.len(),
            _ => 0,
        }
    }
}

fn kind(frame: &AnyFrame) -> &'static str {
    match frame {
        AnyFrame::Sync(Frame::Blocks { .. }) | AnyFrame::Packed(_) => "blocks",
        AnyFrame::Sync(Frame::Have { .. }) => "have",
        AnyFrame::Sync(Frame::HaveList { .. }) => "list",
        AnyFrame::Sync(Frame::Snapshot(_, SnapshotFrame::Chunk { .. })) => "chunks",
        AnyFrame::Sync(Frame::Ranges(_, RangeFrame::Ask { .. })) => "asks",
        AnyFrame::CatchUp(_, CatchUpFrame::Data(..)) => "rows",
        _ => "other",
    }
}

/// What can happen next at a node.
#[derive(Clone, Copy)]
enum Step {
    Job { node: usize },
    Frame { node: usize, from: PeerId },
}

pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    pub(super) now: Moment,
    random: u64,
    /// The size of a snapshot's chunks and of a response's frames. Tests lower it to transfer a small database in many parts.
    pub(super) chunk_bytes: usize,
    /// Whether the stores can open views, without which no node can send rows.
    pub(super) opens_views: bool,
    pub(super) log: Vec<Sent>,
}

impl World {
    /// Nodes of the current release.
    pub(super) fn of(nodes: usize) -> Self {
        Self::seeded(nodes, 1)
    }

    pub(super) fn seeded(nodes: usize, seed: u64) -> Self {
        Self::mixed(&vec![Release::Current; nodes], seed)
    }

    pub(super) fn mixed(releases: &[Release], seed: u64) -> Self {
        // The last of these lines in a failed test's output names the failed case.
        println!("{releases:?}, seed {seed}");
        let nodes = releases.iter().zip(1..).map(|(&release, n)| Node {
            id: peer(n),
            release,
            engine: TestEngine::new(n),
            machine: release.machine(peer(n), u64::from(n)),
            views: BTreeMap::new(),
            boots: 0,
            begun: 0,
            links: BTreeMap::new(),
            stalled: BTreeSet::new(),
            views_hang: false,
            engine_hangs: false,
            jobs: Vec::new(),
            reports: Vec::new(),
            cut: Vec::new(),
            repairs: Vec::new(),
            sent: BTreeMap::new(),
            most_queued: 0,
            order: Vec::new(),
        });
        Self {
            nodes: nodes.collect(),
            now: Duration::ZERO,
            random: seed,
            chunk_bytes: CHUNK_BYTES,
            opens_views: true,
            log: Vec::new(),
        }
    }

    pub(super) fn random(&mut self, below: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random >> 33).unwrap() % below
    }

    fn index(&self, id: &PeerId) -> usize {
        self.nodes.iter().position(|node| node.id == *id).unwrap()
    }

    /// Calls a node's machine, and executes its outputs and then its actions.
    pub(super) fn call(
        &mut self,
        n: usize,
        call: impl FnOnce(&mut SyncMachine, Moment) -> Vec<Output>,
    ) {
        for output in call(&mut self.nodes[n].machine, self.now) {
            self.output(n, output);
        }
        for action in self.nodes[n].machine.take_actions() {
            match action {
                Action::Send(to, db, frame) => self.send(n, to, AnyFrame::CatchUp(db, frame)),
                action => self.nodes[n].jobs.push(Job::Action(action)),
            }
        }
    }

    pub(super) fn input(&mut self, n: usize, input: Input) {
        self.call(n, |machine, now| machine.handle(input, now));
    }

    fn event(&mut self, n: usize, event: Event) {
        self.call(n, |machine, now| machine.catch_up_event(event, now));
    }

    fn output(&mut self, n: usize, output: Output) {
        let node = &mut self.nodes[n];
        match output {
            Output::Send(to, frame) => {
                if let Frame::Blocks { database, .. } = &frame {
                    node.order.push(*database);
                }
                let frame = node.machine.outgoing(&to, frame);
                self.send(n, to, frame);
            }
            Output::ReadLog { .. } => {
                *node.sent.entry("read").or_default() += 1;
                node.jobs.push(Job::Output(output));
            }
            Output::CloseView(id) => {
                assert!(node.views.remove(&id).is_some(), "{id:?} is not open");
            }
            Output::Repaired(_, outcome) => node.repairs.push(outcome),
            Output::Disconnect(peer, reason) => node.cut.push((peer, reason)),
            Output::Report(Report::SnapshotBegun(..)) => node.begun += 1,
            Output::Report(report) => node.reports.push(report),
            output => node.jobs.push(Job::Output(output)),
        }
    }

    fn send(&mut self, from: usize, to: PeerId, frame: AnyFrame) {
        assert!(frame.encode().len() <= MAX_FRAME_BYTES);
        *self.nodes[from].sent.entry(kind(&frame)).or_default() += 1;
        let sender = self.nodes[from].id;
        let to = self.index(&to);
        // A frame to a node that has dropped the stream is lost.
        if let Some(link) = self.nodes[to].links.get_mut(&sender) {
            link.push_back(frame.clone());
            let blocks = link.iter().filter(|it| kind(it) == "blocks");
            let queued = blocks.map(AnyFrame::size_hint).sum();
            self.nodes[from].most_queued = self.nodes[from].most_queued.max(queued);
        }
        self.log.push(Sent { from, to, frame });
    }

    /// Queues the engine's new events for the machine.
    pub(super) fn queue_events(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let events = node.engine.take_events().into_iter();
        node.jobs.extend(events.map(Input::News).map(Job::Input));
    }

    /// Gives the machine all of the engine's events at once.
    fn flush_events(&mut self, n: usize) {
        self.queue_events(n);
        let jobs = &mut self.nodes[n].jobs;
        let events: Vec<Job> = jobs.extract_if(.., |it| it.is_engine_event()).collect();
        for event in events {
            self.job(n, event);
        }
    }

    pub(super) fn open(&mut self, n: usize, db: DatabaseId) {
        self.nodes[n].engine.open(db);
        self.flush_events(n);
    }

    pub(super) fn close(&mut self, n: usize, db: DatabaseId) {
        self.nodes[n].engine.close(db);
        self.flush_events(n);
    }

    pub(super) fn put(&mut self, n: usize, db: DatabaseId, key: &str, len: usize) {
        self.nodes[n].engine.put(db, key, &vec![7; len]);
        self.queue_events(n);
    }

    pub(super) fn write(&mut self, n: usize, db: DatabaseId, op: LocalOp) {
        self.nodes[n].engine.write(db, op);
        self.queue_events(n);
    }

    /// Deletes a key, if it exists.
    pub(super) fn delete(&mut self, n: usize, db: DatabaseId, key: &str) {
        let op = LocalOp::new(Key::parse(key).unwrap(), Change::Tombstone);
        self.write(n, db, op);
    }

    pub(super) fn truncate(&mut self, n: usize, db: DatabaseId, through: u64) {
        self.nodes[n].engine.truncate(db, through);
        self.queue_events(n);
    }

    /// Gives a node blocks outside sync, as gossip or an import does.
    pub(super) fn import(&mut self, n: usize, db: DatabaseId, blocks: Vec<Block>) {
        self.nodes[n].engine.deliver(db, blocks, Source(9)).unwrap();
        self.queue_events(n);
    }

    /// Gives all nodes a block of the first one. None is then a newcomer, so they get the history as blocks rather than rows.
    pub(super) fn share_first_block(&mut self, db: DatabaseId) {
        let block = self.nodes[0].engine.put(db, "/first", b"v");
        self.queue_events(0);
        for n in 1..self.nodes.len() {
            self.import(n, db, vec![block.clone()]);
        }
    }

    /// Lets the first node send its whole history to the second, as if they had met before its first write.
    pub(super) fn make_early(&mut self, db: DatabaseId) {
        let early = self.nodes[1].id;
        self.nodes[0].machine.early.insert(db, [early].into());
    }

    pub(super) fn change_access(&mut self, n: usize, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.nodes[n].machine.access().clone();
        change(&mut policy);
        self.call(n, |machine, now| machine.set_access(Arc::new(policy), now));
    }

    pub(super) fn connect(&mut self, a: usize, b: usize) {
        for [n, other] in [[a, b], [b, a]] {
            let other = self.nodes[other].id;
            self.nodes[n].links.insert(other, VecDeque::new());
        }
        self.input(a, Input::PeerUp(self.nodes[b].id));
        self.input(b, Input::PeerUp(self.nodes[a].id));
    }

    pub(super) fn disconnect(&mut self, a: usize, b: usize) {
        for [n, other] in [[a, b], [b, a]] {
            let other = self.nodes[other].id;
            self.nodes[n].links.remove(&other);
            self.nodes[n].stalled.remove(&other);
        }
        self.input(a, Input::PeerDown(self.nodes[b].id));
        self.input(b, Input::PeerDown(self.nodes[a].id));
    }

    pub(super) fn is_connected(&self, a: usize, b: usize) -> bool {
        self.nodes[a].links.contains_key(&self.nodes[b].id)
    }

    /// The process dies and starts again: the store stays, everything else is new.
    pub(super) fn restart(&mut self, n: usize, databases: &[DatabaseId]) {
        for other in 0..self.nodes.len() {
            if self.is_connected(other, n) {
                self.disconnect(n, other);
            }
        }
        let node = &mut self.nodes[n];
        node.engine.restart();
        node.boots += 1;
        node.machine = node.release.machine(node.id, node.boots * 1_000 + n as u64);
        node.jobs.clear();
        node.views.clear();
        for db in databases {
            self.open(n, *db);
            self.engine_ran(n, *db);
        }
    }

    pub(super) fn job(&mut self, n: usize, job: Job) {
        match job {
            Job::Output(output) => self.execute(n, output),
            Job::Action(action) => self.perform(n, action),
            Job::Join(db) if self.nodes[n].engine.is_joining() => {
                self.nodes[n].engine.join_piece(db);
                self.engine_ran(n, db);
            }
            Job::Join(_) => {}
            Job::Input(input) => self.input(n, input),
            Job::Event(event) => self.event(n, event),
        }
    }

    fn engine_ran(&mut self, n: usize, db: DatabaseId) {
        self.queue_events(n);
        if self.nodes[n].engine.is_joining() {
            self.nodes[n].jobs.push(Job::Join(db));
        }
    }

    fn execute(&mut self, n: usize, output: Output) {
        let node = &mut self.nodes[n];
        match output {
            Output::Deliver {
                session,
                database,
                peer,
                blocks,
                bytes,
            } => {
                let delivery = node.engine.deliver(database, blocks, source(&peer));
                self.queue_events(n);
                self.input(n, Input::Delivered(session, bytes, delivery));
            }
            Output::ReadLog {
                session,
                database,
                from,
                max_bytes,
                skip,
            } => {
                let log = PlainLog(node.engine.store());
                let chunk = read(&log, &database, &from, max_bytes, &skip).unwrap();
                // The log may grow before the result arrives.
                node.jobs
                    .push(Job::Input(Input::LogRead(session, Some(chunk))));
            }
            Output::OpenView { .. } if node.views_hang => {}
            Output::OpenView { id, database } => {
                let mut opened = None;
                if self.opens_views {
                    let view = PlainView(node.engine.store().clone(), database);
                    opened = Some(view.opened(id).unwrap());
                    node.views.insert(id, view);
                }
                self.input(n, Input::ViewOpened(id, opened));
            }
            Output::ReadView { id, at } => {
                if let Some(PlainView(store, db)) = node.views.get(&id) {
                    let view = store.view(db).unwrap();
                    let chunk = read_view(&view, &view.state().unwrap(), &at, self.chunk_bytes);
                    self.input(n, Input::ViewRead(id, at, chunk.ok()));
                }
            }
            Output::Stage {
                database,
                id,
                write,
            } => {
                let written = node.engine.stage(database, write.clone()).then_some(write);
                // The engine may join before its reply has arrived.
                self.engine_ran(n, database);
                let staged = Input::Staged(database, id, written);
                self.nodes[n].jobs.push(Job::Input(staged));
            }
            Output::ReadRange {
                reader,
                database,
                task,
            } => {
                let read = read_range(&node.engine.store().view(&database).unwrap(), &task);
                self.input(n, Input::RangeRead(reader, database, read.ok()));
            }
            other => unreachable!("{other:?} is no job"),
        }
    }

    fn perform(&mut self, n: usize, action: Action) {
        let event = match action {
            Action::Respond {
                ticket,
                view,
                request,
                budget,
            } => self.respond(n, ticket, view, &request, budget),
            Action::Survey(db, ticket, goal, splits) => {
                let view = self.nodes[n].engine.store().view(&db).unwrap();
                Event::Surveyed(db, ticket, survey(&view, goal, &splits).ok())
            }
            Action::Stage(db, step) => {
                let taken = self.nodes[n].engine.stage_mirror(db, step);
                self.engine_ran(n, db);
                Event::Staged(db, taken)
            }
            Action::Send(..) => unreachable!("{action:?} is no job"),
        };
        self.nodes[n].jobs.push(Job::Event(event));
    }

    fn respond(
        &self,
        n: usize,
        ticket: u64,
        view: SnapshotId,
        request: &Request,
        budget: usize,
    ) -> Event {
        let frame_bytes = RESPONSE_FRAME_BYTES.min(self.chunk_bytes);
        let frames = self.nodes[n].views.get(&view).map(|PlainView(store, db)| {
            let view = store.view(db).unwrap();
            respond(&view, &view.state().unwrap(), request, budget, frame_bytes).unwrap()
        });
        Event::Responded(ticket, frames)
    }

    /// Runs one job or delivers one frame, chosen at random. Returns `false` if there is none.
    pub(super) fn step(&mut self) -> bool {
        let mut choices = Vec::new();
        for (node, state) in self.nodes.iter().enumerate() {
            if !state.jobs.is_empty() && !state.engine_hangs {
                choices.push(Step::Job { node });
            }
            for (&from, link) in &state.links {
                if !link.is_empty() && !state.stalled.contains(&from) {
                    choices.push(Step::Frame { node, from });
                }
            }
        }
        if choices.is_empty() {
            return false;
        }
        match choices[self.random(choices.len())] {
            Step::Job { node } => {
                let overtakes = self.random(2) == 1;
                let jobs = &mut self.nodes[node].jobs;
                let may_overtake = jobs.get(1).is_some_and(|it| !it.is_ordered_with(&jobs[0]));
                let job = jobs.remove(usize::from(overtakes && may_overtake));
                self.job(node, job);
            }
            Step::Frame { node, from } => {
                let link = self.nodes[node].links.get_mut(&from).unwrap();
                let frame = link.pop_front().unwrap();
                self.receive_any(node, from, &frame);
                if kind(&frame) == "blocks" {
                    let written = Input::Written(self.nodes[node].id, frame.size_hint());
                    self.input(self.index(&from), written);
                }
            }
        }
        true
    }

    pub(super) fn receive(&mut self, n: usize, from: PeerId, frame: &Frame) {
        self.receive_any(n, from, &frame.clone().into());
    }

    /// Encodes a frame, and decodes it as the node's release does.
    pub(super) fn receive_any(&mut self, n: usize, from: PeerId, frame: &AnyFrame) {
        let decoded = match self.nodes[n].release {
            Release::Current => AnyFrame::decode(frame.encode()),
            Release::V0_5 => Frame::decode(frame.encode()).map(AnyFrame::Sync),
        };
        let frame = match decoded.unwrap() {
            AnyFrame::Sync(frame) | AnyFrame::Packed(frame) => frame,
            AnyFrame::CatchUp(db, frame) => return self.event(n, Event::Frame(from, db, frame)),
        };
        let input = match frame {
            Frame::Blocks { database, blocks } => {
                // Signatures are not what these tests are about.
                let decode = |bytes| Block::from_store(bytes).unwrap();
                Input::Blocks(from, database, blocks.into_iter().map(decode).collect())
            }
            Frame::Snapshot(db, SnapshotFrame::Chunk { name, hash, bytes }) => {
                match Chunk::verify(&db, hash, bytes) {
                    Ok(chunk) => Input::Chunk(from, db, name, chunk),
                    Err(error) => Input::Garbage(from, error.to_string()),
                }
            }
            frame => Input::Frame(from, frame),
        };
        self.input(n, input);
    }

    /// Runs the earliest timers if they are due before `end`.
    fn tick_before(&mut self, end: Moment) -> bool {
        let wakes = self.nodes.iter().filter_map(|node| node.machine.wake());
        let Some(at) = wakes.min().filter(|at| *at < end) else {
            return false;
        };
        self.now = at.max(self.now);
        (0..self.nodes.len()).for_each(|n| self.input(n, Input::Tick));
        true
    }

    /// Runs for this long.
    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step() || self.tick_before(end) {}
        self.now = end;
    }

    /// Runs until nothing happens before the periodic rounds.
    pub(super) fn settle(&mut self) {
        let deadline = self.now + 6 * MAX_SYNC_GAP;
        for _ in 0..2_000_000 {
            if !self.step() && !self.tick_before(self.now + MAX_SYNC_GAP / 4) {
                return;
            }
            assert!(self.now < deadline, "timers never stop");
        }
        panic!("never quiet");
    }

    /// Runs all jobs and frames, but no timer, and returns the number of steps.
    pub(super) fn count_steps(&mut self) -> usize {
        std::iter::from_fn(|| self.step().then_some(())).count()
    }

    pub(super) fn equal(&self, db: &DatabaseId) -> bool {
        let first = self.nodes[0].engine.replica(db);
        self.nodes.iter().all(|node| {
            let replica = node.engine.replica(db);
            replica.vv() == first.vv()
                && replica.heads() == first.heads()
                && replica.meta().digest == first.meta().digest
        })
    }

    #[track_caller]
    pub(super) fn assert_equal(&self, db: &DatabaseId) {
        let vvs: Vec<_> = self.nodes.iter().map(|node| node.vv(db)).collect();
        assert!(self.equal(db), "{vvs:?}");
        for node in &self.nodes {
            assert_eq!(node.engine.replica(db).pending(), (0, 0));
            assert!(node.cut.is_empty(), "{:?}", node.cut);
        }
    }
}
