//! Databases with default settings in a fleet that begins with one member.

use crdt::DatabaseId;
use hoarder_proto::DatabaseSettings;

use super::harness::{Harness, SECOND, TIMEOUT, Write, key, name, put, seeds};
use super::recovery::{install_standalone, restore, restore_now};
use crate::observe::NodeId;

fn db() -> DatabaseId {
    DatabaseId::of(&name("a"), 0)
}

/// Node 0 with the database and one write.
fn founder(seed: u64, settings: Option<DatabaseSettings>) -> Harness {
    let mut fleet = Harness::with_founders(seed, 1, 3);
    fleet.start(0);
    fleet.run(10 * SECOND);
    fleet.track("a", 0);
    let token = fleet.world.fleet.number();
    fleet.world.run_controller(0, |controller, now| {
        (
            (),
            controller.create_database(token, &name("a"), settings, now + TIMEOUT),
        )
    });
    fleet.until_ready(db(), 1, 5);
    assert_eq!(copies_of_write(&mut fleet, 0), 1);
    fleet
}

pub(super) fn join(fleet: &mut Harness, node: NodeId) {
    fleet.world.fleet.members.insert(node);
    fleet.world.fleet.added.insert(node);
    let token = fleet.add_member(0, fleet.peer(node));
    fleet.await_record(token, 5).unwrap();
    fleet.start(node);
}

#[track_caller]
fn copies_of_write(fleet: &mut Harness, node: NodeId) -> usize {
    let token = fleet.write(node, db(), Write::default());
    fleet.await_done(token, 1).holders.len()
}

/// N and W in force at a node.
fn sizes(fleet: &Harness, node: NodeId) -> (u8, u8) {
    let controller = fleet.controller(node);
    (controller.holders_of(&db()), controller.write_quorum(&db()))
}

#[track_caller]
fn until_grown(fleet: &mut Harness, seconds: u64) {
    fleet.until(seconds, |fleet| {
        fleet.is_placed(db()) && fleet.members().all(|node| sizes(fleet, node) == (3, 2))
    });
}

#[test]
fn database_grows_promptly_and_then_survives_its_founder() {
    for seed in seeds(8) {
        let mut fleet = founder(seed, None);
        join(&mut fleet, 1);
        join(&mut fleet, 2);
        until_grown(&mut fleet, 3);
        fleet.crash(0);
        // The first attempt may be delegated to the founder, so the member must retry.
        let write = fleet.submit_op(1, db(), 1_000, put(key(1_000), "1000"));
        assert_eq!(fleet.await_done(write, 2).holders.len(), 2);
        fleet.assert_ready_holders_have(db(), &fleet.confirmed());
    }
}

#[test]
fn database_survives_any_member_as_soon_as_three_of_three_holders_are_ready() {
    for seed in seeds(16) {
        for victim in 0..3 {
            let mut fleet = founder(seed, None);
            join(&mut fleet, 1);
            join(&mut fleet, 2);
            fleet.until_exactly(5, |fleet| {
                let views = fleet
                    .controllers()
                    .map(|controller| controller.database_view(&name("a")));
                views
                    .flatten()
                    .any(|view| view.holders == 3 && view.ready.len() == 3)
            });
            fleet.crash(victim);
            let survivor = (victim + 1) % 3;
            fleet.assert_readable(survivor, db());
            assert_eq!(copies_of_write(&mut fleet, survivor), 2);
        }
    }
}

#[test]
fn writes_continue_while_a_joiner_copies_or_dies_copying() {
    let mut fleet = founder(1, None);
    for (joiner, during) in [(1, (2, 1)), (2, (3, 2))] {
        fleet.faults().copying.insert(joiner);
        join(&mut fleet, joiner);
        for second in 0..20 {
            if second == 8 {
                assert!(fleet.has_claim(0, joiner, db()));
                assert_eq!(sizes(&fleet, 0), during);
                fleet.crash(joiner);
            }
            assert_eq!(copies_of_write(&mut fleet, 0), usize::from(during.1));
            fleet.run(SECOND);
        }
        fleet.faults().copying.clear();
        fleet.start(joiner);
        fleet.until(20, |fleet| {
            fleet.is_ready(joiner, db()) && sizes(fleet, 0).1 == 2
        });
    }
    until_grown(&mut fleet, 5);
}

#[test]
fn only_forgetting_the_last_other_member_lowers_the_write_quorum() {
    let mut fleet = founder(2, None);
    join(&mut fleet, 1);
    join(&mut fleet, 2);
    until_grown(&mut fleet, 10);
    for node in [2, 1] {
        fleet.crash(node);
        fleet.restart(0);
        fleet.run(30 * SECOND);
        assert_eq!(sizes(&fleet, 0), (3, 2));
        let forget = fleet.forget(0, fleet.peer(node));
        fleet.await_record(forget, 25).unwrap();
        fleet.run(3 * SECOND);
    }
    assert_eq!(copies_of_write(&mut fleet, 0), 1);
}

