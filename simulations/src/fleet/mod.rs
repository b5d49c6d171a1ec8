//! Simulated fleets: each member runs the production [`member::Member`] beside its engine and replication machine.

mod access;
mod calls;
mod clients;
mod directives;
mod drill;
mod driver;
mod edge;
mod edge_application;
mod faults;
mod hosted;
mod invitations;
mod links;
pub(crate) mod listing;
mod locks;
pub(crate) mod mix;
mod monitor;
mod observation;
mod reads;
mod script;
mod scripted_calls;
mod site;
mod store;
#[cfg(test)]
mod tests;
pub(crate) mod upgrades;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Dot, Key, RequestId};
use hoarder_proto::controller::Options;
use hoarder_proto::registry::registry_id;
use hoarder_proto::{Durability, Input, member};

use crate::ids::CopyId;
use crate::net::ConnId;
use crate::observe::NodeId;
use crate::scenario::Scenario;
use crate::time::Time;

pub(crate) use calls::CallReply;
pub use clients::Asked;
pub(crate) use clients::FleetClient;
pub(crate) use directives::{Directives, Expectations};
pub use observation::FleetObservation;
pub(crate) use reads::{HostedRead, WATCH_CLIENT};
pub use script::{FleetAct, is_number, who};
pub use store::FleetWork;

#[doc(hidden)]
pub use crate::compat::FleetSeen;

/// Something that happens to a member, or to a client of the fleet. What names an incarnation is for that process only.
#[derive(Debug)]
#[expect(missing_docs, reason = "the names say it, and the handlers are near")]
pub enum FleetEvent {
    /// The databases on disk are open: the controller begins.
    Start(NodeId, u64),
    Tick(NodeId, u64),
    /// Polls the member for newly durable blocks, and its read tasks.
    Look(NodeId, u64),
    Input(NodeId, u64, Box<Input>),
    /// A key is read at this moment.
    Read(NodeId, u64, u64, DatabaseId, Bytes),
    /// A stream may be opened or written to.
    Pump(NodeId, u64, NodeId),
    /// Bytes of a frame, or the end of the stream if there are none.
    Arrive {
        stream: u64,
        from: NodeId,
        to: NodeId,
        bytes: Bytes,
    },
    /// The process ends, having said good-bye, and is back after that time.
    End(NodeId, u64, Time),
    /// The script writes.
    Write(NodeId, Option<u8>),
    /// An operator adds a member, again and again until everybody knows.
    Add(NodeId),
    /// The process ends, whichever it is, and starts again at once.
    Flap(NodeId),
    Client(usize),
    Timeout(usize, u64),
    /// After all has healed a member is asked for a write to a database, and asked again.
    Probe(usize, NodeId),
}

impl FleetEvent {
    /// The node whose process would handle it.
    pub(crate) fn node(&self) -> Option<NodeId> {
        match self {
            Self::Start(node, _)
            | Self::Tick(node, _)
            | Self::Look(node, _)
            | Self::Input(node, ..)
            | Self::Read(node, ..)
            | Self::End(node, ..)
            | Self::Pump(node, ..) => Some(*node),
            Self::Arrive { to, .. } => Some(*to),
            Self::Client(_)
            | Self::Timeout(..)
            | Self::Probe(..)
            | Self::Flap(_)
            | Self::Write(..)
            | Self::Add(_) => None,
        }
    }
}

/// A frame that waits for its link, and when it was queued.
#[derive(Debug)]
struct WaitingFrame {
    queued: Time,
    bytes: Bytes,
}

/// What a member has to say to another one.
#[derive(Debug, Default)]
pub(crate) struct Link {
    stream: Option<u64>,
    queue: VecDeque<WaitingFrame>,
    reopen_at: Time,
    stuck_since: Option<Time>,
}

/// One direction between two members, on a connection.
#[derive(Debug)]
pub(crate) struct MemberStream {
    conn: ConnId,
    from: NodeId,
    to: NodeId,
    /// The process that reads it.
    to_incarnation: u64,
    in_flight: u64,
    pub(crate) last_arrival: Time,
}

/// A handle to an open database. As in production, clones keep the database open.
pub(crate) type Handle = Arc<DatabaseId>;

/// The state machine of a process, and its driver's state.
#[derive(Debug)]
pub(crate) struct Member {
    /// Calls that the driver has yet to take.
    pub(super) calls: Vec<hoarder_proto::Input>,
    machine: member::Member<Handle>,
    /// Its protocol level, if the process runs the release from before its upgrade.
    old_level: Option<u64>,
    /// The registry as last reported, and the revision that it was read at.
    entries: BTreeMap<Key, Bytes>,
    revision: u64,
    links: BTreeMap<NodeId, Link>,
    /// The inbound stream of each member.
    accepted: BTreeMap<NodeId, u64>,
    /// Databases whose durable state may have changed.
    dirty: BTreeSet<DatabaseId>,
    /// When the timer for the controller's deadline fires.
    wake_at: Option<Time>,
    /// The database of each call that the member retries, by token.
    generations: BTreeMap<u64, DatabaseId>,
    /// The group commits in progress.
    groups: BTreeMap<DatabaseId, store::PendingCommit>,
    observed: monitor::Observed,
    /// The cleanup task and the deliveries that wait for a quorum check.
    quorum_checks: BTreeMap<u64, crate::maintenance::Callback<bool>>,
    is_time_disputed: bool,
    reads: reads::Reads,
}

