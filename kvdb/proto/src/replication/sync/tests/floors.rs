//! Peers that lack compacted blocks and get no snapshot.

use super::*;
use crate::limits::replication::{MAX_DROPPED_DATABASES, MAX_KNOWN_HOLDERS};

/// A node keeps asking for the rows that it cannot get, so these tests wait this long instead of until all is quiet.
const MINUTE: Duration = Duration::from_secs(60);

/// Two nodes with a database, of which the first has dropped all its history, the second lacking some of it.
fn below_the_floor() -> (World, DatabaseId) {
    let mut world = World::of(2);
    world.opens_views = false;
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.share_first_block(db);
    (1..50).for_each(|i| world.put(0, db, &format!("/k{i}"), 100));
    while world.step() {}
    world.truncate(0, db, 40);
    while world.step() {}
    (world, db)
}

#[test]
fn a_peer_below_the_floor_is_told_and_nothing_loops() {
    let (mut world, db) = below_the_floor();
    world.put(1, db, "/own", 10);
    world.connect(0, 1);
    world.pass(MINUTE);
    let a = world.nodes[0].id;
    let b = world.nodes[1].id;
    // What the one lacks has come; what the other lacks is not there to be sent.
    assert_eq!(world.nodes[0].engine.replica(&db).meta().revision, 51);
    assert_eq!(world.nodes[1].engine.replica(&db).meta().revision, 2);
    assert_eq!(world.nodes[0].reports, [Report::NeedsSnapshot(b, db)]);
    assert_eq!(world.nodes[1].reports, [Report::BelowFloor(a, db)]);
    let status =
        |n: usize, other: PeerId| world.nodes[n].machine.sessions(&other).next().unwrap().1;
    assert!(status(0, b).needs_snapshot && !status(0, b).below_floor && status(0, b).synced);
    assert!(status(1, a).below_floor && !status(1, a).needs_snapshot && !status(1, a).synced);
    assert_eq!(
        world.nodes[1].engine.replica(&db).pending(),
        (0, 0),
        "nothing came that cannot be merged"
    );
    // Neither an hour of waiting nor writes on either side make it busy.
    world.nodes.iter_mut().for_each(|node| node.sent.clear());
    let begun = world.nodes[1].begun;
    world.pass(60 * MINUTE);
    let attempts = world.nodes[1].begun - begun;
    assert!((1..=61).contains(&attempts), "{attempts}");
    let sent = |world: &World, kind: &str| {
        world
            .nodes
            .iter()
            .map(|node| node.sent.get(kind).copied().unwrap_or(0))
            .sum::<usize>()
    };
    assert!(sent(&world, "have") < 60, "{}", sent(&world, "have"));
    assert_eq!(sent(&world, "blocks"), 0);
    assert_eq!(world.nodes[0].reports.len(), 1, "said once");
}

#[test]
fn writes_of_both_go_on_below_a_floor_and_only_what_merges_is_sent() {
    let (mut world, db) = below_the_floor();
    world.connect(0, 1);
    world.pass(MINUTE);
    for i in 0..20 {
        world.put(1, db, &format!("/late{i}"), 10);
        world.put(0, db, &format!("/early{i}"), 10);
        world.pass(MINUTE);
    }
    assert_eq!(world.nodes[0].engine.replica(&db).meta().revision, 90);
    assert_eq!(world.nodes[1].engine.replica(&db).pending(), (0, 0));
    let a = world.nodes[0].id;
    let b = world.nodes[1].id;
    assert_eq!(world.nodes[0].reports, [Report::NeedsSnapshot(b, db)]);
    assert_eq!(world.nodes[1].reports, [Report::BelowFloor(a, db)]);
}

