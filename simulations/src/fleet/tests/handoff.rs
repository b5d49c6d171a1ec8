//! Holders that hand a database off and delete their copy.

use hoarder_proto::Input;
use hoarder_proto::registry::database_key;
use hoarder_proto::wire::{Code, Frame};

use super::harness::{Harness, SECOND, Write, name, seeds};
use super::interceptor::STATE_REQUEST;
use crate::ids::CopyId;

fn assert_no_call_failed(fleet: &Harness) {
    let mut replies = fleet.recorded().replies.values();
    assert_eq!(replies.find(|(code, _)| *code != Code::Done), None);
}

#[test]
fn draining_both_holders_keeps_two_ready_and_fails_no_write() {
    for seed in seeds(3) {
        let (mut fleet, db) = Harness::with_database(seed, 5, 2);
        let drained = fleet.ready(db);
        for node in &drained {
            fleet.confirm(*node, db, 2);
        }
        for node in &drained {
            fleet.drain(*node);
        }
        for node in (0..5).cycle().take(200) {
            fleet.write(node, db, Write::require(2));
            for _ in 0..10 {
                fleet.run(100);
                assert!(fleet.ready(db).len() >= 2);
            }
        }
        fleet.until_placed(db, 60);
        assert!(!drained.iter().any(|node| fleet.has_copy(*node, db)));
        assert_no_call_failed(&fleet);
    }
}

/// The second holder may start to leave before the first learns that it drains. Both then stop serving for a moment.
#[test]
fn overlapping_handoffs_fail_no_write() {
    for seed in seeds(6) {
        let (mut fleet, db) = Harness::with_database(seed, 5, 2);
        let drained = fleet.ready(db);
        for node in &drained {
            fleet.confirm(*node, db, 2);
            fleet.drain(*node);
        }
        for node in (0..5).cycle().take(30) {
            fleet.write(node, db, Write::require(2));
            fleet.run(100);
        }
        fleet.until(60, |fleet| {
            !drained.iter().any(|node| fleet.has_copy(*node, db))
        });
        fleet.run(10 * SECOND);
        assert_no_call_failed(&fleet);
    }
}

#[test]
fn drained_holder_hands_off_under_continuous_writes() {
    let (mut fleet, db) = Harness::with_database(1, 4, 2);
    let [drained, _] = fleet.holders(db);
    fleet.drain(drained);
    let mut writes = 0;
    while fleet.has_copy(drained, db) {
        // Each write starts before the previous one is confirmed.
        fleet.write(drained, db, Write::require(2));
        fleet.run(5);
        writes += 1;
        assert!(writes < 9_900);
    }
    fleet.run(10 * SECOND);
    assert_no_call_failed(&fleet);
}

#[test]
fn handoff_decided_before_the_holder_count_rises_may_finish() {
    for seed in seeds(3) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 1);
        let [holder] = fleet.holders(db);
        fleet.confirm(holder, db, 1);
        // The holder deletes its copy once its withdrawal is synced, and learns of the new count before that.
        fleet.world.nodes[holder].sync_factor = 300;
        fleet.drain(holder);
        fleet.until_exactly(90, |fleet| {
            fleet
                .world
                .fleet
                .withdrawals
                .contains_key(&CopyId::new(holder, db))
        });
        let live = fleet.controller(holder).registry().live(&db).unwrap();
        let mut settings = live.settings.clone();
        settings.holders = 3;
        let record = (
            database_key(&name("a"), 0).unwrap(),
            Some(settings.encode()),
        );
        fleet.input(holder, Input::Registry(vec![record]));
        assert!(fleet.has_copy(holder, db) && fleet.controller(holder).holders_of(&db) == 3);
        fleet.until(10, |fleet| !fleet.has_copy(holder, db));
    }
}

#[test]
fn handoff_survives_a_crash_right_after_the_copy_is_deleted() {
    for seed in seeds(8) {
        let (mut fleet, db) = Harness::with_database(seed, 3, 1);
        let [holder] = fleet.holders(db);
        fleet.drain(holder);
        fleet.until_exactly(90, |fleet| !fleet.has_copy(holder, db));
        fleet.restart(holder);
        fleet.until_placed(db, 90);
    }
}

