//! Elections of founders under message loss, reordering, partitions and restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hoarder_proto::PeerId;
use hoarder_proto::join::{Election, Hello, JoinRefusal, Response, Vote};
use kvdb_proto::Multiaddr;

use super::harness::seeds;
use crate::random::Random;

enum Message {
    Hello(Box<Hello>),
    Response(Response),
}

/// Nodes `0..seeds` are the seeds. Nodes communicate only within their partition.
struct Network {
    random: Random,
    now: Duration,
    expect: usize,
    seeds: usize,
    nodes: Vec<Election>,
    partition: Vec<u64>,
    /// The founders that each member started with.
    members: BTreeMap<usize, BTreeSet<PeerId>>,
    in_flight: Vec<(usize, usize, Message)>,
}

fn peer(node: usize) -> PeerId {
    PeerId::from_bytes(&[0, 1, u8::try_from(node).unwrap()]).unwrap()
}

fn address(node: usize) -> Multiaddr {
    format!("/memory/{node}").parse().unwrap()
}

impl Network {
    fn new(seed: u64, nodes: usize, seeds: usize, expect: usize) -> Self {
        let mut network = Self {
            random: Random::new(seed),
            now: Duration::ZERO,
            expect,
            seeds,
            nodes: Vec::new(),
            partition: vec![0; nodes],
            members: BTreeMap::new(),
            in_flight: Vec::new(),
        };
        network.nodes = (0..nodes)
            .map(|node| network.boot(node, Vote::default()))
            .collect();
        network
    }

    fn boot(&mut self, node: usize, vote: Vote) -> Election {
        let [random, ..] = self.random.id();
        let mut election = Election::new(peer(node), self.expect, vote, random, self.now);
        election.set_seeds(&(0..self.seeds).map(address).collect());
        election
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.now += Duration::from_millis(5);
            let from = self.random.index(self.nodes.len());
            if self.random.below(3) == 0 && !self.members.contains_key(&from) {
                let to = self.random.index(self.seeds);
                let hello = self.nodes[from].hello(address(to)).into();
                self.in_flight.push((from, to, Message::Hello(hello)));
            } else if !self.in_flight.is_empty() {
                let next = self.random.index(self.in_flight.len());
                let (from, to, message) = self.in_flight.swap_remove(next);
                self.deliver(from, to, message);
            }
            for (node, election) in self.nodes.iter().enumerate() {
                if let Some(Ok(roster)) = election.outcome() {
                    let founders = || roster.keys().copied().collect();
                    self.members.entry(node).or_insert_with(founders);
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message) {
        let now = self.now;
        let cut = self.partition[from] != self.partition[to];
        match message {
            Message::Hello(_) if from == to => self.nodes[from].on_own_address(&address(to), now),
            Message::Hello(_) if cut => self.nodes[from].on_failure(&address(to), now),
            Message::Response(_) if cut => self.nodes[to].on_failure(&address(from), now),
            Message::Hello(hello) => {
                let response = self.respond(from, to, *hello);
                self.in_flight.push((to, from, Message::Response(response)));
            }
            Message::Response(response) => {
                self.nodes[to].on_response(&address(from), peer(from), response, now);
            }
        }
    }

    /// Like a controller, a member admits further nodes only once all founders have started.
    fn respond(&mut self, from: usize, to: usize, hello: Hello) -> Response {
        match self.members.get(&to) {
            None => self.nodes[to].on_hello(peer(from), hello, self.now),
            Some(all) if all.contains(&peer(from)) || self.members.len() >= all.len() => {
                Response::Member(all.iter().map(|peer| (*peer, Vec::new())).collect())
            }
            Some(_) => Response::Refused(JoinRefusal::Unavailable),
        }
    }

    fn fleets(&self) -> usize {
        self.members.values().collect::<BTreeSet<_>>().len()
    }
}

#[test]
fn any_number_of_nodes_forms_exactly_one_fleet_despite_faults() {
    for seed in seeds(200) {
        let mut random = Random::new(!seed);
        let expect = 1 + random.index(4);
        let nodes = expect + random.index(6);
        let mut network = Network::new(seed, nodes, 1 + random.index(nodes.min(5)), expect);
        for _ in 0..30 {
            network.partition.fill_with(|| random.below(2));
            network.run(random.index(100));
            network.now += Duration::from_secs(random.below(5));
            let node = random.index(nodes);
            let stored = Vote::decode(network.nodes[node].vote().encode()).unwrap();
            network.nodes[node] = network.boot(node, stored);
        }
        network.partition.fill(0);
        network.run(3_000);
        let outcome = (network.members.len(), network.fleets());
        assert_eq!(outcome, (nodes, 1), "seed {seed}");
        assert!(network.members[&0].len() >= expect, "seed {seed}");
    }
}

#[test]
fn wiped_majority_founds_no_second_fleet_while_one_seed_is_a_member() {
    for seed in seeds(20) {
        let mut network = Network::new(seed, 5, 5, 3);
        let survivor_and_lost = [4, 5, 6, 7, 8].map(peer);
        network.members.insert(4, survivor_and_lost.into());
        network.run(3_000);
        assert_eq!(network.members.len(), 1, "seed {seed}");
    }
}
