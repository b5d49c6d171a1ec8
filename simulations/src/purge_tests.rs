//! Runs the purge state machine on simulated clusters under the faults of the `compaction` scenario.
//!
//! Files are modelled pessimistically: they contain what was live at the last erasure, and
//! everything committed since. A node that reports `Done` must have no purged value in them, and
//! after the faults every node must finish every purge that some node still remembers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use crdt::{
    Block, Change, DatabaseId, Dot, Key, KeyRange, Order, Prefix, Projection, SnapshotWrite,
    Store as _, VersionVector, View, WriteSet,
};
use kvdb_proto::engine::machine::Work;
use kvdb_proto::purge::{
    Action, Job, Link, PurgeMachine, PurgeState, Request, Stored, StoredReplica,
};

use crate::node::Sender;
use crate::observe::{Checker, End, NodeId, Observation, WorldView};
use crate::time::Time;
use crate::world::World;
use crate::{checkers, scenarios};

type Values = BTreeSet<(Key, Dot)>;

/// A started purge. It covers the values in `merged` that are not in `live`.
struct Purged {
    request: Request,
    merged: VersionVector,
    live: Values,
}

#[derive(Default)]
struct Host {
    machine: PurgeMachine,
    saved: Bytes,
    job: Option<Job>,
    requests: Vec<(NodeId, Request)>,
    copy: u64,
    rows: u64,
    last_chunk: u64,
    files: Values,
    /// Whether the files contain snapshot chunks, which count as containing every value.
    chunks: bool,
}

impl Host {
    fn committed(&mut self, set: &WriteSet) {
        self.files
            .extend(set.blocks.iter().flat_map(|(_, block)| puts(block)));
        for write in &set.snapshot {
            self.chunks |= matches!(write, SnapshotWrite::Chunk { .. });
            self.last_chunk += u64::from(matches!(write, SnapshotWrite::Chunk { .. }));
            self.rows += u64::from(matches!(write, SnapshotWrite::Switch { .. }));
        }
    }

    /// Reduces the files to the store's current contents.
    fn rewrite(&mut self, view: &impl View) {
        self.files = live(view);
        for entry in view.log(0) {
            if let Some(stored) = view.block(&entry.unwrap().dot).unwrap() {
                self.files
                    .extend(puts(&Block::from_store(stored.bytes).unwrap()));
            }
        }
        self.chunks = view.staged().unwrap().is_some();
    }
}

fn puts(block: &Block) -> impl Iterator<Item = (Key, Dot)> {
    block
        .ops()
        .iter()
        .filter(|op| op.change != Change::Tombstone)
        .map(|op| (op.key.clone(), block.dot()))
}

fn live(view: &impl View) -> Values {
    let mut values = Values::new();
    for entry in view.scan(
        KeyRange::of(&Prefix::root()),
        Order::Ascending,
        Projection::Keys,
    ) {
        let (key, row) = entry.unwrap();
        values.extend(row.dots().map(|dot| (key.clone(), dot)));
    }
    values
}

/// Feeds commits and crashes to the hosts.
#[derive(Clone)]
struct Hosts(Rc<[RefCell<Host>]>);

impl Checker for Hosts {
    fn name(&self) -> &'static str {
        "purge"
    }

    fn observe(
        &mut self,
        _: Time,
        seen: &Observation<'_>,
        world: &WorldView<'_>,
    ) -> Result<(), String> {
        match seen {
            Observation::Committed { node, writes, .. } => {
                for set in *writes {
                    self.0[*node].borrow_mut().committed(set);
                }
            }
            Observation::Ended { node, how, .. } => {
                let mut host = self.0[*node].borrow_mut();
                if matches!(how, End::Disk | End::Restored) {
                    *host = Host {
                        copy: host.copy + 1,
                        ..Host::default()
                    };
                    for set in world.history(*node).0.iter().flat_map(|batch| batch.iter()) {
                        host.committed(set);
                    }
                }
                host.machine = PurgeMachine::decode(&host.saved).unwrap_or_default();
                host.job = None;
                host.requests.clear();
                host.last_chunk = 0;
            }
            _ => {}
        }
        Ok(())
    }
}