#[test]
fn compacted_blocks_come_from_another_peer() {
    for seed in 0..30 {
        let mut world = World::seeded(3, seed);
        world.opens_views = seed % 4 < 2;
        let db = database("d");
        (0..3).for_each(|n| world.open(n, db));
        world.share_first_block(db);
        (0..60).for_each(|i| world.put(0, db, &format!("/k{}", i % 7), 2_000));
        world.connect(0, 2);
        world.pass(MINUTE);
        world.truncate(0, db, 30);
        world.connect(0, 1);
        if seed % 2 == 0 {
            world.pass(MINUTE);
        }
        (0..seed).for_each(|_| {
            world.step();
        });
        world.put(0, db, "/later", 10);
        world.put(1, db, "/own", 10);
        world.connect(1, 2);
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn history_dropped_while_it_is_sent_is_noticed() {
    for steps in 0..60 {
        let mut world = World::of(2);
        world.opens_views = false;
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.share_first_block(db);
        (0..200).for_each(|i| world.put(0, db, &format!("/k{i}"), 4_000));
        while world.step() {}
        world.connect(0, 1);
        (0..steps * 2).for_each(|_| {
            world.step();
        });
        world.truncate(0, db, u64::MAX);
        world.pass(MINUTE);
        let b = world.nodes[1].id;
        if world.equal(&db) {
            assert!(
                !world.nodes[0]
                    .machine
                    .sessions(&b)
                    .next()
                    .unwrap()
                    .1
                    .needs_snapshot
            );
        } else {
            assert!(
                world.nodes[0]
                    .reports
                    .contains(&Report::NeedsSnapshot(b, db)),
                "after {steps}: {:?}",
                world.nodes[0].reports
            );
        }
        assert_eq!(world.nodes[1].engine.replica(&db).pending(), (0, 0));
        assert!(world.nodes.iter().all(|node| node.cut.is_empty()));
    }
}

#[test]
fn compaction_does_not_affect_a_synced_peer() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    (0..50).for_each(|i| world.put(i % 2, db, &format!("/k{i}"), 100));
    world.settle();
    (0..2).for_each(|n| world.truncate(n, db, u64::MAX));
    world.settle();
    (0..50).for_each(|i| world.put(i % 2, db, &format!("/k{i}"), 100));
    world.settle();
    world.assert_equal(&db);
    // After a reopen, the state comes from the stores.
    world.restart(0, &[db]);
    world.put(1, db, "/away", 1);
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    let floors = |n: usize| world.nodes[n].machine.locals()[&db].floors().clone();
    assert_eq!((floors(0).len(), floors(1).len()), (2, 2));
    for node in &world.nodes {
        assert!(
            node.reports
                .iter()
                .all(|report| matches!(report, Report::Synced(..))),
            "{:?}",
            node.reports
        );
    }
}

#[test]
fn compaction_is_reported_before_the_next_round() {
    let mut world = World::of(2);
    let db = database("d");
    let other = world.nodes[1].id;
    world.open(0, db);
    (0..3).for_each(|i| world.put(0, db, &format!("/k{i}"), 10));
    while world.step() {}
    world.make_early(db);
    world.input(0, Input::PeerUp(other));
    let hello = Hello {
        credit_bytes: 1,
        ..Release::Current.hello()
    };
    for frame in [
        Frame::Hello(hello),
        Frame::Open(db),
        Frame::HaveList {
            database: db,
            entries: Vec::new(),
            last: true,
        },
    ] {
        world.receive(0, other, &frame);
    }
    // One block is on its way, for the next there is no credit.
    while world.step() {}
    assert_eq!(world.nodes[0].reports, []);
    world.truncate(0, db, 1);
    while world.step() {}
    assert_eq!(world.nodes[0].reports, []);
    world.truncate(0, db, 2);
    while world.step() {}
    assert_eq!(world.nodes[0].reports, [Report::NeedsSnapshot(other, db)]);
}

#[test]
fn a_writer_below_the_floor_does_not_make_others_read_their_whole_log_again_and_again() {
    let (mut world, db) = below_the_floor();
    // Another writer's block, which builds on what is gone.
    world.restart(0, &[db]);
    world.put(0, db, "/k1", 10);
    world.connect(0, 1);
    world.pass(MINUTE);
    world.nodes[0].sent.clear();
    let begin = world.now;
    for i in 0..200 {
        world.put(1, db, &format!("/own{i}"), 10);
        world.pass(Duration::from_millis(200));
    }
    let reads = world.nodes[0].sent.get("read").copied().unwrap_or(0);
    let seconds = world.now.saturating_sub(begin).as_secs();
    assert_eq!(seconds, 40);
    // Each of them reads a chunk of the log, and that nothing follows it.
    assert!((1..=20).contains(&reads), "{reads} reads");
    assert_eq!(world.nodes[0].engine.replica(&db).meta().revision, 51 + 200);
}

#[test]
fn peer_that_has_acknowledged_a_block_is_remembered_whenever_it_disconnects() {
    let mut acknowledged = 0;
    for steps in 0..20 {
        let mut world = World::of(2);
        let db = database("d");
        let other = world.nodes[1].id;
        (0..2).for_each(|n| world.open(n, db));
        world.connect(0, 1);
        world.put(0, db, "/a", 1);
        world.settle();
        world.disconnect(0, 1);
        assert!(world.nodes[0].machine.forget_holder(&db, Some(&other)));
        world.connect(0, 1);
        for _ in 0..steps {
            world.step();
        }
        let connected = world.nodes[0].machine.holders(&db);
        world.disconnect(0, 1);
        if connected.values().any(|it| !it.is_empty()) {
            acknowledged += 1;
            assert_eq!(
                world.nodes[0].machine.holders(&db),
                connected,
                "after {steps} steps"
            );
        }
    }
    assert!(acknowledged > 0);
}

#[test]
fn offline_peer_keeps_its_last_acknowledged_progress() {
    let mut world = World::of(2);
    let db = database("d");
    let other = world.nodes[1].id;
    (0..2).for_each(|n| world.open(n, db));
    assert!(world.nodes[0].machine.holders(&db).is_empty());
    world.connect(0, 1);
    world.put(0, db, "/a", 1);
    world.settle();
    let all = world.nodes[0].engine.replica(&db).vv();
    let holders = |world: &World| world.nodes[0].machine.holders(&db);
    assert_eq!(holders(&world), BTreeMap::from([(other, all.clone())]));
    world.disconnect(0, 1);
    world.put(0, db, "/b", 1);
    world.settle();
    assert_eq!(holders(&world), BTreeMap::from([(other, all.clone())]));
    // Until it has said something new, and then that alone: it may have lost its disk.
    world.nodes[1].engine = TestEngine::new(9);
    world.nodes[1].engine.never_syncs = true;
    world.open(1, db);
    // Rows would be synced, unlike blocks.
    world.make_early(db);
    world.connect(0, 1);
    assert_eq!(holders(&world), BTreeMap::from([(other, all)]));
    world.settle();
    world.assert_equal(&db);
    assert_eq!(
        holders(&world),
        BTreeMap::from([(other, VersionVector::default())])
    );
    world.nodes[0].engine.never_syncs = true;
    world.close(0, db);
    assert_eq!(
        holders(&world),
        BTreeMap::from([(other, VersionVector::default())]),
        "closed, and perhaps opened again"
    );
    // Another run knows what this one has written down, and its own peers better.
    let mut next = World::of(1);
    next.nodes[0]
        .machine
        .recall(world.nodes[0].machine.peer_progress());
    assert_eq!(next.nodes[0].machine.holders(&db), holders(&world));
    assert!(next.nodes[0].machine.forget_holder(&db, Some(&other)));
    assert!(
        !next.nodes[0].machine.forget_holder(&db, Some(&other))
            && next.nodes[0].machine.holders(&db).is_empty()
    );
    world.nodes[0].machine.drop_databases(&[db]);
    assert!(holders(&world).is_empty());
}

#[test]
fn peer_offering_a_dropped_database_is_notified() {
    let mut world = World::of(2);
    let db = database("d");
    let kept = database("kept");
    for db in [db, kept] {
        (0..2).for_each(|n| world.open(n, db));
    }
    world.connect(0, 1);
    world.put(0, db, "/a", 1);
    world.settle();
    world.nodes[1].reports.clear();
    world.close(0, db);
    while world.step() {}
    world.call(0, |machine, _| machine.drop_databases(&[db]));
    while world.step() {}
    let a = world.nodes[0].id;
    assert_eq!(world.nodes[1].reports, [Report::Dropped(a, db)]);
    // Also one that was away meanwhile, once for each time it offers it, and nothing else comes of it.
    world.disconnect(0, 1);
    world.put(1, db, "/late", 1);
    world.connect(0, 1);
    world.settle();
    assert_eq!(
        world.nodes[1]
            .reports
            .iter()
            .filter(|report| **report == Report::Dropped(a, db))
            .count(),
        2
    );
    assert!(
        world.nodes[1]
            .machine
            .sessions(&a)
            .all(|(with, _)| with == kept)
    );
    assert!(world.nodes.iter().all(|node| node.cut.is_empty()));
}

#[test]
fn offer_is_listed_throughout_a_local_drop_until_the_peer_withdraws_it() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    let offered = BTreeMap::from([(db, vec![world.nodes[1].id])]);
    let offers = |world: &World| world.nodes[0].machine.offers(|_| true, world.now);
    world.close(0, db);
    drop(world.nodes[0].machine.drop_databases(&[db]));
    assert_eq!(offers(&world), offered);
    while world.step() {
        assert_eq!(offers(&world), offered);
    }
    world.pass(Duration::from_secs(60));
    assert_eq!(offers(&world), offered);
    world.close(1, db);
    world.settle();
    assert_eq!(offers(&world), BTreeMap::new());
}