/// The client that gets a call's response, and its own number for that attempt.
#[derive(Debug)]
struct TokenOwner {
    client: usize,
    number: u64,
}

/// A request that a holder has committed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HolderCommit {
    node: NodeId,
    dot: Dot,
    request: RequestId,
}

/// A commit's database, and its default durability at that time.
#[derive(Debug, Clone, Copy)]
struct CommitTarget {
    database: DatabaseId,
    default: Durability,
}

/// A write, and the holder that its response names.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ServedWrite {
    holder: kvdb_proto::PeerId,
    dot: Dot,
    request: RequestId,
}

/// A second process with a node's identity, and until when it runs.
#[derive(Debug, Clone, Copy)]
struct TwinProcess {
    boot: u64,
    until: Time,
}

/// The database and the member that a probe writes to.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProbeTarget {
    /// The index of the database's name.
    name: usize,
    node: NodeId,
}

/// What the world knows of its fleet.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    /// The allow-list; empty when there is no fleet.
    pub(crate) members: BTreeSet<NodeId>,
    pub(crate) directives: Directives,
    /// Present if a user's application runs on the nodes, with or without a fleet; the range has its edge replicas.
    hosted: Option<std::ops::Range<NodeId>>,
    locks: locks::Locks,
    site: site::Site,
    pub(crate) counters: crate::counters::Counters,
    /// The controllers' options, before the scenario's settings are applied.
    options: Options,
    #[cfg(test)]
    interceptor: Option<tests::Interceptor>,
    pub(crate) names: Vec<DatabaseName>,
    pub(crate) streams: BTreeMap<u64, MemberStream>,
    pub(crate) clients: Vec<FleetClient>,
    /// What calls ask for, by their numbers.
    pub(crate) asked: BTreeMap<u64, Asked>,
    calls: calls::Calls,
    pub(crate) exact_ops: crate::writes::ExactOps,
    /// Callers by the token of their call.
    tokens: BTreeMap<u64, TokenOwner>,
    pub(crate) next: u64,
    dots: BTreeMap<HolderCommit, CommitTarget>,
    /// The writes for which a holder has responded in its own name.
    served: BTreeSet<ServedWrite>,
    /// Requests in the registry's and the databases' names, so that each write has a caller of its own.
    pub(crate) callers: usize,
    /// Members that were not there from the beginning.
    pub(crate) added: BTreeSet<NodeId>,
    joins: invitations::Joins,
    edges: BTreeMap<NodeId, edge::SimEdge>,
    /// The keys of the writes that each edge replica has set aside.
    pub(crate) excluded: crate::observe::Excluded,
    /// Nodes that are told to hold nothing.
    pub(crate) draining: BTreeSet<NodeId>,

    twins: BTreeMap<NodeId, TwinProcess>,
    /// The last probes after healing: databases and nodes whose write has not been confirmed yet, and its number.
    probes: BTreeMap<ProbeTarget, u64>,
    pub(crate) probed: bool,
    /// Databases that the operator has made, by name, and calls of his on their way.
    pub(crate) made: BTreeSet<usize>,
    pub(crate) creating: BTreeMap<u64, usize>,
    /// Who `h0` and the like of a script are.
    pub(crate) meant: BTreeMap<NodeId, NodeId>,
    /// Since when nothing goes wrong any more.
    pub(crate) calm_since: Option<Time>,
    /// Since when fewer than half of the members can be reached from a node.
    pub(crate) alone: BTreeMap<NodeId, Time>,
    /// The holder count under which each claim was withdrawn. A higher one may arrive before the copy is deleted.
    withdrawals: BTreeMap<CopyId, u8>,
}

impl Fleet {
    pub(crate) fn of(scenario: &Scenario) -> Self {
        let spec = &scenario.fleet;
        let directives = Directives::of(&scenario.script);
        let name = |n| {
            if directives.partitioned {
                format!("fleet~{}x1~{n:02}", spec.databases)
            } else {
                format!("fleet-{n}")
            }
        };
        let names = (0..spec.databases)
            .filter_map(|n| DatabaseName::parse(&name(n)).ok())
            .collect();
        Self {
            members: (0..spec.members.min(scenario.nodes)).collect(),
            directives,
            names,
            ..Self::default()
        }
    }

    /// Whether there is one.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.members.is_empty()
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

/// The databases of a world with a fleet: the registry first, then those that clients use, in their first generations.
pub(crate) fn databases(fleet: &Fleet) -> Vec<DatabaseId> {
    let made = fleet
        .names
        .iter()
        .flat_map(|name| (0..GENERATIONS).map(|generation| DatabaseId::of(name, generation)));
    std::iter::once(registry_id()).chain(made).collect()
}

/// Generations of a name that the checkers follow.
const GENERATIONS: u64 = 3;

/// A request id from a number.
pub(crate) fn request(number: u64) -> RequestId {
    let mut id = [0xf1; 16];
    for (at, byte) in id.iter_mut().zip(number.to_be_bytes()) {
        *at = byte;
    }
    RequestId(id)
}
