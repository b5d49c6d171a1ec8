//! Feeds invalid histories to the fleet checkers that faults rarely trigger.

use bytes::Bytes;
use crdt::{Change, DatabaseId, Dot, Key, LocalOp, ReplicaId};
use hoarder_proto::registry::{Settings, database_key, registry_id};
use hoarder_proto::wire::{Answer, Code};
use hoarder_proto::{Durability, Epoch, PeerId};

use super::super::tests::{assert_reports, empty_set, row_write};
use super::super::{Check, Model, Verdict};
use super::{once, reads, winner};
use crate::fleet::{Asked, FleetObservation};
use crate::observe::Observation;
use crate::time::Time;

const DATABASE: DatabaseId = DatabaseId([7; 32]);
const NODE: usize = 0;

fn dot(seq: u64) -> Dot {
    Dot {
        replica: ReplicaId([9; 16]),
        seq,
    }
}

fn put(number: u64, key: &str) -> Asked {
    let key = Key::parse(key).unwrap();
    let change = Change::Put {
        value: Bytes::from_static(b"v"),
        expiry: None,
    };
    Asked {
        number,
        client: 1,
        request: crdt::RequestId([u8::try_from(number).unwrap(); 16]),
        name: 0,
        ops: vec![LocalOp::new(key, change)],
        durability: Some(Durability::Require(2)),
        conditional: true,
        read: None,
        stale: false,
    }
}

fn read(key: &str) -> Asked {
    Asked {
        ops: Vec::new(),
        read: Some(Key::parse(key).unwrap()),
        conditional: false,
        ..put(9, key)
    }
}

fn served(check: &mut dyn Check, model: &Model, asked: &Asked, dot: Dot, epoch: u8) -> Verdict {
    let seen = FleetObservation::Served {
        node: NODE,
        database: DATABASE,
        asked,
        dot,
        durability: Durability::Require(2),
        done: true,
        named: vec![0, 1],
        holders: 2,
        lowest: 2,
        epoch: Epoch([epoch; 16]),
    };
    check.seen(&Observation::Fleet(&seen), model)
}

fn answered(check: &mut dyn Check, asked: &Asked, dot: Option<Dot>, stale: bool) -> Verdict {
    let answer = Answer {
        served_by: PeerId::random(),
        stale,
        dot,
        holders: Vec::new(),
        reason: None,
        payload: Bytes::new(),
    };
    let seen = FleetObservation::Answered {
        node: NODE,
        asked,
        since: Time::ZERO,
        code: Code::Done,
        answer: &answer,
    };
    check.seen(&Observation::Fleet(&seen), &Model::default())
}

#[test]
fn two_winners_of_one_key_are_noticed_and_a_retry_of_the_first_is_none() {
    let (model, mut check) = (Model::default(), winner::Winner::default());
    let (one, other) = (put(1, "/once/1"), put(2, "/once/1"));
    assert!(served(&mut check, &model, &one, dot(1), 1).is_ok());
    assert!(
        served(&mut check, &model, &one, dot(1), 1).is_ok(),
        "the same again"
    );
    assert!(
        served(&mut check, &model, &put(3, "/once/2"), dot(2), 1).is_ok(),
        "another key"
    );
    assert!(
        served(&mut check, &model, &other, dot(3), 1)
            .unwrap_err()
            .contains("has won")
    );
    // While things go wrong views may differ, and then there is no promise; under one view there is.
    let mut check = winner::Winner::default();
    check
        .seen(
            &Observation::Fault {
                number: 0,
                node: None,
            },
            &model,
        )
        .unwrap();
    assert!(
        served(&mut check, &model, &one, dot(1), 1).is_ok()
            && served(&mut check, &model, &other, dot(3), 2).is_ok()
    );
    assert!(served(&mut check, &model, &put(4, "/once/1"), dot(4), 2).is_err());
}

#[test]
fn second_outcome_is_allowed_only_below_the_write_quorum() {
    use Durability::{Local, Prefer, Require};
    let name = crdt::DatabaseName::parse("a").unwrap();
    for (quorum, durability, allowed) in [
        (1, Some(Local), true),
        (1, Some(Require(1)), false),
        (2, Some(Prefer(1)), true),
        (3, Some(Require(2)), true),
        (3, Some(Require(3)), false),
        (3, None, false),
    ] {
        let (model, mut check) = (Model::default(), once::Once::default());
        let settings = Settings {
            holders: 3,
            least: quorum,
            durability: Require(quorum),
            creator: PeerId::random(),
            change: 0,
        };
        let mut set = empty_set();
        set.database = registry_id();
        let key = database_key(&name, 0).unwrap();
        set.rows.push(row_write(key, settings.encode()));
        check.committed(NODE, &set, &model).unwrap();
        let asked = &Asked {
            durability,
            ..put(1, "/keys/1")
        };
        let (node, database) = (NODE, DatabaseId::of(&name, 0));
        let call = FleetObservation::Asked {
            node,
            database,
            asked,
        };
        check.seen(&Observation::Fleet(&call), &model).unwrap();
        let verdicts =
            [1, 1, 2].map(|seq| answered(&mut check, asked, Some(dot(seq)), false).is_ok());
        assert_eq!(
            verdicts,
            [true, true, allowed],
            "{durability:?} of {quorum}"
        );
    }
}

#[test]
fn confirmation_without_a_recorded_outcome_is_reported() {
    let (model, mut check) = (Model::default(), once::Once::default());
    let verdict = served(&mut check, &model, &put(1, "/keys/1"), dot(5), 1);
    assert_reports(verdict, "its first outcome was");
}

#[test]
fn a_confirmed_value_that_is_not_there_is_noticed_and_so_is_a_stale_answer_that_nobody_allowed() {
    let (mut model, mut check) = (Model::default(), reads::Reads::default());
    let key = Key::parse("/kept/1").unwrap();
    model.now = Time::secs(10);
    assert!(served(&mut check, &model, &put(1, "/kept/1"), dot(1), 1).is_ok());
    model.now = Time::secs(20);
    let looks = |check: &mut reads::Reads, since| {
        let seen = FleetObservation::Read {
            node: NODE,
            database: DATABASE,
            key: &key,
            value: None,
            since,
        };
        check.seen(&Observation::Fleet(&seen), &model)
    };
    assert!(
        looks(&mut check, None).is_ok(),
        "one that is not ready says nothing about what was confirmed"
    );
    assert!(
        looks(&mut check, Some(Time::secs(5))).is_ok(),
        "confirmed after it began to catch up"
    );
    assert!(
        looks(&mut check, Some(Time::secs(15)))
            .unwrap_err()
            .contains("as absent")
    );
    assert!(answered(&mut check, &read("/kept/1"), None, false).is_ok());
    assert!(
        answered(
            &mut check,
            &Asked {
                stale: true,
                ..read("/kept/1")
            },
            None,
            true
        )
        .is_ok()
    );
    assert!(
        answered(&mut check, &read("/kept/1"), None, true)
            .unwrap_err()
            .contains("did not allow")
    );
}
