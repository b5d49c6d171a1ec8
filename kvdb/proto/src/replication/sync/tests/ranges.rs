//! Range reconciliation of diverged replicas.

use crdt::{Digest, Key, Row};

use super::*;
use crate::limits::replication::{
    MAX_COMPARISONS, MAX_DIFFERING_KEYS, MAX_RANGE_KEYS, MAX_RANGE_READS, MAX_RANGE_STILL,
    MAX_RANGE_TRIES, MAX_RANGES_LEFT, MAX_TWO_BLOCKS,
};
use crate::replication::ranges::{Differing, RangeFound, read_range};
use crate::wire::{RangeFrame, RangeRefusal, Span};

/// Two equal replicas of so many keys.
fn pair(keys: usize, seed: u64) -> (World, DatabaseId) {
    let mut world = World::seeded(2, seed);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    (0..keys).for_each(|i| world.put(i % 2, db, &key(i).to_string(), 3));
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    world.disconnect(0, 1);
    (world, db)
}

fn key(i: usize) -> Key {
    Key::parse(&format!("/k/{i:05}")).unwrap()
}

impl World {
    /// Another row at a key of one replica, and the digest that goes with it.
    fn damage(&mut self, n: usize, db: DatabaseId, key: &Key, change: impl FnOnce(&mut Row)) {
        let sum = |row: &Row| {
            row.siblings()
                .iter()
                .fold(0_u128, |sum, one| sum.wrapping_add(one.check.0))
        };
        self.nodes[n]
            .engine
            .store_mut()
            .damage(&db, key, |row, digest| {
                let before = sum(row);
                change(row);
                *digest = Digest(digest.0.wrapping_sub(before).wrapping_add(sum(row)));
            });
    }

    fn lose(&mut self, n: usize, db: DatabaseId, key: &Key) {
        self.damage(n, db, key, |row| *row = Row::default());
    }

    /// Restarts both nodes, so that they load their state from their stores.
    fn reopen(&mut self, db: DatabaseId) {
        (0..2).for_each(|n| self.restart(n, &[db]));
        self.connect(0, 1);
    }

    fn found(&self, n: usize, db: &DatabaseId) -> Comparison {
        self.nodes[n]
            .machine
            .comparisons(db)
            .next()
            .cloned()
            .unwrap()
    }
}

fn flip(row: &mut Row) {
    let mut siblings = row.siblings().to_vec();
    siblings[0].check.0 ^= 1;
    *row = Row::new(siblings);
}

#[test]
fn differing_keys_are_reported_on_both_sides() {
    for (keys, seed) in [(1, 1), (5, 2), (63, 3), (64, 4), (65, 5), (700, 6)] {
        let (mut world, db) = pair(keys, seed);
        let first = key(0);
        let last = key(keys - 1);
        let middle = key(keys / 2);
        world.damage(0, db, &first, flip);
        world.lose(1, db, &last);
        world.lose(0, db, &middle);
        world.reopen(db);
        world.settle();
        let mut expected = BTreeMap::from([
            (first, Side::Both),
            (last, Side::Here),
            (middle, Side::There),
        ]);
        if keys == 1 {
            // One key lost by both.
            assert!(world.nodes[0].machine.comparisons(&db).next().is_none());
            continue;
        }
        let found = world.found(0, &db);
        assert_eq!(
            (&found.state, &found.keys, found.more),
            (&CompareState::Done, &expected, 0),
            "{keys}"
        );
        for side in expected.values_mut() {
            *side = match side {
                Side::Here => Side::There,
                Side::There => Side::Here,
                Side::Both => Side::Both,
            };
        }
        assert_eq!(world.found(1, &db).keys, expected, "{keys}");
        // Each level asks once about what differs.
        let asks = world.nodes[0].sent["asks"];
        assert!(asks <= 10, "{asks} questions for {keys} keys");
        assert!(world.nodes.iter().all(|node| node.cut.is_empty()));
    }
}

