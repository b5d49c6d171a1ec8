//! An operator replaces disks and forgets members.

use crdt::DatabaseId;
use hoarder_proto::controller::{RecordDone, RegistryError};

use super::harness::{Harness, SECOND, seeds};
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
fn sole_holder_can_be_forgotten_only_after_a_drain() {
    let (mut fleet, db) = placed(2, 3, 1, 1);
    let ([holder], other) = (fleet.holders(db), fleet.non_holder(db));
    assert!(is_needed(forget(&mut fleet, other, holder)));
    fleet.crash(holder);
    assert!(is_needed(forget(&mut fleet, other, holder)));
    fleet.start(holder);
    fleet.drain(holder);
    fleet.until(90, |fleet| !fleet.has_claim(other, holder, db));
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
    assert!(fleet.controllers().all(|it| it.membership().known() == 3));
}

#[test]
fn repeated_forget_stays_unconfirmed_until_a_majority_has_it() {
    let mut fleet = Harness::running(1, 5);
    fleet.faults().lagging.extend(1..5);
    for _ in 0..2 {
        assert_eq!(forget(&mut fleet, 0, 4), Err(RegistryError::Unconfirmed));
    }
    fleet.faults().lagging.clear();
    fleet.run(60 * SECOND);
    assert_eq!(forget(&mut fleet, 0, 4), Err(RegistryError::NotThere));
}
