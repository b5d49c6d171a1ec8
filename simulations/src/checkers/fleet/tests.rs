//! Feeds invalid histories to the fleet checkers that faults rarely trigger.

use bytes::Bytes;
use crdt::{Change, DatabaseId, Dot, Key, LocalOp, ReplicaId};
use hoarder_proto::registry::{Settings, database_key, registry_id};
use hoarder_proto::wire::{Answer, Code};
use hoarder_proto::{Durability, Epoch, PeerId};

use super::super::tests::{DATABASE, assert_reports, block, empty_set, row_write};
use super::super::{Check, Copy, Merging, Model, Verdict};
use super::{Confirmations, once, upgrades, winner};
use crate::fleet::{Asked, FleetObservation};
use crate::observe::Observation;
use crate::time::Time;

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
fn second_winner_is_reported_unless_faults_split_the_view() {
    let model = Model::default();
    let wins = |check: &mut winner::Winner, number, key, epoch| {
        served(check, &model, &put(number, key), dot(number), epoch)
    };
    let check = &mut winner::Winner::default();
    assert_eq!(wins(check, 1, "/once/1", 1), Ok(()));
    assert_eq!(wins(check, 1, "/once/1", 1), Ok(()), "a retry");
    assert_eq!(wins(check, 2, "/once/2", 1), Ok(()), "another key");
    assert_reports(wins(check, 3, "/once/1", 2), "has won");
    let number = 0;
    let node = None;
    let fault = Observation::Fault { number, node };
    check.seen(&fault, &model).unwrap();
    assert_eq!(wins(check, 3, "/once/1", 2), Ok(()), "another view");
    assert_reports(wins(check, 4, "/once/1", 2), "has won");
}

fn creation(name: &crdt::DatabaseName, quorum: u8) -> crdt::WriteSet {
    let settings = Settings {
        holders: 3,
        least: quorum,
        durability: Durability::Require(quorum),
        creator: PeerId::random(),
        change: 0,
    };
    let mut set = empty_set();
    set.database = registry_id();
    let key = database_key(name, 0).unwrap();
    set.rows.push(row_write(key, settings.encode()));
    set
}

#[test]
fn agreement_is_expected_from_the_write_quorum_up_and_after_an_upgrade() {
    use Durability::{Local, Prefer, Require};
    let name = crdt::DatabaseName::parse("a").unwrap();
    let node = NODE;
    let database = DatabaseId::of(&name, 0);
    let mut quorums = super::quorums::Quorums::default();
    quorums.committed(node, &creation(&name, 2));
    let expected = [Local, Prefer(3), Require(1), Require(2), Require(3)].map(|durability| {
        let mut asked = put(1, "/once/1");
        asked.durability = Some(durability);
        quorums.needs_agreement(&database, &asked)
    });
    assert_eq!(expected, [false, false, false, true, true]);

    quorums.is_outdated = true;
    let expected = [1, 1, 2].map(|request| {
        let asked = &put(request, "/once/1");
        let began = crdt::WallTime(0);
        quorums.seen(&Observation::Fleet(&FleetObservation::Asked {
            node,
            database,
            asked,
        }));
        quorums.seen(&Observation::Fleet(&FleetObservation::Attempts {
            node,
            database,
            began,
        }));
        quorums.needs_agreement(&database, asked)
    });
    assert_eq!(expected, [false, false, true]);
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
        let model = Model::default();
        let mut check = once::Once::default();
        let set = creation(&name, quorum);
        check.committed(NODE, &set, &model).unwrap();
        let asked = &Asked {
            durability,
            ..put(1, "/keys/1")
        };
        let node = NODE;
        let database = DatabaseId::of(&name, 0);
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
    let model = Model::default();
    let mut check = once::Once::default();
    let verdict = served(&mut check, &model, &put(1, "/keys/1"), dot(5), 1);
    assert_reports(verdict, "its first outcome was");
}

/// A model in which each of these nodes has synced one block, and checkers that know nodes 0 to 3.
fn fleet_with_copies(nodes: &[usize]) -> (Model, Confirmations, Dot) {
    let mut model = Model::default();
    let mut check = Confirmations::default();
    let block = block(1, 10, put(1, "/k").ops.remove(0).change, &[]);
    for node in nodes {
        model.take(*node, &block);
        model.synced(*node, 1, 1);
    }
    for node in 0..4 {
        check.seen(&Observation::Booted { node }, &model).unwrap();
    }
    (model, check, block.dot())
}

