//! The scenario file format.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::net::Path;
use crate::node::Node;
use crate::random::Random;

/// Everything that defines a run except its seed. Every field has a default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Scenario {
    /// Its name in reports.
    pub name: String,
    /// What it is about.
    pub about: String,
    /// Nodes.
    pub nodes: usize,
    /// Databases, each kept by all nodes.
    pub databases: usize,
    /// Who dials whom.
    pub topology: Topology,
    /// Each node also dials its own address, one where the wrong peer responds, and one where nothing listens.
    pub stray_addresses: bool,
    /// The interval between announcements of a database, in milliseconds.
    pub rebroadcast_ms: u64,
    /// The minimum one-way latency, in microseconds.
    pub latency_min_us: u64,
    /// The mean of the exponentially distributed rest, in microseconds.
    pub latency_mean_us: u64,
    /// Bytes a second on each path.
    pub bandwidth: u64,
    /// The maximum initial clock offset, in milliseconds.
    pub clock_skew_ms: u64,
    /// What the clients do.
    pub workload: Workload,
    /// Compaction and snapshot settings.
    pub history: History,
    /// What goes with time.
    pub upkeep: Upkeep,
    /// Who watches.
    pub watch: Watch,
    /// The number of nodes that start at a random time during the faults.
    pub late_nodes: usize,
    /// Seconds that the run continues after convergence; the replicas must then still be equal.
    pub rest_s: u64,
    /// What goes wrong.
    pub faults: Faults,
    /// The fleet, if there is one.
    pub fleet: FleetSpec,
    /// The time limit for convergence after the last fault, in seconds.
    pub equal_within_s: u64,
    /// The time limit for a block to reach every node, even during faults, in milliseconds; 0 for none.
    pub visible_within_ms: u64,
    /// Timed actions and the expected final state; see [`crate::script`].
    pub script: String,
    /// Each seed draws its own nodes, topology, workload and faults; see [`crate::scenarios::drawn`].
    pub swarm: bool,
    /// Coverage marks that some seed must reach: counters, faults and the checkers' marks.
    pub reached: Vec<String>,
}

impl Scenario {
    /// The required marks that a set of seeds has not reached. No single seed has to reach all,
    /// because its path changes with the protocol.
    pub fn missed<Mark: Borrow<str> + Ord>(&self, marks: &BTreeMap<Mark, u64>) -> Vec<&str> {
        self.reached
            .iter()
            .map(String::as_str)
            .filter(|mark| marks.get(*mark).is_none_or(|times| *times == 0))
            .collect()
    }
}

/// Who dials whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topology {
    /// Each node dials all nodes with a higher number.
    Mesh,
    /// Everybody the next.
    Line,
    /// Each node dials the next, and the last dials the first.
    Ring,
    /// Everybody the first.
    Star,
    /// Each node dials two random earlier nodes.
    Random,
}

/// What the clients do.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workload {
    /// The number of clients. Each has one write in flight.
    pub clients: usize,
    /// Writes in all.
    pub operations: u64,
    /// Different keys of each database.
    pub keys: u64,
    /// Percentage of writes that go to the first tenth of the keys.
    pub hot_percent: u32,
    /// Percentage of ops that are deletes.
    pub delete_percent: u32,
    /// Percentage of puts that expire, within ten seconds.
    pub expiring_percent: u32,
    /// Percentage of writes that are batches.
    pub batch_percent: u32,
    /// Maximum ops in a batch.
    pub batch_max: u64,
    /// Maximum bytes of an ordinary value.
    pub value_bytes: u64,
    /// Large values per thousand, of up to [`Workload::large_bytes`].
    pub large_permille: u32,
    /// Maximum bytes of a large value.
    pub large_bytes: u64,
    /// Percentage of writes that wait for an fsync.
    pub sync_percent: u32,
    /// Mean think time between a response and the next write, in milliseconds.
    pub think_ms: u64,
    /// Percentage of writes without think time.
    pub burst_percent: u32,
    /// The client's timeout before a retry, in milliseconds.
    pub timeout_ms: u64,
    /// Percentage of retries that go to another node.
    pub move_percent: u32,
    /// Percentage of responses that are lost.
    pub lost_answers_percent: u32,
    /// Percentage of single writes that have a condition or name the siblings to replace.
    pub conditional_percent: u32,
}

