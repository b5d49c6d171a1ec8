//! Conditional writes, late copies and touches, with a fault at one exact moment.

use crdt::limits::MAX_VALUE_BYTES;
use crdt::{Change, Condition, DatabaseId, Dot, Expiry, Key, LocalOp, Store as _, View as _};
use hoarder_proto::Durability;
use hoarder_proto::wire::Code;

use super::harness::{Harness, Read, SECOND, Token, Write, key, put, seeds};
use crate::fleet::clients::put_if;
use crate::observe::NodeId;

pub(super) fn counter() -> Key {
    Key::parse("/chain/0").unwrap()
}

impl Harness {
    pub(super) fn with_quorum_of_two(seed: u64) -> (Self, DatabaseId) {
        // The links are so short that no holder delegates its commits.
        let mut fleet = Self::with_latency(seed, 3, 3, 200);
        (0..3).for_each(|node| fleet.start(node));
        fleet.run(15 * SECOND);
        let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
        fleet.until_ready(db, 3, 60);
        fleet.run(3 * SECOND);
        (fleet, db)
    }

    pub(super) fn send(
        &mut self,
        node: NodeId,
        db: DatabaseId,
        request: u64,
        op: LocalOp,
    ) -> Token {
        let conditional = op.terms.as_ref().is_some_and(|it| it.condition.is_some());
        self.write(
            node,
            db,
            Write {
                request: Some(1 << 40 | request),
                op: Some(op),
                conditional,
                ..Write::default()
            },
        )
    }

    pub(super) fn swap(
        &mut self,
        node: NodeId,
        db: DatabaseId,
        request: u64,
        from: Option<Dot>,
    ) -> Token {
        let condition = from.map_or(Condition::IfAbsent, Condition::IfMatch);
        self.send(
            node,
            db,
            request,
            put_if(counter(), request.to_string().into(), condition),
        )
    }

    /// Repeats a call that has failed, as a client would.
    pub(super) fn result(&mut self, call: impl Fn(&mut Self) -> Token) -> (Code, Option<Dot>) {
        for _ in 0..20 {
            let token = call(self);
            let (code, answer) = self.await_reply(token, 10);
            if !code.is_retried() {
                return (code, answer.dot);
            }
        }
        panic!("the call never succeeds");
    }

    pub(super) fn values(&self, node: NodeId, db: DatabaseId, key: &Key) -> Vec<Dot> {
        let view = self.world.nodes[node].disk().contents().view(&db).unwrap();
        view.row(key).unwrap().dots().collect()
    }
}

/// The chain checker rejects a second winner, and any trace of an attempt that lost.
#[test]
fn decider_that_stops_at_any_moment_undoes_no_swap() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in seeds(24) {
        let (mut fleet, db) = Harness::with_quorum_of_two(seed);
        let first = fleet.result(|it| it.swap(0, db, 1, None)).1;
        let decider = fleet.node_of(
            fleet
                .recorded()
                .replies
                .values()
                .last()
                .unwrap()
                .1
                .served_by,
        );
        let other = (decider + 1) % 3;
        fleet.swap(decider, db, 2, first);
        fleet.run(seed / 2 * seed / 4);
        if seed % 2 == 0 {
            fleet.pause(decider, 4 * SECOND);
        } else {
            fleet.isolate(decider);
        }
        let rival = fleet.result(|it| it.swap(other, db, 3, first));
        fleet.reconnect();
        fleet.run(5 * SECOND);
        let retry = fleet.result(|it| it.swap(decider, db, 2, first));
        let winner = match (retry, rival) {
            ((Code::Done, dot), (Code::Refused, _)) | ((Code::Refused, _), (Code::Done, dot)) => {
                dot.unwrap()
            }
            other => panic!("{other:?}"),
        };
        outcomes.insert(retry.0);
        fleet.run(SECOND);
        assert!((0..3).all(|node| fleet.values(node, db, &counter()) == [winner]));
    }
    assert_eq!(
        outcomes.len(),
        2,
        "the stop must come both before and after the proposal leaves"
    );
}