#[test]
fn confirmed_key_must_be_found_by_a_holder_that_caught_up_later() {
    let (mut model, mut check, dot) = fleet_with_copies(&[0, 1]);
    let asked = put(1, "/kept/1");
    model.now = Time::secs(10);
    served(&mut check, &model, &asked, dot, 1).unwrap();
    let mut absent = |since: Option<u64>| {
        let seen = FleetObservation::Read {
            node: NODE,
            database: DATABASE,
            key: &asked.ops[0].key,
            value: None,
            since: since.map(Time::secs),
        };
        check.seen(&Observation::Fleet(&seen), &model)
    };
    assert_eq!(absent(None), Ok(()), "the holder is not ready");
    assert_eq!(absent(Some(5)), Ok(()), "confirmed during its catch-up");
    assert_reports(absent(Some(15)), "as absent");
}

#[test]
fn stale_read_is_reported_unless_the_client_allowed_it() {
    let mut check = Confirmations::default();
    let mut asked = put(1, "/kept/1");
    asked.read = asked.ops.pop().map(|op| op.key);
    assert_eq!(answered(&mut check, &asked, None, false), Ok(()));
    assert_reports(answered(&mut check, &asked, None, true), "did not allow");
    asked.stale = true;
    assert_eq!(answered(&mut check, &asked, None, true), Ok(()));
}

fn release(check: &mut Confirmations, model: &Model, node: usize, holders: u8) -> Verdict {
    let database = DATABASE;
    let dropped = false;
    let seen = FleetObservation::Releases {
        node,
        database,
        dropped,
        holders,
    };
    check.seen(&Observation::Fleet(&seen), model)
}

#[test]
fn lower_holder_count_excuses_only_concurrent_releases() {
    let (mut model, mut check, _) = fleet_with_copies(&[0, 1, 2]);
    let database = DATABASE;
    for holders in [1, 2] {
        let seen = FleetObservation::Holders { database, holders };
        check.seen(&Observation::Fleet(&seen), &model).unwrap();
    }
    release(&mut check, &model, 2, 1).unwrap();
    model.forget(2, DATABASE);
    assert_eq!(release(&mut check, &model, 0, 2), Ok(()));
    model.now = Time::secs(61);
    assert_reports(release(&mut check, &model, 0, 2), "only 1 of 2");
}

#[test]
fn destroyed_disk_excuses_a_release_only_if_it_had_a_full_copy() {
    let (mut model, mut check, _) = fleet_with_copies(&[0, 1, 2]);
    let full = model.copy(2, DATABASE).clone();
    let empty = Copy::default();
    model.forget(2, DATABASE);
    check.started(3, DATABASE, &empty, true, &model).unwrap();
    assert_reports(release(&mut check, &model, 0, 2), "only 1 of 2");
    check.started(2, DATABASE, &full, true, &model).unwrap();
    assert_eq!(release(&mut check, &model, 0, 2), Ok(()));
}

/// The verdict on a block at a member of this protocol level, or at an upgraded one.
fn merge_at_level(block: &crdt::Block, level: Option<u64>) -> Verdict {
    let mut model = Model::default();
    model.old_levels.insert(NODE + 1, 5);
    model.old_levels.extend(level.map(|level| (NODE, level)));
    let merging = Merging {
        node: NODE,
        database: DATABASE,
        block,
        before: model.copy(NODE, DATABASE),
        at: Time::ZERO,
        wall: crdt::WallTime(0),
        local: false,
    };
    upgrades::MixedFleet::default().merging(&merging, &model)
}

