//! Feeds invalid histories to the checkers that no mutation triggers.

use std::collections::BTreeMap;

use crdt::testing::{FakeSigner, Reference};
use crdt::{
    Answer, Author, Block, Change, DatabaseId, Dot, Draft, Durability, Heads, Key, LocalOp, Meta,
    Op, OpOutcome, ReplicaId, RequestId, RequestRecord, Row, RowWrite, Stamp, Truncation, WallTime,
    WriteSet,
};
use kvdb_proto::engine::types::Written;

use super::*;
use crate::observe::Watched;
use crate::runner::{Extras, run};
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

/// A block of one op, on top of `parents`, which it supersedes.
pub(super) fn block(
    writer: u8,
    seq: u64,
    stamp: u64,
    change: Change,
    superseded: &[&Block],
) -> Block {
    answering(writer, seq, stamp, change, superseded, Vec::new())
}

fn answering(
    writer: u8,
    seq: u64,
    stamp: u64,
    change: Change,
    superseded: &[&Block],
    answers: Vec<Answer>,
) -> Block {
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
        seq,
        stamp: Stamp(stamp),
        parents,
        ops: vec![op],
        answers,
    };
    Block::seal(draft, &signer).unwrap()
}

fn truth_of(blocks: &[&Block]) -> Model {
    let mut model = Model::default();
    for block in blocks {
        model.take(0, block);
    }
    model
}

fn answered<'a>(
    answer: &'a Result<Written, kvdb_proto::WriteError>,
    ops: &'a [LocalOp],
) -> Observation<'a> {
    let (request, durability) = (RequestId([1; 16]), Durability::Buffered);
    Observation::Answered {
        client: 3,
        node: 0,
        database: DATABASE,
        request,
        ops,
        durability,
        answer,
    }
}

#[test]
fn order_of_one_caller_notices_an_earlier_dot_after_a_later_one() {
    let mut check = order::Callers::default();
    let replica = ReplicaId([9; 16]);
    let mut say = |seq| {
        let answer = Ok(Written {
            dot: Some(Dot { replica, seq }),
            ops: vec![OpOutcome::Put],
        });
        check.seen(&answered(&answer, &[]), &Model::default())
    };
    assert!(say(4).is_ok() && say(5).is_ok());
    assert!(say(3).unwrap_err().contains("after"));
}

#[test]
fn a_deleted_value_that_is_written_again_is_noticed() {
    let first = block(1, 1, 10, put("a"), &[]);
    let delete = block(2, 1, 20, Change::Tombstone, &[&first]);
    let model = truth_of(&[&first, &delete]);
    let mut set = empty_set();
    assert!(deleted::Deleted.committed(0, &set, &model).is_ok());
    set.rows.push(row_write(key("/k"), "a".into()));
    assert!(
        deleted::Deleted
            .committed(0, &set, &model)
            .unwrap_err()
            .contains("back")
    );
    assert!(rows::Rows.committed(0, &set, &model).is_err());
}

