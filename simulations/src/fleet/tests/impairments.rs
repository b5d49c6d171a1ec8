//! Calls while members report problems with their storage.

use std::time::Duration;

use crdt::{Change, DatabaseId, LocalOp};
use hoarder_proto::Input;
use hoarder_proto::controller::RegistryError;
use hoarder_proto::wire::{Code, Operation, Refusal, encode_ops};
use kvdb_proto::health::internal::{Impact, Impairment};

use super::harness::{Harness, Read, SECOND, Submitted, TIMEOUT, Write, key, name, put};
use crate::observe::NodeId;

/// Four members, and a database with three holders and a quorum of two.
fn fleet() -> (Harness, DatabaseId) {
    let mut fleet = Harness::running(31, 4);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_ready(db, 3, 90);
    fleet.until_placed(db, 90);
    fleet.confirm(0, db, 2);
    (fleet, db)
}

pub(super) fn impair(fleet: &mut Harness, nodes: &[NodeId], impact: Impact, database: DatabaseId) {
    let impairment = Impairment {
        impact,
        databases: Some([database].into()),
        cause: format!("is {impact:?}"),
    };
    fleet.faults().impaired = nodes
        .iter()
        .map(|node| (*node, impairment.clone()))
        .collect();
    fleet.run(SECOND);
}

/// Whether a put, a delete and a read are futile, and the explanation.
fn verdicts(fleet: &Harness, node: NodeId) -> ([bool; 3], String) {
    let write = |op| Operation::Write {
        durability: None,
        conditional: false,
        attempt: false,
        stale: false,
        payload: encode_ops(&[op]),
    };
    let read = Operation::Read {
        stale: false,
        confirmed: false,
        payload: "".into(),
    };
    let calls = [
        write(put(key(1), "v")),
        write(LocalOp::new(key(1), Change::Tombstone)),
        read,
    ];
    let controller = fleet.controller(node);
    let now = fleet.uptime(node);
    (
        calls.map(|call| controller.is_futile(&name("a"), &call, now)),
        controller
            .explain(Some(&name("a")), now)
            .unwrap_or_default(),
    )
}

#[test]
fn restarted_holder_knows_the_full_disks_before_it_serves() {
    let (mut fleet, db) = fleet();
    let holders: [_; 3] = fleet.holders(db);
    impair(&mut fleet, &holders, Impact::Full, db);
    for node in holders {
        fleet.restart(node);
        fleet.until_exactly(30, |fleet| fleet.is_up(node) && fleet.is_ready(node, db));
        assert_eq!(verdicts(&fleet, node).0, [true, false, false]);
        fleet.run(5 * SECOND);
    }
}

#[test]
fn puts_are_refused_everywhere_while_no_quorum_has_space() {
    let (mut fleet, db) = fleet();
    let holders: [_; 3] = fleet.holders(db);
    impair(&mut fleet, &holders[..1], Impact::Full, db);
    (0..4).for_each(|node| _ = fleet.confirm(node, db, 2));
    impair(&mut fleet, &holders, Impact::Full, DatabaseId([1; 32]));
    fleet.confirm(0, db, 2);

    impair(&mut fleet, &holders[..2], Impact::Full, db);
    for (node, conditional) in (0..4).flat_map(|node| [(node, false), (node, true)]) {
        let write = fleet.write(
            node,
            db,
            Write {
                conditional,
                ..Write::default()
            },
        );
        let (code, answer) = fleet.await_reply(write, 1);
        let refusal = Refusal::decode(answer.payload).unwrap().to_string();
        assert_eq!(
            (code, refusal.matches("is Full").count()),
            (Code::Refused, 2)
        );
        fleet.assert_readable(node, db);
    }

    // The reports end even if their withdrawal is lost.
    fleet.faults().loss = 100;
    impair(&mut fleet, &[], Impact::Full, db);
    fleet.faults().loss = 0;
    fleet.run(5 * SECOND);
    (0..4).for_each(|node| _ = fleet.confirm(node, db, 2));
}

