//! Creating and dropping databases, and when a registry change counts as done.

use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::limits::MAX_DATABASES;
use hoarder_proto::registry::{Settings, database_key, dropped_key, encode_number};
use hoarder_proto::wire::Code;
use hoarder_proto::{Durability, Input};

use super::harness::{Harness, SECOND, TIMEOUT, Token, Write, name, seeds};

#[test]
fn returning_holder_deletes_a_database_that_was_dropped_and_recreated() {
    let (mut fleet, old) = Harness::with_database(15, 3, 2);
    fleet.confirm(0, old, 2);
    let [away, node] = fleet.holders(old);
    fleet.crash(away);
    let drop = fleet.drop_database(node, "a");
    assert_eq!(fleet.await_record(drop, 25), Ok(RecordDone::Dropped(old)));
    fleet.until(30, |fleet| {
        (0..3).all(|node| node == away || !fleet.has_copy(node, old))
    });
    let new = fleet.track("a", 1);
    let (_, create) = fleet.create(node, "a", 2);
    assert_eq!(fleet.await_record(create, 25), Ok(RecordDone::Created(new)));
    fleet.until_placed(new, 90);
    fleet.confirm(node, new, 2);
    fleet.start(away);
    fleet.until(90, |fleet| {
        !fleet.has_copy(away, old) && fleet.is_placed(new)
    });
    assert_eq!(fleet.blocks(fleet.ready(new)[0], new), 1);
    let write = fleet.write(node, old, Write::require(2));
    assert_eq!(fleet.code(write), Some(Code::NoDatabase));
}

#[test]
fn concurrent_creates_of_one_name_yield_one_database() {
    for seed in seeds(12) {
        let mut fleet = Harness::running(seed, 4);
        if seed % 2 == 0 {
            fleet.cut(0, 1);
        }
        let (db, _) = fleet.create(0, "a", 2);
        fleet.run(seed * 3);
        fleet.create(1, "a", 2);
        fleet.run(5 * SECOND);
        fleet.reconnect();
        fleet.until_placed(db, 120);
        for node in 0..4 {
            fleet.confirm(node, db, 2);
        }
    }
}

#[test]
fn database_serves_although_its_creator_was_lost() {
    let mut fleet = Harness::running(16, 3);
    let (db, _) = fleet.create(0, "a", 2);
    // The record has reached the other members, but no claim has.
    fleet.until_exactly(5, |fleet| fleet.knows(1, db) && fleet.knows(2, db));
    fleet.wipe(0);
    fleet.until_ready(db, 2, 10);
    fleet.confirm(2, db, 2);
}

#[test]
fn drop_during_writes_ends_every_call_and_deletes_every_copy() {
    let (mut fleet, db) = Harness::with_database(17, 3, 2);
    let writes: Vec<_> = (0..20)
        .map(|n| fleet.write(n % 3, db, Write::require(2)))
        .collect();
    let drop = fleet.drop_database(1, "a");
    fleet.await_record(drop, 25).unwrap();
    fleet.run(10 * SECOND);
    assert!(writes.iter().all(|write| fleet.code(*write).is_some()));
    assert!(!(0..3).any(|node| fleet.has_copy(node, db)));
}

#[test]
#[ignore = "slow"]
fn database_limit_excludes_dropped_databases() {
    let mut fleet = Harness::running(27, 1);
    let creator = fleet.peer(0);
    let settings = Settings {
        holders: 1,
        least: 1,
        durability: Durability::Local,
        creator,
        change: 0,
    };
    let record = |number| {
        let key = database_key(&name(&format!("d{number}")), 0).unwrap();
        (key, Some(settings.encode()))
    };
    fleet.input(0, Input::Registry((0..MAX_DATABASES).map(record).collect()));
    let (db, create) = fleet.create(0, "one-more", 1);
    assert_eq!(fleet.await_record(create, 1), Err(RegistryError::TooMany));
    let dropped = dropped_key(&name("d0"), &creator).unwrap();
    fleet.input(0, Input::Registry(vec![(dropped, Some(encode_number(1)))]));
    let (_, create) = fleet.create(0, "one-more", 1);
    assert_eq!(fleet.await_record(create, 1), Ok(RecordDone::Created(db)));
}

#[test]
fn repeated_registry_change_stays_unconfirmed_until_a_majority_has_it() {
    let (mut fleet, _) = Harness::with_database(1, 5, 2);
    let mut check = |change: fn(&mut Harness) -> Token, already_done| {
        fleet.isolate(0);
        for _ in 0..2 {
            let token = change(&mut fleet);
            assert_eq!(
                fleet.await_record(token, 25),
                Err(RegistryError::Unconfirmed)
            );
        }
        let token = change(&mut fleet);
        fleet.reconnect();
        assert_eq!(fleet.await_record(token, 5), Err(already_done));
    };
    check(|fleet| fleet.create(0, "b", 2).1, RegistryError::Exists);
    check(|fleet| fleet.drop_database(0, "a"), RegistryError::NotThere);
}

#[test]
fn registry_sync_succeeds_only_with_every_confirmed_database() {
    let mut fleet = Harness::running(1, 3);
    let sync = |fleet: &mut Harness| {
        let token = fleet.submit(0, |token| Input::Compare {
            token,
            patience: TIMEOUT,
        });
        fleet.await_record(token, 25)
    };
    fleet.faults().lagging.insert(0);
    let (db, create) = fleet.create(1, "a", 2);
    fleet.await_record(create, 20).unwrap();
    assert_eq!(sync(&mut fleet), Err(RegistryError::NotReady));
    fleet.isolate(0);
    assert_eq!(sync(&mut fleet), Err(RegistryError::NotReady));
    assert!(!fleet.knows(0, db));
    fleet.faults().lagging.clear();
    fleet.reconnect();
    assert_eq!(sync(&mut fleet), Ok(RecordDone::Compared));
    assert!(fleet.knows(0, db));
}