#[test]
fn swap_succeeds_through_a_member_that_is_cut_off_from_the_decider() {
    let (mut fleet, db) = Harness::with_quorum_of_two(1);
    let mut dot = fleet.result(|it| it.swap(0, db, 1, None)).1;
    let decider = fleet.node_of(
        fleet
            .recorded()
            .replies
            .values()
            .last()
            .unwrap()
            .1
            .served_by,
    );
    fleet.cut(decider, (decider + 1) % 3);
    for (request, node) in (2..20).zip((0..3).cycle()) {
        let (code, next) = fleet.result(|it| it.swap(node, db, request, dot));
        assert_eq!(code, Code::Done);
        dot = next;
    }
    assert!(
        fleet.vv(decider, db).len() <= 4,
        "the holders keep taking over from each other"
    );
}

#[test]
fn proposal_of_the_largest_value_leaves_no_second_copy() {
    let (mut fleet, db) = Harness::with_quorum_of_two(2);
    let op = put_if(
        counter(),
        vec![7; MAX_VALUE_BYTES].into(),
        Condition::IfAbsent,
    );
    let dot = fleet
        .result(|fleet| fleet.send(1, db, 1, op.clone()))
        .1
        .unwrap();
    fleet.run(SECOND);
    for node in 0..3 {
        assert_eq!(fleet.values(node, db, &counter()), [dot]);
        assert_eq!(fleet.values(node, db, &Key::ballots()), [dot]);
    }
}

#[test]
fn abandoned_proposal_is_settled_without_another_write() {
    let (mut fleet, db) = Harness::with_quorum_of_two(3);
    let first = fleet.result(|it| it.swap(0, db, 1, None)).1;
    let decider = fleet.node_of(
        fleet
            .recorded()
            .replies
            .values()
            .last()
            .unwrap()
            .1
            .served_by,
    );
    let other = (decider + 1) % 3;
    fleet.run(SECOND);
    let before = fleet.blocks(other, db);
    let proposed = fleet.blocks(decider, db);
    fleet.swap(decider, db, 2, first);
    fleet.until_exactly(1, |it| it.blocks(decider, db) > proposed);
    // The proposal replicates, but no vote does.
    fleet.faults().loss = 100;
    fleet.until_exactly(1, |it| it.blocks(other, db) > before);
    fleet.crash(decider);
    fleet.faults().loss = 0;
    assert_eq!(fleet.values(other, db, &counter()), [first.unwrap()]);
    fleet.until(20, |fleet| {
        fleet.values(other, db, &counter()) != [first.unwrap()]
    });
}

#[test]
fn late_copy_of_a_put_never_shows_at_a_holder_with_the_confirmed_one() {
    for (is_frozen, is_deleted) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut fleet, db) = Harness::with_quorum_of_two(4);
        let expiry = Expiry::at_unix_ms(1 << 50);
        let op = LocalOp::new(
            key(1),
            Change::Put {
                value: "v".into(),
                expiry,
            },
        );
        fleet.faults().stop_at_commit = Some((0, is_frozen));
        fleet.send(0, db, 1, op.clone());
        fleet.run(500);
        let confirmed = fleet.result(|fleet| fleet.send(1, db, 1, op.clone())).1;
        if is_deleted {
            fleet.result(|fleet| fleet.send(1, db, 2, LocalOp::new(key(1), Change::Tombstone)));
        }
        let expected = Vec::from_iter(confirmed.filter(|_| !is_deleted));
        fleet.run(SECOND);
        fleet.reconnect();
        for _ in 0..5_000 {
            fleet.run(1);
            assert!((1..3).all(|node| fleet.values(node, db, &key(1)) == expected));
        }
        assert_eq!(fleet.values(0, db, &key(1)), expected);
        let late = |node| fleet.vv(node, db).len() >= 2;
        assert!((0..3).all(late), "there was no late copy");
    }
}

