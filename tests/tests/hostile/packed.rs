//! Packed frames that are malformed, or expand beyond the limits.

use bytes::Bytes;
use crdt::limits::MAX_UINT;
use crdt::{Block, DatabaseId};
use kvdb::net::limits::{BLOCKS_FRAME_BYTES, MAX_FRAME_BLOCKS};
use kvdb::net::wire::Frame;
use kvdb_proto::replication::internal::catch_up::AnyFrame;

use super::arena::Arena;
use super::catch_up::{Violation, assert_banned, frame_start};
use super::peer::{BlockWriter, SyncPeer, framed};

fn packed(database: DatabaseId, blocks: &[Block]) -> AnyFrame {
    let blocks = blocks.iter().map(|block| block.bytes().clone()).collect();
    AnyFrame::Packed(Frame::Blocks { database, blocks })
}

/// Blocks of 4 KB that differ in little more than their signatures.
fn similar_blocks(database: DatabaseId, count: usize) -> Vec<Block> {
    let mut author = BlockWriter::new([1; 32], database);
    (0..count)
        .map(|_| author.next("/packed", &[7; 4_000]))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_packed_frames_get_their_sender_banned() {
    let arena = Arena::new();
    let database = arena.target.database;
    let start = || frame_start(40, database, 0);
    let too_large = "the size of the packed blocks";
    let expanding = packed(database, &similar_blocks(database, 500));
    assert!(expanding.encode().len() < 2 * BLOCKS_FRAME_BYTES);
    let first = similar_blocks(database, 1).remove(0);
    let after_first = || {
        let mut out = start();
        let bytes = first.bytes();
        out.uint(bytes.len() as u64).uint(0).bytes(bytes);
        out
    };
    let predicted = crdt::internal::predict_successor(first.bytes())
        .unwrap()
        .len() as u64;
    let empty = Frame::Blocks {
        database,
        blocks: vec![Bytes::new(); MAX_FRAME_BLOCKS + 1],
    };
    let other = DatabaseId([7; 32]);
    let violations = [
        Violation::raw("ends inside an item", &start()),
        Violation::raw(
            "ends inside an item",
            start().uint(100).uint(0).bytes(&[7; 10]),
        ),
        Violation::raw(
            "ends inside an item",
            start().uint(1).raw(&[0, 0x40].repeat(100_000)),
        ),
        Violation::raw("unknown kind 40", frame_start(40, database, 1).uint(1)),
        Violation::raw(too_large, start().uint(MAX_UINT)),
        Violation::of(too_large, [expanding]),
        Violation::of(too_large, [AnyFrame::Packed(empty)]),
        Violation::raw(
            "has length 11, the limit is 10",
            start().uint(10).uint(0).bytes(&[7; 11]),
        ),
        // Copies from no prediction, and from beyond the ends of the block and of the prediction.
        Violation::raw("for a count", start().uint(10).uint(1).bytes(&[])),
        Violation::raw(
            "for a count",
            after_first().uint(10).uint(MAX_UINT).bytes(&[]),
        ),
        Violation::raw(
            "for a count",
            after_first()
                .uint(predicted + 1)
                .uint(predicted + 1)
                .bytes(&[]),
        ),
        // The prediction itself is a block without a valid signature.
        Violation::raw(
            "signature",
            after_first().uint(predicted).uint(predicted).bytes(&[]),
        ),
        Violation::of("not open here", [packed(other, &similar_blocks(other, 2))]),
        Violation::of(
            "a block of another database",
            [packed(database, &similar_blocks(other, 2))],
        ),
    ];
    assert_banned(&arena, &violations);
    assert_eq!(arena.victim.read("/packed").unwrap().status, 404);
}

mod floods {
    use super::{Arena, BlockWriter, SyncPeer, framed, packed, similar_blocks};

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "a flood"]
    async fn packed_blocks_count_against_the_credit_with_their_full_size() {
        let arena = Arena::new();
        let database = arena.target.database;
        let blocks = similar_blocks(database, 15);
        arena.withstand("packed blocks", 64, async {
            let mut peer = SyncPeer::open(&arena.target).await;
            peer.packs = true;
            for _ in 0..100 {
                assert!(peer.blocks(database, &blocks).await);
            }
            // The victim delays the credit for orphans, so these exceed it however fast the victim is.
            let mut author = BlockWriter::new([2; 32], database);
            let orphans: Vec<_> = (0..15)
                .map(|_| author.orphan("/orphan", &[7; 4_000]))
                .collect();
            let frame = framed(&packed(database, &orphans).encode());
            peer.raw(&frame.repeat(30)).await;
            assert!(
                frame.len() * 30 < 256 << 10,
                "the frames fit into the credit while packed"
            );
            arena
                .expect_ban(&peer, "more blocks in flight than the credit")
                .await;
        });
        assert_eq!(arena.honest.read("/packed").unwrap().status, 200);
    }
}