#[test]
fn differing_keys_beyond_the_limit_are_counted() {
    let (mut world, db) = pair(2_600, 7);
    (300..2_300).for_each(|i| world.lose(1, db, &key(i)));
    world.reopen(db);
    world.settle();
    for n in 0..2 {
        let Comparison {
            state, keys, more, ..
        } = world.found(n, &db);
        let side = if n == 0 { Side::Here } else { Side::There };
        assert_eq!(
            (state, keys.len()),
            (CompareState::Done, MAX_DIFFERING_KEYS)
        );
        assert!(keys.values().all(|found| *found == side), "{n}");
        assert!(more >= 1_000, "{more}");
    }
}

#[test]
fn a_comparison_survives_cuts_and_writes_meanwhile() {
    for seed in 0..30 {
        let (mut world, db) = pair(400, seed);
        let lost = [3, 77, 78, 250, 399].map(key);
        for key in &lost {
            world.lose(1, db, key);
        }
        world.reopen(db);
        for round in 0..6 {
            for _ in 0..20 + 7 * seed {
                world.step();
            }
            world.put(round % 2, db, "/other", 5);
            world.disconnect(0, 1);
            while world.step() {}
            world.connect(0, 1);
            world.pass(Duration::from_millis(150));
        }
        world.settle();
        let expected: BTreeMap<Key, Side> =
            lost.iter().map(|key| (key.clone(), Side::Here)).collect();
        let found = world.found(0, &db);
        assert_eq!(
            (found.state, found.keys),
            (CompareState::Done, expected),
            "seed {seed}"
        );
    }
}

#[test]
fn resolved_differences_are_cleared() {
    let (mut world, db) = pair(20, 1);
    let kept = world.nodes[1].engine.store().clone();
    world.lose(1, db, &key(4));
    world.reopen(db);
    world.settle();
    assert_eq!(world.found(0, &db).keys.len(), 1);
    *world.nodes[1].engine.store_mut() = kept;
    world.restart(1, &[db]);
    world.connect(0, 1);
    world.settle();
    assert!(world.nodes[0].machine.comparisons(&db).next().is_none());
}

#[test]
fn equal_replicas_are_compared_on_request() {
    let (mut world, db) = pair(300, 1);
    world.connect(0, 1);
    world.settle();
    let other = world.nodes[1].id;
    assert!(!world.nodes[0].machine.compare(database("other"), other).0);
    let (begun, outputs) = world.nodes[0].machine.compare(db, other);
    assert!(begun && outputs.len() == 1);
    world.call(0, |_, _| outputs);
    world.settle();
    assert!(world.found(0, &db).is_equal());
    assert_eq!(
        world.nodes[0]
            .machine
            .comparisons(&database("other"))
            .count(),
        0
    );
}

#[test]
fn mismatched_range_response_ends_the_stream() {
    let part = |i: usize, keys| crate::wire::Part {
        through: key(i),
        keys,
        digest: Digest(1),
    };
    let cases = [
        (vec![], Some(key(1)), true),
        (vec![part(1, 1)], None, false),
        (vec![part(1, 1)], Some(key(5)), false),
    ];
    for (parts, through, bad) in cases {
        let (mut world, db) = pair(20, 1);
        world.lose(1, db, &key(4));
        world.reopen(db);
        while !world.nodes[0].sent.contains_key("asks") {
            assert!(world.step());
        }
        let other = world.nodes[1].id;
        for number in 0..20 {
            let parts = parts.clone();
            let frame = RangeFrame::Parts {
                number,
                vv_hash: [0; 32],
                parts,
                through: through.clone(),
            };
            world.receive(0, other, &Frame::Ranges(db, frame));
        }
        assert_eq!(
            !world.nodes[0].cut.is_empty(),
            bad,
            "{:?}",
            world.nodes[0].cut
        );
    }
}

/// A node with an empty database, and so many peers that have it open too.
fn with_peers(peers: usize) -> (World, DatabaseId) {
    let mut world = World::of(peers + 1);
    let db = database("d");
    (0..=peers).for_each(|n| world.open(n, db));
    (1..=peers).for_each(|n| world.connect(0, n));
    world.settle();
    (world, db)
}

