//! An edge replica, node 0, whose frames arrive slowly.

use super::*;
use crate::limits::replication::FRAME_TIMEOUT;

const SECOND: Duration = Duration::from_secs(1);

/// A replica that is in sync with two members, the first of which is its source.
fn replica_of_two() -> (World, DatabaseId) {
    let mut world = World::of(3);
    let db = database("d");
    (0..3).for_each(|n| world.open(n, db));
    for member in [1, 2] {
        let replica = world.nodes[0].id;
        let id = world.nodes[member].id;
        world.change_access(0, |policy| {
            policy.rules.role = LocalRole::Replica;
            policy.rules.peers.insert(id, Access::Member);
        });
        let access = Access::Replica {
            databases: [db].into(),
            read_only: false,
        };
        world.change_access(member, |policy| {
            policy.rules.peers.insert(replica, access);
        });
        world.connect(0, member);
        world.pass(10 * SECOND);
    }
    (world, db)
}

impl World {
    fn part_arrives(&mut self, n: usize, from: usize) {
        let from = self.nodes[from].id;
        self.call(n, |machine, now| machine.frames_arriving(&[from], now));
        self.input(n, Input::Tick);
    }

    fn moving_links(&self) -> Vec<usize> {
        let count = |node: &Node| node.machine.moving_links(self.now).len();
        self.nodes.iter().map(count).collect()
    }
}

#[test]
fn slow_frame_in_either_direction_is_movement_for_the_replica_and_all_members() {
    for (to, from) in [(0, 1), (1, 0)] {
        let (mut world, db) = replica_of_two();
        world.connect(1, 2);
        while world.step() {}
        world.put(1, db, "/k", 1);
        world.pass(SECOND);
        assert_eq!(world.moving_links(), [0, 0, 0]);
        for _ in 0..60 {
            world.part_arrives(to, from);
            world.pass(SECOND);
            assert_eq!(world.moving_links(), [1, 1, 1]);
        }
        world.pass(11 * SECOND);
        assert_eq!(world.moving_links(), [0, 0, 0]);
        assert!(world.nodes.iter().all(|node| node.cut.is_empty()));
    }
}

#[test]
fn source_is_not_replaced_within_a_frame_until_that_times_out() {
    let (mut world, db) = replica_of_two();
    let has_block = |world: &World| !world.nodes[0].engine.replica(&db).vv().is_empty();
    world.put(2, db, "/k", 1);
    for _ in 0..3 {
        world.part_arrives(0, 1);
        world.pass(FRAME_TIMEOUT / 2);
        assert!(!has_block(&world));
    }
    world.pass(FRAME_TIMEOUT);
    assert!(has_block(&world));
}
