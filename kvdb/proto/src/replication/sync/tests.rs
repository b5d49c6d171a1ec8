//! Tests of the sync machine. Every node runs the current release, unless a test names another [`Release`].

mod access;
mod admission;
mod catching_up;
mod chosen;
mod engine;
mod first_copy;
mod floors;
mod hostile;
mod members;
mod metered;
mod ranges;
mod rebases;
mod repairs;
mod slow_links;
mod spreading;
mod whole_snapshots;
mod world;

use std::time::Duration;

use crdt::{Source, Store as _, View as _};
use quickcheck::quickcheck;

use super::*;
use crate::access::Access;
use crate::limits::replication::{
    MAX_FRAME_BYTES, MAX_FRAME_ENTRIES, MAX_START_LOOKUPS, MAX_SYNC_GAP, PEER_QUEUE_BYTES,
};
use crate::replication::catch_up::{AnyFrame, CatchUpFrame};
use crate::replication::testing::database;
use crate::wire::{HaveEntry, Hello, SnapshotFrame, Summary};
use engine::TestEngine;
use world::{Job, Node, Release, Releases, World, peer};

/// The seeds of a test with random faults. The variable `SEEDS` overrides their number.
fn fault_seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("SEEDS").map_or(default, |count| count.parse().unwrap())
}

#[test]
fn opening_and_connecting_syncs_without_any_write() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.put(0, db, "/a", 10);
    world.put(1, db, "/b", 10);
    world.settle();
    assert!(!world.equal(&db));
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    assert!(world.now < Duration::from_secs(2), "{:?}", world.now);
    for (n, other) in [(0, 1), (1, 0)] {
        assert_eq!(
            world.nodes[n].reports,
            [Report::Synced(world.nodes[other].id, db)]
        );
        let durable = world.nodes[n].machine.durable(&world.nodes[other].id, &db);
        assert_eq!(durable, Some(&world.nodes[n].engine.replica(&db).vv()));
    }
}

#[test]
fn a_mesh_relays_blocks_only_after_a_link_fails() {
    let mut world = World::of(3);
    let db = database("d");
    (0..3).for_each(|n| world.open(n, db));
    (0..3).for_each(|n| world.connect(n, (n + 1) % 3));
    world.settle();
    let relayed = |world: &mut World| {
        world.nodes.iter_mut().for_each(|node| node.order.clear());
        for _ in 0..20 {
            world.put(0, db, "/k", 10);
            world.pass(Duration::from_millis(2));
        }
        world.assert_equal(&db);
        world.nodes[1].order.len() + world.nodes[2].order.len()
    };
    relayed(&mut world);
    assert_eq!(relayed(&mut world), 0);
    world.disconnect(0, 2);
    assert!(relayed(&mut world) > 0);
    assert_eq!(relayed(&mut world), 20, "relaying is immediate again");
}

#[test]
fn half_fetched_history_is_merged_once_the_missing_part_comes() {
    for seed in 0..20 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        let put = |i| world.nodes[0].engine.put(db, &format!("/k{}", i % 6), b"v");
        let blocks: Vec<Block> = (0..20).map(put).collect();
        world.queue_events(0);
        // All but one of the middle have come; what builds on it waits.
        let missing = 3 + usize::try_from(seed).unwrap() % 10;
        let some = blocks
            .iter()
            .enumerate()
            .filter(|(at, _)| *at != missing)
            .map(|(_, block)| block.clone())
            .collect();
        let delivery = world.nodes[1].engine.deliver(db, some, Source(7)).unwrap();
        assert_eq!((delivery.merged, delivery.held), (missing, 19 - missing));
        world.queue_events(1);
        world.connect(0, 1);
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn a_live_feed_carries_each_new_block_once_and_not_back() {
    let mut world = World::of(2);
    let db = database("d");
    // Else what is on disk at the peer would tell what it has.
    world
        .nodes
        .iter_mut()
        .for_each(|node| node.engine.never_syncs = true);
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    world.nodes.iter_mut().for_each(|node| node.sent.clear());
    for i in 0..20 {
        world.put(0, db, &format!("/k{i}"), 10);
        while world.step() {}
    }
    assert!(world.equal(&db));
    assert_eq!(world.nodes[0].sent.get("blocks"), Some(&20));
    assert_eq!(world.nodes[1].sent.get("blocks"), None);
    assert_eq!(world.nodes[0].sent.get("have"), None);
}

#[test]
fn requests_do_not_accumulate_on_a_stalled_link() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    world.nodes[0].sent.clear();
    let other = world.nodes[1].id;
    for minute in 0..60 {
        // Every time there is a reason to ask, and nothing arrives.
        world.now += Duration::from_secs(60);
        world.input(0, Input::StartSync(db, other, Some([minute; 32])));
        world.now += Duration::from_secs(1);
        world.input(0, Input::Tick);
    }
    assert_eq!(world.nodes[0].sent["have"], 1);
    world.settle();
    assert_eq!(
        world.nodes[0].sent["have"], 2,
        "what was announced since may have happened after the answer"
    );
    world.put(1, db, "/k", 1);
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn a_write_while_replicas_are_compared_needs_no_second_comparison() {
    for seed in 0..100 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.connect(0, 1);
        for _ in 0..seed % 20 {
            world.step();
        }
        (0..2).for_each(|n| world.put(n, db, "/k", 1));
        // No time passes.
        while world.step() {}
        world.assert_equal(&db);
    }
}

