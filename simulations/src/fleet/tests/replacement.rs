//! An operator replaces disks and forgets members.

use crdt::DatabaseId;
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::wire::Code;
use kvdb_proto::health::internal::Impact;

use super::growth::join;
use super::harness::{Harness, Read, SECOND, TIMEOUT, seeds};
use super::impairments::impair;
use crate::observe::NodeId;

fn placed(seed: u64, members: usize, holders: u8, quorum: u8) -> (Harness, DatabaseId) {
    let mut fleet = Harness::running(seed, members);
    let (db, _) = fleet.create_with_quorum(0, "a", holders, quorum);
    fleet.run(SECOND);
    fleet.until_placed(db, 90);
    fleet.confirm(0, db, quorum);
    (fleet, db)
}

fn passes_probe(fleet: &Harness, node: NodeId) -> bool {
    let cause = fleet.controller(node).unready_cause(fleet.uptime(node));
    cause.is_none()
}

fn forget(fleet: &mut Harness, at: NodeId, node: NodeId) -> Result<RecordDone, RegistryError> {
    let token = fleet.forget(at, fleet.peer(node));
    fleet.await_record(token, 25)
}

fn is_needed(result: Result<RecordDone, RegistryError>) -> bool {
    matches!(result, Err(RegistryError::NeededHolder { .. }))
}

#[test]
fn replacing_each_disk_once_the_previous_member_is_ready_loses_nothing() {
    for seed in seeds(8) {
        let (mut fleet, db) = placed(seed, 3, 3, 2);
        for node in fleet.members() {
            fleet.confirm(node, db, 2);
            fleet.wipe(node);
            fleet.start(node);
            fleet.until_exactly(60, |fleet| passes_probe(fleet, node));
            assert!(fleet.has_writes(node, db, &fleet.confirmed()));
            assert!(fleet.is_ready(node, db), "no quorum counts this copy yet");
        }
        fleet.assert_readable(0, db);
    }
}

#[test]
fn wiped_holder_stays_unready_while_it_cannot_catch_up() {
    let (mut fleet, db) = placed(1, 5, 2, 2);
    // This one remains readable.
    let (wide, _) = fleet.create_with_quorum(0, "b", 5, 3);
    fleet.until_ready(wide, 5, 90);
    let [wiped, other] = fleet.holders(db);
    fleet.crash(other);
    fleet.wipe(wiped);
    fleet.start(wiped);
    fleet.until(60, |fleet| fleet.is_ready(wiped, wide));
    assert!(!passes_probe(&fleet, wiped));
    fleet.start(other);
    fleet.until(60, |fleet| passes_probe(fleet, wiped));
}

#[test]
fn forgetting_any_members_at_once_leaves_a_quorum() {
    let sizes = [(1, 1), (2, 2), (3, 1), (3, 2), (3, 3), (5, 3)];
    for (seed, (holders, quorum)) in seeds(12).zip(sizes.into_iter().cycle()) {
        let (mut fleet, db) = placed(seed, 5, holders, quorum);
        let tokens = [1, 2, 3, 4].map(|node| fleet.forget(0, fleet.peer(node)));
        let results = tokens.map(|token| fleet.await_record(token, 25));
        assert!(results.iter().any(Result::is_ok), "{results:?}");
        fleet.run(10 * SECOND);
        fleet.assert_readable(0, db);
        fleet.confirm(0, db, quorum);
    }
}

#[test]
fn sole_holder_is_drained_before_it_is_forgotten() {
    let (mut fleet, db) = placed(2, 3, 1, 1);
    let [holder] = fleet.holders(db);
    let other = fleet.non_holder(db);
    fleet.crash(holder);
    assert!(is_needed(forget(&mut fleet, other, holder)));
    fleet.start(holder);
    fleet.until_ready(db, 1, 30);
    assert_eq!(forget(&mut fleet, other, holder), Ok(RecordDone::Changed));
    fleet.assert_readable(other, db);
}

#[test]
fn member_that_has_just_died_does_not_count_toward_the_remaining_majority() {
    let mut fleet = Harness::running(3, 3);
    fleet.isolate(2);
    assert_eq!(forget(&mut fleet, 0, 1), Err(RegistryError::NoMajority));
    fleet.isolate(1);
    assert_eq!(forget(&mut fleet, 0, 1), Err(RegistryError::NotReady));
    fleet.reconnect();
    fleet.run(30 * SECOND);
    assert!(
        fleet
            .controllers()
            .all(|controller| controller.membership().known() == 3)
    );
}

#[test]
fn repeated_forget_stays_unconfirmed_until_a_majority_has_it() {
    let mut fleet = Harness::running(1, 5);
    fleet.faults().lagging.extend(1..5);
    for _ in 0..2 {
        assert_eq!(forget(&mut fleet, 0, 4), Err(RegistryError::Retiring));
    }
    fleet.faults().lagging.clear();
    fleet.run(60 * SECOND);
    assert_eq!(forget(&mut fleet, 0, 4), Err(RegistryError::NotThere));
}

