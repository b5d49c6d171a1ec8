//! A simulated node: its process, disk and clock.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use crdt::testing::{FakeSigner, FakeVerifier, MemoryStore};
use crdt::{DatabaseId, Ed25519Signer, Signer as _, SnapshotId, SnapshotWrite};
use kvdb_proto::engine::events::EventBuffer;
use kvdb_proto::engine::history::Ages;
use kvdb_proto::engine::internal::Task;
use kvdb_proto::engine::machine::{Engine, Reply};
use kvdb_proto::engine::queue::WorkQueue;
use kvdb_proto::engine::sync_schedule::SyncSchedule;
use kvdb_proto::identity::peer_of;
use kvdb_proto::replication::access::Gatekeeper;
use kvdb_proto::replication::backend::PlainView;
use kvdb_proto::replication::gossip::GossipOptions;
use kvdb_proto::replication::machine::{NetMachine, NetMachineOptions};
use kvdb_proto::replication::sync::SessionId;
use kvdb_proto::watch::Recent;
use kvdb_proto::{Multiaddr, PeerId};

use crate::catch_up::Configuration;
use crate::clock::NodeClock;
use crate::disk::SimDisk;
use crate::faults::Stalls;
use crate::maintenance::Callback;
use crate::net::{StreamId, StreamSide};
use crate::observe::{ClientId, End, NodeId};
use crate::random::Random;
use crate::time::Time;
use crate::world::Event;

#[doc(hidden)]
pub use crate::compat::Room;

/// Memory that received blocks occupy in their stream's budget, released on drop.
#[derive(Debug)]
pub struct Reservation {
    used: Rc<Cell<u64>>,
    bytes: u64,
    /// The stream whose reader resumes after the release.
    pub stream: StreamId,
}

impl Reservation {
    /// Reserves bytes.
    #[must_use]
    pub fn take(used: &Rc<Cell<u64>>, bytes: u64, stream: StreamId) -> Self {
        used.set(used.get() + bytes);
        Self {
            used: Rc::clone(used),
            bytes,
            stream,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.set(self.used.get().saturating_sub(self.bytes));
    }
}

/// The receiver of the engine's reply.
#[derive(Debug)]
pub enum Sender {
    /// A client's attempt.
    Client(ClientId, u64),
    /// A write of an overload fault.
    Crowd(ClientId, DatabaseId, crdt::RequestId, Vec<crdt::LocalOp>),
    /// A session.
    Session {
        /// Which.
        session: SessionId,
        /// The bytes of its blocks.
        bytes: u64,
        /// Their number.
        count: usize,
        /// Their room.
        room: Vec<Reservation>,
        /// Their database.
        database: DatabaseId,
    },
    /// A part of a snapshot.
    Stage(DatabaseId, SnapshotId, SnapshotWrite),
    /// A background job: compaction, cleanup or purge.
    Compaction(Callback<Reply>),
    /// A block that came by gossip.
    Gossip(DatabaseId, PeerId, PeerId),
    /// A member of the fleet.
    Fleet(crate::fleet::FleetWork),
    /// Nobody.
    Nobody,
}

/// Work that waits for inbox capacity.
#[derive(Debug)]
pub(crate) struct WaitingWork {
    pub(crate) deadline: Time,
    pub(crate) work: Task,
    pub(crate) bytes: usize,
    pub(crate) sender: Sender,
}

/// A background fsync in progress.
#[derive(Debug)]
pub(crate) struct RunningSync {
    pub(crate) began: Time,
    /// The number of commits before it.
    pub(crate) commits: u64,
}

/// A process that runs.
#[derive(Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub struct Process {
    /// The engine over the node's disk.
    pub engine: Engine<SimDisk>,
    /// Replication.
    pub machine: NetMachine<Reservation>,
    pub(crate) gate: Gatekeeper,
    /// The uptime for which the gate's timer is set.
    pub(crate) gate_wake: Option<std::time::Duration>,
    pub(crate) queue: WorkQueue<(usize, Sender)>,
    pub(crate) lobby: VecDeque<WaitingWork>,
    /// The tasks of the turn in progress.
    pub(crate) turn: Vec<Task>,
    pub(crate) inbox_used: usize,
    pub(crate) events: EventBuffer,
    /// When the monotonic clock was zero. A suspend moves it.
    pub(crate) started: Time,
    /// When the current suspend began.
    pub(crate) suspended: Option<Time>,
    pub(crate) busy: bool,
    pub(crate) sync_due: bool,
    pub(crate) sync_began: Option<RunningSync>,
    pub(crate) sync_schedule: SyncSchedule,
    pub(crate) events_due: bool,
    pub(crate) wake_at: Option<Time>,
    pub(crate) links: BTreeMap<NodeId, StreamSide>,
    pub(crate) topics: BTreeSet<String>,
    /// What the connected peers said they are subscribed to.
    pub(crate) subscribed: BTreeMap<NodeId, BTreeSet<String>>,
    /// The duplicate cache of gossip, by message hash.
    pub(crate) seen: BTreeMap<u64, Time>,
    pub(crate) poisoned: bool,
    /// A repair of the `repair` directive is in progress.
    pub(crate) is_repairing: bool,
    /// The store views of outgoing snapshots.
    pub(crate) views: BTreeMap<SnapshotId, PlainView<MemoryStore>>,
    /// The age of each database's revisions.
    pub(crate) ages: BTreeMap<DatabaseId, Ages>,
    /// The recent changes of each watched database.
    pub(crate) recent: BTreeMap<DatabaseId, Recent>,
    pub(crate) random: Random,
    pub(crate) tasks: BTreeMap<u64, Callback<()>>,
    /// The fleet's part.
    pub(crate) member: Option<Box<crate::fleet::Member>>,
}

