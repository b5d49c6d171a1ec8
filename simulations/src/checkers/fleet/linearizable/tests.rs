//! Histories of one key at two holders. Write `n` has the value `n`, and a writer of its own.

use crdt::{Block, WallTime};
use hoarder_proto::{Durability, PeerId};

use super::*;
use crate::checkers::tests::{DATABASE, assert_reports, block};
use crate::fleet::listing::Version;
use crate::time::Time;

const HOLDERS: [NodeId; 2] = [0, 1];
const WEAK: u8 = 9;

fn key() -> Key {
    Key::parse("/k").unwrap()
}

fn put(number: u8) -> Change {
    Change::Put {
        value: number.to_string().into(),
        expiry: None,
    }
}

fn block_of(number: u8) -> Block {
    block(number, number.into(), put(number), &[])
}

fn write(number: u8) -> Asked {
    Asked {
        number: number.into(),
        client: 0,
        request: RequestId([number; 16]),
        name: 0,
        ops: vec![LocalOp::new(key(), put(number))],
        durability: (number == WEAK).then_some(Durability::Local),
        conditional: false,
        read: None,
        stale: false,
    }
}

#[derive(Default)]
struct Run {
    check: Linearizable,
    model: Model,
}

impl Run {
    /// Both holders have write 1.
    fn new() -> Self {
        let mut run = Self::default();
        for node in HOLDERS {
            run.observe(&Observation::Booted { node });
        }
        run.confirm(1);
        run
    }

    fn observe(&mut self, seen: &Observation<'_>) {
        self.check.seen(seen, &self.model).unwrap();
    }

    fn start(&mut self, asked: &Asked) {
        self.observe(&Observation::Fleet(&FleetObservation::Asked {
            node: 0,
            database: DATABASE,
            asked,
        }));
    }

    fn end(&mut self, asked: &Asked, payload: Bytes) {
        self.observe(&Observation::Fleet(&FleetObservation::Answered {
            node: 0,
            asked,
            since: Time::ZERO,
            code: Code::Done,
            answer: &Answer::plain(PeerId::random(), payload),
        }));
    }

    fn merge(&mut self, node: NodeId, number: u8) {
        let block = &block_of(number);
        let merging = Merging {
            node,
            database: DATABASE,
            block,
            before: self.model.copy(node, DATABASE),
            at: Time::ZERO,
            wall: WallTime(0),
            local: node == 0,
        };
        self.check.merging(&merging, &self.model).unwrap();
        self.model.take(node, block);
    }

    fn store(&mut self, node: NodeId, number: u8) {
        self.merge(node, number);
        self.model.synced(node, 1, 1);
    }

    /// Makes a write that both holders store.
    fn confirm(&mut self, number: u8) {
        self.start(&write(number));
        for node in HOLDERS {
            self.store(node, number);
        }
        self.end(&write(number), Bytes::new());
    }

    /// Makes the weak write, which only holder 0 stores.
    fn write_weakly(&mut self) {
        self.start(&write(WEAK));
        self.store(0, WEAK);
        self.end(&write(WEAK), Bytes::new());
    }

    /// Judges the history after a read that finds this write.
    fn read(&mut self, number: u8) -> Verdict {
        let asked = Asked {
            ops: Vec::new(),
            read: Some(key()),
            ..write(100)
        };
        let version = Version {
            key: key(),
            dot: block_of(number).dot(),
            value: number.to_string().into(),
            hides_siblings: false,
        };
        self.start(&asked);
        self.end(&asked, listing::encode(&[version]));
        self.check.verdict(&self.model)
    }

    /// Judges the history after a read finds an overwritten value.
    fn overwritten_value_returns(&mut self) -> Verdict {
        self.confirm(2);
        self.confirm(3);
        self.read(2)
    }
}

#[test]
fn order_is_checked_again_once_every_holder_has_stored_a_weak_write() {
    let mut run = Run::new();
    run.write_weakly();
    run.store(1, WEAK);
    assert_reports(run.overwritten_value_returns(), "both before and after");
}

#[test]
fn order_is_not_checked_while_a_holder_lacks_a_weak_write() {
    let mut run = Run::new();
    run.write_weakly();
    assert_eq!(run.overwritten_value_returns(), Ok(()));
}

#[test]
fn weak_write_counts_as_missing_until_it_is_synced() {
    let mut run = Run::new();
    run.write_weakly();
    run.merge(1, WEAK);
    run.start(&write(2));
    assert!(!run.check.suspended.is_empty());
    run.model.synced(1, 1, 1);
    run.start(&write(3));
    assert!(run.check.suspended.is_empty());
}

#[test]
fn holder_that_has_left_is_not_awaited() {
    let mut run = Run::new();
    run.write_weakly();
    run.observe(&Observation::Ended {
        node: 1,
        how: End::Gone,
        lost: 0,
    });
    assert_reports(run.overwritten_value_returns(), "both before and after");
}

#[test]
fn weak_write_interrupts_the_order_only_when_it_is_committed() {
    for is_committed in [false, true] {
        let mut run = Run::new();
        run.start(&write(WEAK));
        run.confirm(2);
        for node in HOLDERS.into_iter().filter(|_| is_committed) {
            run.store(node, WEAK);
        }
        assert_eq!(run.read(1).is_ok(), is_committed);
    }
}

#[test]
fn put_is_weak_only_if_a_holder_of_level_5_commits_it() {
    for (old_node, level, is_weak) in [(0, 5, true), (0, 6, false), (1, 5, false)] {
        let mut run = Run::new();
        run.model.old_levels.insert(old_node, level);
        let asked = write(2);
        run.start(&asked);
        run.observe(&Observation::Asked {
            client: 0,
            node: 0,
            database: DATABASE,
            request: asked.request,
            ops: &asked.ops,
            durability: crdt::Durability::Buffered,
        });
        run.confirm(2);
        assert_eq!(run.read(1).is_ok(), is_weak, "n{old_node} at {level}");
    }
}
