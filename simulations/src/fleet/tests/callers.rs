//! Local calls, which their member retries.

use std::time::Duration;

use hoarder_proto::internal::{Callers, Outcome};
use hoarder_proto::wire::Code;

use super::agreement::counter;
use super::harness::{Harness, SECOND, Submitted, key, name, put};
use crate::fleet::clients::put_if;

fn plain(id: u64) -> Submitted {
    let ops = vec![put(key(id), "v")];
    let conditional = false;
    Submitted::Write { ops, conditional }
}

#[test]
fn call_is_retried_until_a_holder_is_ready() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    fleet.restart(0);
    fleet.until_exactly(10, |fleet| fleet.world.controller(0).is_some());
    let write = fleet.submit_call(0, db, 1, plain(1));
    fleet.await_done(write, 10);
}

#[test]
fn forwarded_write_takes_no_effect_after_its_deadline() {
    for pause in [700, 3 * SECOND] {
        let (mut fleet, db) = Harness::with_database(1, 3, 1);
        let [holder] = fleet.holders(db);
        let sender = fleet.non_holder(db);
        fleet.run(3 * SECOND);
        fleet.pause(holder, pause);
        let write = fleet.submit_with(sender, db, (1, plain(1)), Duration::from_millis(300), None);
        let (code, answer) = fleet.await_reply(write, 5);
        assert_eq!(Outcome::of(code, &answer), Outcome::Unknown);
        fleet.run(10 * SECOND);
        assert_eq!(fleet.values(holder, db, &key(1)), [], "after {pause} ms");
    }
}

#[test]
fn retry_is_refused_if_its_database_was_dropped_after_the_first_attempt() {
    let (mut fleet, _) = Harness::with_quorum_of_two(1);
    let dropped = fleet.drop_database(1, "a");
    fleet.await_record(dropped, 10).unwrap();
    fleet.create_with_quorum(1, "a", 3, 2);
    let db = fleet.track("a", 1);
    fleet.until_ready(db, 3, 60);
    fleet.run(2 * SECOND);
    fleet.restart(0);
    fleet.until_exactly(10, |fleet| fleet.world.controller(0).is_some());
    let codes = [90, 1].map(|age| {
        let [timeout, age] = [10, age].map(Duration::from_secs);
        let write = fleet.submit_with(0, db, (1, plain(1)), timeout, Some(age));
        fleet.await_reply(write, 10).0
    });
    assert_eq!(codes, [Code::NoDatabase, Code::Done]);
}

#[test]
fn failed_condition_is_final() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    let outcomes = [(0, 1), (1, 2), (2, 2)].map(|(node, id)| {
        let ops = vec![put_if(counter(), "v".into(), crdt::Condition::IfAbsent)];
        let call = Submitted::Write {
            ops,
            conditional: true,
        };
        let write = fleet.submit_call(node, db, id, call);
        let (code, answer) = fleet.await_reply(write, 10);
        Outcome::of(code, &answer)
    });
    assert_eq!(
        outcomes,
        [Outcome::Confirmed, Outcome::Refused, Outcome::Refused]
    );
}

#[test]
fn isolated_member_has_a_time_only_for_writes_that_need_no_other() {
    let (mut fleet, _) = Harness::with_quorum_of_two(1);
    let wait = |fleet: &mut Harness, attempt| {
        let token = fleet.world.fleet.number();
        fleet.world.run_member(0, |member, now| {
            let deadline = now + Duration::from_secs(2);
            Callers(member).await_time(token, &name("a"), None, attempt, deadline);
        });
        fleet.await_reply(token, 3).0
    };
    assert_eq!(wait(&mut fleet, false), Code::Done);
    fleet.crash(0);
    fleet.isolate(0);
    fleet.start(0);
    fleet.run(30 * SECOND);
    assert_eq!(
        [false, true].map(|it| wait(&mut fleet, it)),
        [Code::NotReady, Code::Done]
    );
}