#[test]
fn every_member_knows_which_calls_cannot_succeed_and_why() {
    let (mut fleet, db) = fleet();
    let holders @ [one, two, three] = fleet.holders(db);
    let other = fleet.non_holder(db);
    for (impact, futile) in [
        (Impact::Delayed, [false; 3]),
        (Impact::Full, [true, false, false]),
        (Impact::Behind, [true, true, false]),
        (Impact::NoSpace, [true, true, false]),
        (Impact::Failed, [true, true, false]),
        (Impact::Unreadable, [true; 3]),
    ] {
        for (count, futile) in [(1, [false; 3]), (2, futile)] {
            impair(&mut fleet, &holders[..count], impact, db);
            for node in 0..4 {
                let (found, cause) = verdicts(&fleet, node);
                assert_eq!(found, futile, "{count} are {impact:?}");
                assert!(
                    cause.contains(&format!("{}: is {impact:?}", fleet.peer(one))),
                    "{cause}"
                );
            }
        }
    }
    impair(&mut fleet, &[], Impact::Full, db);
    fleet.crash(one);
    fleet.crash(two);
    fleet.run(SECOND);
    assert_eq!(
        verdicts(&fleet, other).0,
        [false; 3],
        "they may be restarting"
    );
    fleet.run(15 * SECOND);
    for node in [three, other] {
        let (futile, cause) = verdicts(&fleet, node);
        assert!(
            futile == [true; 3] && cause.matches("is unreachable").count() == 2,
            "{cause}"
        );
    }
}

#[test]
fn holder_without_space_to_catch_up_forwards_its_calls() {
    for impact in [Impact::Full, Impact::Behind] {
        let (mut fleet, db) = fleet();
        let [full, other, _] = fleet.holders(db);
        fleet.faults().copying.insert(full);
        impair(&mut fleet, &[full], impact, db);
        fleet.confirm(other, db, 2);
        assert_ne!(fleet.assert_readable(full, db).served_by, fleet.peer(full));
    }
}

fn corrupt(fleet: &mut Harness, nodes: &[NodeId], database: DatabaseId) {
    let report = |node: &NodeId| (*node, Impairment::corrupt([database].into()));
    fleet.faults().impaired = nodes.iter().map(report).collect();
    fleet.run(SECOND);
}

/// The members that serve a put, a conditional put, a read and a stale read at `node`.
fn servers(fleet: &mut Harness, node: NodeId, db: DatabaseId) -> Vec<NodeId> {
    let mut peers = Vec::new();
    for conditional in [false, true] {
        let write = Write {
            conditional,
            ..Write::default()
        };
        let call = fleet.write(node, db, write);
        peers.push(fleet.await_done(call, 2).served_by);
    }
    for read in [Read::Default, Read::Stale] {
        let call = fleet.read(node, db, read);
        peers.push(fleet.await_done(call, 2).served_by);
    }
    peers.into_iter().map(|it| fleet.node_of(it)).collect()
}

#[test]
fn corrupt_copy_serves_only_while_no_holder_is_sound() {
    let (mut fleet, db) = fleet();
    let holders: [_; 3] = fleet.holders(db);
    // One of them is the decider.
    for holder in holders {
        corrupt(&mut fleet, &[holder], db);
        for node in 0..4 {
            assert!(!servers(&mut fleet, node, db).contains(&holder), "{node}");
        }
    }
    corrupt(&mut fleet, &holders, db);
    assert!(servers(&mut fleet, holders[0], db).contains(&holders[0]));
}

#[test]
fn retry_learns_its_outcome_while_every_disk_is_full() {
    for conditional in [false, true] {
        let (mut fleet, db) = fleet();
        let attempt = |fleet: &mut Harness, node, age| {
            let ops = vec![put(key(1_000), "1000")];
            let write = (1_000, Submitted::Write { ops, conditional });
            let call = fleet.submit_with(node, db, write, Duration::from_secs(3), age);
            let (code, answer) = fleet.await_reply(call, 5);
            (code, answer.dot)
        };
        let age = Some(Duration::ZERO);
        let (_, dot) = attempt(&mut fleet, 0, None);
        let holders: [_; 3] = fleet.holders(db);
        impair(&mut fleet, &holders, Impact::Full, db);
        for node in 0..4 {
            assert_eq!(attempt(&mut fleet, node, age), (Code::Done, dot));
        }
        // Agreement is impossible now. A conditional write finds its record, whereas a put fails at its fence, before that.
        impair(&mut fleet, &holders[..2], Impact::Behind, db);
        let expected = if conditional {
            Code::Broken
        } else {
            Code::NotReady
        };
        for node in 0..4 {
            assert_eq!(attempt(&mut fleet, node, age).0, expected, "at {node}");
        }
    }
}

#[test]
fn holder_with_a_full_disk_does_not_delegate() {
    let (mut fleet, db) = Harness::across_a_wan(1);
    impair(&mut fleet, &[0], Impact::Full, db);
    // It would never receive the block of a delegated write.
    fleet.faults().copying.insert(0);
    fleet.confirm(0, db, 2);
}

