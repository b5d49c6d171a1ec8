use super::*;
use crate::Durability;
use crate::testing::member;

const DB: DatabaseId = DatabaseId([1; 32]);

fn at(seconds: u64) -> Moment {
    Moment::from_secs(seconds)
}

fn read() -> Operation {
    Operation::Read {
        stale: false,
        confirmed: false,
        payload: NOTHING,
    }
}

fn write(durability: Durability, conditional: bool) -> Operation {
    Operation::Write {
        durability: Some(durability),
        conditional,
        attempt: false,
        stale: true,
        payload: NOTHING,
    }
}

fn begin(calls: &mut Calls, origin: Origin, request: u8, operation: Operation) -> u64 {
    let Begun::New(number) = calls.begin(origin, RequestId([request; 16]), DB, operation, at(20))
    else {
        panic!()
    };
    number
}

#[test]
fn a_ready_holder_answers_itself_and_others_pass_on_in_order_until_nobody_is_left() {
    let mut calls = Calls::default();
    let holders = [member(2), member(3)];
    let call = begin(&mut calls, Origin::Here(1), 1, read());
    assert_eq!(
        calls.route(call, member(3), Readiness::Ready, &holders, None, at(0)),
        Route::Here { stale: false }
    );
    let call = begin(&mut calls, Origin::Here(1), 2, read());
    assert!(calls.serves(&DB));
    calls.end(call - 1);
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
        Route::Forward(member(2))
    );
    assert!(calls.uses(&DB) && !calls.serves(&DB));
    assert_eq!(
        calls.answered(call, member(3), Code::Done),
        None,
        "nobody asked it"
    );
    assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
        Route::Forward(member(3))
    );
    assert_eq!(calls.lost(&member(3)), [call]);
    // One of the attempts may have been carried out: the answer must not say that nothing was written.
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
        Route::End(Code::Broken)
    );
    assert_eq!(calls.end(call), [Origin::Here(1)]);
    let call = begin(&mut calls, Origin::Here(1), 2, read());
    calls.route(call, member(1), Readiness::None, &holders[..1], None, at(0));
    assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders[..1], None, at(0)),
        Route::End(Code::NotReady)
    );
    assert_eq!(calls.answered(call, member(2), Code::Refused), None);
}

#[test]
fn attempts_with_one_request_id_share_one_outcome() {
    let mut calls = Calls::default();
    let call = begin(
        &mut calls,
        Origin::Here(1),
        1,
        write(Durability::Require(2), false),
    );
    let member_call = Origin::Member(member(2), 77);
    let again = calls.begin(
        member_call,
        RequestId([1; 16]),
        DB,
        write(Durability::Require(2), false),
        at(30),
    );
    assert_eq!(again, Begun::Joined);
    assert_eq!(calls.get(call).unwrap().deadline, at(30));
    assert!(calls.uses(&DB));
    // A weaker attempt under way is not good enough for a stronger one.
    let other = begin(
        &mut calls,
        Origin::Here(3),
        1,
        write(Durability::Local, false),
    );
    assert_eq!(calls.end(other), [Origin::Here(3)]);
    assert_eq!(calls.end(call), [Origin::Here(1), member_call]);
    assert!(!calls.uses(&DB) && calls.is_empty());
    // After the end the same id is a new call: the store knows its outcome.
    begin(&mut calls, Origin::Here(1), 1, read());
}

#[test]
fn a_member_that_does_not_answer_is_left_after_a_while_and_the_deadline_ends_all() {
    let mut calls = Calls::default();
    let holders = [member(2), member(3)];
    let call = begin(&mut calls, Origin::Here(1), 1, read());
    calls.route(call, member(1), Readiness::None, &holders, None, at(0));
    assert_eq!(calls.late(at(2)), (vec![], vec![]));
    assert_eq!(calls.late(at(3)), (vec![call], vec![]));
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders, None, at(3)),
        Route::Forward(member(3))
    );
    assert_eq!(calls.late(at(20)), (vec![], vec![call]));
    assert!(calls.is_unknown(call));
    // Also one that this node has begun to carry out, and whose disk does not answer.
    let call = begin(
        &mut calls,
        Origin::Here(1),
        2,
        write(Durability::Local, false),
    );
    assert_eq!(
        calls.route(call, member(1), Readiness::Ready, &[], None, at(0)),
        Route::Here { stale: false }
    );
    assert!(calls.late(at(20)).1.contains(&call) && calls.is_unknown(call));
}

#[test]
fn calls_are_forwarded_once_and_conditional_writes_go_to_the_decider() {
    let mut calls = Calls::default();
    let holders = [member(2), member(3)];
    let call = begin(&mut calls, Origin::Member(member(9), 1), 1, read());
    assert_eq!(
        calls.route(call, member(1), Readiness::None, &holders, None, at(0)),
        Route::End(Code::NotReady)
    );
    let decider = Some(member(2));
    let call = begin(
        &mut calls,
        Origin::Here(1),
        2,
        write(Durability::Require(2), true),
    );
    assert_eq!(
        calls.route(call, member(3), Readiness::Ready, &holders, decider, at(0)),
        Route::Forward(member(2))
    );
    assert_eq!(
        calls.route(call, member(2), Readiness::Ready, &holders, decider, at(0)),
        Route::Here { stale: false }
    );
    let call = begin(
        &mut calls,
        Origin::Here(1),
        3,
        write(Durability::Require(2), true),
    );
    assert_eq!(
        calls.route(call, member(3), Readiness::Ready, &holders, None, at(0)),
        Route::End(Code::NotReady)
    );
}