#[test]
fn two_dead_learners_do_not_stop_the_founder() {
    let mut fleet = founder(7, None);
    fleet.faults().copying.extend([1, 2]);
    (1..3).for_each(|node| join(&mut fleet, node));
    fleet.run(5 * SECOND);
    (1..3).for_each(|node| fleet.crash(node));
    fleet.run(15 * SECOND);
    assert_eq!(copies_of_write(&mut fleet, 0), 1);
    let other = fleet.track("b", 0);
    let token = fleet.world.fleet.number();
    fleet.world.run_controller(0, |controller, now| {
        (
            (),
            controller.create_database(token, &name("b"), None, now + TIMEOUT),
        )
    });
    fleet.until_ready(other, 1, 5);
    assert_eq!(fleet.controller(0).write_quorum(&other), 1);
    let forget = fleet.forget(0, fleet.peer(1));
    fleet.await_record(forget, 5).unwrap();
}

#[test]
fn founder_restored_from_its_time_as_the_only_voter_catches_up() {
    let mut fleet = founder(8, None);
    fleet.faults().copying.insert(1);
    join(&mut fleet, 1);
    fleet.run(3 * SECOND);
    let backup = fleet.image(0);
    fleet.faults().copying.clear();
    join(&mut fleet, 2);
    until_grown(&mut fleet, 10);
    copies_of_write(&mut fleet, 1);
    restore(&mut fleet, 0, backup);
    fleet.isolate(0);
    fleet.start(0);
    fleet.run(20 * SECOND);
    assert!(!fleet.is_ready(0, db()));
    fleet.reconnect();
    until_grown(&mut fleet, 60);
    fleet.assert_ready_holders_have(db(), &fleet.confirmed());
}

#[test]
fn removal_waits_for_a_dead_successor_and_ends_when_that_is_forgotten() {
    let mut fleet = founder(9, None);
    join(&mut fleet, 1);
    fleet.until(5, |it| sizes(it, 0) == (2, 2));
    fleet.faults().copying.insert(2);
    join(&mut fleet, 2);
    fleet.run(3 * SECOND);
    fleet.forget(0, fleet.peer(1));
    fleet.run(SECOND);
    fleet.crash(2);
    fleet.run(20 * SECOND);
    let is_draining = |fleet: &Harness| fleet.controller(1).figures(fleet.uptime(1)).draining;
    assert!(is_draining(&fleet));
    let forget = fleet.forget(0, fleet.peer(2));
    fleet.await_record(forget, 5).unwrap();
    fleet.until(5, |it| !is_draining(it));
    assert_eq!(copies_of_write(&mut fleet, 0), 2);
}

#[test]
fn explicit_settings_do_not_grow() {
    let settings = DatabaseSettings {
        holders: 1,
        durability: None,
    };
    let mut fleet = founder(3, Some(settings));
    join(&mut fleet, 1);
    fleet.run(10 * SECOND);
    assert_eq!(sizes(&fleet, 1), (1, 1));
}

#[test]
fn operator_setting_wins_over_later_concurrent_growth() {
    let mut fleet = founder(4, None);
    fleet.faults().copying.extend([1, 2]);
    join(&mut fleet, 1);
    fleet.run(3 * SECOND);
    join(&mut fleet, 2);
    fleet.run(3 * SECOND);
    fleet.isolate(2);
    fleet.set_holders(2, "a", 1);
    fleet.faults().copying.clear();
    fleet.until(30, |fleet| sizes(fleet, 0) == (2, 2));
    fleet.reconnect();
    fleet.run(40 * SECOND);
    for node in fleet.members() {
        assert_eq!(sizes(&fleet, node), (1, 1));
    }
}

#[test]
fn imported_and_then_restored_database_still_grows() {
    let mut fleet = Harness::with_founders(5, 1, 3);
    let imported = install_standalone(&mut fleet, 0);
    fleet.start(0);
    fleet.until_ready(db(), 1, 20);
    fleet.run(3 * SECOND);
    let restored = restore_now(&mut fleet, 0).unwrap();
    fleet.start(0);
    fleet.until_ready(db(), 1, 20);
    assert_eq!(sizes(&fleet, 0), (1, 1));
    join(&mut fleet, 1);
    join(&mut fleet, 2);
    until_grown(&mut fleet, 10);
    fleet.assert_ready_holders_have(db(), &[imported, restored]);
}

#[test]
fn failed_growth_write_is_retried() {
    let mut fleet = founder(6, None);
    join(&mut fleet, 1);
    fleet.faults().copying.insert(1);
    fleet.until(3, |fleet| fleet.has_claim(0, 1, db()));
    fleet.faults().failing_registry.extend([(0, 0), (1, 0)]);
    fleet.faults().copying.clear();
    fleet.run(5 * SECOND);
    assert_eq!(sizes(&fleet, 0), (2, 1));
    fleet.faults().failing_registry.clear();
    fleet.until(3, |fleet| sizes(fleet, 0) == (2, 2));
}