#[test]
fn few_ranges_are_read_for_peers_at_a_time_and_the_next_one_asks_again() {
    let (mut world, db) = with_peers(MAX_RANGE_READS + 1);
    let ask = |world: &mut World, n: usize| {
        let from = world.nodes[n].id;
        let now = world.now;
        let frame = Frame::Ranges(
            db,
            RangeFrame::Ask {
                number: 7,
                span: Span::default(),
            },
        );
        world.nodes[0]
            .machine
            .handle(Input::Frame(from, frame), now)
    };
    for n in 1..=MAX_RANGE_READS {
        assert!(
            matches!(ask(&mut world, n)[..], [Output::ReadRange { .. }]),
            "{n}"
        );
    }
    let refused = ask(&mut world, MAX_RANGE_READS + 1);
    let [
        Output::Send(_, Frame::Ranges(_, RangeFrame::Refused { reason, .. })),
        Output::Report(Report::Busy(..)),
    ] = refused[..]
    else {
        panic!("{refused:?}")
    };
    assert_eq!(reason, RangeRefusal::Busy);
}

/// The peer answers the question among these outputs, and then this is read here.
fn answered(
    machine: &mut SyncMachine,
    outputs: &[Output],
    read: RangeRead,
    now: Moment,
) -> Vec<Output> {
    let asked = outputs.iter().find_map(|output| match output {
        Output::Send(to, Frame::Ranges(db, RangeFrame::Ask { number, .. })) => {
            Some((*to, *db, *number))
        }
        _ => None,
    });
    let (other, db, number) = asked.unwrap();
    let answer = RangeFrame::Parts {
        number,
        vv_hash: [0; 32],
        parts: Vec::new(),
        through: None,
    };
    machine.handle(Input::Frame(other, Frame::Ranges(db, answer)), now);
    machine.handle(
        Input::RangeRead(RangeReader::Own(other, number), db, Some(read)),
        now,
    )
}

/// How often a peer is asked whose replica never has the blocks of this one; the hash of what is here, each time.
fn asked_in_vain(hash: fn(u8) -> [u8; 32]) -> u32 {
    let (mut world, db) = with_peers(1);
    let other = world.nodes[1].id;
    let mut now = world.now;
    let machine = &mut world.nodes[0].machine;
    let mut outputs = machine.compare(db, other).1;
    for round in 1..=u8::MAX {
        let read = RangeRead {
            vv_hash: hash(round),
            found: RangeFound::Differing(Vec::new()),
        };
        answered(machine, &outputs, read, now);
        if machine
            .comparisons(&db)
            .any(|comparison| comparison.state == CompareState::Moving)
        {
            return u32::from(round);
        }
        now += Duration::from_secs(1);
        outputs = machine.handle(Input::Tick, now);
    }
    panic!("asked without end");
}

#[test]
fn comparison_of_changing_replicas_has_limited_retries() {
    assert_eq!(asked_in_vain(|round| [round; 32]), MAX_RANGE_TRIES);
    // Only from the second time on both may be as they were.
    assert_eq!(asked_in_vain(|_| [1; 32]), MAX_RANGE_STILL + 1);
}

#[test]
fn a_peer_that_leaves_too_many_ranges_to_ask_about_is_cut_off() {
    for (count, cut) in [(MAX_RANGES_LEFT, false), (MAX_RANGES_LEFT + 1, true)] {
        let (mut world, db) = with_peers(1);
        let other = world.nodes[1].id;
        let now = world.now;
        let machine = &mut world.nodes[0].machine;
        let asks = machine.compare(db, other).1;
        let span = Span::default();
        let digest = Digest::default();
        let part = Differing {
            span,
            theirs: 2,
            mine: 0,
            keys: Vec::new(),
            last: None,
            digest,
        };
        let read = RangeRead {
            vv_hash: [0; 32],
            found: RangeFound::Differing(vec![part; count]),
        };
        let outputs = answered(machine, &asks, read, now);
        let reason = outputs.into_iter().find_map(|output| match output {
            Output::Disconnect(_, reason) => Some(reason),
            _ => None,
        });
        assert_eq!(
            reason,
            cut.then_some(DisconnectReason::Misbehaved(Misbehaviour::Range)),
            "{count}"
        );
    }
}