#[test]
fn stale_holder_serves_only_calls_that_allow_stale_data() {
    let mut calls = Calls::default();
    for (request, operation, expected) in [
        (1, read(), Route::End(Code::NotReady)),
        (
            2,
            Operation::Read {
                stale: true,
                confirmed: false,
                payload: NOTHING,
            },
            Route::Here { stale: true },
        ),
        (
            3,
            write(Durability::Prefer(2), false),
            Route::Here { stale: true },
        ),
        (
            4,
            write(Durability::Local, false),
            Route::Here { stale: true },
        ),
        (
            5,
            write(Durability::Require(2), false),
            Route::End(Code::NotReady),
        ),
        (
            6,
            write(Durability::Local, true),
            Route::End(Code::NotReady),
        ),
    ] {
        let call = begin(&mut calls, Origin::Here(1), request, operation);
        assert_eq!(
            calls.route(call, member(1), Readiness::Stale, &[], None, at(0)),
            expected,
            "{request}"
        );
        let route = calls.route(call, member(1), Readiness::None, &[], None, at(0));
        assert_eq!(
            route,
            Route::End(Code::NotReady),
            "one that never was ready answers nothing"
        );
    }
}

#[test]
fn call_that_a_ready_holder_cannot_execute_is_forwarded() {
    let mut calls = Calls::default();
    let holders = [member(1), member(2)];
    let call = begin(&mut calls, Origin::Here(1), 1, read());
    let route = |calls: &mut Calls, call| {
        calls.route(call, member(1), Readiness::Ready, &holders, None, at(0))
    };
    assert_eq!(route(&mut calls, call), Route::Here { stale: false });
    assert!(calls.unable(call) && !calls.unable(call));
    assert_eq!(route(&mut calls, call), Route::Forward(member(2)));
    assert_eq!(calls.answered(call, member(2), Code::NotReady), Some(true));
    assert_eq!(route(&mut calls, call), Route::End(Code::NotReady));
    // A member that has passed it on here asks the others itself.
    let call = begin(&mut calls, Origin::Member(member(3), 1), 2, read());
    assert!(calls.unable(call));
    assert_eq!(route(&mut calls, call), Route::End(Code::NotReady));
}

#[test]
fn a_holder_that_waits_for_others_is_waited_for_and_nobody_else_is_asked() {
    let mut holder = Calls::default();
    let write = write(Durability::Require(2), false);
    let call = begin(&mut holder, Origin::Member(member(1), 7), 1, write.clone());
    holder.waits(call, at(0));
    assert_eq!(
        (
            holder.underway(at(0)),
            holder.underway(at(1)),
            holder.underway(at(1))
        ),
        (vec![], vec![(member(1), 7)], vec![])
    );
    let mut calls = Calls::default();
    let call = begin(&mut calls, Origin::Here(1), 1, write);
    let route = |calls: &mut Calls| {
        calls.route(
            call,
            member(1),
            Readiness::None,
            &[member(2), member(3)],
            None,
            at(0),
        )
    };
    assert_eq!(route(&mut calls), Route::Forward(member(2)));
    calls.is_underway(call, member(3));
    calls.is_underway(call, member(2));
    assert_eq!(calls.late(at(19)), (vec![], vec![]));
    assert_eq!(
        calls.answered(call, member(2), Code::Unconfirmed),
        Some(false)
    );
    // Unless it is lost.
    assert_eq!(calls.lost(&member(2)), [call]);
    assert_eq!(route(&mut calls), Route::Forward(member(3)));
}

#[test]
fn the_number_of_calls_is_bounded() {
    let mut calls = Calls::default();
    let request = |n: usize| {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&(n as u64).to_be_bytes());
        RequestId(id)
    };
    for n in 0..MAX_CALLS {
        assert!(matches!(
            calls.begin(Origin::Here(1), request(n), DB, read(), at(1)),
            Begun::New(_)
        ));
    }
    assert_eq!(
        calls.begin(Origin::Here(1), request(MAX_CALLS), DB, read(), at(1)),
        Begun::Full
    );
}

#[test]
fn calls_stick_to_the_holder_that_answered_last_and_move_on_when_it_fails() {
    let mut calls = Calls::default();
    let all = vec![member(1), member(2), member(3)];
    let mut request = 0;
    // Passes one call on, and tells to whom.
    let mut pass = |calls: &mut Calls, now| {
        request += 1;
        let call = begin(calls, Origin::Here(1), request, read());
        let order = calls.order(&DB, all.clone(), now);
        let Route::Forward(to) = calls.route(call, member(9), Readiness::None, &order, None, now)
        else {
            panic!()
        };
        (call, to)
    };
    let (call, to) = pass(&mut calls, at(0));
    assert_eq!(to, member(1), "at first as they are placed");
    // It hangs: this call waits for it, none after it does.
    assert_eq!(calls.late(at(3)), (vec![call], vec![]));
    let (call, to) = pass(&mut calls, at(3));
    assert_eq!(
        (to, calls.answered(call, member(2), Code::Done)),
        (member(2), Some(false))
    );
    assert_eq!(
        pass(&mut calls, at(10)).1,
        member(2),
        "also when the first one is well again"
    );
    let (call, _) = pass(&mut calls, at(10));
    assert!(calls.lost(&member(2)).contains(&call));
    assert_eq!(pass(&mut calls, at(10)).1, member(1));
    // Another database has its own.
    assert_eq!(calls.order(&DatabaseId([2; 32]), all.clone(), at(20)), all);
    assert_eq!(calls.order(&DB, all[..1].to_vec(), at(20)), all[..1]);
}
