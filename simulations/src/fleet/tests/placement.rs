//! Which members hold a database as members fail and the holder count changes.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use hoarder_proto::controller::{RecordDone, RegistryError};

use super::harness::{Harness, SECOND, seeds};

/// The write quorum that reads rely on.
fn least_quorum(fleet: &Harness, db: DatabaseId) -> u8 {
    fleet.controller(0).registry().live(&db).unwrap().least
}

fn all_want(fleet: &Harness, db: DatabaseId, holders: u8) -> bool {
    fleet
        .controllers()
        .all(|controller| controller.registry().live(&db).unwrap().settings.holders == holders)
}

fn place_many(fleet: &mut Harness, count: usize, seconds: u64) -> Vec<DatabaseId> {
    let all: Vec<_> = (0..count)
        .map(|n| fleet.create(0, &format!("db{n}"), 2).0)
        .collect();
    fleet.until(seconds, |fleet| all.iter().all(|db| fleet.is_placed(*db)));
    all
}

#[test]
fn replacement_does_not_wait_for_the_dead_holder() {
    for seed in seeds(4) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 2);
        let replacement = fleet.non_holder(db);
        let [dead, _] = fleet.holders(db);
        // Peers get no connection reset, so they need six seconds to detect the failure. Then its lease must expire.
        fleet.isolate(dead);
        fleet.crash(dead);
        fleet.until(9, |fleet| fleet.is_ready(replacement, db));
    }
}

#[test]
fn confirmed_writes_survive_holder_changes_and_replacement_of_every_disk() {
    let (mut fleet, db) = Harness::with_database(8, 6, 2);
    fleet.confirm(0, db, 2);
    fleet.set_holders(0, "a", 5);
    fleet.until_ready(db, 5, 90);
    fleet.confirm(1, db, 5);
    fleet.until(90, |fleet| least_quorum(fleet, db) == 5);
    fleet.set_holders(0, "a", 2);
    fleet.until(120, |fleet| {
        fleet.is_placed(db) && fleet.ready(db).len() == 2
    });
    for node in 0..6 {
        fleet.wipe(node);
        fleet.run(2 * SECOND);
        fleet.start(node);
        fleet.until(150, |fleet| {
            fleet.is_placed(db) && fleet.controller(node).serving(&db).len() == 2
        });
        fleet.confirm(node, db, 2);
    }
    fleet.assert_ready_holders_have(db, &fleet.confirmed());
}

#[test]
#[ignore = "slow"]
fn holder_count_set_during_an_earlier_change_is_kept() {
    let raise = || {
        let (mut fleet, db) = Harness::with_database(28, 3, 2);
        fleet.set_holders(0, "a", 3);
        fleet.until_exactly(10, |fleet| all_want(fleet, db, 3));
        (fleet, db)
    };
    let (mut fleet, db) = raise();
    let started = fleet.world.now;
    fleet.until_exactly(90, |fleet| least_quorum(fleet, db) == 3);
    let raise_ms = fleet.world.now.since(started).0 / 1_000;
    for node in 0..3 {
        for delay in (0..60).map(|step| raise_ms * step / 59) {
            let (mut fleet, db) = raise();
            fleet.run(delay);
            let lower = fleet.set_holders(node, "a", 2);
            assert_eq!(fleet.await_record(lower, 10), Ok(RecordDone::Changed));
            fleet.run(5 * SECOND);
            assert!(all_want(&fleet, db, 2), "n{node} after {delay} ms");
        }
    }
}

#[test]
fn evicted_holder_catches_up_before_it_serves_again() {
    let (mut fleet, db) = Harness::with_database(9, 3, 2);
    fleet.confirm(0, db, 2);
    let [away, other] = fleet.holders(db);
    fleet.crash(away);
    fleet.until(120, |fleet| !fleet.has_claim(other, away, db));
    fleet.confirm(other, db, 2);
    fleet.start(away);
    fleet.until_placed(db, 120);
    fleet.assert_readable(away, db);
}

