//! Step-by-step control of a [`World`] that has no clients or faults of its own.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use crdt::{
    Change, DatabaseId, DatabaseName, Dot, Key, LocalOp, Store as _, VersionVector, View as _,
};
use hoarder_proto::claims::Readiness;
use hoarder_proto::controller::RecordDone;
use hoarder_proto::internal::{Callers, Submission};
use hoarder_proto::registry::ClaimState;
use hoarder_proto::wire::{Answer, Code, Operation, encode_ops};
use hoarder_proto::{Controller, Durability, Input, PeerId, StoreId};
use kvdb_proto::replication::gossip::topic;

use super::interceptor::{Interceptor, RegistryResult};
use crate::checkers;
use crate::disk::SimDisk;
use crate::fleet::clients::SCRIPTED;
use crate::fleet::{Asked, FleetEvent, FleetObservation, TokenOwner, request};
use crate::observe::{End, NodeId, Observation};
use crate::scenario::{Scenario, Topology};
use crate::time::Time;
use crate::world::{Event, World};

/// Durations are in milliseconds; time limits are in seconds.
pub(super) const SECOND: u64 = 1_000;
/// How long a registry operation waits.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const POLL: u64 = 100;

/// Identifies a call or a registry operation.
pub(super) type Token = u64;

pub(super) fn name(text: &str) -> DatabaseName {
    DatabaseName::parse(text).unwrap()
}

/// The key that a request writes by default.
pub(super) fn key(request: u64) -> Key {
    Key::parse(&format!("/keys/{request}")).unwrap()
}

pub(super) fn put(key: Key, value: impl Into<Bytes>) -> LocalOp {
    LocalOp::new(
        key,
        Change::Put {
            value: value.into(),
            expiry: None,
        },
    )
}

/// The seeds of a randomized case. `TIMES=10` runs ten times as many.
pub(super) fn seeds(count: u64) -> std::ops::Range<u64> {
    0..count * std::env::var("TIMES").map_or(1, |text| text.parse().unwrap())
}

/// By default a put of its own key, with a new request id and the database's durability.
#[derive(Default)]
pub(super) struct Write {
    pub(super) durability: Option<Durability>,
    pub(super) request: Option<u64>,
    pub(super) op: Option<LocalOp>,
    pub(super) conditional: bool,
    /// Commit even if too few holders are live.
    pub(super) attempt: bool,
}

/// A call for [`Harness::submit_call`].
pub(super) enum Submitted {
    Get(Key),
    Write {
        ops: Vec<LocalOp>,
        conditional: bool,
    },
}

impl Write {
    pub(super) fn with(durability: Durability) -> Self {
        Self {
            durability: Some(durability),
            ..Self::default()
        }
    }

    pub(super) fn require(copies: u8) -> Self {
        Self::with(Durability::Require(copies))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Read {
    Stale,
    Default,
    Confirmed,
}

pub(super) struct Harness {
    pub(super) world: World,
    seed: u64,
}

impl Drop for Harness {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "seed {} at {} s\n{}",
                self.seed,
                self.world.now,
                self.world.describe_fleet()
            );
        } else {
            assert_eq!(self.world.violation(), None, "seed {}", self.seed);
        }
    }
}

/// Setup and time.
impl Harness {
    /// A fleet whose members have not started. One spare machine follows them. `TRACE=1` prints every event.
    pub(super) fn stopped(seed: u64, members: usize) -> Self {
        Self::with_founders(seed, members, members)
    }

    /// As [`Self::stopped`], but the members after the founders have yet to be added.
    pub(super) fn with_founders(seed: u64, founders: usize, members: usize) -> Self {
        Self::with_latency(seed, founders, members, 500)
    }

    /// Stopped members whose links are too fast for delegation. The default links are near that threshold.
    pub(super) fn on_a_lan(seed: u64, members: usize) -> Self {
        Self::with_latency(seed, members, members, 100)
    }