#[test]
fn a_catch_up_cut_anywhere_goes_on_after_the_fault_without_a_write() {
    let db = database("d");
    for is_newcomer in [false, true] {
        let connected = || {
            let mut world = World::of(2);
            (0..2).for_each(|n| world.open(n, db));
            if !is_newcomer {
                world.share_first_block(db);
            }
            (0..200).for_each(|i| world.put(0, db, &format!("/k{i}"), 4_000));
            while world.step() {}
            world.connect(0, 1);
            world
        };
        let all = connected().count_steps();
        for steps in [all / 10, all / 3, all * 2 / 3, all] {
            for kill in [false, true] {
                let mut world = connected();
                for _ in 0..steps {
                    world.step();
                }
                if kill {
                    world.restart(1, &[db]);
                } else {
                    world.disconnect(0, 1);
                }
                world.settle();
                assert!(!world.equal(&db) || steps > all / 2);
                world.connect(0, 1);
                world.settle();
                world.assert_equal(&db);
                assert_eq!(world.nodes[0].count("rows") > 0, is_newcomer);
                assert_eq!(world.nodes[0].count("blocks") == 0, is_newcomer);
            }
        }
    }
}

#[test]
fn two_heads_at_once_end_as_one_head() {
    for seed in 0..50 {
        let mut world = World::seeded(3, seed);
        let db = database("d");
        (0..3).for_each(|n| world.open(n, db));
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            world.connect(a, b);
        }
        world.settle();
        world.put(0, db, "/a", 10);
        for _ in 0..seed {
            world.step();
        }
        world.put(0, db, "/a", 10);
        world.settle();
        world.assert_equal(&db);
        assert_eq!(world.nodes[2].engine.replica(&db).heads().len(), 1);
    }
}

#[test]
fn a_restarted_node_keeps_and_spreads_its_own_last_write() {
    let mut world = World::of(2);
    let dbs = [database("x"), database("y"), database("z")];
    for db in dbs {
        (0..2).for_each(|n| world.open(n, db));
    }
    world.connect(0, 1);
    for db in dbs {
        (0..50).for_each(|i| world.put(i % 2, db, &format!("/k{i}"), 100));
    }
    world.settle();
    world.disconnect(0, 1);
    world.put(0, dbs[0], "/own", 1);
    let own = world.nodes[0].engine.replica(&dbs[0]).vv();
    world.restart(0, &[]);
    world.connect(0, 1);
    world.put(1, dbs[0], "/k1", 5);
    while world.step() {}
    for db in dbs {
        world.open(0, db);
    }
    world.settle();
    for db in dbs {
        world.assert_equal(&db);
    }
    assert!(world.nodes[1].engine.replica(&dbs[0]).vv().dominates(&own));
}

/// Writes a block at the first node, which believes that the block is on its way to the second.
fn put_and_lose(world: &mut World, db: DatabaseId, key: &str) {
    let Dot { replica, seq } = world.nodes[0].engine.put(db, key, b"v").dot();
    let machine = &mut world.nodes[0].machine;
    let id = machine.session_id(&peer(2), &db).unwrap();
    let session = machine.sessions.get_mut(&id).unwrap();
    session.sender.assumed.raise(replica, seq);
    world.queue_events(0);
}

