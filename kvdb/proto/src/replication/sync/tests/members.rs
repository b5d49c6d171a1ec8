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

#[test]
fn chosen_proposal_counts_as_a_copy_of_its_blocks_until_the_session_ends() {
    let db = database("d");
    let mut world = fleet(db);
    let voter = world.nodes[1].id;
    let other = world.nodes[2].id;
    let mut put = |n: usize| world.nodes[n].engine.put(db, "/k", b"v").dot();
    let first = put(0);
    let last = put(0);
    let later = put(0);
    let unrelated = put(2);

    let machine = &mut world.nodes[0].machine;
    assert!(!machine.stores(&voter, &db, &first));
    machine.assume_merged(&voter, &db, last);
    assert!(machine.stores(&voter, &db, &first));
    assert!(machine.stores(&voter, &db, &last));
    assert!(!machine.stores(&voter, &db, &later));
    assert!(!machine.stores(&voter, &db, &unrelated));
    assert!(!machine.stores(&other, &db, &last));

    // The voter may return with another disk.
    world.disconnect(0, 1);
    world.nodes[1].engine.never_syncs = true;
    world.connect(0, 1);
    world.settle();
    assert!(world.nodes[0].machine.has_open(&voter, &db));
    assert!(!world.nodes[0].machine.stores(&voter, &db, &last));
}
