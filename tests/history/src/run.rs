//! Carries out a plan on a fleet of processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use harness::disk::Disk;
use harness::{Clock, Fleet, Links, Node, has_full_tolerance, wait_for};
use kvdb_client::api::{DatabaseSettings, InviteRequest};
use kvdb_client::{Client, ClientError, Condition, Key, Partitioning, WriteOptions};

use crate::check::by_key;
use crate::impatient::Impatient;
use crate::plan::{Fault, Feature, Plan, SHORT_GRACE, Step};
use crate::record::{Call, History, Op, Outage, Outcome, SECOND, Time};
use crate::workload::{Workload, database, version};
use crate::{Args, failovers, grants, leases, operator};

const CLIENTS_PER_MEMBER: usize = 2;
/// Calls may still fail for this long after every member has served one again: a watch reconnects once a second.
const RECOVERY_MARGIN: Time = 2 * SECOND;
/// How long the listings and watches may take to agree after the last write.
const CONVERGENCE: Duration = Duration::from_secs(60);
/// Each poll costs several requests to every node.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Longer than nodes keep a request for its age alone.
const LONG_PARTITION: Time = 3 * 3_600 * SECOND;
/// A link that is about to fail has this delay, for less than twice as long. Its node then completes quorum checks, but the writes
/// that it commits never leave it. Over a link that stayed slow, it would delegate them.
const FADING: (Duration, Duration) = (Duration::from_millis(400), Duration::from_millis(750));
/// The clients complete their writes at the other members within this time.
const FAILOVER: Duration = Duration::from_secs(4);
/// Every node has run its cleanup, which forgets old requests, this long after its start.
const CLEANUP_PASS: Duration = Duration::from_secs(7);

/// The keys of a transaction share only their first segment.
fn partitioning(plan: &Plan) -> Option<Partitioning> {
    let counts = [(Feature::ManyPartitions, 32), (Feature::Partitioned, 4)];
    let (_, count) = counts.into_iter().find(|(feature, _)| plan.has(*feature))?;
    Some(Partitioning::new(count, 1).unwrap())
}

struct Run<'a> {
    args: &'a Args,
    workload: Arc<Workload>,
    fleet: Fleet,
    links: Option<Links>,
    disks: Vec<Disk>,
    /// Each with the time that its node has spent suspended.
    clocks: Vec<(Clock, Duration)>,
    clients: Vec<JoinHandle<()>>,
}

/// Returns what the clients saw, and each node's log.
pub(crate) fn run(args: &Args, plan: Plan) -> (History, Vec<String>) {
    let program = args.upgrade_from.clone().unwrap_or_else(|| args.program());
    let nodes = (0..plan.nodes).map(|_| Node::new(&program)).collect();
    let mut fleet = Fleet {
        nodes,
        ids: Vec::new(),
    }
    .with("KVDB_LOG", failovers::LOG_FILTER);
    if plan.has(Feature::Redis) || plan.has(Feature::Transactions) {
        fleet.nodes.iter_mut().for_each(harness::redis::enable);
    }
    if plan.has(Feature::OfflineEdge) {
        fleet = fleet.with(
            "KVDB_EXPIRY_GRACE_SECONDS",
            SHORT_GRACE.as_secs().to_string(),
        );
    }
    if plan.has(Feature::LongPartition) {
        // Request records then age across the restart. Only builds with debug assertions read this.
        fleet = fleet.with("KVDB_TEST_STEADY_TIME", "1");
    }
    let link_faults = [
        Feature::Cut,
        Feature::Delay,
        Feature::OneWay,
        Feature::Lag,
        Feature::LongPartition,
        Feature::OfflineEdge,
        Feature::NarrowGrant,
    ];
    let has_links = link_faults.into_iter().any(|fault| plan.has(fault));
    let links = has_links.then(|| Links::install_by_process(&mut fleet));
    let disks = fleet
        .nodes
        .iter_mut()
        .filter(|_| plan.has(Feature::PowerLoss))
        .map(Disk::under)
        .collect();
    let clocks = fleet
        .nodes
        .iter_mut()
        .filter(|_| Feature::CLOCK_FAULTS.iter().any(|it| plan.has(*it)))
        .map(|node| (Clock::of(node), Duration::ZERO))
        .collect();
    let workload = Arc::new(Workload::new(plan));
    let mut run = Run {
        args,
        workload: Arc::clone(&workload),
        fleet,
        links,
        disks,
        clocks,
        clients: Vec::new(),
    };
    for step in &workload.plan.steps {
        println!("{:>4} s  {step:?}", workload.now() / SECOND);
        match *step {
            Step::Join => run.join(),
            Step::Run(time) | Step::Quiet(time) => {
                workload.quiet.store(matches!(step, Step::Quiet(_)), SeqCst);
                run.start_clients();
                sleep(time);
                workload.quiet.store(false, SeqCst);
            }
            Step::Inject(fault, time) => run.inject(fault, time),
        }
    }
    workload.stopped.store(true, SeqCst);
    run.clients
        .drain(..)
        .for_each(|client| client.join().unwrap());
    let mut history = run.final_history();
    let logs: Vec<_> = run.fleet.nodes.iter().map(Node::log).collect();
    for log in &logs {
        history.failovers.read(log);
    }
    (history, logs)
}