/// How history is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct History {
    /// The compaction interval in milliseconds, with 25 % jitter; 0 to compact only on a fault.
    pub interval_ms: u64,
    /// How many other nodes must have a block on disk before it is dropped.
    pub holders: usize,
    /// Younger blocks are retained, up to `max_bytes`.
    pub min_age_ms: u64,
    /// Maximum bytes of retained history.
    pub max_bytes: u64,
    /// Approximate bytes of a snapshot chunk.
    pub chunk_bytes: usize,
    /// Rows of a snapshot that are joined in one turn.
    pub join_rows: usize,
}

/// What goes with time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Upkeep {
    /// The cleanup interval in milliseconds; 0 for no cleanup.
    pub interval_ms: u64,
    /// How long after its expiry a value is deleted, in milliseconds.
    pub grace_ms: u64,
    /// How long the outcome of a request is kept, in milliseconds.
    pub retention_ms: u64,
    /// How many outcomes are kept.
    pub keep_requests: u64,
}

/// Who watches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Watch {
    /// Watchers, spread over nodes and databases.
    pub watchers: usize,
    /// Mean polling interval in milliseconds; individual watchers are up to twenty times slower.
    pub pace_ms: u64,
    /// Disconnects per thousand polls. The watcher later resumes from its last token.
    pub leave_permille: u32,
}

/// A fleet and its clients, which replace the [`Workload`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FleetSpec {
    /// The number of founding members, from node 0; 0 for no fleet.
    pub members: usize,
    /// Databases.
    pub databases: usize,
    /// Holders of each.
    pub holders: u8,
    /// Clients.
    pub clients: usize,
    /// Calls in all.
    pub operations: u64,
    /// Different keys of each kind.
    pub keys: u64,
    /// When clients begin, in milliseconds.
    pub start_ms: u64,
    /// Mean think time between a response and the next call, in milliseconds.
    pub think_ms: u64,
    /// The client's timeout before it retries at another member, in milliseconds.
    pub timeout_ms: u64,
    /// Percentage of calls that are reads.
    pub read_percent: u32,
    /// Percentage of ops that are deletes.
    pub delete_percent: u32,
    /// Percentage of writes that have a condition.
    pub conditional_percent: u32,
    /// Percentage of writes that are batches.
    pub batch_percent: u32,
    /// Percentage of writes with local durability.
    pub local_percent: u32,
    /// Percentage of writes that prefer all holders.
    pub prefer_percent: u32,
    /// Percentage of confirmed writes that are repeated at another member.
    pub repeat_percent: u32,
    /// Percentage of responses that are lost.
    pub lost_percent: u32,
    /// Time after which an undesired holder hands off, in milliseconds.
    pub quiet_ms: u64,
    /// Time after which a dead member's claim is evicted, in milliseconds.
    pub grace_ms: u64,
}

impl Default for FleetSpec {
    fn default() -> Self {
        Self {
            members: 0,
            databases: 2,
            holders: 2,
            clients: 6,
            operations: 300,
            keys: 20,
            start_ms: 25_000,
            think_ms: 500,
            timeout_ms: 10_000,
            read_percent: 30,
            delete_percent: 20,
            conditional_percent: 20,
            batch_percent: 15,
            local_percent: 5,
            prefer_percent: 10,
            repeat_percent: 10,
            lost_percent: 3,
            quiet_ms: 5_000,
            grace_ms: 40_000,
        }
    }
}