impl Process {
    /// The monotonic clock.
    pub(crate) fn uptime(&self, now: Time) -> Time {
        self.suspended.unwrap_or(now).since(self.started)
    }
}

#[derive(Debug)]
enum Life {
    Up(Box<Process>),
    Down(Box<SimDisk>),
}

/// One node.
#[derive(Debug)]
pub struct Node {
    /// Its place in the world.
    pub id: NodeId,
    /// Its identity.
    pub peer: PeerId,
    pub(crate) address: Multiaddr,
    /// The key that it writes with: its own, or that of the node whose data directory was copied.
    pub(crate) author: FakeSigner,
    /// Signs its announcements.
    pub(crate) signer: FakeSigner,
    /// Tampers with its outgoing messages.
    pub(crate) hostile: Option<crate::hostile::Hostility>,
    /// Its wall clock.
    pub clock: NodeClock,
    /// The databases that it keeps open.
    pub databases: BTreeSet<DatabaseId>,
    pub(crate) bootstrap: Vec<Multiaddr>,
    pub(crate) interval: Time,
    /// It has left permanently.
    pub gone: bool,
    /// Distinguishes its processes, so that an event for one never reaches the next.
    pub(crate) incarnation: u64,
    life: Life,
    /// Until when the process is stopped.
    pub(crate) frozen: Option<Time>,
    /// What has come meanwhile.
    pub(crate) stalled: VecDeque<Event>,
    pub(crate) stalls: Stalls,
    /// It reads nothing from the network until then.
    pub(crate) reads_blocked_until: Time,
    /// How many times slower than usual its disk syncs.
    pub(crate) sync_factor: u64,
    /// The version of the sync protocol that it speaks.
    pub(crate) wire_version: u64,
    /// A crash between the next commit and its effects.
    pub(crate) end_after_turn: Option<End>,
    /// A crash during the next commit.
    pub(crate) end_in_commit: Option<End>,
}

impl Node {
    /// A node that has not been started yet.
    #[must_use]
    pub fn new(id: NodeId, seed: u64) -> Self {
        let mut bytes = [0x5a; 32];
        for (at, byte) in bytes.iter_mut().zip(
            seed.to_be_bytes()
                .into_iter()
                .chain((id as u64).to_be_bytes()),
        ) {
            *at = byte;
        }
        // A real public key, from which a peer id follows; the signatures are hashes.
        let public_key = Ed25519Signer::from_seed(bytes).public_key();
        #[expect(clippy::expect_used, reason = "the key is derived from a seed")]
        let peer = peer_of(&public_key).expect("a valid public key");
        let address = address(id, &peer);
        Self {
            id,
            peer,
            address,
            author: FakeSigner(public_key),
            signer: FakeSigner(public_key),
            hostile: None,
            clock: NodeClock::new(0, 0),
            databases: BTreeSet::new(),
            bootstrap: Vec::new(),
            interval: Time::secs(10),
            gone: false,
            incarnation: 0,
            life: Life::Down(Box::default()),
            frozen: None,
            stalled: VecDeque::new(),
            stalls: Stalls::default(),
            reads_blocked_until: Time::ZERO,
            sync_factor: 1,
            wire_version: kvdb_proto::replication::wire::PROTOCOL_VERSION,
            end_after_turn: None,
            end_in_commit: None,
        }
    }

