//! Catching up by rows under faults. A test over [`Releases::ALL`] also covers the whole snapshots of release 0.5.0.

use crdt::SnapshotHead;

use super::*;
use crate::limits::replication::{BLOCKS_FRAME_BYTES, SNAPSHOT_PATIENCE, SNAPSHOT_STALL};

/// The first nodes have written and dropped history, while the last one, the receiver, has been away.
pub(super) fn away(releases: Releases, nodes: usize, seed: u64) -> (World, DatabaseId) {
    let mut all = vec![releases.sender; nodes - 1];
    all.push(releases.receiver);
    away_with(&all, seed)
}

fn away_with(releases: &[Release], seed: u64) -> (World, DatabaseId) {
    let mut world = World::mixed(releases, seed);
    world.chunk_bytes = 300;
    let db = database("d");
    let last = releases.len() - 1;
    (0..=last).for_each(|n| world.open(n, db));
    for a in 0..last {
        (a + 1..=last).for_each(|b| world.connect(a, b));
    }
    world.settle();
    (0..20).for_each(|i| world.put(i % (last + 1), db, &format!("/k{i}"), 30));
    world.settle();
    (0..last).for_each(|n| world.disconnect(n, last));
    for i in 0..30 {
        world.put(i % last, db, &format!("/k{}", i % 9), 40);
        world.delete(i % last, db, &format!("/k{}", 10 + i % 5));
        world.put(last, db, &format!("/own{}", i % 4), 20);
    }
    world.settle();
    (0..last).for_each(|n| world.truncate(n, db, u64::MAX));
    world.settle();
    (world, db)
}

/// Most seeds are for the current release.
fn seeds(releases: Releases) -> std::ops::Range<u64> {
    if releases == Releases::CURRENT {
        0..20
    } else {
        0..5
    }
}

fn connect_all(world: &mut World, last: usize) {
    (0..last).for_each(|n| world.connect(n, last));
}

/// The frames with rows that a node has sent, of a pass or of a whole snapshot.
fn frames_with_rows(node: &Node) -> usize {
    node.count("rows") + node.count("chunks")
}

/// The first node has `keys` values of 1,000 bytes, and the others have nothing.
fn with_newcomers(nodes: usize, keys: usize) -> (World, DatabaseId) {
    let mut world = World::of(nodes);
    let db = database("d");
    (0..nodes).for_each(|n| world.open(n, db));
    (0..keys).for_each(|i| world.put(0, db, &format!("/k{i}"), 1_000));
    while world.step() {}
    (world, db)
}

#[test]
fn a_node_that_was_away_for_longer_than_the_history_comes_back_by_a_snapshot() {
    for releases in Releases::ALL {
        for seed in seeds(releases) {
            let (mut world, db) = away(releases, 3, seed);
            connect_all(&mut world, 2);
            world.settle();
            world.assert_equal(&db);
            assert_eq!(
                world.nodes[2].begun, 1,
                "one snapshot, even if several peers offer one"
            );
            let is_whole = world.nodes.iter().any(|node| node.count("chunks") > 0);
            assert_eq!(is_whole, releases != Releases::CURRENT);
            for node in &world.nodes {
                assert!(node.views.is_empty(), "views are closed");
                assert_eq!(node.machine.snapshot_views(&db).count(), 0);
            }
            // A feed like any other from now on.
            world.put(0, db, "/later", 10);
            world.put(2, db, "/later too", 10);
            world.settle();
            world.assert_equal(&db);
            assert_eq!(world.nodes[2].begun, 1);
        }
    }
}

#[test]
fn peers_can_be_below_each_others_floor() {
    for releases in Releases::ALL {
        for seed in seeds(releases) {
            let (mut world, db) = away(releases, 2, seed);
            world.truncate(1, db, u64::MAX);
            world.connect(0, 1);
            world.settle();
            world.assert_equal(&db);
            assert_eq!([world.nodes[0].begun, world.nodes[1].begun], [1, 1]);
        }
    }
}

#[test]
fn newcomers_share_one_view_and_none_is_told_to_wait() {
    let (mut world, db) = with_newcomers(7, 100);
    (1..7).for_each(|n| world.connect(0, n));
    while world.step() {
        assert!(world.nodes[0].views.len() <= 1);
    }
    world.pass(SNAPSHOT_PATIENCE / 2);
    world.assert_equal(&db);
    assert!(world.nodes[1..].iter().all(|node| node.begun == 1));
}

