//! Edge replicas and removed nodes. The replica runs on the spare machine and ignores its own restrictions.

use crdt::DatabaseId;
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::registry::registry_id;
use hoarder_proto::replicas::{Assignment, Follower, MAX_REPLICAS, ReplicaGrant, Standing};
use hoarder_proto::wire::Code;
use hoarder_proto::{Controller, Moment, Output};
use kvdb_proto::replication::access::AccessRules;

use super::harness::{Harness, SECOND, TIMEOUT, Write, key, name, put, seeds};
use crate::fleet::request;
use crate::node::Node;
use crate::observe::NodeId;

const EDGE: NodeId = 3;

fn grant(database: &str, read_only: bool) -> ReplicaGrant {
    ReplicaGrant {
        databases: [name(database)].into(),
        read_only,
    }
}

impl Harness {
    fn administer(&mut self, change: impl FnOnce(&mut Controller, u64, Moment) -> Vec<Output>) {
        let token = self.world.fleet.number();
        self.world
            .run_controller(0, |it, now| ((), change(it, token, now + TIMEOUT)));
        assert_eq!(self.await_record(token, 20), Ok(RecordDone::Changed));
    }

    /// Starts a replica of `a` that knows only one member.
    fn start_edge(&mut self, read_only: bool, inviter: NodeId) -> Follower {
        let peer = self.peer(EDGE);
        self.administer(|controller, token, until| {
            controller.add_replica(token, peer, &grant("a", read_only), None, until)
        });
        self.world.nodes[EDGE].bootstrap.clear();
        self.start(EDGE);
        self.world.nodes[EDGE].process_mut().unwrap().member = None;
        self.world.set_access(EDGE, AccessRules::default());
        Follower::new(Standing::Replica(Assignment {
            members: [(self.peer(inviter), Vec::new())].into(),
            ..Assignment::default()
        }))
    }

    fn follow(&mut self, follower: &mut Follower, seconds: u64) {
        for _ in 0..seconds {
            let now = self.uptime(EDGE);
            for peer in follower.targets(now).into_keys() {
                let member = self.world.node_of(&peer).unwrap();
                self.dial(EDGE, member);
                if let Some(standing) = self.world.poll_standing(EDGE, member) {
                    follower.receive(peer, standing, now);
                }
            }
            for (name, generation) in follower.databases() {
                let database = DatabaseId::of(name, generation);
                if !self.has_copy(EDGE, database) {
                    self.world.open_database(EDGE, database);
                }
            }
            self.run(SECOND);
        }
    }

    fn write_at_edge(&mut self, database: DatabaseId) {
        let number = self.world.fleet.number();
        let ops = vec![put(key(number), "edge")];
        let write = crdt::internal::Write::from_local(ops, Some(request(number)));
        self.world
            .write_unchecked(EDGE, database, write, crdt::Durability::Sync);
    }
}

#[test]
fn replica_finds_holders_that_moved_while_it_was_offline() {
    for seed in seeds(4) {
        let read_only = seed % 2 == 1;
        let (mut fleet, db) = Harness::with_database(seed, 3, 1);
        let [first] = fleet.holders(db);
        let mut follower = fleet.start_edge(read_only, first);
        fleet.confirm(0, db, 1);
        fleet.follow(&mut follower, 5);
        assert_eq!(fleet.blocks(EDGE, db), 1);

        fleet.isolate(EDGE);
        fleet.write_at_edge(db);
        fleet.write_at_edge(registry_id());
        fleet.drain(first);
        fleet.until(120, |fleet| !fleet.has_copy(first, db));
        let [second] = fleet.holders(db);
        fleet.confirm(second, db, 1);
        fleet.crash(first);
        for member in fleet.members() {
            fleet.world.cut_path(EDGE, member, false);
            fleet.world.cut_path(member, EDGE, false);
        }
        fleet.follow(&mut follower, 20);
        assert_eq!(fleet.blocks(EDGE, db), 3);
        assert_eq!(fleet.blocks(second, db), if read_only { 2 } else { 3 });
        let [forged, real] = [EDGE, second].map(|node| fleet.vv(node, registry_id()));
        assert!(!forged.is_empty() && forged.iter().all(|(writer, _)| real.get(&writer) == 0));
    }
}

#[test]
fn replica_does_not_complete_a_write_quorum() {
    let (mut fleet, db) = Harness::with_database(1, 3, 3);
    let mut follower = fleet.start_edge(false, 0);
    fleet.follow(&mut follower, 5);
    fleet.pause(2, 30 * SECOND);
    let write = fleet.write(0, db, Write::require(3));
    assert_ne!(fleet.await_reply(write, 15).0, Code::Done);
    assert_eq!(fleet.blocks(EDGE, db), 1);
}

#[test]
fn removed_replica_and_forgotten_member_stop_syncing_and_learn_why() {
    let mut fleet = Harness::running(2, 3);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_ready(db, 3, 90);
    let mut follower = fleet.start_edge(false, 0);
    fleet.follow(&mut follower, 5);
    let edge = fleet.peer(EDGE);
    fleet.administer(|it, token, until| it.remove_replica(token, edge, until));
    fleet.forget(0, fleet.peer(2));
    fleet.until(5, |fleet| !fleet.controller(2).is_member());
    fleet.write_at_edge(db);
    fleet.confirm(0, db, 2);
    fleet.follow(&mut follower, 5);
    assert_eq!(
        [0, 1, 2, EDGE].map(|node| fleet.blocks(node, db)),
        [1, 1, 0, 1]
    );
    assert_eq!(follower.standing(), &Standing::Removed);
    let again = fleet
        .controller(0)
        .replica_entries(edge, &grant("a", false), None);
    assert_eq!(again, Err(RegistryError::Gone));
}

#[test]
fn grants_are_validated_and_limited() {
    let mut fleet = Harness::running(3, 1);
    let peer = |number| Node::new(number, 99).peer;
    let entries = |fleet: &Harness, peer, database| {
        fleet
            .controller(0)
            .replica_entries(peer, &grant(database, true), None)
    };
    assert_eq!(
        entries(&fleet, fleet.peer(0), "a"),
        Err(RegistryError::IsMember)
    );
    assert_eq!(
        entries(&fleet, peer(1), "_fleet"),
        Err(RegistryError::InvalidGrant)
    );
    for number in 1..=MAX_REPLICAS {
        let records = entries(&fleet, peer(number), "a").unwrap();
        fleet.input(0, hoarder_proto::Input::Registry(records));
    }
    assert!(entries(&fleet, peer(1), "b").is_ok());
    assert_eq!(
        entries(&fleet, peer(MAX_REPLICAS + 1), "a"),
        Err(RegistryError::TooManyReplicas)
    );
}
