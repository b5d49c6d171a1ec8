//! Protocol violations and floods.

use super::*;
use crate::limits::replication::{
    MAX_QUESTIONS_PER_SECOND, MAX_SESSIONS_PER_SECOND, MAX_STRANGE_DATABASES, MAX_SYNC_CREDIT_BYTES,
};
use crate::wire::HaveKind;

pub(super) fn hello() -> Frame {
    Frame::Hello(Release::Current.hello())
}

/// A node with one database of one block, and a peer that says what the test says.
pub(super) fn against(frames: Vec<Frame>) -> World {
    let mut world = World::of(2);
    let db = database("d");
    world.open(0, db);
    world.put(0, db, "/a", 1);
    while world.step() {}
    world.make_early(db);
    let other = world.nodes[1].id;
    world.input(0, Input::PeerUp(other));
    for frame in frames {
        world.receive(0, other, &frame);
    }
    world
}

#[test]
fn opening_and_closing_for_ever_costs_one_read_at_a_time() {
    let db = database("d");
    let list = Frame::HaveList {
        database: db,
        entries: vec![],
        last: true,
    };
    let round = [Frame::Open(db), list, Frame::Close(db)];
    let mut world = against(vec![hello()]);
    let other = world.nodes[1].id;
    for _ in 0..50 {
        // Not so often that sessions are put off.
        world.now += Duration::from_secs(1);
        for frame in &round {
            world.receive(0, other, frame);
        }
    }
    round
        .iter()
        .take(2)
        .for_each(|frame| world.receive(0, other, frame));
    let reads = |world: &World| {
        world.nodes[0]
            .jobs
            .iter()
            .filter(|job| job.is_log_read())
            .count()
    };
    assert_eq!(reads(&world), 1);
    // Its answer belongs to a session that has ended; the one that stands reads then.
    while reads(&world) > 0 || !world.nodes[0].sent.contains_key("blocks") {
        assert!(world.step());
    }
}

#[test]
fn a_peer_that_closes_and_opens_for_ever_begins_few_sessions_a_second() {
    let db = database("d");
    let frames = (0..100).flat_map(|_| [Frame::Open(db), Frame::Close(db)]);
    let world = against(std::iter::once(hello()).chain(frames).collect());
    assert_eq!(
        world.nodes[0].machine.met(),
        u64::from(MAX_SESSIONS_PER_SECOND)
    );
    assert_eq!(
        world.nodes[0].cut,
        [],
        "what is too much is put off, not judged"
    );
}

