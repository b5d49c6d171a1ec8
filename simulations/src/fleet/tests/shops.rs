//! Many edge replicas with limited grants. They ignore their own restrictions.

use crdt::{DatabaseId, Prefix};
use hoarder_proto::internal::{Edge, Grant, LastVitals, Report, Vitals};
use hoarder_proto::replicas::ReplicaGrant;
use kvdb_proto::health::Reason;
use kvdb_proto::replication::access::{Access, AccessRules};

use super::harness::{Harness, SECOND, TIMEOUT, Write, name, put};
use crate::fleet::request;
use crate::observe::NodeId;
use crate::time::Time;

const MEMBERS: usize = 3;
/// The replicas that share a database of sales.
const REGION: usize = 10;

fn grant(node: NodeId, prefix: &str) -> Grant {
    let sales = name(&format!("sales-{}", (node - MEMBERS) / REGION));
    Grant {
        base: ReplicaGrant {
            databases: [name("prices"), sales.clone()].into(),
            read_only: false,
        },
        add_only: [].into(),
        writable: [(sales, Prefix::parse(prefix).unwrap())].into(),
        site: None,
    }
}

fn sales(node: NodeId) -> DatabaseId {
    DatabaseId::of(&grant(node, "/").writable.first().unwrap().0, 0)
}

impl Harness {
    fn tills(&self) -> std::ops::Range<NodeId> {
        MEMBERS..self.world.nodes.len()
    }

    /// A fleet with the databases `office` and `prices`, and disconnected replicas that may write below `/shop`.
    fn chain(replicas: usize) -> Self {
        let mut fleet = Self::with_outsiders(MEMBERS, replicas);
        let regions = (0..replicas.div_ceil(REGION)).map(|it| format!("sales-{it}"));
        let names = regions.chain(["office".into(), "prices".into()]);
        let created: Vec<_> = names
            .map(|it| fleet.create_with_quorum(0, &it, 3, 2).0)
            .collect();
        fleet.until(900, |fleet| {
            created
                .iter()
                .all(|database| fleet.ready(*database).len() == MEMBERS)
        });
        for node in fleet.tills() {
            let peer = fleet.peer(node);
            let token = fleet.world.fleet.number();
            fleet.world.run_controller(0, |controller, now| {
                (
                    (),
                    controller.add_replica(
                        token,
                        peer,
                        &grant(node, "/").base,
                        None,
                        now + TIMEOUT,
                    ),
                )
            });
        }
        fleet.run(2 * SECOND);
        fleet.tills().for_each(|node| fleet.regrant(node, "/shop"));
        for node in fleet.tills() {
            fleet.start(node);
            fleet.world.nodes[node].process_mut().unwrap().member = None;
            // The real connection gate keeps replicas out of gossip; here their own rules do.
            let mut rules = AccessRules::default();
            let databases = [sales(node), DatabaseId::of(&name("prices"), 0)].into();
            let access = Access::Replica {
                databases,
                read_only: false,
            };
            rules.peers.extend(
                fleet
                    .members()
                    .map(|member| (fleet.peer(member), access.clone())),
            );
            fleet.world.set_access(node, rules);
            // These rules hide that its peers are members, which would get rows unless it had met them before its first sale.
            let met = fleet
                .members()
                .map(|member| (fleet.peer(member), crdt::VersionVector::default()));
            let mut progress = kvdb_proto::replication::sync::PeerProgress::default();
            progress.holders.insert(sales(node), met.collect());
            fleet.world.nodes[node]
                .process_mut()
                .unwrap()
                .machine
                .recall(progress);
            fleet.world.open_database(node, sales(node));
            fleet
                .world
                .open_database(node, DatabaseId::of(&name("prices"), 0));
        }
        fleet.run(2 * SECOND);
        fleet
    }

    fn regrant(&mut self, node: NodeId, prefix: &str) {
        let peer = Some(self.peer(node));
        let token = self.world.fleet.number();
        self.world.run_controller(0, |controller, now| {
            (
                (),
                controller.change_grant(token, peer, &grant(node, prefix), now + TIMEOUT),
            )
        });
    }