#[test]
fn linked_value_is_reported_only_at_a_member_of_level_5() {
    let change = Change::Put {
        value: vec![0; crdt::internal::links::MAX_UNLINKED_BYTES + 1].into(),
        expiry: None,
    };
    let plain = block(1, 10, change, &[]);
    let draft = crdt::Draft {
        database: DATABASE,
        author: plain.author(),
        seq: 1,
        stamp: plain.stamp(),
        parents: Vec::new(),
        ops: plain.ops().to_vec(),
        answers: Vec::new(),
    };
    let signer = crdt::testing::FakeSigner([1; 32]);
    let linked = crdt::Block::seal_linked(draft, true, &signer).unwrap();
    assert_eq!(merge_at_level(&plain, Some(5)), Ok(()));
    assert_reports(merge_at_level(&linked, Some(5)), "version 3");
    assert_eq!(merge_at_level(&linked, Some(6)), Ok(()));
    assert_eq!(merge_at_level(&linked, None), Ok(()));
}

#[test]
fn second_outcome_of_a_batch_is_allowed_only_if_an_old_member_skipped_agreement() {
    for (level, reaches_engine, allowed) in [(6, true, true), (6, false, false), (7, true, false)] {
        let mut model = Model::default();
        model.old_levels.insert(NODE, level);
        let mut asked = put(1, "/keys/1");
        asked.ops.extend(put(1, "/keys/2").ops);
        asked.conditional = false;
        asked.durability = None;
        let call = FleetObservation::Asked {
            node: NODE,
            database: DATABASE,
            asked: &asked,
        };
        let fault = Observation::Fault {
            number: 0,
            node: None,
        };
        let commit = Observation::Asked {
            client: 1,
            node: NODE,
            database: DATABASE,
            request: asked.request,
            ops: &asked.ops,
            durability: crdt::Durability::Buffered,
        };
        let mut check = once::Once::default();
        let events = [Observation::Fleet(&call), fault].into_iter();
        for seen in events.chain(reaches_engine.then_some(commit)) {
            check.seen(&seen, &model).unwrap();
        }
        answered(&mut check, &asked, Some(dot(1)), false).unwrap();
        let second = answered(&mut check, &asked, Some(dot(2)), false);
        assert_eq!(second.is_ok(), allowed, "{level} {reaches_engine}");
    }
}

/// An attempt of the request of `put(1, _)`. A block with the reserved key belongs to a term.
fn attempt(writer: u8, is_agreed: bool) -> crdt::Block {
    let change = Change::Put {
        value: Bytes::from_static(b"v"),
        expiry: None,
    };
    let template = block(writer, u64::from(writer), change, &[]);
    let mut ops = template.ops().to_vec();
    if is_agreed {
        ops[0].key = Key::ballots();
    }
    let draft = crdt::Draft {
        database: DATABASE,
        author: template.author(),
        seq: 1,
        stamp: template.stamp(),
        parents: Vec::new(),
        ops,
        answers: vec![crdt::Answer {
            request: crdt::RequestId([1; 16]),
            ops: vec![0],
        }],
    };
    crdt::Block::seal(draft, &crdt::testing::FakeSigner([writer; 32])).unwrap()
}

#[test]
fn response_with_another_attempt_is_allowed_only_after_a_fault_and_a_fence() {
    for (has_fault, has_fence, is_first_agreed, allowed) in [
        (true, true, false, true),
        (false, true, false, false),
        (true, false, false, false),
        (true, true, true, false),
    ] {
        let mut asked = put(1, "/keys/1");
        asked.conditional = false;
        asked.durability = None;
        let first = attempt(1, is_first_agreed);
        let second = attempt(2, true);
        let mut model = Model::default();
        model.take(NODE, &first);
        model.take(NODE + 1, &second);
        let mut check = once::Once::default();
        let call = FleetObservation::Asked {
            node: NODE,
            database: DATABASE,
            asked: &asked,
        };
        check.seen(&Observation::Fleet(&call), &model).unwrap();
        if has_fault {
            let fault = Observation::Fault {
                number: 0,
                node: None,
            };
            check.seen(&fault, &model).unwrap();
        }
        if has_fence {
            let fence = crdt::internal::fence_id(asked.request);
            let record = crdt::RequestRecord {
                dot: dot(1),
                ops: Vec::new(),
                stamp: crdt::Stamp(0),
            };
            let mut set = empty_set();
            set.requests.push((fence, record));
            check.committed(NODE, &set, &model).unwrap();
        }
        let verdict = served(&mut check, &model, &asked, second.dot(), 1);
        assert_eq!(
            verdict.is_ok(),
            allowed,
            "{has_fault} {has_fence} {is_first_agreed}"
        );
    }
}