#[test]
fn blocks_that_cannot_merge_are_asked_for_without_any_write() {
    let mut world = World::seeded(2, 3);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    // So that the writer is known.
    world.put(0, db, "/first", 1);
    world.settle();
    (0..30).for_each(|i| put_and_lose(&mut world, db, &format!("/k{i}")));
    world.put(0, db, "/last", 1);
    while world.step() {}
    assert_eq!(world.nodes[1].engine.replica(&db).pending().0, 1);
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn an_announcement_of_what_was_never_seen_brings_everything() {
    let mut world = World::of(2);
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    world.connect(0, 1);
    world.settle();
    (0..50).for_each(|i| put_and_lose(&mut world, db, &format!("/k{i}")));
    world.settle();
    assert!(!world.equal(&db));
    let from = world.nodes[0].id;
    let hash = world.nodes[0].engine.replica(&db).vv().hash();
    world.input(1, Input::StartSync(db, from, Some(hash)));
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn gossip_and_feed_and_writes_at_once_give_one_state() {
    for seed in 0..20 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.connect(0, 1);
        for i in 0..60 {
            let block = world.nodes[0].engine.put(db, &format!("/k{}", i % 5), b"v");
            world.queue_events(0);
            if i % 3 == 0 {
                world.import(1, db, vec![block]);
            }
            world.put(1, db, &format!("/k{}", i % 5), 3);
            for _ in 0..i % 7 {
                world.step();
            }
        }
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn blocks_larger_than_credit_and_frame_pass_one_at_a_time() {
    for seed in 0..20 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.share_first_block(db);
        for (i, len) in [300_000, 10, 1 << 20, 262_000, 262_144, 70_000, 65_536]
            .into_iter()
            .enumerate()
        {
            world.put(0, db, &format!("/k{i}"), len);
        }
        world.connect(0, 1);
        world.settle();
        world.assert_equal(&db);
        assert_eq!(world.nodes[1].begun, 0);
    }
}

#[test]
fn a_database_that_is_never_merged_stops_no_other_and_memory_is_bounded() {
    let mut world = World::of(2);
    let slow = database("slow");
    let quick = database("quick");
    for db in [slow, quick] {
        (0..2).for_each(|n| world.open(n, db));
        world.share_first_block(db);
        (0..300).for_each(|i| world.put(0, db, &format!("/k{i}"), 10_000));
    }
    world.connect(0, 1);
    let mut held = Vec::new();
    for _ in 0..50_000 {
        // Node 1's engine takes nothing of the slow database.
        let jobs = std::mem::take(&mut world.nodes[1].jobs);
        for job in jobs {
            match job {
                Job::Output(Output::Deliver { database, .. }) if database == slow => held.push(job),
                job => world.nodes[1].jobs.push(job),
            }
        }
        if !world.step() {
            break;
        }
    }
    assert_eq!(
        world.nodes[0].engine.replica(&quick).vv(),
        world.nodes[1].engine.replica(&quick).vv()
    );
    let bytes: u64 = held
        .iter()
        .map(|job| {
            if let Job::Output(Output::Deliver { bytes, .. }) = job {
                *bytes
            } else {
                0
            }
        })
        .sum();
    assert!(bytes > 200_000 && bytes <= SYNC_CREDIT_BYTES, "{bytes}");
    assert!(world.nodes[0].most_queued <= PEER_QUEUE_BYTES + 128 * 1024);
    world.nodes[1].jobs.extend(held);
    world.settle();
    world.assert_equal(&slow);
}

#[test]
fn only_the_nearest_members_are_fed_and_the_others_are_equal_after_an_announcement() {
    let mut world = World::of(11);
    let members: BTreeMap<_, _> = (1..=11).map(|n| (peer(n), Access::Member)).collect();
    for n in 0..11 {
        world.change_access(n, |policy| policy.rules.peers.clone_from(&members));
    }
    assert_only_the_nearest_are_fed(world);
}

#[test]
fn only_the_nearest_peers_of_release_0_5_are_fed_and_the_others_are_equal_after_an_announcement() {
    let mut releases = [Release::V0_5; 11];
    releases[0] = Release::Current;
    assert_only_the_nearest_are_fed(World::mixed(&releases, 1));
}

/// The first of eleven nodes writes to the others, which use gossipsub.
fn assert_only_the_nearest_are_fed(mut world: World) {
    let db = database("d");
    (0..11).for_each(|n| world.open(n, db));
    (1..11).for_each(|n| world.connect(0, n));
    world.settle();
    world.put(0, db, "/k", 1);
    while world.step() {}
    let behind: Vec<usize> = (1..11)
        .filter(|n| world.nodes[*n].engine.replica(&db).vv().is_empty())
        .collect();
    assert_eq!(behind.len(), 10 - 8);
    let from = world.nodes[0].id;
    let hash = world.nodes[0].engine.replica(&db).vv().hash();
    for n in behind {
        world.input(n, Input::StartSync(db, from, Some(hash)));
    }
    world.settle();
    world.assert_equal(&db);
}

#[test]
fn reopening_with_frames_in_flight_restarts_the_session() {
    for seed in 0..40 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        // Otherwise each node is a newcomer to the other, and fetches rows.
        if seed % 2 == 0 {
            world.share_first_block(db);
        }
        (0..100).for_each(|i| world.put(i % 2, db, &format!("/k{i}"), 3_000));
        while world.step() {}
        world.connect(0, 1);
        for _ in 0..6 {
            for _ in 0..world.random(30) {
                world.step();
            }
            for n in 0..2 {
                if world.random(2) == 1 {
                    world.close(n, db);
                    world.open(n, db);
                }
            }
        }
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn frames_of_an_ended_session_are_ignored() {
    for seed in 0..300 {
        let mut world = World::seeded(2, seed);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        (0..10).for_each(|i| world.put(i % 2, db, &format!("/k{i}"), 100));
        world.connect(0, 1);
        let mut open = [true; 2];
        // Each side closes and opens as it likes, often before the other one has heard of the last time.
        for _ in 0..40 {
            world.now += Duration::from_millis(200);
            for _ in 0..world.random(6) {
                world.step();
            }
            let n = world.random(2);
            open[n] = !open[n];
            if open[n] {
                world.open(n, db);
            } else {
                world.close(n, db);
            }
        }
        for n in (0..2).filter(|n| !open[*n]) {
            world.open(n, db);
        }
        world.settle();
        world.assert_equal(&db);
    }
}

#[test]
fn with_too_many_gaps_the_log_is_read_from_its_start() {
    let db = database("d");
    let other = peer(2);
    let writer = |n: usize| ReplicaId((n as u128).to_be_bytes());
    let read_from = |gaps: usize| {
        let mut machine = Release::Current.machine(peer(1), 1);
        // One writer more, of which the peer has everything.
        let progress = Progress {
            vv: (0..=gaps).map(|n| (writer(n), 1)).collect(),
            revision: 1,
            first_block: Some(Dot {
                replica: writer(0),
                seq: 1,
            }),
            ..Progress::default()
        };
        machine.handle(
            Input::News(EngineEvent::Opened(db, progress)),
            Duration::ZERO,
        );
        machine.handle(Input::PeerUp(other), Duration::ZERO);
        let hello = Hello {
            credit_bytes: 1,
            ..Release::Current.hello()
        };
        let entries = vec![HaveEntry {
            replica: writer(0),
            seq: 1,
            floor: 0,
        }];
        let frames = [
            Frame::Hello(hello),
            Frame::Open(db),
            Frame::HaveList {
                database: db,
                entries,
                last: true,
            },
        ];
        let mut outputs = frames
            .into_iter()
            .flat_map(|frame| machine.handle(Input::Frame(other, frame), Duration::ZERO));
        outputs
            .find_map(|output| {
                if let Output::ReadLog { from, .. } = output {
                    Some(from)
                } else {
                    None
                }
            })
            .unwrap()
    };
    assert!(
        matches!(read_from(MAX_START_LOOKUPS), ReadFrom::Lowest(dots) if dots.len() == MAX_START_LOOKUPS)
    );
    assert_eq!(read_from(MAX_START_LOOKUPS + 1), ReadFrom::Revision(1));
}