#[test]
fn completion_of_an_earlier_freeze_is_ignored() {
    let (mut fleet, db) = Harness::with_database(1, 4, 2);
    let [away, other] = fleet.holders(db);
    fleet.crash(away);
    fleet.until(120, |fleet| {
        !fleet.has_claim(other, away, db) && fleet.ready(db).len() == 2
    });
    let deleted = fleet.deleted_copies();
    fleet.faults().delayed_closes = Some((away, Vec::new()));
    fleet.start(away);
    fleet.drain(away);
    fleet.until(120, |fleet| fleet.controller(away).stands_still(&db));
    // The first freeze times out, so the controller thaws the database and tries again.
    fleet.run(15 * SECOND);
    assert!(fleet.controller(away).stands_still(&db));
    fleet.input(away, Input::Frozen(db, 0));
    fleet.run(3 * SECOND);
    assert!(fleet.has_copy(away, db) && fleet.deleted_copies() == deleted);
    let (_, mut closes) = fleet.faults().delayed_closes.take().unwrap();
    fleet.world.member_event(away, closes.remove(0));
    fleet.until(60, |fleet| fleet.deleted_copies() == deleted + 1);
}

#[test]
fn leaving_holder_never_reports_a_smaller_version_vector() {
    let (mut fleet, database) = Harness::with_database(4, 4, 2);
    fleet.confirm(0, database, 2);
    let [leaving, other] = fleet.holders(database);
    let had = fleet.vv(leaving, database);
    fleet.drain(leaving);
    while fleet.controller(leaving).has_data(&database)
        || fleet.recorded().reports.last() != Some(&None)
    {
        assert!(fleet.uptime(leaving).as_secs() < 600, "no handoff");
        fleet.run(1);
        let request = Frame::State {
            id: STATE_REQUEST,
            database,
        };
        fleet.input(leaving, Input::Frame(fleet.peer(other), request));
    }
    let mut reports = fleet.recorded().reports.iter().flatten();
    assert_eq!(reports.find(|report| !report.vv.dominates(&had)), None);
}

#[test]
fn conditional_writes_continue_through_a_drain_while_another_holder_stores_nothing() {
    let mut fleet = Harness::running(1, 5);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_placed(db, 5);
    let serving = fleet.controller(0).serving(&db);
    let decider = fleet.node_of(serving[0]);
    let slow = fleet.node_of(serving[1]);
    let drained = fleet.node_of(serving[2]);
    fleet.faults().lagging.insert(slow);
    fleet.drain(drained);
    for _ in 0..20 {
        let write = Write {
            conditional: true,
            ..Write::default()
        };
        let token = fleet.write(decider, db, write);
        fleet.await_done(token, 1);
        fleet.run(SECOND);
    }
    fleet.faults().lagging.clear();
    fleet.until(60, |fleet| !fleet.has_copy(drained, db));
}

/// A holder hands its copy off and claims it again, unseen by another holder, which then misses what the old copy acknowledged.
#[test]
fn outdated_registry_causes_no_false_rollback() {
    let mut fleet = Harness::running(1, 5);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_placed(db, 5);
    let [outdated, returning, _] = fleet.holders(db);
    fleet.confirm(outdated, db, 3);
    let store = fleet.store(returning);
    fleet.faults().lagging.insert(outdated);
    fleet.drain(returning);
    fleet.until(120, |fleet| !fleet.has_copy(returning, db));
    fleet.faults().copying.insert(returning);
    fleet.input(returning, Input::Drain(false));
    fleet.until(120, |fleet| fleet.has_copy(returning, db));
    // The other members verify the copies of one that has restarted.
    fleet.restart(returning);
    fleet.until(60, |fleet| fleet.rollback_notices() > 0);
    fleet.run(20 * SECOND);
    assert_eq!(fleet.store(returning), store);
}

#[test]
fn write_is_not_confirmed_by_voters_that_were_replaced_during_its_commit() {
    let mut fleet = Harness::on_a_lan(1, 5);
    fleet.members().for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_placed(db, 5);
    let [frozen, kept, drained] = fleet.holders(db);
    let learners: Vec<_> = fleet
        .members()
        .filter(|it| !fleet.is_ready(*it, db))
        .collect();
    fleet.confirm(frozen, db, 2);
    fleet.faults().copying.extend(&learners);
    fleet.drain(frozen);
    fleet.drain(drained);
    fleet.run(3 * SECOND);
    fleet.faults().stop_at_commit = Some((frozen, true));
    fleet.faults().lagging.insert(frozen);
    let write = fleet.write(frozen, db, Write::default());
    fleet.run(100);
    fleet.faults().copying.clear();
    fleet.until(3, |fleet| {
        !fleet
            .controller(kept)
            .serving(&db)
            .contains(&fleet.peer(frozen))
    });
    fleet
        .faults()
        .copying
        .extend(learners.iter().chain([&drained]));
    assert_eq!(fleet.await_reply(write, 15).0, Code::Unconfirmed);
}