struct Cluster {
    seed: u64,
    world: World,
    database: DatabaseId,
    hosts: Hosts,
    purged: Vec<Purged>,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut scenario = scenarios::load("compaction").unwrap();
        // A purge discards history whether or not a peer has it.
        scenario.history.holders = 0;
        scenario.history.min_age_ms = 3_600_000;
        scenario.workload.operations = 600;
        scenario.workload.think_ms = 300;
        scenario.faults.seconds = 30;
        let hosts = Hosts((0..scenario.nodes).map(|_| RefCell::default()).collect());
        let mut checkers = checkers::all(&scenario);
        checkers.push(Box::new(hosts.clone()));
        let world = World::new(&scenario, seed, checkers);
        Self {
            seed,
            database: world.databases[0],
            world,
            hosts,
            purged: Vec::new(),
        }
    }

    fn view(&self, node: NodeId) -> impl View {
        self.world.nodes[node]
            .disk()
            .contents()
            .view(&self.database)
            .unwrap()
    }

    fn runs(&self, node: NodeId) -> bool {
        self.world.nodes[node].frozen.is_none()
            && self.world.view().replica(node, &self.database).is_some()
    }

    fn is_synced(&mut self, node: NodeId) -> bool {
        let (batches, synced) = self.world.view().history(node);
        let is_synced = batches.len() == synced;
        if !is_synced {
            self.world.submit(node, Work::Sync, Sender::Nobody);
        }
        is_synced
    }

    fn merged(&self, node: NodeId) -> VersionVector {
        let state = self.view(node).state().unwrap();
        state
            .vv
            .iter()
            .map(|(writer, entry)| (*writer, entry.seq))
            .collect()
    }

    fn accept(&self, node: NodeId, request: &Request) -> PurgeState {
        let view = self.view(node);
        let mut host = self.hosts.0[node].borrow_mut();
        let stored = Stored::Replica(StoredReplica {
            copy: host.copy,
            rows: host.rows,
            last_chunk: host.last_chunk,
            revision: view.state().unwrap().meta.revision,
            merged: self.merged(node),
            staged: view.staged().unwrap().is_some(),
        });
        let state = host
            .machine
            .accept(request, &stored, self.world.now().duration());
        host.saved = host.machine.encode();
        for purged in &self.purged {
            if state == PurgeState::Done && request.horizon.dominates(&purged.request.horizon) {
                let left = host
                    .files
                    .difference(&purged.live)
                    .find(|(_, dot)| purged.merged.covers(dot));
                assert_eq!(
                    (left, host.chunks),
                    (None, false),
                    "seed {}: n{node} is done too early",
                    self.seed
                );
            }
        }
        state
    }

    fn start_purge(&mut self, node: NodeId) {
        if self.runs(node) && self.is_synced(node) {
            let heads = self.view(node).state().unwrap().heads;
            let request = Request {
                database: self.database,
                name: "database-0".parse().unwrap(),
                horizon: heads
                    .iter()
                    .map(|(dot, _)| (dot.replica, dot.seq))
                    .collect(),
            };
            self.accept(node, &request);
            let live = live(&self.view(node));
            self.purged.push(Purged {
                request,
                merged: self.merged(node),
                live,
            });
        }
    }

    /// Advances a job by one step, and returns its outcome at the end.
    fn work(&mut self, node: NodeId, job: Job) -> Option<PurgeState> {
        match job {
            Job::Erase(database, target) => {
                if self.view(node).state().unwrap().meta.log_floor < target.through {
                    let work = Work::Truncate {
                        database,
                        through: target.through,
                        limit: 64,
                    };
                    self.world.submit(node, work, Sender::Nobody);
                    return None;
                }
                if !self.is_synced(node) {
                    return None;
                }
                if !self.world.nodes[node].process()?.views.is_empty() {
                    return Some(PurgeState::Blocked);
                }
                self.hosts.0[node].borrow_mut().rewrite(&self.view(node));
            }
            Job::DiscardStaged(database) => {
                for output in self.world.nodes[node]
                    .process_mut()?
                    .machine
                    .discard_staged(database)
                {
                    self.world.output(node, output);
                }
            }
            Job::EraseRemoved(_) => unreachable!("every node has a replica"),
        }
        Some(PurgeState::Done)
    }

    fn horizon(&self, node: NodeId) -> Option<Request> {
        self.hosts.0[node]
            .borrow()
            .machine
            .request(&self.database)
            .cloned()
    }

    fn poll(&mut self, node: NodeId) {
        let now = self.world.now().duration();
        if let Some(request) = self.horizon(node) {
            self.accept(node, &request);
        }
        let job = self.hosts.0[node].borrow().job;
        let finished = job.and_then(|job| self.work(node, job));
        let mut host = self.hosts.0[node].borrow_mut();
        if let Some(state) = finished {
            host.job = None;
            host.machine.finished(state, now);
        }
        for (to, request) in std::mem::take(&mut host.requests) {
            let delivered = self.runs(to) && !self.world.net.is_cut(node, to);
            let response = delivered
                .then(|| self.accept(to, &request))
                .filter(|_| !self.world.net.is_cut(to, node));
            host.machine.responded(
                self.world.nodes[to].peer,
                &request,
                response.unwrap_or(PurgeState::Unreachable),
                now,
            );
        }
        let Some(process) = self.world.nodes[node].process() else {
            return;
        };
        let links = |_: &DatabaseId| {
            process
                .machine
                .linked_peers()
                .map(|peer| (peer, Link::Replicating))
                .collect()
        };
        for action in host.machine.poll(links, now) {
            match action {
                Action::Run(job) => host.job = Some(job),
                Action::Send(peer, request) => {
                    host.requests.push((self.world.by_peer[&peer], request));
                }
            }
        }
    }

    fn advance(&mut self, by: Time) {
        let until = self.world.now() + by;
        while self.world.step(until) {}
        assert_eq!(self.world.violation(), None, "seed {}", self.seed);
        self.world.rest_until(until);
        for node in 0..self.hosts.0.len() {
            if self.runs(node) {
                self.poll(node);
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.world.all_equal()
            && (0..self.hosts.0.len()).all(|node| {
                let horizon = self.horizon(node);
                horizon == self.horizon(0)
                    && horizon.is_none_or(|request| self.accept(node, &request) == PurgeState::Done)
            })
    }
}

fn run(seeds: std::ops::Range<u64>) {
    let mut purges = 0;
    for seed in seeds {
        let mut cluster = Cluster::new(seed);
        for _ in 0..300 {
            cluster.advance(Time::ms(100));
            if cluster.world.random.below(30) == 0 {
                let node = cluster.world.random.index(cluster.hosts.0.len());
                cluster.start_purge(node);
            }
        }
        cluster.world.heal();
        // An abandoned outgoing snapshot blocks its sender for ten minutes.
        while !cluster.is_complete() {
            assert!(
                cluster.world.now() < Time::secs(900),
                "seed {seed}: a purge is stuck"
            );
            cluster.advance(Time::ms(500));
        }
        purges += cluster.purged.len();
    }
    assert!(purges > 0);
}

#[test]
fn purges_are_safe_and_complete_under_faults() {
    run(0..4);
}

#[test]
#[ignore = "slow"]
fn purges_are_safe_and_complete_for_many_seeds() {
    run(4..500);
}
