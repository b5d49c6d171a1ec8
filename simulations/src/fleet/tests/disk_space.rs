//! Full disks, and databases that do not fit on a replacement holder.

use crdt::DatabaseId;
use hoarder_proto::claims::Readiness;

use super::harness::{Harness, SECOND, Write};
use crate::observe::NodeId;

/// Crashes a holder of 30 blocks. Returns its replacement, which has space for 10, and the holder.
fn fail_over_to_small_disk(fleet: &mut Harness, db: DatabaseId) -> (NodeId, NodeId) {
    for _ in 0..30 {
        fleet.confirm(0, db, 2);
    }
    let holders @ [dead, survivor] = fleet.holders(db);
    let others = fleet.members().filter(|node| !holders.contains(node));
    fleet
        .faults()
        .capacity
        .extend(others.map(|node| (node, 10)));
    fleet.crash(dead);
    let replacement = |fleet: &Harness| {
        let desired = fleet.controller(survivor).desired(&db);
        fleet
            .members()
            .find(|node| !holders.contains(node) && desired.contains(&fleet.peer(*node)))
    };
    fleet.until(20, |fleet| replacement(fleet).is_some());
    let small = replacement(fleet).unwrap();
    fleet.faults().capacity.retain(|node, _| *node == small);
    (small, dead)
}

#[test]
fn oversized_database_moves_to_a_member_with_space() {
    let (mut fleet, db) = Harness::with_database(26, 4, 2);
    let (small, _) = fail_over_to_small_disk(&mut fleet, db);
    fleet.until(60, |fleet| {
        fleet.ready(db).len() == 2 && fleet.readiness(small, db) == Readiness::None
    });
    fleet.until(60, |fleet| !fleet.has_copy(small, db));
    fleet.confirm(small, db, 2);
    // The member does not retry until it has more space.
    let deleted = fleet.deleted_copies();
    fleet.run(120 * SECOND);
    assert!(!fleet.has_copy(small, db));
    assert_eq!(fleet.deleted_copies(), deleted);
    fleet.faults().capacity.insert(small, 100);
    fleet.until(120, |fleet| fleet.is_ready(small, db));
}

#[test]
fn declined_database_leaves_space_for_smaller_ones() {
    let (mut fleet, db) = Harness::with_database(27, 3, 2);
    let (small, dead) = fail_over_to_small_disk(&mut fleet, db);
    fleet.until(60, |fleet| {
        !fleet.has_copy(small, db) && !fleet.controller(small).cramped().is_empty()
    });
    let (smaller, _) = fleet.create(small, "b", 2);
    fleet.until_ready(smaller, 2, 60);
    fleet.confirm(small, smaller, 2);
    fleet.start(dead);
    fleet.until_ready(db, 2, 60);
    fleet.confirm(small, db, 2);
}

#[test]
fn holder_with_a_full_disk_is_replaced_until_it_has_space() {
    let (mut fleet, db) = Harness::with_database(25, 3, 2);
    fleet.confirm(0, db, 2);
    let [full, _] = fleet.holders(db);
    let third = fleet.non_holder(db);
    fleet.faults().full.insert(full);
    fleet.run(5 * SECOND);
    assert!(fleet.is_ready(full, db), "replaced too early");
    fleet.until(60, |fleet| {
        fleet.is_ready(third, db) && !fleet.is_ready(full, db)
    });
    fleet.confirm(full, db, 2);
    assert_ne!(fleet.assert_readable(full, db).served_by, fleet.peer(full));
    for node in 0..3 {
        let write = fleet.write(
            node,
            db,
            Write {
                conditional: true,
                ..Write::require(2)
            },
        );
        fleet.await_done(write, 15);
    }
    fleet.faults().full.clear();
    fleet.until_placed(db, 120);
    // Reads continue when every disk is full.
    fleet.faults().full.extend(0..3);
    fleet.run(60 * SECOND);
    fleet.assert_readable(third, db);
}