#[test]
fn large_block_that_was_cut_twice_arrives_as_rows() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.share_first_block(db);
    world.put(0, db, "/large", 2 * BLOCKS_FRAME_BYTES);
    for cuts in 1..=2 {
        world.connect(0, 1);
        while world.nodes[0].count("blocks") < cuts {
            assert!(world.step());
        }
        world.disconnect(0, 1);
        world.settle();
    }
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    assert_eq!(world.nodes[0].count("blocks"), 2);
    assert_eq!(world.nodes[1].begun, 1);
}

#[test]
fn interrupted_pass_continues_after_a_restart_of_either_node() {
    const KEYS: usize = 200;
    let bytes_sent = |world: &World| -> usize {
        let sent = world.log.iter().filter(|sent| sent.from == 0);
        sent.map(|sent| sent.frame.encode().len()).sum()
    };
    for restarted in [None, Some(0), Some(1)] {
        let (mut world, db) = with_newcomers(2, KEYS);
        world.chunk_bytes = 4_000;
        world.connect(0, 1);
        let received = |world: &World| {
            let transfers = world.nodes[1].machine.transfers(world.now);
            transfers.first().map_or(0, |it| it.received_bytes)
        };
        while received(&world) < KEYS as u64 * 600 {
            assert!(world.step());
        }
        world.disconnect(0, 1);
        while world.step() {}
        if let Some(n) = restarted {
            world.restart(n, &[db]);
        }
        assert!(!world.equal(&db));
        world.put(0, db, "/meanwhile", 10);
        world.log.clear();
        world.connect(0, 1);
        world.settle();
        world.assert_equal(&db);
        let bytes = bytes_sent(&world);
        assert!(bytes < KEYS * 700, "{restarted:?}: {bytes} bytes");
    }
}

#[test]
fn silent_senders_are_given_up_for_one_that_responds() {
    for releases in Releases::ALL {
        for responding in 0..3 {
            let (mut world, db) = away(releases, 4, 4);
            for n in (0..3).filter(|n| *n != responding) {
                world.nodes[n].views_hang = true;
                world.connect(n, 3);
            }
            while world.step() {}
            world.connect(responding, 3);
            world.pass(2 * SNAPSHOT_STALL + SNAPSHOT_PATIENCE);
            world.assert_equal(&db);
            assert!(world.nodes[3].begun > 1);
        }
    }
}

#[test]
fn views_and_history_are_not_kept_for_ever() {
    for releases in Releases::ALL {
        let (mut world, db) = away(releases, 2, 3);
        world.connect(0, 1);
        while frames_with_rows(&world.nodes[0]) == 0 {
            assert!(world.step());
        }
        world.disconnect(0, 1);
        assert_eq!(world.nodes[0].machine.snapshot_views(&db).count(), 1);
        world.pass(Duration::from_mins(15));
        assert_eq!(world.nodes[0].machine.snapshot_views(&db).count(), 0);
        assert!(world.nodes[0].views.is_empty());
    }
}

#[test]
fn purge_closes_the_view_of_a_pass_and_its_receiver_starts_another() {
    let (mut world, db) = with_newcomers(2, 100);
    world.connect(0, 1);
    while world.nodes[0].count("rows") == 0 {
        assert!(world.step());
    }
    world.call(0, |machine, _| machine.abort_interrupted_snapshots());
    assert!(world.nodes[0].views.is_empty());
    world.settle();
    world.assert_equal(&db);
    assert_eq!(world.nodes[1].begun, 2);
}

#[test]
fn history_stays_pinned_until_the_receiver_has_joined() {
    for releases in Releases::ALL {
        let (mut world, db) = away(releases, 2, 2);
        world.connect(0, 1);
        while world.step() {
            let jobs = &mut world.nodes[1].jobs;
            jobs.retain(|job| !matches!(job, Job::Join(_)));
        }
        assert!(world.nodes[1].engine.is_joining());
        // The sender of a pass cannot tell that the last request has come, so its view stays open until it is idle.
        assert_eq!(
            world.nodes[0].views.is_empty(),
            releases != Releases::CURRENT
        );
        assert!(world.nodes[0].machine.pinned(&db).is_some());
        world.nodes[1].jobs.push(Job::Join(db));
        world.settle();
        world.assert_equal(&db);
        assert_eq!(world.nodes[0].machine.pinned(&db), None);
    }
}

