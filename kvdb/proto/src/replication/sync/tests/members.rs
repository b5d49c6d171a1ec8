//! What the members of a fleet know about each other's disks. A watch holds back its events until another member has their blocks on disk.

use super::*;

/// Three connected members that have the database open.
fn fleet(db: DatabaseId) -> World {
    let mut world = World::of(3);
    for n in 0..3 {
        world.open(n, db);
        for other in (0..3).filter(|other| *other != n) {
            let id = world.nodes[other].id;
            world.change_access(n, |policy| {
                policy.rules.peers.insert(id, Access::Member);
            });
        }
    }
    (0..3).for_each(|n| world.connect(n, (n + 1) % 3));
    world.settle();
    world
}

#[test]
fn members_learn_without_a_timer_that_a_write_is_on_its_authors_disk() {
    let db = database("d");
    let mut world = fleet(db);
    let author = world.nodes[0].id;
    for _ in 0..3 {
        world.put(0, db, "/k", 10);
        while world.step() {}
        let written = world.nodes[0].vv(&db);
        for node in &world.nodes[1..] {
            assert_eq!(node.machine.durable(&author, &db), Some(&written));
        }
    }
}