    /// As [`Self::with_founders`], with links that take at least this long each way.
    pub(super) fn with_latency(
        seed: u64,
        founders: usize,
        members: usize,
        latency_min_us: u64,
    ) -> Self {
        let mut scenario = Scenario {
            nodes: members + 1,
            latency_min_us,
            latency_mean_us: (2 * latency_min_us).min(1_000),
            ..Scenario::default()
        };
        scenario.faults.gap_ms = 0;
        scenario.fleet.members = founders;
        scenario.fleet.databases = 0;
        scenario.fleet.clients = 0;
        let mut world = World::new(&scenario, seed, checkers::all(&scenario));
        world.cancel_events();
        world.scenario.fleet.members = members;
        world.fleet.interceptor = Some(Interceptor::default());
        // In blocks, like the interceptor's capacities.
        world.fleet.options.reserve = 4;
        let spare = world.nodes[members].address.clone();
        for node in &mut world.nodes {
            node.bootstrap.retain(|address| *address != spare);
            // Slow syncs leave time for a fault between a commit and its acknowledgement.
            node.sync_factor = 10;
        }
        if std::env::var_os("TRACE").is_some() {
            world.trace_to(Box::new(|line| {
                eprintln!("{} {:?} {} {}", line.at, line.node, line.kind, line.text);
            }));
        }
        Self { world, seed }
    }

    /// A settled fleet, followed by stopped machines that know no peer. It has no checkers, which expect every block to spread.
    pub(super) fn with_outsiders(members: usize, outsiders: usize) -> Self {
        let mut fleet = Self::stopped(1, members);
        let scenario = Scenario {
            nodes: members + outsiders,
            topology: Topology::Line,
            ..fleet.world.scenario.clone()
        };
        fleet.world = World::new(&scenario, 1, Vec::new());
        fleet.world.cancel_events();
        fleet.world.fleet.interceptor = Some(Interceptor::default());
        fleet
            .world
            .nodes
            .iter_mut()
            .for_each(|it| it.bootstrap.clear());
        (0..members).for_each(|node| fleet.start(node));
        fleet.reconnect();
        fleet.run(15 * SECOND);
        fleet
    }

    /// A settled fleet without databases.
    pub(super) fn running(seed: u64, members: usize) -> Self {
        let mut fleet = Self::stopped(seed, members);
        (0..members).for_each(|node| fleet.start(node));
        fleet.run(15 * SECOND);
        fleet
    }

    /// A settled fleet with the database `a`, whose writes require all holders.
    pub(super) fn with_database(seed: u64, members: usize, holders: u8) -> (Self, DatabaseId) {
        let mut fleet = Self::running(seed, members);
        let (database, token) = fleet.create(0, "a", holders);
        assert_eq!(
            fleet.await_record(token, 20),
            Ok(RecordDone::Created(database))
        );
        fleet.until_placed(database, 90);
        (fleet, database)
    }

    #[track_caller]
    pub(super) fn run(&mut self, ms: u64) {
        let end = self.world.now + Time::ms(ms);
        while self.world.now < end {
            let next = end.min(self.world.now + Time::ms(POLL));
            self.world.retry_withheld_work();
            while self.world.step(next) {}
            assert_eq!(self.world.violation(), None);
            self.world.rest_until(next);
        }
    }

    #[track_caller]
    pub(super) fn until(&mut self, seconds: u64, condition: impl Fn(&Self) -> bool) {
        self.poll(POLL, seconds, condition);
    }

    /// Stops within a millisecond of the condition becoming true.
    #[track_caller]
    pub(super) fn until_exactly(&mut self, seconds: u64, condition: impl Fn(&Self) -> bool) {
        self.poll(1, seconds, condition);
    }

    #[track_caller]
    pub(super) fn until_placed(&mut self, database: DatabaseId, seconds: u64) {
        self.until(seconds, |fleet| fleet.is_placed(database));
    }

    #[track_caller]
    pub(super) fn until_ready(&mut self, database: DatabaseId, holders: usize, seconds: u64) {
        self.until(seconds, |fleet| fleet.ready(database).len() == holders);
    }

    #[track_caller]
    fn poll(&mut self, interval: u64, seconds: u64, condition: impl Fn(&Self) -> bool) {
        let deadline = self.world.now + Time::secs(seconds);
        while !condition(self) {
            assert!(self.world.now < deadline, "timed out after {seconds} s");
            self.run(interval);
        }
    }
}

/// Faults.
impl Harness {
    pub(super) fn faults(&mut self) -> &mut Interceptor {
        self.world.fleet.interceptor.as_mut().unwrap()
    }

    /// Returns once the node's controller runs.
    pub(super) fn start(&mut self, node: NodeId) {
        self.world.boot(node);
        self.until_exactly(1, |fleet| fleet.is_up(node));
    }