#[test]
fn frequent_reopening_defers_the_session() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    for _ in 0..10 {
        while world.step() {}
        world.close(1, db);
        world.open(1, db);
    }
    world.put(0, db, "/k", 1);
    while world.step() {}
    assert!(!world.equal(&db));
    world.settle();
    world.assert_equal(&db);
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn a_peer_that_breaks_the_protocol_is_cut_off_and_told_why() {
    let db = database("d");
    let other = database("other");
    let summary = Summary {
        vv_hash: [1; 32],
        count: 1,
        heads_hash: [1; 32],
        digest: crdt::Digest(1),
    };
    let version = Frame::Hello(Hello {
        version: 2,
        ..Release::Current.hello()
    });
    let small = Frame::Hello(Hello {
        max_frame_bytes: 1,
        ..Release::Current.hello()
    });
    let list = |n: u8| {
        let entries = vec![HaveEntry {
            replica: ReplicaId([n; 16]),
            seq: 1,
            floor: 0,
        }];
        Frame::HaveList {
            database: db,
            entries,
            last: false,
        }
    };
    let ack = |consumed, seq| Frame::Ack {
        database: db,
        consumed,
        durable: vec![(ReplicaId([1; 16]), seq)],
    };
    let block = |name: &str, len: usize| {
        let mut engine = TestEngine::new(9);
        engine.open(database(name));
        engine
            .put(database(name), "/k", &vec![0; len])
            .bytes()
            .clone()
    };
    let blocks = |blocks| Frame::Blocks {
        database: db,
        blocks,
    };
    let have = |summary| Frame::Have {
        database: db,
        kind: HaveKind::Question,
        summary,
    };
    let unasked = Frame::Have {
        database: db,
        kind: HaveKind::Answer,
        summary,
    };
    let misbehaved = DisconnectReason::Misbehaved;
    let what = "the largest frame in bytes";
    let frame = DisconnectReason::Limit {
        what,
        value: 1,
        limit: MAX_FRAME_BYTES as u64,
    };
    let answers = |n| std::iter::repeat_n(unasked.clone(), n);
    for (frames, reason) in [
        (vec![Frame::Open(db)], misbehaved(Misbehaviour::BeforeHello)),
        (
            vec![blocks(vec![block("d", 1)])],
            misbehaved(Misbehaviour::BeforeHello),
        ),
        (
            vec![hello(), hello()],
            misbehaved(Misbehaviour::SecondHello),
        ),
        (vec![version], DisconnectReason::Version { theirs: 2 }),
        (vec![small], frame),
        (
            vec![
                hello(),
                Frame::HaveList {
                    database: other,
                    entries: vec![],
                    last: true,
                },
            ],
            misbehaved(Misbehaviour::NotOpen),
        ),
        (
            vec![hello(), Frame::Open(db), blocks(vec![block("other", 1)])],
            misbehaved(Misbehaviour::ForeignBlock),
        ),
        (
            vec![
                hello(),
                Frame::Open(db),
                blocks(vec![block("d", 200_000)]),
                blocks(vec![block("d", 200_000)]),
            ],
            misbehaved(Misbehaviour::Credit),
        ),
        (
            vec![hello(), Frame::Open(db), ack(0, 5), ack(0, 4)],
            misbehaved(Misbehaviour::Ack),
        ),
        (
            vec![hello(), Frame::Open(db), ack(1, 5)],
            misbehaved(Misbehaviour::Ack),
        ),
        (
            vec![hello(), Frame::Open(db), list(2), list(2)],
            misbehaved(Misbehaviour::Order),
        ),
        (
            [hello(), Frame::Open(db)]
                .into_iter()
                .chain(std::iter::repeat_n(have(summary), 21))
                .collect(),
            misbehaved(Misbehaviour::Questions),
        ),
        (
            vec![
                hello(),
                Frame::Error {
                    code: ErrorCode::Limit,
                    text: "no".into(),
                },
            ],
            DisconnectReason::Remote {
                code: ErrorCode::Limit,
                text: "no".into(),
            },
        ),
        (
            [hello(), Frame::Open(db)]
                .into_iter()
                .chain(answers(3))
                .collect(),
            misbehaved(Misbehaviour::Unasked),
        ),
    ] {
        let mut world = against(frames.clone());
        let other = world.nodes[1].id;
        assert_eq!(world.nodes[0].cut, [(other, reason)], "{frames:?}");
        // What else it says is not looked at.
        world.receive(0, other, &Frame::Open(db));
        assert_eq!(world.nodes[0].cut.len(), 1);
        assert!(
            world.nodes[0].machine.sessions.is_empty() && world.nodes[0].machine.timers.is_empty()
        );
    }
}

#[test]
fn peer_request_and_credit_limits_are_exact() {
    let db = database("d");
    let summary = Summary {
        vv_hash: [1; 32],
        count: 1,
        heads_hash: [1; 32],
        digest: crdt::Digest(1),
    };
    let question = Frame::Have {
        database: db,
        kind: HaveKind::Question,
        summary,
    };
    let questions = |n| {
        [hello(), Frame::Open(db)]
            .into_iter()
            .chain(std::iter::repeat_n(question.clone(), n))
            .collect()
    };
    let credit = |credit_bytes| {
        vec![Frame::Hello(Hello {
            credit_bytes,
            ..Release::Current.hello()
        })]
    };
    let most = usize::try_from(MAX_QUESTIONS_PER_SECOND).unwrap();
    let good: [Vec<Frame>; 2] = [questions(most), credit(MAX_SYNC_CREDIT_BYTES)];
    for frames in good {
        let count = frames.len();
        assert_eq!(
            against(frames).nodes[0].cut,
            [],
            "{count} frames are within the limit"
        );
    }
    // Another session is no other second.
    let session = |n| {
        std::iter::once(Frame::Open(db))
            .chain(std::iter::repeat_n(question.clone(), n))
            .chain([Frame::Close(db)])
    };
    let sessions = std::iter::once(hello())
        .chain((0..3).flat_map(|_| session(most / 3 + 1)))
        .collect();
    let bad: [(Vec<Frame>, &str); 3] = [
        (questions(most + 1), "more than 20 requests"),
        (sessions, "more than 20 requests"),
        (credit(MAX_SYNC_CREDIT_BYTES + 1), "16777216"),
    ];
    for (frames, words) in bad {
        let world = against(frames);
        let [(_, reason)] = world.nodes[0].cut.as_slice() else {
            panic!("{words}: {:?}", world.nodes[0].cut)
        };
        assert!(reason.to_string().contains(words), "{reason}");
    }
}