    fn sell(&mut self, node: NodeId, key: &str) {
        let id = request(self.world.fleet.number());
        let ops = vec![put(key.parse().unwrap(), "sold")];
        let grant = grant(node, key);
        let peer = self.peer(node);
        let id = grant
            .scope(&peer, &name("prices"))
            .unwrap()
            .request(id, &[&ops[0].key]);
        let write = crdt::internal::Write::from_local(ops, Some(id));
        self.world
            .write_unchecked(node, sales(node), write, crdt::Durability::Sync);
    }

    /// Polls a member, and returns the seconds until the next poll.
    fn report(&mut self, node: NodeId, member: NodeId) -> u64 {
        let peer = self.peer(node);
        let from = self.peer(member);
        let wall_ms = (1 << 40) + self.world.now.0 / 1_000;
        let report = Some(Report {
            is_synced: true,
            ..Report::default()
        });
        let controller = self.controller_mut(member);
        let response =
            controller.respond_to_poll(peer, report, controller.standing_of(&peer), Some(wall_ms));
        let mut edge = Edge::default();
        edge.admitted([(from, Vec::new())].into(), None);
        edge.receive(from, response, self.uptime(node));
        edge.interval().as_secs()
    }

    /// The mean time of the members' own writes, until a condition holds.
    fn write_time(&mut self, is_done: impl Fn(&Self) -> bool) -> Time {
        let mut total = 0;
        let mut count = 0;
        while count < 30 || !is_done(self) {
            let began = self.world.now;
            let office = DatabaseId::of(&name("office"), 0);
            let write = self.write(0, office, Write::default());
            self.until_exactly(5, |fleet| fleet.code(write).is_some());
            self.await_done(write, 1);
            total = total + self.world.now.0 - began.0;
            count += 1;
            assert!(count < 2_000, "the condition never holds");
            self.run(200);
        }
        Time(total / count)
    }

    fn events_in(&mut self, seconds: u64) -> u64 {
        let before = self.world.events();
        self.run(seconds * SECOND);
        self.world.events() - before
    }
}

#[test]
fn members_with_different_versions_of_a_grant_converge() {
    let mut fleet = Harness::chain(1);
    let till = MEMBERS;
    let blocks = |fleet: &Harness| [0, 1, 2].map(|member| fleet.blocks(member, sales(till)));
    fleet.isolate(2);
    fleet.regrant(till, "/shop/receipts");
    fleet.run(SECOND);
    fleet.members().for_each(|member| fleet.dial(till, member));
    for key in ["/shop/receipts/1", "/shop/price", "/shop/receipts/2"] {
        fleet.sell(till, key);
        fleet.run(2 * SECOND);
    }
    assert_eq!(blocks(&fleet), [1, 1, 3]);
    fleet.reconnect();
    fleet.run(30 * SECOND);
    for key in ["/shop/receipts/3", "/shop/price"] {
        fleet.sell(till, key);
        fleet.run(2 * SECOND);
    }
    assert_eq!(blocks(&fleet), [4, 4, 4]);
}

#[test]
fn last_sync_reaches_every_member_and_survives_their_restart() {
    let mut fleet = Harness::chain(1);
    let last = |fleet: &Harness, member| fleet.controller(member).replica_states()[0].2.synced_ms;
    for _ in 0..10 {
        fleet.report(MEMBERS, 0);
        fleet.run(2 * SECOND);
    }
    let expected = last(&fleet, 0);
    assert!(
        (1..expected).contains(&last(&fleet, 1)),
        "only the first poll is written at once"
    );
    fleet.run(15 * SECOND);
    fleet.members().for_each(|member| fleet.restart(member));
    assert_eq!([0, 1, 2].map(|member| last(&fleet, member)), [expected; 3]);
}