    /// The process, if it runs.
    #[must_use]
    pub fn process(&self) -> Option<&Process> {
        match &self.life {
            Life::Up(process) => Some(process),
            Life::Down(_) => None,
        }
    }

    pub(crate) fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.life {
            Life::Up(process) => Some(process),
            Life::Down(_) => None,
        }
    }

    /// The disk.
    #[must_use]
    pub fn disk(&self) -> &SimDisk {
        match &self.life {
            Life::Up(process) => process.engine.store(),
            Life::Down(disk) => disk,
        }
    }

    /// The disk, for fault injection.
    pub fn disk_mut(&mut self) -> &mut SimDisk {
        match &mut self.life {
            Life::Up(process) => process.engine.store_mut(),
            Life::Down(disk) => disk,
        }
    }

    /// Starts a process on the node's disk.
    pub(crate) fn start(&mut self, now: Time, configuration: Configuration, random: &mut Random) {
        let Life::Down(disk) = &mut self.life else {
            return;
        };
        let mut disk = std::mem::take(&mut **disk);
        for database in &self.databases {
            disk.create(*database);
        }
        if !disk.faults.lying {
            // Opening a store flushes and syncs its log.
            disk.settle();
        }
        self.incarnation += 1;
        let mut for_gossip = random.split();
        let mut for_dials = random.split();
        let options = NetMachineOptions {
            me: self.peer,
            bootstrap: self.bootstrap.clone(),
            gossip: GossipOptions {
                boot: random.next() >> 1,
                interval: self.interval.duration(),
            },
            signer: Box::new(self.signer),
            verifier: Box::new(FakeVerifier),
            gossip_random: Box::new(move || for_gossip.next()),
            random: Box::new(move || for_dials.next()),
        };
        let machine = match configuration.catch_up {
            Some(catch_up) => NetMachine::current(options, catch_up),
            None => NetMachine::new(options),
        };
        let mut engine = Engine::new(disk);
        engine.set_join_rows(configuration.join_rows);
        if configuration.always_builds_rows {
            engine.limit_in_place(0);
        }
        self.life = Life::Up(Box::new(Process {
            engine,
            machine,
            gate: Gatekeeper::default(),
            gate_wake: None,
            queue: WorkQueue::default(),
            lobby: VecDeque::new(),
            turn: Vec::new(),
            inbox_used: 0,
            events: EventBuffer::default(),
            started: now,
            suspended: None,

            busy: false,
            sync_due: false,
            sync_began: None,
            sync_schedule: SyncSchedule::default(),
            events_due: false,
            wake_at: None,
            links: BTreeMap::new(),
            topics: BTreeSet::new(),
            subscribed: BTreeMap::new(),
            seen: BTreeMap::new(),
            poisoned: false,
            is_repairing: false,
            views: BTreeMap::new(),
            ages: BTreeMap::new(),
            recent: BTreeMap::new(),
            random: random.split(),
            tasks: BTreeMap::new(),
            member: None,
        }));
    }

    /// Ends the process; only the disk stays.
    pub(crate) fn stop(&mut self) {
        self.incarnation += 1;
        self.frozen = None;
        self.stalled.clear();
        self.end_after_turn = None;
        self.end_in_commit = None;
        let life = std::mem::replace(&mut self.life, Life::Down(Box::default()));
        self.life = match life {
            Life::Up(process) => Life::Down(Box::new(process.engine.into_store())),
            down @ Life::Down(_) => down,
        };
    }
}

/// Where a node listens.
fn address(id: NodeId, peer: &PeerId) -> Multiaddr {
    let high = id / 250;
    let low = id % 250;
    format!("/ip4/10.0.{high}.{low}/tcp/4001/p2p/{peer}")
        .parse()
        .unwrap_or_else(|_| Multiaddr::empty())
}
