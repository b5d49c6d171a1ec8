//! The frames in which an edge replica's rebase travels.

use crdt::internal::Manifest;
use crdt::limits::MAX_BLOCK_BYTES;
use crdt::{Author, Change, Draft, Ed25519Signer, Key, Op, Signer as _, Stamp};

use super::*;
use crate::limits::replication::MAX_FRAME_BLOCKS;
use crate::replication::sync::peer::TAKES_WHOLE_REBASES;

/// The blocks of two writers of one replica, each with `count` values of this length after its first block.
fn rebase(db: DatabaseId, replica: u8, count: usize, len: usize) -> Vec<Block> {
    let signer = Ed25519Signer::from_seed([replica; 32]);
    let mut blocks = Vec::new();
    for nonce in 0..2 {
        for seq in 1..=1 + count as u64 {
            let op = Op {
                key: Key::parse(&format!("/{replica}/{nonce}/{seq}")).unwrap(),
                change: Change::Put {
                    value: vec![7; if seq == 1 { 0 } else { len }].into(),
                    expiry: None,
                },
                superseded: Vec::new(),
                kept: Vec::new(),
            };
            let draft = Draft {
                database: db,
                author: Author {
                    public_key: signer.public_key(),
                    nonce,
                },
                seq,
                stamp: if seq == 1 { Manifest::STAMP } else { Stamp(9) },
                parents: Vec::new(),
                ops: vec![op],
                answers: Vec::new(),
            };
            blocks.push(Block::seal(draft, &signer).unwrap());
        }
    }
    blocks
}

fn world_of(nodes: usize) -> (World, DatabaseId) {
    let mut world = World::of(nodes);
    let db = database("d");
    (0..nodes).for_each(|n| world.open(n, db));
    world.share_first_block(db);
    (world, db)
}

/// The number of blocks in each frame that a node was sent.
fn frames_to(world: &World, node: usize) -> Vec<usize> {
    let received = world.log.iter().filter(|sent| sent.to == node);
    let counts = received.map(world::Sent::blocks);
    counts.filter(|count| *count > 0).collect()
}

#[track_caller]
fn assert_synced(world: &mut World, db: DatabaseId) {
    world.pass(Duration::from_secs(20));
    world.assert_equal(&db);
    assert!(world.nodes.iter().all(|node| node.cut.is_empty()));
}

#[test]
fn each_rebase_has_its_own_frame_on_every_link() {
    for len in [0, 5_000, 190_000] {
        let (mut world, db) = world_of(3);
        world.put(0, db, "/before", 10);
        world.import(0, db, rebase(db, 1, 10, len));
        world.import(0, db, rebase(db, 2, 10, len));
        world.put(0, db, "/after", 10);
        world.connect(0, 1);
        world.settle();
        world.connect(1, 2);
        assert_synced(&mut world, db);
        for node in [1, 2] {
            assert_eq!(frames_to(&world, node), [1, 22, 22, 1], "{len}");
        }
    }
}

#[test]
fn rebase_that_exceeds_a_frame_arrives_in_parts() {
    for (count, len) in [(10, MAX_BLOCK_BYTES / 10), (MAX_FRAME_BLOCKS / 2, 0)] {
        let (mut world, db) = world_of(2);
        world.import(0, db, rebase(db, 1, count, len));
        world.connect(0, 1);
        assert_synced(&mut world, db);
        assert!(frames_to(&world, 1).len() > 1);
    }
}

/// Responds for node 1 to the next offer of rows, as a member does to a replica that is limited to prefixes.
fn decline_offer(world: &mut World, db: DatabaseId) {
    let is_offer = |frame: &AnyFrame| matches!(frame, AnyFrame::CatchUp(_, CatchUpFrame::Offer(_)));
    while !world.log.iter().any(|sent| is_offer(&sent.frame)) {
        assert!(world.step());
    }
    for link in world.nodes[1].links.values_mut() {
        link.retain(|frame| !is_offer(frame));
    }
    let decline = AnyFrame::CatchUp(db, CatchUpFrame::Decline);
    world.receive_any(0, world.nodes[1].id, &decline);
}

#[test]
fn rebase_that_was_cut_twice_gets_no_third_frame() {
    for takes_rows in [true, false] {
        let (mut world, db) = world_of(2);
        world.import(0, db, rebase(db, 1, 10, 20_000));
        for cuts in 1..=2 {
            world.connect(0, 1);
            while world.nodes[0].count("blocks") < cuts {
                assert!(world.step());
            }
            world.disconnect(0, 1);
            world.settle();
        }
        world.log.clear();
        world.connect(0, 1);
        if !takes_rows {
            decline_offer(&mut world, db);
        }
        assert_synced(&mut world, db);
        assert_eq!(world.nodes[1].begun, usize::from(takes_rows));
        assert!(frames_to(&world, 1).iter().all(|count| *count < 21));
    }
}

#[test]
fn peer_without_the_feature_gets_frames_within_its_credit() {
    let (mut world, db) = world_of(2);
    world.import(0, db, rebase(db, 1, 10, 40_000));
    world.connect(0, 1);
    for frame in world.nodes[0].links.values_mut().flatten() {
        if let AnyFrame::Sync(Frame::Hello(hello)) = frame {
            hello.features &= !TAKES_WHOLE_REBASES;
        }
    }
    assert_synced(&mut world, db);
    assert!(frames_to(&world, 1).iter().all(|count| *count <= 3));
}