#[test]
fn isolated_holder_does_not_expire_a_value_that_the_others_have_extended() {
    let mut fleet = Harness::stopped(5, 3);
    fleet.world.scenario.upkeep.interval_ms = 500;
    (0..3).for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_ready(db, 3, 60);
    let soon = Expiry::at_unix_ms(fleet.world.view().wall(0, fleet.world.now).0 + 5 * SECOND);
    let dot = fleet
        .result(|fleet| fleet.send(0, db, 1, put(key(1), "session")))
        .1
        .unwrap();
    fleet.result(|fleet| fleet.send(0, db, 2, LocalOp::touch(key(1), soon)));
    fleet.run(SECOND);
    fleet.isolate(2);
    assert!(
        fleet
            .result(|fleet| fleet.send(0, db, 3, LocalOp::touch(key(1), None)))
            .1
            .is_some()
    );
    fleet.run(40 * SECOND);
    fleet.reconnect();
    fleet.run(15 * SECOND);
    assert!((0..3).all(|node| fleet.values(node, db, &key(1)) == [dot]));
}

#[test]
fn confirmed_read_waits_until_a_write_quorum_has_what_it_saw() {
    let (mut fleet, db) = Harness::with_quorum_of_two(6);
    fleet.faults().lagging.extend([1, 2]);
    let write = fleet.write(0, db, Write::with(Durability::Local));
    fleet.await_done(write, 1);
    let default = fleet.read(0, db, Read::Default);
    let confirmed = fleet.read(0, db, Read::Confirmed);
    fleet.run(SECOND);
    assert_eq!(
        (fleet.code(default), fleet.code(confirmed)),
        (Some(Code::Done), None)
    );
    fleet.faults().lagging.clear();
    fleet.result(|it| it.read(0, db, Read::Confirmed));
    assert!((1..3).any(|node| fleet.vv(node, db) == fleet.vv(0, db)));
}

#[test]
fn surviving_holders_do_not_keep_preempting_each_other() {
    let conditional = || Write {
        conditional: true,
        ..Write::default()
    };
    for seed in seeds(12) {
        let mut fleet = Harness::running(seed, 3);
        let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
        fleet.until_placed(db, 90);
        let decider = fleet.node_of(fleet.controller(0).serving(&db)[0]);
        let survivors: Vec<_> = fleet.members().filter(|it| *it != decider).collect();
        let token = fleet.write(decider, db, conditional());
        fleet.await_done(token, 5);
        fleet.crash(decider);
        let mut tokens = Vec::new();
        for _ in 0..20 {
            for node in &survivors {
                tokens.push(fleet.write(*node, db, conditional()));
            }
            fleet.run(1 + seed % 4);
        }
        fleet.until(1, |fleet| {
            tokens.iter().all(|token| fleet.code(*token).is_some())
        });
    }
}

#[test]
fn failed_condition_is_final_only_if_no_holder_may_commit_the_write_alone() {
    for (durability, attempt, is_final) in [
        (Some(Durability::Prefer(2)), false, false),
        (Some(Durability::Require(1)), false, false),
        (Some(Durability::Local), false, false),
        (None, true, false),
        (None, false, true),
    ] {
        let (mut fleet, db) = Harness::with_quorum_of_two(1);
        let op = || put_if(key(1), "v".into(), Condition::IfAbsent);
        let first = fleet.send(0, db, 1, op());
        let decider = fleet.await_done(first, 10).served_by;
        let decider = fleet.node_of(decider);
        fleet.run(SECOND);
        fleet.pause(decider, 30 * SECOND);
        // The first call leaves an attempt at the decider. The second knows nothing of it.
        let [first, second] = [(); 2].map(|()| {
            let write = Write {
                durability,
                attempt,
                request: Some(1 << 41),
                op: Some(op()),
                conditional: true,
            };
            let token = fleet.write((decider + 1) % 3, db, write);
            fleet.await_reply(token, 10)
        });
        assert_eq!(
            first.0,
            if is_final {
                Code::Refused
            } else {
                Code::Broken
            },
            "{durability:?}"
        );
        assert_eq!(
            (second.0, second.1.holders.is_empty()),
            (Code::Refused, !is_final),
            "{durability:?}"
        );
    }
}
