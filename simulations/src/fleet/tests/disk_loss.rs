//! Disks that are wiped, rolled back or lose power together.

use hoarder_proto::claims::Readiness;

use super::harness::{Harness, SECOND, seeds};

#[test]
fn old_image_does_not_revive_a_released_claim() {
    for seed in seeds(8) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 1);
        let [holder] = fleet.holders(db);
        let image = fleet.image(holder);
        fleet.restart(holder);
        fleet.run(10 * SECOND);
        fleet.drain(holder);
        fleet.until(90, |fleet| !fleet.has_copy(holder, db));
        fleet.run(10 * SECOND);
        fleet.replace_disk(holder, image);
        fleet.start(holder);
        fleet.run(5 * SECOND);
        fleet.drain(holder);
        fleet.until_placed(db, 60);
    }
}

#[test]
fn wiped_or_rolled_back_holder_never_serves_alone() {
    // Five members have a majority without either holder, so only the store check holds the node back.
    for (rolled_back, size) in [(false, 3), (true, 3), (false, 5), (true, 5)] {
        let (mut fleet, db) = Harness::with_database(18, size, 2);
        let [one, other] = fleet.holders(db);
        let image = rolled_back.then(|| fleet.image(one));
        if rolled_back {
            fleet.restart(one);
            fleet.until_ready(db, 2, 60);
        }
        let write = fleet.confirm(one, db, 2);
        fleet.replace_disk(one, image.unwrap_or_default());
        fleet.crash(other);
        fleet.start(one);
        for _ in 0..60 {
            fleet.run(SECOND);
            fleet.assert_ready_holders_have(db, &[write]);
        }
        fleet.start(other);
        fleet.until_placed(db, 120);
    }
}

#[test]
fn rolled_back_holder_waits_for_the_only_witness_although_it_has_a_quorum() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    let image = fleet.image(0);
    fleet.faults().lagging.insert(1);
    fleet.restart(0);
    fleet.until_ready(db, 3, 60);
    let write = fleet.confirm(0, db, 2);
    fleet.replace_disk(0, image);
    // Node 1 has missed the write and the restart. Node 0 reaches the witness only through it.
    fleet.cut(0, 2);
    fleet.start(0);
    fleet.dial(0, 1);
    for _ in 0..40 {
        fleet.run(100);
        assert!(!fleet.is_ready(0, db));
    }
    fleet.faults().lagging.clear();
    fleet.reconnect();
    fleet.until_exactly(60, |fleet| fleet.is_ready(0, db));
    assert!(fleet.has_writes(0, db, &[write]));
}

#[test]
fn holder_that_lost_one_database_rejoins_from_scratch() {
    for size in [3, 5] {
        let (mut fleet, db) = Harness::with_database(20, size, 2);
        let [one, other] = fleet.holders(db);
        let write = fleet.confirm(one, db, 2);
        // The store id and registry are intact; only the claim shows that data is missing.
        let mut disk = fleet.image(one);
        disk.drop_database(db);
        fleet.replace_disk(one, disk);
        fleet.crash(other);
        fleet.start(one);
        for _ in 0..60 {
            fleet.run(SECOND);
            fleet.assert_ready_holders_have(db, &[write]);
            assert_ne!(fleet.readiness(one, db), Readiness::Stale);
        }
        fleet.start(other);
        fleet.until_placed(db, 120);
    }
}

#[test]
fn peer_detects_a_rollback_that_the_open_count_hides() {
    let (mut fleet, db) = Harness::with_database(19, 2, 2);
    let mut image = fleet.image(0);
    let (store, opening) = image.state().unwrap();
    image.set_state(store, opening + 1);
    fleet.confirm(1, db, 2);
    fleet.replace_disk(0, image);
    fleet.faults().lagging.insert(0);
    fleet.start(0);
    fleet.until(60, |fleet| fleet.rollback_notices() > 0);
    fleet.faults().lagging.clear();
    fleet.until(60, |fleet| fleet.store(0) != store);
    fleet.until_ready(db, 2, 60);
}

#[test]
fn fleet_recovers_from_total_power_loss_with_some_stale_registries() {
    for seed in seeds(5) {
        let (mut fleet, db) = Harness::with_database(seed, 5, 2);
        fleet.confirm(0, db, 2);
        let holders = fleet.ready(db);
        for stale in (0..5).filter(|node| !holders.contains(node)).take(2) {
            fleet.crash(stale);
        }
        let (second, _) = fleet.create(holders[0], "b", 2);
        fleet.run(10 * SECOND);
        for node in 0..5 {
            fleet.crash(node);
            fleet.start_within(node, 5 * SECOND);
        }
        fleet.until_placed(db, 120);
        fleet.until_placed(second, 120);
        fleet.confirm(3, db, 2);
    }
}
