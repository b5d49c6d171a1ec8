//! Feeds invalid histories to the checkers that no mutation triggers.

use std::collections::BTreeMap;

use crdt::SnapshotWrite::{Seal, Switch};
use crdt::testing::{FakeSigner, Reference};
use crdt::{
    Answer, Author, Block, Change, DatabaseId, Dot, Draft, Durability, Heads, Key, Meta, Op,
    OpOutcome, Prefix, ReplicaId, RequestId, RequestRecord, Row, RowWrite, Stamp, Truncation,
    WallTime, WriteSet,
};
use kvdb_proto::engine::types::Written;

use super::*;
use crate::observe::Watched;
use crate::stray::Stray;

pub(super) const DATABASE: DatabaseId = DatabaseId([7; 32]);

#[track_caller]
pub(super) fn assert_reports(verdict: Verdict, text: &str) {
    let what = verdict.unwrap_err();
    assert!(what.contains(text), "{what}");
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

fn put(value: &'static str) -> Change {
    Change::Put {
        value: value.into(),
        expiry: None,
    }
}

/// A block with one op at `/k`, which supersedes its parents and applies the request `[writer; 16]`.
pub(super) fn block(writer: u8, stamp: u64, change: Change, superseded: &[&Block]) -> Block {
    let signer = FakeSigner([writer; 32]);
    let op = Op {
        key: key("/k"),
        change,
        superseded: superseded.iter().map(|block| block.dot()).collect(),
        kept: Vec::new(),
    };
    let mut heads = Heads::default();
    for block in superseded {
        heads.merge(block);
    }
    let author = Author {
        public_key: [writer; 32],
        nonce: 1,
    };
    let parents = heads.parents(Some(author.replica(&DATABASE)));
    let draft = Draft {
        database: DATABASE,
        author,
        seq: 1,
        stamp: Stamp(stamp),
        parents,
        ops: vec![op],
        answers: vec![Answer {
            request: RequestId([writer; 16]),
            ops: vec![0],
        }],
    };
    Block::seal(draft, &signer).unwrap()
}

fn model_of(blocks: &[&Block]) -> Model {
    let mut model = Model::default();
    for block in blocks {
        model.take(0, block);
    }
    model
}

#[test]
fn responses_out_of_order_are_reported() {
    let mut check = order::ClientOrder::default();
    let replica = ReplicaId([9; 16]);
    let mut respond = |seq| {
        let dot = Some(Dot { replica, seq });
        let ops = vec![OpOutcome::Put];
        let response = Observation::Answered {
            client: 3,
            node: 0,
            database: DATABASE,
            request: RequestId([1; 16]),
            ops: &[],
            durability: Durability::Buffered,
            answer: &Ok(Written { dot, ops }),
        };
        check.seen(&response, &Model::default())
    };
    assert!(respond(4).is_ok() && respond(5).is_ok());
    assert_reports(respond(3), "out of order");
}

#[test]
fn resurrected_value_is_reported() {
    let first = block(1, 10, put("a"), &[]);
    let delete = block(2, 20, Change::Tombstone, &[&first]);
    let model = model_of(&[&first, &delete]);
    let mut set = empty_set();
    assert!(deleted::Deleted.committed(0, &set, &model).is_ok());
    set.rows.push(row_write(key("/k"), "a".into()));
    assert_reports(deleted::Deleted.committed(0, &set, &model), "back");
    assert!(rows::Rows.committed(0, &set, &model).is_err());
}

/// A row with one sibling.
pub(super) fn row_write(at: Key, value: bytes::Bytes) -> RowWrite {
    let change = Change::Put {
        value,
        expiry: None,
    };
    let fold = Reference::fold([&block(1, 10, change, &[])]);
    RowWrite {
        key: at,
        row: Row::new(fold.rows[&key("/k")].clone()),
        dropped: Vec::new(),
    }
}

pub(super) fn empty_set() -> WriteSet {
    WriteSet {
        database: DATABASE,
        rows: Vec::new(),
        blocks: Vec::new(),
        vv: Vec::new(),
        heads: crdt::HeadsChange::None,
        meta: Meta::default(),
        requests: Vec::new(),
        forgotten: Vec::new(),
        truncation: Truncation::default(),
        snapshot: Vec::new(),
    }
}

#[test]
fn snapshot_staging_that_changes_a_row_is_reported() {
    let first = block(1, 10, put("a"), &[]);
    let model = model_of(&[&first]);
    let mut set = empty_set();
    set.snapshot.push(Seal);
    let mut check = unchanged::Unchanged::default();
    assert!(check.committed(0, &set, &model).is_ok());
    set.rows.push(row_write(key("/k"), "a".into()));
    assert!(check.committed(0, &set, &model).unwrap_err().contains("/k"));
    set.snapshot.push(Switch { revision: 3 });
    assert_eq!(check.committed(0, &set, &model), Ok(()));
}

#[test]
fn discarding_a_newer_outcome_first_is_reported_unless_it_is_replaced() {
    let old = block(1, 10, put("a"), &[]);
    let model = model_of(&[&old]);
    let newer = RequestId([2; 16]);
    let mut check = retention::Retention::new(0);
    let mut set = empty_set();
    set.forgotten.push((newer, Stamp(20)));
    assert_reports(check.trimming(0, &set, &model), "which is older");
    let dot = old.dot();
    let ops = vec![0];
    let stamp = Stamp(30);
    set.requests
        .push((newer, RequestRecord { dot, ops, stamp }));
    assert_eq!(check.trimming(0, &set, &model), Ok(()));
}

#[test]
fn compaction_is_excused_only_for_acknowledged_blocks() {
    let model = Model::default();
    let mut check = history::History::new(1);
    let database = DATABASE;
    let replica = ReplicaId([9; 16]);
    let compacts = |check: &mut history::History, seq| {
        let mut set = empty_set();
        let dot = Dot { replica, seq };
        set.truncation.entries.push(crdt::LogEntry {
            revision: seq,
            dot,
            bytes: 1,
        });
        check.trimming(0, &set, &model).is_ok()
    };
    // Neither a hostile peer nor a lost disk counts as a copy by itself.
    let number = crate::faults::number_of("hostile-peer").unwrap();
    let node = 2;
    let how = End::Disk;
    let lost = 1;
    for fault in [
        Observation::Fault {
            number,
            node: Some(1),
        },
        Observation::Ended { node, how, lost },
    ] {
        check.seen(&fault, &model).unwrap();
    }
    assert!(!compacts(&mut check, 1));
    for (node, seq) in [(0, 9), (1, 2)] {
        let durable = &[(replica, seq)];
        let ack = Observation::AckForged {
            node,
            database,
            durable,
        };
        check.seen(&ack, &model).unwrap();
    }
    assert!(compacts(&mut check, 2) && !compacts(&mut check, 3));
}

#[test]
fn redial_without_backoff_is_reported() {
    let address = &"/ip4/172.17.0.2/tcp/4001".parse().unwrap();
    let mut model = Model::default();
    let mut check = dials::Dials::default();
    let mut dial = |at, stray| {
        model.now = Time::ms(at);
        check.seen(
            &Observation::StrayDial {
                node: 0,
                address,
                stray,
            },
            &model,
        )
    };
    for at in [0, 1_000, 3_000] {
        assert_eq!(dial(at, Stray::Nobody), Ok(()));
    }
    assert_reports(dial(4_000, Stray::Nobody), "expected a backoff");
    assert!(dial(90_000, Stray::Itself).is_ok() && dial(90_001, Stray::Itself).is_err());
}

#[test]
fn replicas_that_have_not_converged_are_reported() {
    let mut scenario = crate::scenarios::load("m01").unwrap();
    scenario.script = "1 cut 0 1\n2 put 0 /k a\n4 join 0 1".to_owned();
    scenario.nodes = 2;
    let mut world = crate::world::World::new(&scenario, 1, Vec::new());
    let mut verdict_at = |seconds| {
        while world.step(Time::secs(seconds)) {}
        equality::Equality.finish(&world.view(), &Model::default())
    };
    assert_reports(verdict_at(3), "version vectors");
    assert_eq!(verdict_at(60), Ok(()));
}

#[test]
fn wrong_listings_tokens_and_missed_watch_events_are_reported() {
    let one = block(1, 10, put("a"), &[]);
    let two = block(2, 20, put("b"), &[]);
    let mut model = model_of(&[&one, &two]);
    let mut check = watch::Watching::default();
    let mut observe = |model: &Model, what: Watched<'_>| {
        let seen = Observation::Watch {
            watcher: 0,
            node: 0,
            database: DATABASE,
            prefix: &Prefix::root(),
            what,
        };
        check.seen(&seen, model)
    };
    let [wrong, right] = &[&one, &two].map(|block| BTreeMap::from([(key("/k"), block.dot())]));
    let token = |block: &Block| format!("1-{}-0000000000000000", block.dot());
    let [valid, foreign] = [&one, &two].map(|block| token(block).parse().unwrap());
    let at = 2;
    let wall = WallTime(0);
    let listed = |map| Watched::Listed { map, at, wall };
    for (what, allowed) in [
        (listed(right), true),
        (listed(wrong), false),
        (Watched::CaughtUp { map: right }, true),
        (Watched::Resumed(valid), true),
        (Watched::CaughtUp { map: wrong }, false),
        (Watched::TooOld(valid), false),
        (Watched::Resumed(foreign), false),
    ] {
        let text = format!("{what:?}");
        assert_eq!(observe(&model, what).is_ok(), allowed, "{text}");
    }
    // After a snapshot switch the token may be refused, or accepted and followed by a reset.
    let mut set = empty_set();
    set.snapshot.push(Switch { revision: 3 });
    model.switch(0, &set).unwrap();
    assert_eq!(observe(&model, Watched::TooOld(valid)), Ok(()));
    assert_eq!(observe(&model, Watched::Resumed(valid)), Ok(()));
    let caught_up = Watched::CaughtUp { map: right };
    assert_reports(observe(&model, caught_up), "snapshot");
}