    pub(super) fn start_within(&mut self, node: NodeId, ms: u64) {
        let delay = Time::ms(self.world.random.below(ms));
        self.world.after(delay, Event::Boot(node));
    }

    /// Kills the process, closes its connections and discards its unsynced writes.
    pub(super) fn crash(&mut self, node: NodeId) {
        self.world.cut_connections(node, true);
        self.world.nodes[node].disk_mut().lose_power(0);
        self.world.end_process(node, End::Power);
        self.faults().process_ended(node);
    }

    pub(super) fn restart(&mut self, node: NodeId) {
        self.crash(node);
        self.start(node);
    }

    /// The synced part of a node's disk.
    pub(super) fn image(&self, node: NodeId) -> SimDisk {
        let mut image = self.world.nodes[node].disk().clone();
        image.lose_power(0);
        image
    }

    /// Leaves the node stopped.
    pub(super) fn replace_disk(&mut self, node: NodeId, disk: SimDisk) {
        self.world.end_process(node, End::Disk);
        *self.world.nodes[node].disk_mut() = disk;
        // Checkers read a disk at boot, and must not count the lost copies until the next one.
        self.world.boot(node);
        self.crash(node);
    }

    pub(super) fn wipe(&mut self, node: NodeId) {
        self.replace_disk(node, SimDisk::default());
    }

    pub(super) fn pause(&mut self, node: NodeId, ms: u64) {
        let until = self.world.now + Time::ms(ms);
        self.world.nodes[node].frozen = Some(until);
        self.world.at(until, Event::Thaw(node));
        self.report_fault("pause");
    }

    pub(super) fn step_clock(&mut self, node: NodeId, ms: i64) {
        self.world.nodes[node].clock.step(self.world.now, ms);
    }

    pub(super) fn cut_one_way(&mut self, from: NodeId, to: NodeId) {
        self.world.cut_path(from, to, true);
        self.report_fault("one-way");
    }

    pub(super) fn cut(&mut self, one: NodeId, other: NodeId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        for other in self.members().filter(|other| *other != node) {
            self.cut(node, other);
        }
    }

    /// Restores all links and redials at once, so that time limits need not allow for dial backoff.
    pub(super) fn reconnect(&mut self) {
        for from in self.members() {
            for to in self.members() {
                self.world.cut_path(from, to, false);
                if from < to {
                    self.dial(from, to);
                }
            }
        }
    }

    pub(super) fn dial(&mut self, from: NodeId, to: NodeId) {
        if self.world.net.conns_of(from, to).next().is_none()
            && self.world.nodes[from].frozen.is_none()
        {
            let address = self.world.nodes[to].address.clone();
            self.world.dial(from, None, &address).unwrap();
        }
    }

    /// Some checkers are stricter in a run without faults.
    pub(super) fn report_fault(&mut self, kind: &str) {
        let number = crate::faults::number_of(kind).unwrap();
        self.world
            .observe(&Observation::Fault { number, node: None });
    }
}

/// Requests.
impl Harness {
    /// A paused node handles the input first when it resumes, before any timer.
    pub(super) fn input(&mut self, id: NodeId, input: Input) {
        let node = &mut self.world.nodes[id];
        if node.frozen.is_some() {
            let event = FleetEvent::Input(id, node.incarnation, Box::new(input));
            node.stalled.push_front(Event::Fleet(event));
        } else {
            self.world.fleet_input(id, input);
        }
    }

    /// Lasts until the node restarts.
    pub(super) fn drain(&mut self, node: NodeId) {
        self.input(node, Input::Drain(true));
    }

    pub(super) fn submit(&mut self, node: NodeId, input: impl FnOnce(Token) -> Input) -> Token {
        let token = self.world.fleet.number();
        self.input(node, input(token));
        token
    }

    /// Makes the checkers follow a database.
    pub(super) fn track(&mut self, text: &str, generation: u64) -> DatabaseId {
        let database = DatabaseId::of(&name(text), generation);
        if self
            .world
            .topics
            .insert(topic(&database), database)
            .is_none()
        {
            self.world.databases.push(database);
        }
        database
    }

    /// Returns the id of the name's first generation.
    pub(super) fn create(&mut self, node: NodeId, text: &str, holders: u8) -> (DatabaseId, Token) {
        self.create_with_quorum(node, text, holders, holders)
    }

