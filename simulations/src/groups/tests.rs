//! Counts what writes and joins cost in large groups.

mod cases;

use bytes::Bytes;
use crdt::internal::Write;
use crdt::{Change, Durability, Key, LocalOp};
use kvdb_proto::health::{Monitor, Sample};
use kvdb_sharing::{MAX_SUBSCRIBERS, Right};

use crate::observe::NodeId;
use crate::scenario::Scenario;
use crate::time::Time;
use crate::world::World;

/// The headers of Yamux, Noise, TCP and IP for one frame, and TCP's acknowledgement.
const FRAME_OVERHEAD: u64 = 134;
/// The packets that open, negotiate and close the stream of one roster call.
const CALL_OVERHEAD: u64 = 1_000;
const WRITES: usize = 60;

struct GroupWorld(World);

impl GroupWorld {
    fn new(nodes: usize, script: &str) -> Self {
        let mut scenario = Scenario {
            nodes,
            script: script.to_owned(),
            ..Scenario::default()
        };
        scenario.workload.clients = 0;
        scenario.faults.gap_ms = 0;
        scenario.clock_skew_ms = 0;
        // With smaller chunks, some nodes would run an earlier release.
        scenario.history.chunk_bytes = 256 << 10;
        // Longer than a relay waits for an acknowledgement in a small group.
        scenario.latency_min_us = 20_000;
        scenario.latency_mean_us = 5_000;
        let mut group = Self(World::new(&scenario, 1, crate::checkers::all(&scenario)));
        group.run(10_000);
        group
    }

    fn run(&mut self, ms: u64) {
        let until = self.0.now + Time::ms(ms);
        while self.0.step(until) {}
        self.0.rest_until(until);
        assert_eq!(self.0.violation(), None);
    }

    fn put(&mut self, node: NodeId) {
        let key = Key::parse(&format!("/{}", self.0.now)).unwrap();
        let put = Change::Put {
            value: Bytes::from(vec![7; 100]),
            expiry: None,
        };
        let write = Write::from_local(vec![LocalOp::new(key, put)], None);
        self.0.write_locally(
            node,
            self.0.databases[0],
            write,
            Durability::Sync,
            |_, _| (),
        );
    }

    fn take(&mut self, counter: &str) -> u64 {
        self.0.counters.remove(counter).unwrap_or(0)
    }

    fn take_bytes(&mut self) -> u64 {
        assert_eq!(self.take("gossip_published"), 0);
        self.take("frame_bytes")
            + FRAME_OVERHEAD * self.take("frames_sent")
            + self.take("roster_bytes")
            + CALL_OVERHEAD * self.take("roster_calls")
    }

    fn cut(&mut self, one: NodeId, other: NodeId, is_cut: bool) {
        self.0.cut_path(one, other, is_cut);
        self.0.cut_path(other, one, is_cut);
    }

    fn is_equal(&self, nodes: std::ops::Range<NodeId>) -> bool {
        nodes
            .clone()
            .all(|node| self.0.shared_blocks(node) == self.0.shared_blocks(nodes.start))
    }

    /// The number of nodes that one node knows to have all its blocks.
    fn copies(&self, node: NodeId) -> usize {
        let known = self
            .0
            .process(node)
            .unwrap()
            .machine
            .durable(&self.0.databases[0]);
        known
            .iter()
            .filter(|(_, durable)| durable.dominates(&self.0.shared_blocks(node)))
            .count()
    }

    fn assert_cheap_writes(&mut self) {
        let nodes = self.0.nodes.len();
        self.0.counters.clear();
        for number in 0..WRITES {
            self.put(number % nodes);
            self.run(1_000);
            assert_eq!(self.copies(number % nodes), nodes);
        }
        let bytes = self.take_bytes() / (WRITES * nodes) as u64;
        self.run(60_000);
        assert!((0..nodes).all(|it| self.copies(it) == nodes));
        assert_eq!(self.take("blocks_streamed"), (WRITES * (nodes - 1)) as u64);
        let with_reports = bytes + self.take_bytes() / (WRITES * nodes) as u64;
        println!("{bytes} bytes per write and peer, and {with_reports} with the next minute");
        assert!(bytes <= 2_400 && with_reports <= 2_600);
    }

    fn admit(&mut self, issuer: NodeId, node: NodeId, right: Right) {
        // The issuer evicts idle guests, and a ticket may name a writer that is not connected.
        let peer = self.0.nodes[issuer].peer;
        let address = self.0.nodes[issuer].address.clone();
        for _ in 0..50 {
            let ticket = self.0.issue_ticket(issuer, right).unwrap();
            if self.0.redeem(node, &ticket, true) == Some("group_subscribed") {
                return;
            }
            drop(self.0.dial(node, Some(peer), &address));
            self.run(300);
        }
        panic!("n{node} cannot subscribe");
    }
}