#[test]
fn memory_is_bounded_however_many_databases_a_peer_opens() {
    let mut world = World::of(2);
    let all: Vec<DatabaseId> = (0..MAX_STRANGE_DATABASES + 20)
        .map(|n| database(&format!("d{n}")))
        .collect();
    for db in &all {
        world.open(1, *db);
        world.put(1, *db, "/k", 1);
    }
    world.open(0, all[0]);
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&all[0]);
    let known = world.nodes[0].machine.peers[&world.nodes[1].id]
        .remote_open
        .clone();
    assert!(
        (MAX_STRANGE_DATABASES..=MAX_STRANGE_DATABASES + 2).contains(&known.len()),
        "{}",
        known.len()
    );
    // What is opened here later is found with the peer, remembered or not.
    let forgotten: Vec<DatabaseId> = all
        .iter()
        .filter(|db| !known.contains(*db))
        .copied()
        .collect();
    assert!(forgotten.len() >= 18);
    for db in forgotten.into_iter().chain(known.into_iter().take(5)) {
        world.open(0, db);
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn stale_log_read_is_repeated() {
    let db = database("d");
    let mut world = against(vec![hello(), Frame::Open(db)]);
    let other = world.nodes[1].id;
    let list = Frame::HaveList {
        database: db,
        entries: Vec::new(),
        last: true,
    };
    world.receive(0, other, &list);
    assert!(world.nodes[0].jobs.last().unwrap().is_log_read());
    world.receive(0, other, &list);
    let read = world.nodes[0].jobs.pop().unwrap();
    world.job(0, read);
    let have_read = world.nodes[0].jobs.pop().unwrap();
    world.job(0, have_read);
    assert!(world.nodes[0].order.is_empty());
    while world.step() {}
    assert_eq!(world.nodes[0].order, [db]);
}

#[test]
fn write_during_a_log_read_is_sent() {
    let db = database("d");
    let mut world = World::of(2);
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    let next = |world: &mut World| {
        let job = world.nodes[0].jobs.pop().unwrap();
        world.job(0, job);
    };
    // It did not fit into the news, so the log is read for it.
    world.nodes[0].engine.put(db, "/first", b"v");
    let EngineEvent::Advanced(_, mut progress) = world.nodes[0].engine.take_events().remove(0)
    else {
        panic!()
    };
    progress.sealed.clear();
    progress.sealed_overflow = true;
    world.input(0, Input::News(EngineEvent::Advanced(db, progress)));
    // Read, and before it is handed in:
    next(&mut world);
    world.put(0, db, "/second", 1);
    next(&mut world);
    while world.step() {}
    world.assert_equal(&db);
}

#[test]
fn local_write_is_sent_without_a_log_read() {
    let db = database("d");
    let mut world = World::of(2);
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    for writer in [0, 0, 1, 1, 0] {
        world.put(writer, db, "/k", 1);
        assert!(!world.nodes[writer].jobs.iter().any(Job::is_log_read));
        while world.step() {}
        world.assert_equal(&db);
    }
}

#[test]
fn databases_share_a_full_queue_in_turn() {
    let dbs: Vec<DatabaseId> = (0..8).map(|i| database(&format!("d{i}"))).collect();
    let mut world = World::of(2);
    let other = world.nodes[1].id;
    for db in &dbs {
        world.open(0, *db);
        (0..10).for_each(|i| world.put(0, *db, &format!("/k{i}"), 30_000));
    }
    while world.step() {}
    world.input(0, Input::PeerUp(other));
    world.receive(0, other, &hello());
    for db in &dbs {
        world.make_early(*db);
        world.receive(0, other, &Frame::Open(*db));
        world.receive(
            0,
            other,
            &Frame::HaveList {
                database: *db,
                entries: Vec::new(),
                last: true,
            },
        );
    }
    while world.step() {}
    let queued = world.nodes[0].order.len();
    assert_eq!(queued, PEER_QUEUE_BYTES.div_ceil(60_200));
    for _ in 0..6 {
        world.input(0, Input::Written(other, 61_000));
    }
    let next: BTreeSet<DatabaseId> = world.nodes[0].order[queued..].iter().copied().collect();
    assert_eq!((world.nodes[0].order.len() - queued, next.len()), (6, 6));
}

#[test]
fn equal_vectors_with_another_digest_are_reported() {
    let mut world = against(vec![hello(), Frame::Open(database("d"))]);
    let db = database("d");
    let ours = world.nodes[0].machine.locals()[&db].summary();
    let theirs = Summary {
        digest: crdt::Digest(1),
        ..ours
    };
    let other = world.nodes[1].id;
    world.receive(
        0,
        other,
        &Frame::Have {
            database: db,
            kind: HaveKind::Question,
            summary: theirs,
        },
    );
    assert_eq!(world.nodes[0].reports, [Report::Disagreement(other, db)]);
}

#[test]
fn rounds_back_off_on_a_permanent_difference() {
    let mut world = against(vec![hello(), Frame::Open(database("d"))]);
    let db = database("d");
    let other = world.nodes[1].id;
    let theirs = Summary {
        vv_hash: [1; 32],
        count: 1,
        heads_hash: [1; 32],
        digest: crdt::Digest(1),
    };
    let entries = vec![HaveEntry {
        replica: ReplicaId([1; 16]),
        seq: 1,
        floor: 0,
    }];
    world.receive(
        0,
        other,
        &Frame::Have {
            database: db,
            kind: HaveKind::Question,
            summary: theirs,
        },
    );
    world.receive(
        0,
        other,
        &Frame::HaveList {
            database: db,
            entries: entries.clone(),
            last: true,
        },
    );
    let mut questions = 0;
    while world.now < Duration::from_secs(3_600) {
        world.now = world.nodes[0].machine.wake().unwrap();
        let before = world.nodes[0].sent["have"];
        world.input(0, Input::Tick);
        while world.step() {}
        if world.nodes[0].sent["have"] > before {
            questions += 1;
            world.receive(
                0,
                other,
                &Frame::Have {
                    database: db,
                    kind: HaveKind::Answer,
                    summary: theirs,
                },
            );
            world.receive(
                0,
                other,
                &Frame::HaveList {
                    database: db,
                    entries: entries.clone(),
                    last: true,
                },
            );
        }
    }
    assert!((12..=30).contains(&questions), "{questions}");
}

quickcheck! {
    fn nodes_with_any_faults_are_equal_in_the_end(seed: u64, script: Vec<(u8, u8)>) -> bool {
        let mut world = World::seeded(4, seed);
        let dbs = [database("a"), database("b")];
        for db in dbs {
            (0..4).for_each(|n| world.open(n, db));
        }
        let pairs = [(0, 1), (0, 2), (1, 3), (2, 3)];
        for (what, with) in script {
            let n = usize::from(with) % 4;
            let (a, b) = pairs[n];
            let linked = world.is_connected(a, b);
            match what % 8 {
                0 if !linked => world.connect(a, b),
                1 if linked => world.disconnect(a, b),
                2 => world.restart(n, &dbs),
                3 => (0..30).for_each(|i| world.put(n, dbs[i % 2], &format!("/k{i}"), 4_000)),
                4 => (0..300).for_each(|_| { world.step(); }),
                5 => { world.now += Duration::from_millis(400); world.input(n, Input::Tick); }
                _ => {
                    world.put(n, dbs[usize::from(what) % 2], &format!("/k{with}"), 10);
                    (0..what % 16).for_each(|_| { world.step(); });
                }
            }
        }
        for (a, b) in pairs {
            if !world.is_connected(a, b) {
                world.connect(a, b);
            }
        }
        world.settle();
        // What the feeds did not carry is announced every interval.
        for db in dbs {
            world.assert_equal(&db);
        }
        true
    }
}

#[test]
fn older_peer_is_asked_to_upgrade_instead_of_getting_format_version_2() {
    let db = database("d");
    for (features, compacted) in [(0, false), (0, true), (1, false), (1, true)] {
        let hello = Release::V0_5.hello();
        let mut world = against(vec![Frame::Hello(Hello { features, ..hello })]);
        let touch = crdt::LocalOp::touch("/a".parse().unwrap(), crdt::Expiry::at_unix_ms(1 << 50));
        world.write(0, db, touch);
        while world.step() {}
        let request = if compacted {
            world.truncate(0, db, 2);
            Frame::Snapshot(db, SnapshotFrame::Want(None))
        } else {
            Frame::HaveList {
                database: db,
                entries: vec![],
                last: true,
            }
        };
        let other = world.nodes[1].id;
        world.receive(0, other, &Frame::Open(db));
        world.receive(0, other, &request);
        while world.step() {}
        let expected = (features == 0).then_some((other, DisconnectReason::Outdated));
        assert_eq!(world.nodes[0].cut, Vec::from_iter(expected), "{compacted}");
    }
}