impl Run<'_> {
    fn started(&self) -> usize {
        self.fleet.running().count()
    }

    /// Starts an empty node with an invitation from the first other node.
    fn invite(&mut self, node: usize) {
        // The first bootstrap address, if there is any, is this node's proxy to the issuer.
        let proxies = self.fleet[node].env.get("KVDB_P2P_BOOTSTRAP");
        let proxy = proxies.and_then(|proxies| proxies.to_str()?.split(',').next());
        let request = InviteRequest {
            addresses: proxy.into_iter().map(str::to_owned).collect(),
            replica: (node == self.workload.plan.members).then(|| vec!["default".into()]),
            ..InviteRequest::default()
        };
        let issuer = Client::new([self.fleet[usize::from(node == 0)].url()]).unwrap();
        let token = wait_for("an invitation", || issuer.invite(&request)).token;
        self.spawn(node, &["up", "--join", &token]);
    }

    /// Forgets a member, and deletes its data and identity.
    fn remove(&mut self, node: usize, is_running: bool) {
        let peer = self.fleet[node].peer_id();
        if !is_running {
            self.fleet[node].kill();
        }
        operator::forget(&self.fleet[usize::from(node == 0)], &peer);
        self.fleet[node].kill();
        std::fs::remove_dir_all(self.fleet[node].path("data")).unwrap();
    }

    fn join(&mut self) {
        let node = self.started();
        if node == 0 {
            self.spawn(node, &["up"]);
        } else {
            self.invite(node);
        }
        if node == 0
            && let Some(partitioning) = partitioning(&self.workload.plan)
        {
            self.fleet[0].wait_ready();
            let default = database([&self.fleet[0].url()]);
            wait_for("the partitioned database", || {
                drop(default.drop_database());
                default.create_partitioned(partitioning, &DatabaseSettings::default())
            });
        }
        self.wait_recovered();
    }

    fn spawn(&mut self, node: usize, command: &[&str]) {
        let node = &mut self.fleet[node];
        node.spawn_command(&mut node.server(command));
    }

    /// Gives clients to the nodes that have none yet.
    fn start_clients(&mut self) {
        let plan = &self.workload.plan;
        let first = self.workload.urls.read().len();
        for node in first..self.started() {
            self.workload.urls.write().push(self.fleet[node].url());
            for _ in 0..if node < plan.members {
                CLIENTS_PER_MEMBER
            } else {
                1
            } {
                let workload = Arc::clone(&self.workload);
                let seed = self.args.seed.rotate_left(8) ^ self.clients.len() as u64;
                let redis = plan
                    .has(Feature::Redis)
                    .then(|| harness::redis::address(&self.fleet[node]));
                self.clients.push(spawn(move || {
                    workload.run_client(node, redis.as_deref(), seed);
                }));
            }
            for kind in Feature::CONTENDERS
                .into_iter()
                .filter(|kind| plan.has(*kind) && node < plan.members)
            {
                let workload = Arc::clone(&self.workload);
                let seed = self.args.seed.rotate_left(8) ^ self.clients.len() as u64;
                let redis = (kind == Feature::Transactions)
                    .then(|| harness::redis::address(&self.fleet[node]));
                self.clients.push(spawn(move || {
                    workload.run_contender(kind, node, redis.as_deref(), seed);
                }));
            }
            if plan.has(Feature::Watches) {
                let workload = Arc::clone(&self.workload);
                workload.history.lock().watches.push(node);
                spawn(move || workload.run_watch(node));
            }
        }
    }

    fn inject(&mut self, fault: Fault, mut time: Duration) {
        let start = self.workload.now();
        let links = || self.links.as_ref().unwrap();
        match fault {
            Fault::Kill(node) => self.fleet[node].kill(),
            Fault::Freeze(node) => self.fleet[node].freeze(),
            Fault::Skew(node, ms) => self.set_clock(node, ms),
            Fault::SharedSkew { ms, restarts } => {
                self.fleet
                    .nodes
                    .iter_mut()
                    .filter(|_| restarts)
                    .for_each(Node::kill);
                self.fleet
                    .members()
                    .for_each(|node| self.set_clock(node, ms));
            }
            Fault::Suspend(node) => self.suspend(node, std::mem::take(&mut time)),
            Fault::OfflineEdge => {
                let disconnect = || links().isolate(self.workload.plan.members);
                leases::keep_session(&self.workload, std::mem::take(&mut time), disconnect);
            }
            Fault::NarrowGrant => self.narrow_grant(std::mem::take(&mut time)),
            Fault::Cut(one, other) => {
                links().cut(one, other);
                links().cut(other, one);
            }
            Fault::Isolate(node) => links().isolate(node),
            Fault::Delay(from, to, delay) => links().delay(from, to, delay),
            Fault::Mute(node) => self.fleet.members().for_each(|to| links().cut(node, to)),
            Fault::Lag(node, delay) => self.lag(node, delay),
            Fault::LongPartition { node, is_running } => self.partition_for_hours(node, is_running),
            Fault::PowerLoss(node) => self.disks[node].cut_power(&mut self.fleet[node]),
            Fault::Blackout => {
                self.fleet.nodes.iter().for_each(Node::freeze);
                let nodes = self.disks.iter().zip(&mut self.fleet.nodes);
                nodes.for_each(|(disk, node)| disk.cut_power(node));
            }
            Fault::Upgrade(node) => self.upgrade(node),
            Fault::Replace { node, is_running } => self.remove(node, is_running),
            Fault::Drain(node) => operator::drain(&self.fleet[node], true),
            Fault::Reconfigure { holders, quorum } => {
                operator::reconfigure(&self.fleet[0], holders, quorum);
            }
            Fault::Shrink(to) => {
                for node in (to..self.workload.plan.members).rev() {
                    // A write quorum of two needs both running members of a pair.
                    self.remove(node, node > 1);
                }
            }
        }
        sleep(time);
        match fault {
            Fault::Skew(node, _) => self.set_clock(node, 0),
            Fault::Replace { node, .. } => self.invite(node),
            Fault::Drain(node) => operator::drain(&self.fleet[node], false),
            Fault::Reconfigure { .. } => operator::reconfigure(&self.fleet[1], 3, 2),
            Fault::Shrink(to) => {
                (to..self.workload.plan.members).for_each(|node| self.invite(node));
            }
            _ => {}
        }
        self.links.iter().for_each(Links::heal);
        for node in self.fleet.members() {
            if self.fleet[node].is_running() {
                self.fleet[node].resume();
            } else {
                self.spawn(node, &["up"]);
            }
        }
        self.wait_recovered();
        if matches!(fault, Fault::SharedSkew { .. }) {
            self.fleet
                .members()
                .for_each(|node| self.set_clock(node, 0));
        }
        let label = format!("{fault:?}");
        let end = self.workload.now() + RECOVERY_MARGIN;
        self.workload
            .history
            .lock()
            .outages
            .push(Outage { label, start, end });
    }

    /// Also checks that each mix of releases can create a database, and that it keeps its settings.
    fn upgrade(&mut self, node: usize) {
        let name = format!("before-{node}");
        self.fleet
            .create(&name, r#"{"holders":2,"durability":"prefer(2)"}"#);
        self.fleet[node].stop();
        self.workload.history.lock().failovers.unlogged_until = self.workload.now();
        self.fleet[node].program = self.args.program();
        self.spawn(node, &["up"]);
        let member = node % self.workload.plan.members;
        wait_for("the database's settings", || {
            let placement = self.fleet.placement(member, &name);
            placement.filter(|placement| {
                placement["holders"] == 2 && placement["durability"] == "prefer(2)"
            })
        });
    }

    fn narrow_grant(&mut self, time: Duration) {
        let edge = self.workload.plan.members;
        let links = self.links.as_ref().unwrap();
        let excluded = grants::narrow(&self.workload, &self.fleet[0], &self.fleet[edge], || {
            links.isolate(edge);
        });
        sleep(time);
        let rebases = || self.fleet[edge].log().matches("rebasing it").count();
        let before = rebases();
        links.heal();
        wait_for("the rebase to begin", || rebases() > before);
        sleep(time / 100);
        self.fleet[edge].kill();
        self.spawn(edge, &["up"]);
        self.fleet[edge].wait_ready();
        grants::widen(&self.fleet[0], &self.fleet[edge], &excluded);
    }

    /// Sets a node's wall clock this far ahead of the run's time.
    fn set_clock(&self, node: usize, error_ms: i64) {
        let skipped = i64::try_from(self.workload.skipped() / 1_000).unwrap();
        self.clocks[node].0.set_ahead(skipped + error_ms);
    }

    /// Leaves the node frozen.
    fn suspend(&mut self, node: usize, time: Duration) {
        self.fleet[node].freeze();
        // The signal takes a moment, and the monotonic clock must not step back.
        sleep(POLL_INTERVAL + time);
        let (clock, suspended) = &mut self.clocks[node];
        *suspended += time;
        clock.hide(*suspended);
    }

    fn lag(&self, node: usize, delay: Duration) {
        for to in self.fleet.members() {
            self.links.as_ref().unwrap().delay(node, to, delay);
        }
    }

    /// Hours pass by a restart of all nodes with their clocks moved forward.
    fn partition_for_hours(&mut self, node: usize, is_running: bool) {
        self.lag(node, FADING.0);
        sleep(FADING.1);
        self.links.as_ref().unwrap().isolate(node);
        let members = self.workload.plan.members;
        if node < members {
            let client = Impatient {
                workload: &self.workload,
                node: (node + 1) % members,
                random: rand::SeedableRng::seed_from_u64(self.args.seed),
            };
            client.leave_late_copy(node);
        }
        sleep(FAILOVER);
        self.fleet.nodes.iter_mut().for_each(Node::kill);
        self.fleet.nodes.iter().for_each(Clock::forget_time);
        self.workload.skip(LONG_PARTITION);
        for at in self.fleet.members() {
            self.set_clock(at, 0);
            if at != node || is_running {
                self.spawn(at, &["up"]);
            }
        }
        sleep(CLEANUP_PASS);
    }

    /// Waits until every member sees all others, the same ready holders and full fault tolerance, and every node evaluates a condition.
    fn wait_recovered(&mut self) {
        let started = self.started();
        self.fleet.nodes[..started]
            .iter_mut()
            .for_each(Node::wait_ready);
        let members = started.min(self.workload.plan.members);
        let urls: Vec<_> = self.fleet.nodes[..started].iter().map(Node::url).collect();
        wait_for(
            "the fleet to recover",
            || -> Result<(), Box<dyn std::error::Error>> {
                sleep(POLL_INTERVAL);
                let mut views = BTreeSet::new();
                for client in urls[..members]
                    .iter()
                    .map(|url| Client::new([url]).unwrap())
                {
                    let live = client
                        .members()?
                        .members
                        .iter()
                        .filter(|member| member.standing == "live")
                        .count();
                    let mut placements = client.placements()?;
                    placements.retain(|it| it.name.starts_with("default"));
                    let ready = placements.iter().map(|placement| {
                        placement
                            .desired
                            .iter()
                            .filter(|id| placement.ready.contains(id))
                            .count()
                    });
                    let holders: Vec<_> = placements.iter().map(|it| it.ready.clone()).collect();
                    views.insert((live, ready.min().unwrap_or(0), holders));
                }
                if views.len() > 1
                    || !views
                        .iter()
                        .all(|view| (view.0, view.1) == (members, members.min(3)))
                {
                    return Err(format!("live members and ready holders: {views:?}").into());
                }
                for node in &self.fleet.nodes[..members] {
                    let page = node.json("/v1/fleet/placement").ok_or("no placement")?;
                    let mut all = page["databases"].as_array().into_iter().flatten();
                    if let Some(placement) = all.find(|it| !has_full_tolerance(it)) {
                        return Err(format!("the voters are not settled: {placement}").into());
                    }
                }
                let absent = WriteOptions {
                    condition: Some(Condition::IfAbsent),
                    ..WriteOptions::default()
                };
                for url in &urls {
                    // These keys are in different partitions.
                    for key in ["/probe0", "/probe1", "/probe3", "/probe7"] {
                        database([url]).delete(&Key::parse(key)?, &absent)?;
                    }
                }
                Ok(())
            },
        );
    }

    /// Adds a listing of every node, once they and the watches agree or time is up.
    fn final_history(&self) -> History {
        let deadline = Instant::now() + CONVERGENCE;
        loop {
            let mut history = self.workload.history.lock().clone();
            let keys: BTreeSet<_> = history.calls.iter().map(|call| call.key.clone()).collect();
            for node in self.fleet.members() {
                let start = self.workload.now();
                let request = self.workload.request();
                let listing: BTreeMap<_, _> = wait_for("a listing", || {
                    let entries = database([&self.fleet[node].url()]).list("/")?;
                    entries
                        .map(|entry| entry.map(|entry| (entry.key.clone(), version(&entry))))
                        .collect::<Result<_, ClientError>>()
                });
                let end = self.workload.now();
                for key in keys.iter().chain(listing.keys()).collect::<BTreeSet<_>>() {
                    let outcome = Outcome::Saw(listing.get(key).cloned().into_iter().collect());
                    history.calls.push(Call {
                        request,
                        node,
                        key: key.clone(),
                        op: Op::Listed,
                        outcome,
                        start,
                        end,
                    });
                }
            }
            if by_key(&history)
                .iter()
                .all(|key| key.divergence().is_none())
                || Instant::now() > deadline
            {
                return history;
            }
            sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.workload.stopped.store(true, SeqCst);
        self.clients
            .drain(..)
            .for_each(|client| drop(client.join()));
        self.workload.urls.write().clear();
    }
}
