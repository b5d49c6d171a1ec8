//! Whole snapshots, which a node exchanges with a peer of release 0.5.0 or earlier. `catching_up` has the rules that hold for any release.

use super::catching_up::away;
use super::*;
use crate::limits::replication::{
    MAX_SNAPSHOT_VIEWS, MAX_SNAPSHOTS_SERVED, SNAPSHOT_CHUNK_TIME, SNAPSHOT_KEEP, SNAPSHOT_STALL,
};
use crate::replication::backend::{PlainView, read_view};
use crate::wire::EndReason;

/// A current node, and this many of release 0.5.0.
fn with_old_peers(peers: usize) -> World {
    let mut releases = vec![Release::V0_5; peers + 1];
    releases[0] = Release::Current;
    let mut world = World::mixed(&releases, 1);
    world.chunk_bytes = 300;
    world
}

fn hello() -> Frame {
    Frame::Hello(Release::V0_5.hello())
}

impl World {
    /// The chunks of the one snapshot that a node is sending.
    fn chunks_of_view(&self, n: usize) -> usize {
        let PlainView(store, db) = self.nodes[n].views.values().next().unwrap();
        let view = store.view(db).unwrap();
        let state = view.state().unwrap();
        let mut at = Some(Cursor::START);
        let mut count = 0;
        while let Some(place) = at {
            at = read_view(&view, &state, &place, self.chunk_bytes)
                .unwrap()
                .next;
            count += 1;
        }
        count
    }

    fn chunks_sent(&self, n: usize) -> usize {
        self.nodes[n].count("chunks")
    }
}

/// A peer asks the first node for a snapshot, and takes nothing of it.
fn want(world: &mut World, from: PeerId, db: DatabaseId) {
    for frame in [
        Frame::Open(db),
        Frame::Snapshot(db, SnapshotFrame::Want(None)),
    ] {
        world.receive(0, from, &frame);
    }
    while world.step() {}
}

#[test]
fn interrupted_transfer_resumes_only_with_the_same_view() {
    for releases in Releases::WITH_0_5 {
        let chunks = |world: &World| world.chunks_sent(0);
        for restart in [false, true] {
            let (mut world, db) = away(releases, 2, 1);
            world.connect(0, 1);
            let staged = |world: &World| {
                world.nodes[1]
                    .engine
                    .store()
                    .view(&db)
                    .unwrap()
                    .staged()
                    .unwrap()
            };
            while staged(&world).is_none_or(|staged| staged.chunks == 0) {
                assert!(world.step());
            }
            let total = world.chunks_of_view(0);
            world.disconnect(0, 1);
            if restart {
                // The receiver keeps what it has staged.
                world.restart(1, &[db]);
            }
            world.settle();
            let before = chunks(&world);
            let staged = staged(&world).unwrap();
            assert!(staged.chunks > 0 && !staged.is_complete());
            world.put(0, db, "/meanwhile", 10);
            world.connect(0, 1);
            world.settle();
            world.assert_equal(&db);
            let all = usize::try_from(staged.chunks).unwrap() + chunks(&world) - before;
            assert_eq!(all, total, "nothing is sent twice by the same view");
            // A restarted sender has lost its view, so it sends the whole snapshot again.
            let (mut other, db) = away(releases, 2, 1);
            other.connect(0, 1);
            while chunks(&other) < 5 {
                assert!(other.step());
            }
            other.restart(0, &[db]);
            let before = chunks(&other);
            other.connect(0, 1);
            other.settle();
            other.assert_equal(&db);
            assert!(
                chunks(&other) - before >= total,
                "everything comes again by another view"
            );
        }
    }
}