#[test]
fn holder_count_can_be_lowered_once_a_lost_holder_is_forgotten() {
    // Every member is a holder, so there is no replacement.
    for holders in [2, 3] {
        let size = usize::from(holders);
        let (mut fleet, db) = Harness::with_database(23, size, holders);
        fleet.confirm(0, db, holders);
        fleet.wipe(0);
        fleet.run(10 * SECOND);
        let lower = fleet.set_holders(1, "a", holders - 1);
        assert_eq!(fleet.await_record(lower, 15), Err(RegistryError::Away));
        let forget = fleet.forget(1, fleet.peer(0));
        fleet.until(15, |fleet| fleet.record(forget).is_some());
        let lower = fleet.set_holders(1, "a", holders - 1);
        assert_eq!(fleet.await_record(lower, 15), Ok(RecordDone::Changed));
        fleet.until_ready(db, size - 1, 30);
        fleet.confirm(1, db, holders - 1);
        (1..size).for_each(|node| fleet.restart(node));
        fleet.until_ready(db, size - 1, 90);
        fleet.assert_ready_holders_have(db, &fleet.confirmed());
    }
}

#[test]
fn d22_concurrent_joins_are_limited() {
    let mut fleet = Harness::running(14, 3);
    let all = place_many(&mut fleet, 40, 300);
    fleet.crash(2);
    for _ in 0..600 {
        fleet.run(100);
        for node in 0..2 {
            let registry = fleet.controller(node).registry();
            let claims = all
                .iter()
                .filter_map(|db| registry.claims(db).get(&fleet.peer(node)));
            let joining = claims.filter(|claim| !claim.ever_ready).count();
            assert!(joining <= fleet.world.fleet.options.max_joining);
        }
    }
    fleet.until(200, |fleet| all.iter().all(|db| fleet.ready(*db) == [0, 1]));
}

#[test]
#[ignore = "slow"]
fn d22_queued_joins_start_as_soon_as_a_slot_is_free() {
    let mut fleet = Harness::running(15, 3);
    let all = place_many(&mut fleet, 300, 40);
    fleet.drain(0);
    fleet.until(80, |fleet| all.iter().all(|db| fleet.ready(*db) == [1, 2]));
}

#[test]
fn member_failure_moves_only_its_own_databases() {
    let mut fleet = Harness::running(16, 5);
    let all = place_many(&mut fleet, 40, 300);
    let before = all.iter().map(|db| (*db, fleet.ready(*db)));
    let (moved, untouched): (Vec<_>, Vec<_>) = before.partition(|(_, held)| held.contains(&4));
    assert!(!moved.is_empty() && !untouched.is_empty());
    fleet.crash(4);
    fleet.until(300, |fleet| {
        assert!(untouched.iter().all(|(db, held)| fleet.ready(*db) == *held));
        all.iter().all(|db| fleet.is_placed(*db))
    });
    for (db, held) in moved {
        let now: [_; 2] = fleet.holders(db);
        let kept = now.iter().filter(|node| held.contains(node)).count();
        assert_eq!(kept, 1, "from {held:?} to {now:?}");
    }
}

#[test]
fn indirectly_reachable_member_takes_part_in_placement() {
    let mut fleet = Harness::stopped(1, 4);
    fleet.cut(0, 3);
    (0..4).for_each(|node| fleet.start(node));
    let (db, _) = fleet.create(1, "a", 2);
    fleet.run(40 * SECOND);
    // Members that see the cut may add a third holder.
    let desired: BTreeSet<_> = fleet
        .controllers()
        .map(|controller| controller.desired(&db)[..2].to_vec())
        .collect();
    assert_eq!(desired.len(), 1, "{desired:?}");
    let members = fleet.controller(3).members_view(fleet.uptime(3));
    assert_eq!(members.len(), 4);
    assert!(members.iter().all(|member| member.capacity.is_some()));
}

#[test]
fn failed_claim_write_is_retried_at_a_limited_rate() {
    let (mut fleet, db) = Harness::with_database(1, 3, 2);
    let joiner = fleet.non_holder(db);
    fleet.faults().failing_registry.insert(joiner, 0);
    fleet.drain(fleet.ready(db)[0]);
    fleet.until(60, |fleet| fleet.recorded().failing_registry[&joiner] > 0);
    fleet.run(20 * SECOND);
    let attempts = fleet.faults().failing_registry.remove(&joiner).unwrap();
    assert!((2..=20).contains(&attempts), "{attempts}");
    fleet.until(60, |fleet| fleet.is_ready(joiner, db));
}