/// A row with one sibling.
pub(super) fn row_write(at: Key, value: bytes::Bytes) -> RowWrite {
    let change = Change::Put {
        value,
        expiry: None,
    };
    let fold = Reference::fold([&block(1, 1, 10, change, &[])]);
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
fn housekeeping_that_writes_a_row_is_noticed() {
    let first = block(1, 1, 10, put("a"), &[]);
    let model = truth_of(&[&first]);
    let mut set = empty_set();
    set.snapshot.push(crdt::SnapshotWrite::Seal);
    let mut check = unchanged::Unchanged::default();
    assert!(check.committed(0, &set, &model).is_ok());
    set.rows.push(row_write(key("/k"), "a".into()));
    assert!(check.committed(0, &set, &model).unwrap_err().contains("/k"));
    set.snapshot
        .push(crdt::SnapshotWrite::Switch { revision: 3 });
    assert!(
        check.committed(0, &set, &model).is_ok(),
        "a switch is meant to be seen"
    );
}

#[test]
fn an_outcome_that_is_forgotten_before_an_older_one_is_noticed_and_one_that_is_only_replaced_is_not()
 {
    let (old, other) = (RequestId([1; 16]), RequestId([2; 16]));
    let model = truth_of(&[&answering(
        1,
        1,
        10,
        put("a"),
        &[],
        vec![Answer {
            request: old,
            ops: vec![0],
        }],
    )]);
    let mut check = retention::Retention::new(0);
    let mut set = empty_set();
    set.forgotten.push((other, Stamp(20)));
    assert!(
        check
            .trimming(0, &set, &model)
            .unwrap_err()
            .contains("which is older")
    );
    // The record that a snapshot had left, which was given up.
    let dot = Dot {
        replica: ReplicaId([9; 16]),
        seq: 1,
    };
    set.requests.push((
        other,
        RequestRecord {
            dot,
            ops: vec![0],
            stamp: Stamp(30),
        },
    ));
    assert!(check.trimming(0, &set, &model).is_ok());
}

#[test]
fn compaction_is_excused_only_for_acknowledged_blocks() {
    let (model, mut check) = (Model::default(), history::History::new(1));
    let (database, replica) = (DATABASE, ReplicaId([9; 16]));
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
    let (node, how, lost) = (2, End::Disk, 1);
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
fn a_node_that_dials_in_vain_without_a_pause_is_noticed() {
    let address: kvdb_proto::Multiaddr = "/ip4/172.17.0.2/tcp/4001".parse().unwrap();
    let (mut model, mut check) = (Model::default(), dials::Dials::default());
    let mut dial = |at, stray| {
        model.now = Time::ms(at);
        check.seen(
            &Observation::StrayDial {
                node: 0,
                address: &address,
                stray,
            },
            &model,
        )
    };
    assert!(
        dial(0, Stray::Nobody).is_ok()
            && dial(1_000, Stray::Nobody).is_ok()
            && dial(3_000, Stray::Nobody).is_ok()
    );
    assert!(
        dial(4_000, Stray::Nobody)
            .unwrap_err()
            .contains("expected a backoff")
    );
    assert!(dial(90_000, Stray::Itself).is_ok() && dial(90_001, Stray::Itself).is_err());
}

/// Looks at the end of a run before it has come.
#[derive(Debug, Default)]
struct Early {
    found: std::rc::Rc<std::cell::RefCell<Vec<String>>>,
}

impl Checker for Early {
    fn name(&self) -> &'static str {
        "early"
    }

    fn observe(&mut self, _: Time, seen: &Observation<'_>, world: &WorldView<'_>) -> Verdict {
        if matches!(seen, Observation::Committed { .. })
            && world.nodes() == 2
            && world.is_up(0)
            && world.is_up(1)
        {
            self.found
                .borrow_mut()
                .extend(equality::Equality.finish(world, &Model::default()).err());
        }
        Ok(())
    }
}

#[test]
fn replicas_that_differ_are_noticed_and_those_that_do_not_are_not() {
    let scenario = Scenario {
        nodes: 2,
        workload: crate::scenario::Workload {
            clients: 1,
            operations: 5,
            ..Default::default()
        },
        faults: crate::scenario::Faults {
            seconds: 5,
            gap_ms: 0,
            ..Default::default()
        },
        ..Scenario::default()
    };
    let early = Early::default();
    let found = std::rc::Rc::clone(&early.found);
    let outcome = run(
        &scenario,
        1,
        Extras {
            checkers: vec![Box::new(early)],
            ..Extras::default()
        },
    );
    // In the end they are equal, and just after a write they are not.
    assert_eq!(outcome.violation, None);
    assert!(
        found
            .borrow()
            .iter()
            .any(|what| what.contains("version vectors")),
        "{:?}",
        found.borrow()
    );
}

#[test]
fn watchers_that_are_told_less_or_go_on_from_nowhere_are_noticed() {
    let (one, two) = (
        block(1, 1, 10, put("a"), &[]),
        block(2, 1, 20, put("b"), &[]),
    );
    let mut model = truth_of(&[&one, &two]);
    let prefix = Prefix::root();
    let says = |model: &Model, what: Watched<'_>, check: &mut watch::Watching| {
        check.seen(
            &Observation::Watch {
                watcher: 0,
                node: 0,
                database: DATABASE,
                prefix: &prefix,
                what,
            },
            model,
        )
    };
    let mut check = watch::Watching::default();
    let (right, wrong) = (
        BTreeMap::from([(key("/k"), two.dot())]),
        BTreeMap::from([(key("/k"), one.dot())]),
    );
    assert!(
        says(
            &model,
            Watched::Listed {
                map: &right,
                at: 2,
                wall: WallTime(0)
            },
            &mut check
        )
        .is_ok()
    );
    assert!(
        says(
            &model,
            Watched::Listed {
                map: &wrong,
                at: 2,
                wall: WallTime(0)
            },
            &mut check
        )
        .is_err()
    );
    assert!(says(&model, Watched::CaughtUp { map: &right }, &mut check).is_ok());
    let token = |text: String| text.parse::<kvdb_proto::WatchToken>().unwrap();
    let good = token(format!("1-{}-0000000000000000", one.dot()));
    assert!(says(&model, Watched::Resumed(good), &mut check).is_ok());
    assert!(says(&model, Watched::CaughtUp { map: &wrong }, &mut check).is_err());
    assert!(says(&model, Watched::TooOld(good), &mut check).is_err());
    assert!(
        says(
            &model,
            Watched::Resumed(token(format!("1-{}-0000000000000000", two.dot()))),
            &mut check
        )
        .is_err()
    );
    let mut set = empty_set();
    set.snapshot
        .push(crdt::SnapshotWrite::Switch { revision: 3 });
    model.switch(0, &set).unwrap();
    assert!(says(&model, Watched::TooOld(good), &mut check).is_ok());
    assert!(
        says(&model, Watched::Resumed(good), &mut check).is_ok(),
        "the log has it; what came after it ends in a reset"
    );
    assert!(
        says(&model, Watched::CaughtUp { map: &right }, &mut check)
            .unwrap_err()
            .contains("snapshot")
    );
}
