//! Sync under an access policy. Node 0 enforces it; its peers ignore their restrictions unless a test says otherwise.

use super::*;
use crate::limits::replication::{MAX_FEEDS_PER_DATABASE, MAX_KNOWN_HOLDERS};

impl World {
    fn grant(&mut self, to: usize, db: DatabaseId, read_only: bool) {
        let peer = self.nodes[to].id;
        let databases = [db].into();
        let access = Access::Replica {
            databases,
            read_only,
        };
        self.change_access(0, |policy| drop(policy.rules.peers.insert(peer, access)));
    }

    fn block_counts(&self, db: &DatabaseId) -> Vec<u64> {
        let count = |node: &Node| {
            node.engine
                .replica(db)
                .vv()
                .iter()
                .map(|(_, seq)| seq)
                .sum()
        };
        self.nodes.iter().map(count).collect()
    }

    fn write_everywhere(&mut self, db: DatabaseId) {
        (0..self.nodes.len()).for_each(|n| self.put(n, db, "/k", 1));
        self.settle();
    }
}

fn opened(nodes: usize) -> (World, DatabaseId) {
    let mut world = World::of(nodes);
    let db = database("d");
    (0..nodes).for_each(|n| world.open(n, db));
    (world, db)
}

#[test]
fn replica_syncs_exactly_the_databases_of_its_current_grant() {
    let (mut world, db) = opened(2);
    let other = database("other");
    (0..2).for_each(|n| world.open(n, other));
    world.grant(1, db, false);
    world.connect(0, 1);
    world.write_everywhere(db);
    world.write_everywhere(other);
    world.assert_equal(&db);
    assert_eq!(world.block_counts(&other), [1, 1]);
    world.grant(1, other, false);
    world.write_everywhere(db);
    world.assert_equal(&other);
    assert_eq!(world.block_counts(&db), [3, 3]);
}

#[test]
fn replica_receives_no_frame_about_another_database() {
    let (mut world, db) = opened(2);
    let other = database("other");
    world.grant(1, db, false);
    world.connect(0, 1);
    world.settle();
    let before = world.nodes[0].sent.clone();
    assert!(world.nodes[0].machine.drop_databases(&[other]).is_empty());
    world.open(1, other);
    world.settle();
    world.open(0, other);
    world.write_everywhere(other);
    assert_eq!(world.nodes[0].sent, before);
}

#[test]
fn blocks_snapshots_and_repairs_from_a_read_only_replica_are_refused() {
    for compacted in [false, true] {
        let (mut world, db) = opened(2);
        world.grant(1, db, true);
        world.write_everywhere(db);
        if compacted {
            world.truncate(1, db, u64::MAX);
            world.settle();
        }
        world.connect(0, 1);
        world.write_everywhere(db);
        assert_eq!(world.block_counts(&db), [2, 4]);
        let machine = &mut world.nodes[0].machine;
        assert!(machine.sessions(&peer(2)).next().unwrap().1.synced);
        let repair = machine.repair(db, peer(2), crdt::snapshot::Purpose::default());
        assert!(matches!(
            repair[..],
            [Output::Repaired(_, Err(RepairFailure::ReadOnlyPeer))]
        ));
    }
}

#[test]
fn read_only_replica_uploads_nothing_until_it_becomes_writable() {
    let (mut world, db) = opened(2);
    world.change_access(1, |policy| {
        policy.rules.role = LocalRole::ReadOnlyReplica;
        policy.rules.peers.insert(peer(1), Access::Member);
    });
    world.write_everywhere(db);
    world.connect(0, 1);
    world.write_everywhere(db);
    assert_eq!(world.block_counts(&db), [2, 4]);
    world.change_access(1, |policy| policy.rules.role = LocalRole::Replica);
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn replicas_take_neither_the_feed_nor_the_offline_record_of_a_full_peer() {
    let nodes = MAX_KNOWN_HOLDERS.max(MAX_FEEDS_PER_DATABASE) + 3;
    let (mut world, db) = opened(nodes);
    (2..nodes).for_each(|n| world.grant(n, db, true));
    (1..nodes).for_each(|n| world.connect(0, n));
    world.settle();
    let saved = &world.nodes[0].machine.all_holders()[&db];
    assert!(saved.len() == MAX_KNOWN_HOLDERS && saved.contains_key(&peer(2)));
    for n in 1..nodes {
        assert!(world.nodes[0].machine.feeds(&world.nodes[n].id, &db));
        world.disconnect(0, n);
        world.pass(Duration::from_secs(1));
    }
    assert!(world.nodes[0].machine.holders(&db).contains_key(&peer(2)));
}

impl World {
    fn limit(&mut self, member: usize, replica: usize, db: DatabaseId, prefix: &str) {
        let peer = self.nodes[replica].id;
        let databases = [db].into();
        let scope =
            crate::internal::Scope::new(b"shop", [crdt::Prefix::parse(prefix).unwrap()].into());
        self.change_access(member, |policy| {
            policy.rules.peers.insert(
                peer,
                Access::Replica {
                    databases,
                    read_only: false,
                },
            );
            policy.rules.edge.peers.insert(
                crate::replication::PeerReplica { peer, database: db },
                scope,
            );
        });
    }
}

#[test]
fn member_refuses_blocks_and_snapshots_beyond_the_prefix_whoever_signed_them() {
    let (mut world, db) = opened(3);
    world.limit(0, 1, db, "/in");
    world.connect(0, 1);
    world.connect(1, 2);
    for (author, key) in [(2, "/in/a"), (2, "/inn"), (1, "/in/b")] {
        world.put(author, db, key, 1);
        world.settle();
    }
    world.truncate(1, db, 3);
    world.pass(Duration::from_secs(700));
    assert_eq!(world.block_counts(&db), [1, 3, 3]);
    assert_eq!(world.nodes[0].engine.replica(&db).pending(), (0, 0));
}

#[test]
fn idle_rounds_grow_apart_with_the_number_of_standalone_peers_only() {
    for (peers, are_members, gaps) in [(7, false, 1), (39, false, 4), (39, true, 1)] {
        let (mut world, db) = opened(peers + 1);
        for n in 1..=peers {
            if are_members {
                let id = world.nodes[n].id;
                world.change_access(0, |policy| {
                    drop(policy.rules.peers.insert(id, Access::Member));
                });
            }
            world.connect(0, n);
        }
        world.settle();
        // The first sessions began among fewer peers.
        for n in 1..world.nodes.len() {
            world.input(0, Input::StartSync(db, world.nodes[n].id, None));
        }
        world.settle();
        let wait = world.nodes[0]
            .machine
            .wake()
            .unwrap()
            .saturating_sub(world.now);
        assert_eq!(wait.as_secs().div_ceil(MAX_SYNC_GAP.as_secs()), gaps);
    }
}