/// Changes the digest, if the frame announces one for the sender's rows.
fn corrupt_digest(frame: &mut AnyFrame) -> bool {
    match frame {
        AnyFrame::CatchUp(_, CatchUpFrame::Opened(_, head)) => head.digest.0 ^= 1,
        AnyFrame::Sync(Frame::Snapshot(_, SnapshotFrame::Head { head, .. })) => {
            let mut wrong = SnapshotHead::decode(head.clone()).unwrap();
            wrong.digest.0 ^= 1;
            *head = wrong.encode();
        }
        _ => return false,
    }
    true
}

#[test]
fn a_sender_of_bad_snapshots_is_cut_off_and_another_one_is_asked() {
    for releases in Releases::ALL {
        let (mut world, db) = away(releases, 3, 9);
        world.connect(0, 2);
        loop {
            assert!(world.step());
            let link = world.nodes[2].links.get_mut(&peer(1)).unwrap();
            if link.iter_mut().any(corrupt_digest) {
                break;
            }
        }
        let before = world.nodes[2].vv(&db);
        world.settle();
        let receiver = &world.nodes[2];
        assert!(matches!(
            receiver.cut.as_slice(),
            [(bad, DisconnectReason::Misbehaved(Misbehaviour::Snapshot(_)))] if *bad == peer(1)
        ));
        assert_eq!(receiver.vv(&db), before, "nothing has changed");
        let view = receiver.engine.store().view(&db).unwrap();
        assert_eq!(view.staged().unwrap(), None);
        world.disconnect(0, 2);
        world.nodes.iter_mut().for_each(|node| node.cut.clear());
        world.connect(1, 2);
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn failed_joins_back_off() {
    for releases in Releases::ALL {
        let (mut world, db) = away(releases, 3, 11);
        world.nodes[2].engine.joins_fail = true;
        connect_all(&mut world, 2);
        world.pass(Duration::from_secs(600));
        let asked = world.nodes[2].begun;
        assert!(
            (2..=10).contains(&asked),
            "{asked} snapshots in ten minutes"
        );
        assert!(
            world.nodes.iter().all(|node| node.cut.is_empty()),
            "nobody is cut off for it"
        );
        world.nodes[2].engine.joins_fail = false;
        world.pass(Duration::from_mins(15));
        world.assert_equal(&db);
    }
}

/// Nodes restart, streams are cut, history is dropped and every node writes while rows are on their way. In the end all are equal.
fn assert_faults_end_equal(releases: [Release; 3], seed: u64) {
    const PAIRS: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];
    let (mut world, db) = away_with(&releases, seed);
    for _ in 0..world.random(30) {
        let n = world.random(3);
        let [a, b] = PAIRS[n];
        let key = format!("/k{}", world.random(15));
        match world.random(9) {
            0..=2 if world.is_connected(a, b) => world.disconnect(a, b),
            0..=2 => world.connect(a, b),
            3 => world.restart(n, &[db]),
            4 => world.truncate(n, db, u64::MAX),
            5 => world.pass(Duration::from_secs(30)),
            6 => world.delete(n, db, &key),
            _ => world.put(n, db, &key, 60),
        }
        for _ in 0..world.random(100) {
            world.step();
        }
    }
    for [a, b] in PAIRS {
        if !world.is_connected(a, b) {
            world.connect(a, b);
        }
    }
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn snapshots_under_any_faults_end_equal() {
    for seed in fault_seeds(60) {
        assert_faults_end_equal([Release::Current; 3], seed);
    }
}

#[test]
fn snapshots_under_any_faults_end_equal_beside_a_node_of_release_0_5() {
    for seed in fault_seeds(30) {
        let mut releases = [Release::Current; 3];
        releases[usize::try_from(seed % 3).unwrap()] = Release::V0_5;
        assert_faults_end_equal(releases, seed);
    }
}
