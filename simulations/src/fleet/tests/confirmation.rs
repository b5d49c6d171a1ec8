//! When writes are confirmed, and what happens to them when holders fail.

use hoarder_proto::wire::Code;
use hoarder_proto::{Durability, Input};

use super::harness::{Harness, SECOND, Write, seeds};

#[test]
fn write_is_confirmed_through_any_member() {
    let (mut fleet, db) = Harness::with_database(1, 3, 2);
    for node in 0..3 {
        let write = fleet.write(node, db, Write::require(2));
        assert_eq!(fleet.await_done(write, 15).holders.len(), 2);
    }
}

#[test]
fn confirmed_write_survives_loss_of_the_confirming_disk() {
    for seed in seeds(8) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 2);
        let [server, _] = fleet.holders(db);
        for _ in 0..10 {
            fleet.write(server, db, Write::require(2));
        }
        fleet.until_exactly(10, |fleet| !fleet.confirmed().is_empty());
        fleet.wipe(server);
        fleet.until_ready(db, 2, 60);
        fleet.assert_ready_holders_have(db, &fleet.confirmed());
        fleet.start(server);
        fleet.run(SECOND);
        fleet.confirm((server + 1) % 3, db, 2);
        fleet.until_placed(db, 120);
    }
}

#[test]
fn crash_between_commit_and_acknowledgement_causes_no_false_confirmation() {
    for seed in seeds(16) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 2);
        let victim = fleet.ready(db)[usize::from(seed % 2 == 1)];
        let write = fleet.write(fleet.non_holder(db), db, Write::require(2));
        fleet.run(seed * 3 % 80);
        // The checkers require a confirmed write to stay on two disks.
        fleet.crash(victim);
        assert!(matches!(
            fleet.await_reply(write, 20).0,
            Code::Done | Code::Unconfirmed | Code::Broken | Code::NotReady | Code::NotEnoughHolders
        ));
        fleet.start(victim);
        fleet.until_placed(db, 120);
        fleet.world.finish();
    }
}

#[test]
fn hung_holder_does_not_delay_a_write_that_others_can_confirm() {
    let (mut fleet, db) = Harness::with_database(3, 4, 3);
    let [server, _, hung] = fleet.holders(db);
    fleet.pause(hung, 5 * SECOND);
    let write = fleet.write(server, db, Write::require(2));
    fleet.await_done(write, 4);
}

#[test]
fn hung_holder_fails_require_but_not_prefer() {
    let (mut fleet, db) = Harness::with_database(4, 2, 2);
    let [server, hung] = fleet.holders(db);
    fleet.pause(hung, 20 * SECOND);
    let required = fleet.write(server, db, Write::require(2));
    let preferred = fleet.write(server, db, Write::with(Durability::Prefer(2)));
    let (code, answer) = fleet.await_reply(required, 10);
    assert_eq!(code, Code::Unconfirmed);
    assert_eq!(answer.holders, [fleet.peer(server)]);
    fleet.await_done(preferred, 2);
}

#[test]
fn forwarded_write_stays_with_the_holder_that_waits_for_a_hung_one() {
    let (mut fleet, db) = Harness::with_database(4, 3, 2);
    let caller = fleet.non_holder(db);
    let write = fleet.write(caller, db, Write::with(Durability::Local));
    let server = fleet.await_done(write, 5).served_by;
    let hung = fleet
        .ready(db)
        .into_iter()
        .find(|node| fleet.peer(*node) != server);
    fleet.pause(hung.unwrap(), 60 * SECOND);
    let write = fleet.write(caller, db, Write::with(Durability::Prefer(2)));
    assert_eq!(fleet.await_done(write, 12).served_by, server);
}

#[test]
fn write_is_not_confirmed_while_acknowledgements_are_cut_off() {
    let (mut fleet, db) = Harness::with_database(5, 2, 2);
    fleet.cut_one_way(1, 0);
    let write = fleet.write(0, db, Write::require(2));
    assert_ne!(fleet.await_reply(write, 10).0, Code::Done);
}

#[test]
fn write_with_too_few_holders_is_committed_only_on_request() {
    let (mut fleet, db) = Harness::with_database(22, 5, 2);
    let [last, _] = fleet.holders(db);
    let witness = fleet.non_holder(db);
    // Without a majority no member takes over.
    for node in (0..5).filter(|node| ![last, witness].contains(node)) {
        fleet.crash(node);
    }
    fleet.run(13 * SECOND);
    let refused = fleet.write(last, db, Write::require(2));
    assert_eq!(fleet.code(refused), Some(Code::NotEnoughHolders));
    fleet.run(100);
    assert_eq!(fleet.blocks(last, db), 0);
    let attempted = fleet.write(
        last,
        db,
        Write {
            attempt: true,
            ..Write::require(2)
        },
    );
    assert_eq!(fleet.await_reply(attempted, 15).0, Code::Unconfirmed);
    assert_eq!(fleet.blocks(last, db), 1);
}

#[test]
fn minority_confirms_nothing_and_converges_after_the_partition() {
    let (mut fleet, db) = Harness::with_database(6, 5, 2);
    let holders @ [isolated, _] = fleet.holders(db);
    fleet.isolate(isolated);
    let mut rounds = Vec::new();
    for _ in 0..15 {
        rounds.push(holders.map(|node| {
            let write = fleet.write(node, db, Write::require(2));
            fleet.run(SECOND);
            write
        }));
    }
    fleet.run(10 * SECOND);
    let is_done = |write| fleet.code(write).unwrap() == Code::Done;
    assert!(!rounds.iter().any(|[minority, _]| is_done(*minority)));
    assert!(rounds.iter().any(|[_, majority]| is_done(*majority)));
    fleet.reconnect();
    fleet.until_placed(db, 120);
    fleet.run(5 * SECOND);
    let [one, other] = fleet.holders(db);
    assert_eq!(fleet.vv(one, db), fleet.vv(other, db));
    fleet.assert_ready_holders_have(db, &fleet.confirmed());
}

#[test]
fn writes_are_confirmed_throughout_a_rolling_restart() {
    let (mut fleet, db) = Harness::with_database(10, 3, 2);
    for node in (0..3).cycle().take(6) {
        fleet.input(node, Input::Leave);
        fleet.run(50);
        fleet.crash(node);
        fleet.run(500);
        fleet.start(node);
        fleet.until(60, |fleet| {
            fleet.ready(db).len() >= 2 && fleet.controller(node).is_compared()
        });
        fleet.confirm(node, db, 2);
    }
}

#[test]
fn retry_through_another_member_is_applied_once() {
    let (mut fleet, db) = Harness::with_database(13, 3, 2);
    let [first, second] = fleet.holders(db);
    let caller = fleet.non_holder(db);
    let retry = |copies| Write {
        request: Some(77),
        ..Write::require(copies)
    };
    let concurrent = [(); 3].map(|()| fleet.write(first, db, retry(2)));
    let mut dots = concurrent
        .map(|write| fleet.await_reply(write, 15).1.dot.unwrap())
        .to_vec();
    fleet.crash(first);
    for _ in 0..2 {
        let write = fleet.write(caller, db, retry(1));
        dots.push(fleet.await_reply(write, 15).1.dot.unwrap());
    }
    assert_eq!(fleet.blocks(second, db), 1);
    assert!(fleet.has_writes(second, db, &dots));
}