#[test]
fn next_member_can_be_lost_once_a_replacement_with_a_new_identity_is_ready() {
    for seed in seeds(8) {
        let mut fleet = Harness::with_founders(seed, 2, 4);
        (0..2).for_each(|node| fleet.start(node));
        fleet.run(15 * SECOND);
        // The checker of claims expects every founder to remain a member.
        join(&mut fleet, 2);
        fleet.run(15 * SECOND);
        let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
        fleet.until_ready(db, 3, 90);
        fleet.confirm(2, db, 2);
        fleet.wipe(2);
        if seed % 2 == 0 {
            forget(&mut fleet, 0, 2).unwrap();
            join(&mut fleet, 3);
        } else {
            join(&mut fleet, 3);
            fleet.until(60, |fleet| passes_probe(fleet, 3));
            forget(&mut fleet, 3, 2).unwrap();
        }
        assert!(passes_probe(&fleet, 0) && passes_probe(&fleet, 1));
        fleet.until_exactly(90, |fleet| passes_probe(fleet, 3));
        fleet.wipe(1);
        fleet.run(10 * SECOND);
        fleet.assert_readable(3, db);
    }
}

#[test]
fn forgetting_holders_through_different_members_at_once_loses_nothing() {
    for seed in seeds(6) {
        let (mut fleet, db) = placed(seed, 5, 3, 2);
        let holders = fleet.holders::<3>(db);
        let other = fleet.non_holder(db);
        for at in 0..3 {
            fleet.forget(holders[at], fleet.peer(holders[(at + 1) % 3]));
        }
        fleet.until(30, |fleet| {
            fleet.controller(other).membership().known() == 2
        });
        fleet.assert_readable(other, db);
        fleet.confirm(other, db, 2);
    }
}

#[test]
fn forgotten_member_of_a_pair_serves_no_default_read_when_it_returns() {
    for is_paused in [false, true] {
        let (mut fleet, db) = placed(6, 2, 2, 2);
        if is_paused {
            fleet.pause(1, 5 * SECOND);
        } else {
            fleet.crash(1);
        }
        fleet.assert_readable(0, db);
        forget(&mut fleet, 0, 1).unwrap();
        fleet.isolate(0);
        fleet.crash(0);
        if !is_paused {
            fleet.start(1);
        }
        for _ in 0..15 {
            let read = fleet.read(1, db, Read::Default);
            assert_ne!(fleet.await_reply(read, 20).0, Code::Done);
            fleet.run(SECOND);
        }
    }
}

#[test]
fn member_can_stop_only_while_the_other_holders_are_up_and_have_caught_up() {
    let (mut fleet, db) = placed(7, 3, 3, 2);
    let can_stop = |fleet: &mut Harness, node| {
        let token = fleet.world.fleet.number();
        let peer = fleet.peer(node);
        fleet
            .world
            .run_controller(0, |it, now| ((), it.can_stop(token, peer, now + TIMEOUT)));
        fleet.await_record(token, 15)
    };
    assert!(can_stop(&mut fleet, 0).is_ok());
    assert_eq!(fleet.controller(0).survives(&db), Some(1));
    fleet.crash(2);
    assert!(is_needed(can_stop(&mut fleet, 1)) && can_stop(&mut fleet, 2).is_ok());
    assert_eq!(fleet.controller(0).survives(&db), Some(0));
    fleet.confirm(0, db, 2);
    fleet.faults().copying.insert(2);
    fleet.start(2);
    fleet.run(5 * SECOND);
    assert!(is_needed(can_stop(&mut fleet, 1)));
    fleet.faults().copying.clear();
    fleet.until(30, |it| passes_probe(it, 2));
    impair(&mut fleet, &[2], Impact::Delayed, db);
    assert!(is_needed(can_stop(&mut fleet, 1)) && can_stop(&mut fleet, 2).is_ok());
    impair(&mut fleet, &[], Impact::Delayed, db);
    assert!(can_stop(&mut fleet, 1).is_ok());
}

#[test]
fn full_holder_does_not_count_toward_the_remaining_write_quorum() {
    let (mut fleet, db) = placed(4, 3, 3, 2);
    impair(&mut fleet, &[2], Impact::Full, db);
    assert!(is_needed(forget(&mut fleet, 0, 1)));
    assert_eq!(forget(&mut fleet, 0, 2), Ok(RecordDone::Changed));
}

#[test]
fn forget_waits_for_a_slow_holder() {
    let (mut fleet, db) = placed(5, 5, 3, 2);
    let [asked, slow, dead] = fleet.holders(db);
    fleet.crash(dead);
    fleet.run(10 * SECOND);
    fleet.pause(slow, 2 * SECOND);
    assert_eq!(forget(&mut fleet, asked, dead), Ok(RecordDone::Changed));
}

#[test]
fn drain_waits_for_the_last_upgrade_and_then_moves_all_databases_at_once() {
    let mut fleet = Harness::stopped(8, 3);
    fleet.world.fleet.directives.upgrades.levels.insert(2, 4);
    fleet.members().for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let databases: Vec<_> = (0..12)
        .map(|number| fleet.create(0, &format!("a{number}"), 2).0)
        .collect();
    fleet.run(5 * SECOND);
    fleet.confirm(0, databases[0], 2);
    fleet.drain(0);
    fleet.run(10 * SECOND);
    assert_eq!(forget(&mut fleet, 1, 0), Err(RegistryError::Outdated));
    fleet.restart(2);
    fleet.reconnect();
    fleet.until(5, |fleet| {
        databases.iter().all(|db| !fleet.has_copy(0, *db))
    });
    fleet.assert_readable(2, databases[0]);
}