/// What goes wrong.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
    /// The length of the fault phase, in seconds.
    pub seconds: u64,
    /// Mean time between faults, in milliseconds; 0 for no faults.
    pub gap_ms: u64,
    /// How long a fault lasts, on average, in milliseconds.
    pub lasts_ms: u64,
    /// The kinds by name, see `faults::FAULTS`; all if empty.
    pub kinds: Vec<String>,
    /// Kinds that are left out.
    pub without: Vec<String>,
    /// Each seed draws a few of those kinds, and its own fault rate.
    pub swarm: bool,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            name: "chaos".to_owned(),
            about: String::new(),
            nodes: 5,
            databases: 1,
            topology: Topology::Mesh,
            stray_addresses: false,
            rebroadcast_ms: 10_000,
            latency_min_us: 200,
            latency_mean_us: 500,
            bandwidth: 100_000_000,
            clock_skew_ms: 0,
            workload: Workload::default(),
            history: History::default(),
            upkeep: Upkeep::default(),
            watch: Watch::default(),
            late_nodes: 0,
            rest_s: 0,
            faults: Faults::default(),
            fleet: FleetSpec::default(),
            equal_within_s: 2_400,
            visible_within_ms: 0,
            script: String::new(),
            swarm: false,
            reached: Vec::new(),
        }
    }
}

impl Default for History {
    fn default() -> Self {
        // Small enough that small stores have many chunks and pieces.
        Self {
            interval_ms: 0,
            holders: 1,
            min_age_ms: 0,
            max_bytes: u64::MAX,
            chunk_bytes: 2_048,
            join_rows: 8,
        }
    }
}

impl Default for Upkeep {
    fn default() -> Self {
        Self {
            interval_ms: 0,
            grace_ms: 2_000,
            retention_ms: 3_600_000,
            keep_requests: 1 << 20,
        }
    }
}

impl Default for Watch {
    fn default() -> Self {
        Self {
            watchers: 0,
            pace_ms: 50,
            leave_permille: 20,
        }
    }
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            clients: 8,
            operations: 2_000,
            keys: 100,
            hot_percent: 30,
            delete_percent: 25,
            expiring_percent: 0,
            batch_percent: 10,
            batch_max: 8,
            value_bytes: 64,
            large_permille: 0,
            large_bytes: 100_000,
            sync_percent: 30,
            think_ms: 200,
            burst_percent: 20,
            timeout_ms: 3_000,
            move_percent: 30,
            lost_answers_percent: 0,
            conditional_percent: 0,
        }
    }
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            seconds: 60,
            gap_ms: 2_000,
            lasts_ms: 3_000,
            kinds: Vec::new(),
            without: Vec::new(),
            swarm: false,
        }
    }
}

impl Scenario {
    /// A path without faults.
    #[must_use]
    pub fn path(&self) -> Path {
        Path::new((self.latency_min_us, self.latency_mean_us), self.bandwidth)
    }
}

impl Topology {
    /// Sets each node's bootstrap addresses.
    pub(crate) fn connect(self, nodes: &mut [Node], random: &mut Random) {
        let count = nodes.len();
        let addresses: Vec<_> = nodes.iter().map(|node| node.address.clone()).collect();
        for (at, node) in nodes.iter_mut().enumerate() {
            let mut to: Vec<usize> = match self {
                Self::Mesh => (at + 1..count).collect(),
                Self::Line => vec![at + 1],
                Self::Ring => vec![(at + 1) % count.max(1)],
                Self::Star if at > 0 => vec![0],
                Self::Random if at > 0 => vec![random.index(at), random.index(at)],
                Self::Star | Self::Random => Vec::new(),
            };
            to.dedup();
            node.bootstrap = to
                .into_iter()
                .filter(|to| *to != at)
                .filter_map(|to| addresses.get(to).cloned())
                .collect();
        }
    }
}

/// Members of a real fleet list each other, so a restarted member reconnects at once instead of waiting to be redialled.
pub(crate) fn dial_both_ways(nodes: &mut [Node]) {
    let dials: Vec<_> = nodes
        .iter()
        .map(|node| (node.address.clone(), node.bootstrap.clone()))
        .collect();
    for node in nodes {
        for (address, targets) in &dials {
            if targets.contains(&node.address) && !node.bootstrap.contains(address) {
                node.bootstrap.push(address.clone());
            }
        }
    }
}