#[test]
fn a_node_serves_few_snapshots_at_a_time_and_the_others_come_later() {
    let mut world = with_old_peers(6);
    let db = database("d");
    world.open(0, db);
    (0..40).for_each(|i| world.put(0, db, &format!("/k{i}"), 50));
    while world.step() {}
    world.truncate(0, db, u64::MAX);
    (1..7).for_each(|n| world.open(n, db));
    while world.step() {}
    (1..7).for_each(|n| world.connect(0, n));
    let mut most = 0;
    for _ in 0..100_000 {
        most = most.max(world.nodes[0].views.len());
        if !world.step() {
            break;
        }
    }
    world.settle();
    world.assert_equal(&db);
    assert!(most <= 2, "{most} views at a time");
    assert!(
        world.nodes[0]
            .reports
            .iter()
            .any(|report| matches!(report, Report::Busy(..))),
        "nobody was told to wait"
    );
}

#[test]
fn purge_closes_a_view_only_after_its_receiver_has_disconnected() {
    for releases in Releases::WITH_0_5 {
        let (mut world, db) = away(releases, 2, 3);
        world.connect(0, 1);
        while world.chunks_sent(0) == 0 {
            assert!(world.step());
        }
        let abort = |world: &mut World| world.nodes[0].machine.abort_interrupted_snapshots();
        assert!(abort(&mut world).is_empty());
        world.disconnect(0, 1);
        assert!(matches!(abort(&mut world)[..], [Output::CloseView(_)]));
        world.connect(0, 1);
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn stalled_receiver_neither_pins_a_view_nor_blocks_others() {
    let mut world = with_old_peers(2);
    let dbs = [database("a"), database("b")];
    for db in dbs {
        world.open(0, db);
        (0..40).for_each(|i| world.put(0, db, &format!("/k{i}"), 50));
    }
    while world.step() {}
    world.truncate(0, dbs[0], u64::MAX);
    let silent = world.nodes[1].id;
    world.input(0, Input::PeerUp(silent));
    world.receive(0, silent, &hello());
    for db in &dbs {
        want(&mut world, silent, *db);
    }
    let views: Vec<SnapshotId> = world.nodes[0].views.keys().copied().collect();
    assert_eq!(views.len(), MAX_SNAPSHOTS_SERVED);
    world.open(2, dbs[0]);
    world.connect(0, 2);
    // It goes on saying that it has nothing.
    let fixture = |world: &mut World, times: u32, pause: Duration| {
        for _ in 0..times {
            for (db, id) in dbs.into_iter().zip(&views) {
                world.receive(
                    0,
                    silent,
                    &Frame::Snapshot(db, SnapshotFrame::Taken { id: *id, index: 0 }),
                );
            }
            world.pass(pause);
        }
    };
    fixture(&mut world, 6, SNAPSHOT_STALL / 2);
    assert_eq!(
        world.nodes[2].engine.replica(&dbs[0]).vv(),
        world.nodes[0].engine.replica(&dbs[0]).vv()
    );
    fixture(&mut world, 2, SNAPSHOT_KEEP.saturating_sub(SNAPSHOT_STALL));
    assert!(world.nodes[0].views.is_empty());
    assert!(
        dbs.iter()
            .all(|db| world.nodes[0].machine.pinned(db).is_none())
    );
    assert_eq!(world.nodes[0].cut, []);
}

#[test]
fn trickling_receiver_times_out() {
    let mut world = with_old_peers(1);
    let db = database("d");
    world.open(0, db);
    (0..40).for_each(|i| world.put(0, db, &format!("/k{i}"), 50));
    let slow = world.nodes[1].id;
    world.input(0, Input::PeerUp(slow));
    world.receive(0, slow, &hello());
    want(&mut world, slow, db);
    let id = *world.nodes[0].views.keys().next().unwrap();
    world.pass(SNAPSHOT_KEEP.saturating_sub(SNAPSHOT_STALL));
    world.receive(
        0,
        slow,
        &Frame::Snapshot(db, SnapshotFrame::Taken { id, index: 1 }),
    );
    world.pass(SNAPSHOT_STALL);
    assert!(!world.nodes[0].views.is_empty());
    world.pass(SNAPSHOT_CHUNK_TIME * 2);
    assert!(world.nodes[0].views.is_empty());
}

#[test]
fn longest_idle_receiver_is_evicted() {
    let mut world = with_old_peers(1);
    let silent = world.nodes[1].id;
    world.input(0, Input::PeerUp(silent));
    world.receive(0, silent, &hello());
    for n in 0..=MAX_SNAPSHOT_VIEWS {
        let db = database(&format!("d{n}"));
        world.open(0, db);
        world.put(0, db, "/k", 1);
        want(&mut world, silent, db);
        world.pass(SNAPSHOT_STALL);
    }
    let kept: Vec<u64> = world.nodes[0].views.keys().map(|id| id.view).collect();
    assert_eq!(
        kept,
        (2..=MAX_SNAPSHOT_VIEWS as u64 + 1).collect::<Vec<_>>()
    );
}

#[test]
fn duplicate_snapshot_request_gets_one_response() {
    for releases in Releases::WITH_0_5 {
        for cut in [false, true] {
            let (mut world, db) = away(releases, 2, 1);
            let sender = world.nodes[0].id;
            world.connect(0, 1);
            if cut {
                // It asks for the rest of what it has.
                while world.chunks_sent(0) < 5 {
                    assert!(world.step());
                }
                world.disconnect(0, 1);
                world.settle();
                world.connect(0, 1);
            }
            while !world.nodes[1].machine.takes_snapshot(&db) {
                assert!(world.step());
            }
            let begun = world.nodes[1].begun;
            world.nodes[1].stalled.insert(sender);
            while world.step() {}
            world.now += SNAPSHOT_STALL;
            world.input(1, Input::Tick);
            while world.step() {}
            assert_eq!(world.nodes[1].begun, begun + 1, "it has asked twice");
            world.nodes[1].stalled.clear();
            world.settle();
            world.assert_equal(&db);
        }
    }
}

#[test]
fn receiver_follows_a_restarted_transfer() {
    for releases in Releases::WITH_0_5 {
        for seed in 0..12 {
            let (mut world, db) = away(releases, 2, seed);
            world.connect(0, 1);
            while world.chunks_sent(0) <= usize::try_from(seed).unwrap() % 4 {
                assert!(world.step());
            }
            // As if the receiver had asked again, which it has not.
            let receiver = world.nodes[1].id;
            let id = *world.nodes[0].views.keys().next().unwrap();
            for frame in [
                SnapshotFrame::End {
                    id,
                    reason: EndReason::Unwanted,
                },
                SnapshotFrame::Want(None),
            ] {
                world.receive(0, receiver, &Frame::Snapshot(db, frame));
            }
            world.settle();
            world.assert_equal(&db);
        }
    }
}

#[test]
fn peer_that_cannot_read_linked_values_gets_a_snapshot_instead() {
    use crdt::Signer as _;
    for (features, wants_snapshot) in [(1, true), (65, false)] {
        let mut world = with_old_peers(1);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.connect(0, 1);
        for frame in world
            .nodes
            .iter_mut()
            .flat_map(|node| node.links.values_mut().flatten())
        {
            if let AnyFrame::Sync(Frame::Hello(hello)) = frame {
                hello.features = features;
            }
        }
        world.settle();
        let plain = {
            let mut other = TestEngine::new(9);
            other.open(db);
            other.put(db, "/large", &[7; 300])
        };
        let signer = crdt::Ed25519Signer::from_seed([9; 32]);
        let draft = crdt::Draft {
            database: db,
            author: crdt::Author {
                public_key: signer.public_key(),
                nonce: 1,
            },
            seq: 1,
            stamp: plain.stamp(),
            parents: Vec::new(),
            ops: plain.ops().to_vec(),
            answers: Vec::new(),
        };
        let linked = crdt::Block::seal_linked(draft, true, &signer).unwrap();
        world.import(0, db, vec![linked.clone()]);
        world.put(0, db, "/later", 1);
        world.settle();
        world.assert_equal(&db);
        let view = world.nodes[1].engine.store().view(&db).unwrap();
        assert_eq!(view.block(&linked.dot()).unwrap().is_none(), wants_snapshot);
    }
}