    pub(super) fn create_with_quorum(
        &mut self,
        node: NodeId,
        text: &str,
        holders: u8,
        quorum: u8,
    ) -> (DatabaseId, Token) {
        let database = self.track(text, 0);
        let create = |token| Input::Create {
            token,
            name: name(text),
            holders,
            durability: Durability::Require(quorum),
            patience: TIMEOUT,
        };
        (database, self.submit(node, create))
    }

    pub(super) fn drop_database(&mut self, node: NodeId, text: &str) -> Token {
        let database = self.track(text, 0);
        self.world
            .observe_fleet(&FleetObservation::Drops { database });
        self.submit(node, |token| Input::Drop {
            token,
            name: name(text),
            patience: TIMEOUT,
        })
    }

    pub(super) fn set_holders(&mut self, node: NodeId, text: &str, holders: u8) -> Token {
        let database = self.track(text, 0);
        self.world
            .observe_fleet(&FleetObservation::Holders { database, holders });
        self.submit(node, |token| Input::SetHolders {
            token,
            name: name(text),
            holders,
            patience: TIMEOUT,
        })
    }

    pub(super) fn add_member(&mut self, node: NodeId, peer: PeerId) -> Token {
        self.submit(node, |token| Input::AddMember {
            token,
            peer,
            patience: TIMEOUT,
        })
    }

    pub(super) fn forget(&mut self, node: NodeId, peer: PeerId) -> Token {
        self.submit(node, |token| Input::Forget {
            token,
            peer,
            patience: TIMEOUT,
        })
    }

    /// Makes one attempt, with exactly these options.
    pub(super) fn write(&mut self, node: NodeId, database: DatabaseId, write: Write) -> Token {
        let mut asked = self.next_call();
        let id = write.request.unwrap_or(asked.number);
        asked.request = request(id);
        asked.ops = vec![write.op.unwrap_or_else(|| put(key(id), id.to_string()))];
        asked.durability = write.durability;
        asked.conditional = write.conditional;
        let operation = Operation::Write {
            durability: write.durability,
            conditional: write.conditional,
            attempt: write.attempt,
            stale: !write.conditional,
            payload: encode_ops(&asked.ops),
        };
        self.call(node, database, asked, operation)
    }

    /// Submits a call as the real driver does, so that the member retries it.
    pub(super) fn submit_call(
        &mut self,
        node: NodeId,
        db: DatabaseId,
        id: u64,
        call: Submitted,
    ) -> Token {
        self.submit_with(node, db, (id, call), Duration::from_secs(10), None)
    }

    /// Submits one op without a condition.
    pub(super) fn submit_op(
        &mut self,
        node: NodeId,
        db: DatabaseId,
        id: u64,
        op: LocalOp,
    ) -> Token {
        let write = Submitted::Write {
            ops: vec![op],
            conditional: false,
        };
        self.submit_call(node, db, id, write)
    }

    /// As [`Self::submit_call`], with a timeout, and the age of the first attempt if the client is retrying.
    pub(super) fn submit_with(
        &mut self,
        node: NodeId,
        db: DatabaseId,
        (id, call): (u64, Submitted),
        timeout: Duration,
        age: Option<Duration>,
    ) -> Token {
        let mut asked = self.next_call();
        asked.request = request(id);
        match call {
            Submitted::Get(key) => asked.read = Some(key),
            Submitted::Write { ops, conditional } => {
                asked.ops = ops;
                asked.conditional = conditional;
            }
        }
        let (name, _) = self.controller(node).registry().name_of(&db).unwrap();
        let now = self.world.view().wall(node, self.world.now);
        let mut call = self
            .world
            .fleet
            .calls
            .encode(&asked, name, false, now)
            .unwrap();
        if let Operation::Read { confirmed, .. } = &mut call.operation {
            *confirmed = false;
        }
        let token = self.world.fleet.number();
        self.world.fleet.calls.begin(token, &asked);
        self.world
            .observe_fleet(&crate::fleet::FleetObservation::Asked {
                node,
                database: db,
                asked: &asked,
            });
        self.world.fleet.asked.insert(asked.number, asked);
        self.world
            .member_mut(node)
            .unwrap()
            .generations
            .insert(token, db);
        self.world.run_member(node, |member, now| {
            Callers(member).submit(token, Submission { age, ..call }, timeout, now);
        });
        token
    }