#[test]
fn new_health_is_recorded_at_once_and_new_numbers_wait() {
    let mut fleet = Harness::chain(1);
    let peer = fleet.peer(MEMBERS);
    let seen = |fleet: &Harness| {
        [0, 1, 2].map(|member| {
            fleet
                .controller(member)
                .replica_vitals(&peer)
                .unwrap()
                .vitals
                .unsent
        })
    };
    // A replica that is stuck, so no last sync is written.
    let report = |fleet: &mut Harness, reason: Option<Reason>, unsent| {
        let seen_ms = fleet.world.now.0 / 1_000;
        let vitals = Vitals::of(reason, None, unsent);
        let member = fleet.controller_mut(0);
        let report = Some(Report::default());
        member.respond_to_poll(peer, report, member.standing_of(&peer), Some(seen_ms));
        member.report_vitals(peer, LastVitals { seen_ms, vitals });
        fleet.run(4 * SECOND);
    };
    for unsent in 1..=10 {
        report(&mut fleet, None, unsent);
        assert_eq!(seen(&fleet), [unsent, 1, 1]);
    }
    (0..10).for_each(|_| report(&mut fleet, None, 10));
    assert_eq!(seen(&fleet), [10; 3]);
    let recorded = fleet.controller(1).replica_vitals(&peer);
    (0..30).for_each(|_| report(&mut fleet, None, 10));
    assert_eq!(fleet.controller(1).replica_vitals(&peer), recorded);

    report(&mut fleet, None, 11);
    report(&mut fleet, Some(Reason::DiskFull), 12);
    report(&mut fleet, Some(Reason::DiskFull), 13);
    assert_eq!(seen(&fleet), [13, 12, 12]);
    fleet.run(15 * SECOND);
    fleet.members().for_each(|member| fleet.restart(member));
    assert_eq!(seen(&fleet), [13; 3]);
}

#[test]
fn released_replica_with_prefixes_never_counts_as_synced() {
    let mut fleet = Harness::chain(1);
    let peer = fleet.peer(MEMBERS);
    let controller = fleet.controller_mut(0);
    controller.respond_to_poll(peer, None, controller.standing_of(&peer), Some(7));
    let last = controller.replica_states()[0].2;
    assert_eq!((last.seen_ms, last.synced_ms), (7, 0));
}

/// `REPLICAS=2000` runs it at the limit.
#[test]
fn replicas_return_at_once_without_delaying_writes_and_then_cost_a_constant() {
    let many = std::env::var("REPLICAS").map_or(100, |count| count.parse().unwrap());
    let [few, many] = [20, many].map(return_and_idle);
    assert!(many <= 2 * few + 10);
}

/// Returns the simulator's events per idle replica and minute, at both ends.
fn return_and_idle(count: u64) -> u64 {
    let mut fleet = Harness::chain(count.try_into().unwrap());
    let prices = DatabaseId::of(&name("prices"), 0);
    fleet.confirm(0, prices, 3);
    fleet
        .tills()
        .for_each(|node| fleet.sell(node, &format!("/shop/{node}")));
    let calm = fleet.write_time(|_| true);
    fleet.run(5 * SECOND);
    let alone = fleet.events_in(20);

    let began = fleet.world.now;
    for node in fleet.tills() {
        fleet.members().for_each(|member| fleet.dial(node, member));
    }
    let busy = fleet.write_time(|fleet| {
        let started = fleet
            .world
            .process(0)
            .unwrap()
            .machine
            .holders(&prices)
            .len() as u64;
        assert!(
            started <= 20 + (fleet.world.now.0 - began.0) / 20_000,
            "the member paces them"
        );
        let is_sent =
            |node| fleet.blocks(0, sales(node)) == REGION as u64 && fleet.blocks(node, prices) == 1;
        started >= count && fleet.tills().all(is_sent)
    });
    let took = Time(fleet.world.now.0 - began.0);
    fleet.run(10 * SECOND);
    let idle = fleet.events_in(20).saturating_sub(alone) * 3 / count;
    let polls = count / fleet.report(MEMBERS, 0);
    println!(
        "{count} replicas synced in {took} s; writes took {busy} s instead of {calm} s; idle: {idle} events per replica and minute, {polls} polls a second"
    );
    assert!(busy.0 < 2 * calm.0 && polls <= 100);
    idle
}