#[test]
fn offer_ends_when_both_peers_close_at_once() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    (0..2).for_each(|n| world.close(n, db));
    world.pass(Duration::from_secs(2));
    assert!(
        world.nodes[0]
            .machine
            .offers(|_| true, world.now)
            .is_empty()
    );
}

#[test]
fn longest_offline_peer_is_evicted() {
    let db = database("d");
    let local = Local::default();
    let durable = VersionVector::default();
    let peers: Vec<PeerId> = (1..=u8::MAX)
        .take(MAX_KNOWN_HOLDERS + 1)
        .map(peer)
        .collect();
    for (count, first) in [(MAX_KNOWN_HOLDERS, true), (MAX_KNOWN_HOLDERS + 1, false)] {
        let mut offline = OfflinePeers::default();
        for (id, second) in peers.iter().zip(0..).take(count) {
            offline.remember(
                PeerReplica {
                    peer: *id,
                    database: db,
                },
                &durable,
                &local,
                &Policy::default(),
                Duration::from_secs(second),
            );
        }
        let known: Vec<bool> = peers.iter().map(|id| offline.forget(&db, id)).collect();
        assert_eq!(known[0], first);
        assert_eq!(
            known.iter().filter(|known| **known).count(),
            MAX_KNOWN_HOLDERS
        );
    }
    // Nor does an earlier run bring more of them.
    let mut machine = Release::Current.machine(peer(0), 1);
    let mut progress = PeerProgress::default();
    let known = peers.iter().map(|id| (*id, durable.clone()));
    progress.holders.insert(db, known.collect());
    machine.recall(progress);
    assert_eq!(machine.holders(&db).len(), MAX_KNOWN_HOLDERS);
}

#[test]
fn dropped_databases_are_remembered_up_to_a_limit() {
    let databases: Vec<DatabaseId> = (0..=MAX_DROPPED_DATABASES)
        .map(|n| database(&format!("d{n}")))
        .collect();
    let (last, before) = databases.split_last().unwrap();
    let mut machine = Release::Current.machine(peer(1), 1);
    machine.drop_databases(before);
    assert!(before.iter().all(|db| machine.dropped.contains(db)));
    machine.drop_databases(&[*last]);
    assert!(
        machine.dropped.contains(last),
        "the newest is always remembered"
    );
    assert_eq!(machine.dropped.len(), MAX_DROPPED_DATABASES);
}