    /// Reads all keys. The code is `Absent` if there are none.
    pub(super) fn read(&mut self, node: NodeId, database: DatabaseId, read: Read) -> Token {
        self.read_key(node, database, &Key::parse("/keys").unwrap(), read)
    }

    pub(super) fn get(&mut self, node: NodeId, database: DatabaseId, key: &Key) -> Token {
        self.read_key(node, database, key, Read::Default)
    }

    fn read_key(&mut self, node: NodeId, database: DatabaseId, key: &Key, read: Read) -> Token {
        let mut asked = self.next_call();
        asked.read = Some(key.clone());
        asked.stale = read == Read::Stale;
        let operation = Operation::Read {
            stale: asked.stale,
            confirmed: read == Read::Confirmed,
            payload: key.as_str().to_owned().into(),
        };
        self.call(node, database, asked, operation)
    }

    /// Writes, and asserts that the write is confirmed.
    #[track_caller]
    pub(super) fn confirm(&mut self, node: NodeId, database: DatabaseId, copies: u8) -> Dot {
        let token = self.write(node, database, Write::require(copies));
        self.await_done(token, 15).dot.unwrap()
    }

    #[track_caller]
    pub(super) fn assert_readable(&mut self, node: NodeId, database: DatabaseId) -> Answer {
        let token = self.read(node, database, Read::Default);
        self.await_done(token, 15)
    }

    #[track_caller]
    pub(super) fn await_reply(&mut self, token: Token, seconds: u64) -> (Code, Answer) {
        self.until(seconds, |fleet| fleet.code(token).is_some());
        self.recorded().replies[&token].clone()
    }

    #[track_caller]
    pub(super) fn await_done(&mut self, token: Token, seconds: u64) -> Answer {
        let (code, answer) = self.await_reply(token, seconds);
        assert_eq!(code, Code::Done, "{answer:?}");
        answer
    }

    #[track_caller]
    pub(super) fn await_record(&mut self, token: Token, seconds: u64) -> RegistryResult {
        self.until(seconds, |fleet| fleet.record(token).is_some());
        self.recorded().records[&token]
    }

    fn next_call(&mut self) -> Asked {
        let number = self.world.fleet.number();
        Asked {
            number,
            client: SCRIPTED,
            request: request(number),
            name: 0,
            ops: Vec::new(),
            durability: None,
            conditional: false,
            read: None,
            stale: false,
        }
    }

    fn call(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        asked: Asked,
        operation: Operation,
    ) -> Token {
        let Asked {
            number: token,
            request,
            ..
        } = asked;
        self.world.observe_fleet(&FleetObservation::Asked {
            node,
            database,
            asked: &asked,
        });
        self.world.fleet.calls.begin(token, &asked);
        self.world.fleet.asked.insert(token, asked);
        self.world.fleet.tokens.insert(
            token,
            TokenOwner {
                client: SCRIPTED,
                number: token,
            },
        );
        self.input(
            node,
            Input::Call {
                token,
                request,
                database,
                operation,
                patience: CALL_TIMEOUT,
            },
        );
        token
    }
}

/// Inspection.
impl Harness {
    pub(super) fn recorded(&self) -> &Interceptor {
        self.world.fleet.interceptor.as_ref().unwrap()
    }

    pub(super) fn code(&self, token: Token) -> Option<Code> {
        self.recorded().replies.get(&token).map(|(code, _)| *code)
    }

    pub(super) fn record(&self, token: Token) -> Option<RegistryResult> {
        self.recorded().records.get(&token).copied()
    }

    /// The writes that succeeded so far.
    pub(super) fn confirmed(&self) -> Vec<Dot> {
        let replies = self.recorded().replies.values();
        replies
            .filter_map(|(code, answer)| answer.dot.filter(|_| *code == Code::Done))
            .collect()
    }

    pub(super) fn deleted_copies(&self) -> u64 {
        *self.world.counters.get("databases_deleted").unwrap_or(&0)
    }

    /// How often a member was told that it has lost acknowledged blocks.
    pub(super) fn rollback_notices(&self) -> u64 {
        *self.world.counters.get("falls_told").unwrap_or(&0)
    }

