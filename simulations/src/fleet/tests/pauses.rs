//! Paused processes and wall clock steps.

use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::Code;

use super::harness::{Harness, Read, SECOND, Write};

const HOUR: u64 = 3_600 * SECOND;

#[test]
fn r30_placement_recovers_after_pauses_of_any_length() {
    let (mut fleet, db) = Harness::with_database(11, 3, 2);
    let [holder, _] = fleet.holders(db);
    for duration in [SECOND, 7 * SECOND, HOUR] {
        fleet.pause(holder, duration);
        fleet.write(holder, db, Write::require(2));
        fleet.run(duration + 1);
        fleet.until_placed(db, 120);
    }
}

#[test]
fn r30_holder_that_boots_in_isolation_claims_and_confirms_nothing() {
    let (mut fleet, db) = Harness::with_database(11, 3, 2);
    let [holder, _] = fleet.holders(db);
    let third = fleet.non_holder(db);
    fleet.crash(holder);
    fleet.crash(third);
    fleet.isolate(holder);
    fleet.start(holder);
    let registry_blocks = fleet.blocks(holder, registry_id());
    let mut writes = Vec::new();
    for _ in 0..30 {
        writes.push(fleet.write(holder, db, Write::require(2)));
        fleet.run(SECOND);
        assert!(!fleet.is_ready(holder, db));
    }
    fleet.run(10 * SECOND);
    assert!(
        writes
            .iter()
            .all(|write| fleet.code(*write).unwrap() != Code::Done)
    );
    assert_eq!(fleet.blocks(holder, registry_id()), registry_blocks);
    fleet.reconnect();
    fleet.start(third);
    fleet.until_placed(db, 120);
}

#[test]
fn wall_clock_steps_do_not_affect_placement() {
    let (mut fleet, db) = Harness::with_database(12, 3, 2);
    let before = fleet.ready(db);
    for (node, step) in [3_600_000, -900_000, 0].into_iter().enumerate() {
        fleet.step_clock(node, step);
        fleet.run(20 * SECOND);
        assert_eq!(fleet.ready(db), before);
        fleet.confirm(node, db, 2);
    }
}

#[test]
fn holder_serves_nothing_stale_after_a_pause_of_hours() {
    let (mut fleet, db) = Harness::with_database(20, 3, 2);
    let [paused, other] = fleet.holders(db);
    fleet.pause(paused, 4 * HOUR);
    fleet.run(60 * SECOND);
    fleet.confirm(other, db, 2);
    let read = fleet.read(paused, db, Read::Default);
    // The database was empty before the pause.
    assert_ne!(fleet.await_reply(read, 4 * 3_600).0, Code::Absent);
    fleet.until_placed(db, 120);
}

#[test]
fn default_read_interrupted_by_a_pause_is_not_served_stale() {
    let (mut fleet, db) = Harness::with_database(1, 3, 2);
    let [holder, _] = fleet.holders(db);
    let read = fleet.read(holder, db, Read::Default);
    // The store's result arrives after the pause, during which others may have confirmed writes.
    fleet.pause(holder, 7 * SECOND);
    let (code, answer) = fleet.await_reply(read, 20);
    assert!(!answer.stale, "{code:?} {answer:?}");
}

#[test]
fn heartbeats_queued_during_a_pause_do_not_settle_the_view() {
    let mut fleet = Harness::running(1, 3);
    let settled = |fleet: &Harness| fleet.controller(0).figures(fleet.uptime(0)).settled;
    assert!(settled(&fleet));
    fleet.pause(0, 60 * SECOND);
    fleet.run(60 * SECOND);
    assert!(!settled(&fleet));
    fleet.until(20, settled);
}

#[test]
fn quorum_serves_within_two_seconds_of_its_return_while_a_member_is_down() {
    for seed in super::harness::seeds(4) {
        // Node 1 alone, or with node 0, restarts or resumes.
        for (returning, is_pause) in [(1..2, false), (0..2, false), (1..2, true)] {
            let (mut fleet, db) = Harness::with_quorum_of_two(seed);
            fleet.confirm(0, db, 2);
            fleet.crash(2);
            if is_pause {
                fleet.pause(1, 7 * SECOND);
                fleet.run(7 * SECOND + 1);
            } else {
                returning.clone().for_each(|node| fleet.crash(node));
                returning.for_each(|node| fleet.start(node));
            }
            fleet.dial(0, 1);
            fleet.until_ready(db, 2, 2);
            assert!(!fleet.controller(1).figures(fleet.uptime(1)).settled);
            for node in 0..2 {
                fleet.assert_readable(node, db);
                fleet.confirm(node, db, 2);
            }
        }
    }
}