#[test]
fn key_counts_saturate() {
    let (mut world, db) = with_peers(1);
    let other = world.nodes[1].id;
    let now = world.now;
    let machine = &mut world.nodes[0].machine;
    let asks = machine.compare(db, other).1;
    let part = |theirs, keys: usize| Differing {
        span: Span {
            after: None,
            through: Some(key(keys)),
        },
        theirs,
        mine: keys as u64,
        keys: (0..keys).map(key).collect(),
        last: None,
        digest: Digest::default(),
    };
    // The last one is looked at first, and fills the list.
    let parts = vec![
        part(u64::MAX >> 1, 0),
        part(u64::MAX >> 1, 0),
        part(u64::MAX >> 1, 0),
        part(1, MAX_DIFFERING_KEYS),
    ];
    answered(
        machine,
        &asks,
        RangeRead {
            vv_hash: [0; 32],
            found: RangeFound::Differing(parts),
        },
        now,
    );
    let found = machine.comparisons(&db).next().unwrap();
    assert_eq!(
        (found.keys.len(), found.more),
        (MAX_DIFFERING_KEYS, u64::MAX)
    );
}

#[test]
fn of_too_many_comparisons_the_oldest_is_forgotten() {
    let databases: Vec<DatabaseId> = (0..=MAX_COMPARISONS)
        .map(|n| database(&format!("d{n}")))
        .collect();
    let other = peer(2);
    for (count, first) in [(MAX_COMPARISONS, true), (MAX_COMPARISONS + 1, false)] {
        let mut machine = Release::Current.machine(peer(1), 1);
        for db in &databases[..count] {
            machine.two_blocks(*db, other, &[]);
        }
        let known: Vec<bool> = databases
            .iter()
            .map(|db| machine.comparisons(db).next().is_some())
            .collect();
        assert_eq!(known[0], first);
        assert_eq!(
            known.iter().filter(|known| **known).count(),
            MAX_COMPARISONS
        );
    }
}

#[test]
fn conflicting_dots_are_bounded() {
    let db = database("d");
    let other = peer(2);
    let mut machine = Release::Current.machine(peer(1), 1);
    let dots: Vec<Dot> = (1..)
        .map(|seq| Dot {
            replica: ReplicaId([1; 16]),
            seq,
        })
        .take(MAX_TWO_BLOCKS + 1)
        .collect();
    let (taken, left_out) = dots.split_at(MAX_TWO_BLOCKS);
    machine.two_blocks(db, other, taken);
    machine.two_blocks(db, other, left_out);
    let found = machine.comparisons(&db).next().unwrap();
    assert!(
        found.two_blocks.iter().eq(taken),
        "{}",
        found.two_blocks.len()
    );
}

#[test]
fn range_response_is_bounded_and_reports_its_end() {
    let db = database("d");
    let keys = usize::try_from(MAX_RANGE_KEYS).unwrap();
    let mut engine = TestEngine::new(1);
    engine.open(db);
    engine.put(db, "/one", b"v");
    // Written once and copied: what counts is that there are rows.
    let mut row = Row::default();
    engine
        .store_mut()
        .damage(&db, &Key::parse("/one").unwrap(), |one, _| {
            row = std::mem::take(one);
        });
    let copy = |engine: &mut TestEngine, i: usize| {
        engine
            .store_mut()
            .damage(&db, &key(i), |at, _| *at = row.clone());
    };
    let read = |engine: &TestEngine| {
        let read = read_range(
            &engine.store().view(&db).unwrap(),
            &RangeTask::Divide(Span::default()),
        )
        .unwrap();
        let RangeFound::Parts(parts, through) = read.found else {
            panic!("{read:?}")
        };
        (parts.iter().map(|part| part.keys).sum::<u64>(), through)
    };
    (0..keys).for_each(|i| copy(&mut engine, i));
    assert_eq!(read(&engine), (MAX_RANGE_KEYS, None));
    copy(&mut engine, keys);
    assert_eq!(read(&engine), (MAX_RANGE_KEYS, Some(key(keys - 1))));
}