    pub(super) fn members(&self) -> std::ops::Range<NodeId> {
        0..self.world.scenario.fleet.members
    }

    pub(super) fn peer(&self, node: NodeId) -> PeerId {
        self.world.nodes[node].peer
    }

    pub(super) fn node_of(&self, peer: PeerId) -> NodeId {
        self.world.node_of(&peer).unwrap()
    }

    pub(super) fn store(&self, node: NodeId) -> StoreId {
        self.world.nodes[node].disk().state().unwrap().0
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.world.member(node).is_some()
    }

    /// The time by the node's monotonic clock.
    pub(super) fn uptime(&self, node: NodeId) -> Duration {
        self.world.since_start(node).duration()
    }

    pub(super) fn controller(&self, node: NodeId) -> &Controller {
        self.world.controller(node).unwrap()
    }

    pub(super) fn controller_mut(&mut self, node: NodeId) -> &mut Controller {
        self.world
            .member_mut(node)
            .unwrap()
            .machine
            .controller_mut()
    }

    pub(super) fn controllers(&self) -> impl Iterator<Item = &Controller> {
        self.members()
            .filter_map(|node| self.world.controller(node))
    }

    pub(super) fn knows(&self, node: NodeId, database: DatabaseId) -> bool {
        self.is_up(node) && self.controller(node).registry().live(&database).is_some()
    }

    pub(super) fn has_claim(&self, observer: NodeId, holder: NodeId, database: DatabaseId) -> bool {
        let claims = self.controller(observer).registry().claims(&database);
        claims.contains_key(&self.peer(holder))
    }

    pub(super) fn readiness(&self, node: NodeId, database: DatabaseId) -> Readiness {
        self.world
            .controller(node)
            .map_or(Readiness::None, |it| it.readiness(&database))
    }

    pub(super) fn is_ready(&self, node: NodeId, database: DatabaseId) -> bool {
        self.readiness(node, database) == Readiness::Ready
    }

    pub(super) fn ready(&self, database: DatabaseId) -> Vec<NodeId> {
        self.members()
            .filter(|node| self.is_ready(*node, database))
            .collect()
    }

    /// The ready holders, of which there must be `N`.
    #[track_caller]
    pub(super) fn holders<const N: usize>(&self, database: DatabaseId) -> [NodeId; N] {
        self.ready(database).try_into().unwrap()
    }

    pub(super) fn non_holder(&self, database: DatabaseId) -> NodeId {
        self.members()
            .find(|node| !self.is_ready(*node, database))
            .unwrap()
    }

    /// Whether all running members agree that exactly the desired holders have claims and are ready.
    pub(super) fn is_placed(&self, database: DatabaseId) -> bool {
        let ready: BTreeSet<_> = self
            .ready(database)
            .into_iter()
            .map(|node| self.peer(node))
            .collect();
        !ready.is_empty()
            && self
                .controllers()
                .filter(|it| it.is_member())
                .all(|controller| {
                    let claims = controller.registry().claims(&database);
                    claims.len() == ready.len()
                        && claims
                            .values()
                            .all(|claim| claim.state == ClaimState::Ready)
                        && ready == controller.desired(&database).into_iter().collect()
                })
    }

    pub(super) fn has_copy(&self, node: NodeId, database: DatabaseId) -> bool {
        self.world.has(node, &database)
    }

    pub(super) fn vv(&self, node: NodeId, database: DatabaseId) -> VersionVector {
        let view = self.world.nodes[node].disk().contents().view(&database);
        let vv = view.unwrap().state().unwrap().vv;
        vv.iter().map(|(id, entry)| (*id, entry.seq)).collect()
    }

    pub(super) fn blocks(&self, node: NodeId, database: DatabaseId) -> u64 {
        self.vv(node, database).iter().map(|(_, seq)| seq).sum()
    }

    pub(super) fn has_writes(&self, node: NodeId, database: DatabaseId, writes: &[Dot]) -> bool {
        let vv = self.vv(node, database);
        writes.iter().all(|dot| vv.covers(dot))
    }

    #[track_caller]
    pub(super) fn assert_ready_holders_have(&self, database: DatabaseId, writes: &[Dot]) {
        for node in self.ready(database) {
            assert!(
                self.has_writes(node, database, writes),
                "n{node} is ready without all of {writes:?}"
            );
        }
    }
}