fn assert_cheap_join(nodes: usize) -> GroupWorld {
    let mut group = GroupWorld::new(nodes, "group share 1e9");
    group.0.groups.is_calm = true;
    for node in 1..nodes - 1 {
        group.admit(0, node, Right::Write);
    }
    group.run(40_000);
    group.0.counters.clear();
    group.admit(0, nodes - 1, Right::Write);
    group.run(20_000);
    let all: Vec<_> = (0..nodes)
        .map(|node| group.0.groups.group(node).unwrap())
        .collect();
    for (node, it) in all.iter().enumerate() {
        assert_eq!(
            (it.roster(), it.roster().subscribers().len()),
            (all[0].roster(), nodes)
        );
        assert!(
            group
                .0
                .nodes
                .iter()
                .all(|other| other.id == node || it.is_up_to_date(&other.peer))
        );
    }
    let calls = group.0.counters["roster_calls"];
    let bytes = group.take_bytes();
    println!("{calls} calls and {bytes} bytes for the join");
    assert!(calls <= 8 * nodes as u64);
    assert!(bytes <= 1_000_000 * nodes as u64 / MAX_SUBSCRIBERS as u64);
    group
}

#[test]
fn write_reaches_each_of_64_peers_once() {
    GroupWorld::new(64, "").assert_cheap_writes();
}

#[test]
fn join_costs_a_few_calls_for_each_subscriber() {
    assert_cheap_join(14);
}

#[test]
#[ignore = "slow"]
fn join_and_writes_are_cheap_in_the_largest_ticket_group() {
    let mut group = assert_cheap_join(MAX_SUBSCRIBERS);
    // At a group's first write, each subscriber tells every other that it has its first copy.
    group.put(0);
    group.run(2_000);
    group.assert_cheap_writes();
}

#[test]
fn peers_converge_although_all_gossip_is_lost() {
    let mut group = GroupWorld::new(12, "");
    group
        .0
        .net
        .paths_mut()
        .for_each(|(_, _, path)| path.silent = true);
    for node in 0..12 {
        group.put(node);
        group.run(300);
    }
    group.run(65_000);
    assert!(group.take("gossip_lost") > 100 && group.is_equal(0..12));
}

/// Nodes 0 and 1 connect two halves that cannot reach each other.
#[test]
fn blocks_cross_a_gap_once_and_survive_the_death_of_their_forwarder() {
    for dying in [0, 1] {
        let mut group = GroupWorld::new(16, &format!("230 down {dying}"));
        (2..9).for_each(|one| (9..16).for_each(|other| group.cut(one, other, true)));
        group.run(80_000);
        for receivers in [15, 14] {
            // The first blocks of an author choose the sources.
            for _ in 0..2 {
                group.put(2);
                group.run(65_000);
                assert!(group.is_equal(2..16));
            }
            group.0.counters.clear();
            for _ in 0..10 {
                group.put(2);
                group.run(999);
                assert!(group.is_equal(2..16));
            }
            assert_eq!(group.take("blocks_streamed"), 10 * receivers);
        }
    }
}

#[test]
fn silent_link_delays_only_the_first_block_and_only_briefly() {
    let mut group = GroupWorld::new(7, "");
    group.cut(5, 6, true);
    for limit in [4_500, 500, 500] {
        group.put(6);
        group.run(limit);
        assert!(group.is_equal(0..7));
    }
    group.cut(5, 6, false);
    for _ in 0..3 {
        group.0.counters.clear();
        group.put(6);
        group.run(5_000);
    }
    assert_eq!(group.take("blocks_streamed"), 6);
}

#[test]
fn returning_peer_does_not_get_its_backlog_from_everybody() {
    let mut group = GroupWorld::new(20, "10.5 down 0\n40 up 0");
    group.run(1_000);
    for number in 0..100 {
        group.put(1 + number % 19);
        group.run(200);
    }
    group.0.counters.clear();
    group.run(15_000);
    let blocks = group.take("blocks_streamed");
    assert!(group.is_equal(0..20) && blocks <= 200, "{blocks}");
}

#[test]
fn peers_report_at_once_when_a_caller_waits() {
    let mut group = GroupWorld::new(12, "");
    group.put(0);
    group.run(500);
    assert!(group.copies(1) < 6);
    group
        .0
        .hurry(1, group.0.databases[0], &group.0.shared_blocks(1));
    group.run(300);
    assert_eq!(group.copies(1), 12);
}

#[test]
fn late_report_is_no_lag_but_a_missing_one_is() {
    let mut group = GroupWorld::new(8, "");
    let mut monitor = Monitor::default();
    let mut lagging = |group: &mut GroupWorld, later: u64| {
        let now = group.0.now + Time::secs(later);
        let process = group.0.process_mut(1).unwrap();
        let now = process.uptime(now).duration();
        let sample = Sample {
            network: Some(process.machine.observe(now)),
            ..Sample::default()
        };
        monitor
            .update(sample, now)
            .peers
            .iter()
            .filter(|it| it.ahead_blocks > 0)
            .count()
    };
    group.put(0);
    group.run(500);
    assert_eq!(lagging(&mut group, 0), 0);
    assert!(lagging(&mut group, 75) >= 4);
}