#[test]
fn confirmed_read_fails_at_once_if_no_quorum_can_store_what_it_saw() {
    for impact in [Impact::Behind, Impact::NoSpace] {
        let (mut fleet, db) = fleet();
        let [ahead, one, two] = fleet.holders(db);
        let read = |fleet: &mut Harness, kind| {
            let call = fleet.read(ahead, db, kind);
            fleet.await_reply(call, 1).0
        };
        impair(&mut fleet, &[one, two], impact, db);
        assert!(
            !read(&mut fleet, Read::Confirmed).is_retried(),
            "the copies are equal"
        );

        impair(&mut fleet, &[], impact, db);
        fleet.faults().copying.extend([one, two]);
        let local = Write {
            durability: Some(hoarder_proto::Durability::Local),
            ..Write::default()
        };
        fleet.write(ahead, db, local);
        impair(&mut fleet, &[one, two], impact, db);
        assert_eq!(read(&mut fleet, Read::Confirmed), Code::NotReady);
        assert!(!read(&mut fleet, Read::Default).is_retried());
        let confirmed = Operation::Read {
            stale: false,
            confirmed: true,
            payload: "".into(),
        };
        for node in 0..4 {
            assert!(
                fleet
                    .controller(node)
                    .is_futile(&name("a"), &confirmed, fleet.uptime(node))
            );
        }
    }
}

#[test]
fn registry_change_ends_early_only_if_failed_stores_block_it() {
    let mut fleet = Harness::running(1, 3);
    let fail = |fleet: &mut Harness, node| {
        let impairment = Impairment {
            impact: Impact::NoSpace,
            databases: None,
            cause: String::new(),
        };
        fleet.faults().impaired.insert(node, impairment);
        fleet.faults().lagging.insert(node);
        fleet.run(SECOND);
    };
    fail(&mut fleet, 2);
    let (_, create) = fleet.create(0, "a", 1);
    fleet.await_record(create, 2).unwrap();
    let sync = fleet.submit(2, |token| Input::Compare {
        token,
        patience: TIMEOUT,
    });
    assert_eq!(fleet.await_record(sync, 2), Err(RegistryError::NotReady));

    fail(&mut fleet, 1);
    let (_, create) = fleet.create(0, "b", 1);
    assert_eq!(
        fleet.await_record(create, 2),
        Err(RegistryError::Unconfirmed)
    );

    // Members 1 and 2 are half of the fleet, and need not wait for what only member 0 has.
    let sync = fleet.submit(1, |token| Input::Compare {
        token,
        patience: TIMEOUT,
    });
    fleet.await_record(sync, 2).unwrap();
    let (_, create) = fleet.create(1, "c", 1);
    assert_eq!(fleet.await_record(create, 1), Err(RegistryError::NotReady));
}

#[test]
fn refusal_advises_only_what_can_help() {
    let (mut fleet, db) = Harness::across_a_wan(1);
    let [full, behind, dead] = fleet.holders(db);
    fleet.crash(dead);
    fleet.run(15 * SECOND);
    impair(&mut fleet, &[full, behind], Impact::Full, db);
    fleet.faults().impaired.get_mut(&behind).unwrap().impact = Impact::Behind;
    fleet.run(SECOND);
    let write = fleet.write(full, db, Write::default());
    let refusal = Refusal::decode(fleet.await_reply(write, 1).1.payload)
        .unwrap()
        .to_string();
    assert!(
        refusal.contains("start the unreachable holders, or drop"),
        "{refusal}"
    );
}

#[test]
fn only_a_disk_much_slower_than_most_is_reported() {
    let (mut fleet, _) = fleet();
    for (millis, expected) in [
        ([200, 1, 2, 40], [true, false, false, false]),
        ([200, 1, 100, 100], [false; 4]),
        ([49, 1, 1, 1], [false; 4]),
        ([0, 50, 10, 0], [false, true, false, false]),
        // Idle members have no time, and their earlier ones expire.
        ([0, 50, 0, 0], [false; 4]),
    ] {
        for _ in 0..15 {
            for (node, millis) in millis.into_iter().enumerate() {
                let time = (millis > 0).then(|| std::time::Duration::from_millis(millis));
                fleet
                    .world
                    .run_controller(node, |it, now| ((), it.report_sync_time(time, now)));
            }
            fleet.run(SECOND);
        }
        let is_slow = |node| {
            let sample = fleet.controller(node).observe_members(fleet.uptime(node));
            sample.findings.count() > 0
        };
        assert_eq!([0, 1, 2, 3].map(is_slow), expected, "{millis:?}");
    }
}
