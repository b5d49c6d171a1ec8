//! Floods of valid, duplicate, orphaned, forged and extreme blocks.

use std::time::Duration;

use crdt::Block;
use crdt::limits::{MAX_PENDING_BLOCKS, MAX_PENDING_BYTES, MAX_UINT};
use harness::{wait_equal, wait_ok};
use kvdb::DatabaseId;
use kvdb::net::limits::NEW_WRITERS_PER_PEER;

use super::arena::Arena;
use super::gossip::{GossipPeer, message};
use super::peer::{BlockWriter, DagPosition, SyncPeer};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flood_of_valid_and_duplicate_blocks_converges() {
    let arena = Arena::new();
    let keys = arena.stat("keys");
    arena.withstand("valid blocks", 160, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
        let blocks: Vec<Block> = (0..10_000)
            .map(|n| author.next(&format!("/flood/{n}"), &[b'f'; 100]))
            .collect();
        assert!(
            peer.blocks(arena.target.database, &blocks).await,
            "valid blocks were refused"
        );
        let large = author.next("/large", &vec![b'l'; 200_000]);
        for _ in 0..300 {
            assert!(
                peer.blocks(arena.target.database, std::slice::from_ref(&large))
                    .await
            );
        }
    });
    wait_equal(&[&arena.victim, &arena.honest], |all| all >= keys + 10_001);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flood_of_orphans_is_bounded_by_the_pending_pool() {
    let arena = Arena::new();
    arena.withstand("orphans", 160, async {
        let flood = |n: u64| {
            let arena = &arena;
            async move {
                let mut peer = SyncPeer::open(&arena.target).await;
                let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
                // Blocks of an unknown writer never enter the pool.
                assert!(
                    peer.blocks(
                        arena.target.database,
                        &[author.next("/orphan", b"the first")]
                    )
                    .await
                );
                for _ in 0..4 {
                    let size = if n == 0 { 20 } else { 30_000 };
                    let count = if n == 0 { 1_500 } else { 200 };
                    let blocks: Vec<Block> = (0..count)
                        .map(|_| author.orphan("/orphan", &vec![b'o'; size]))
                        .collect();
                    // The victim is slow to return credit for blocks that it cannot merge.
                    let sending = peer.blocks(arena.target.database, &blocks);
                    drop(tokio::time::timeout(Duration::from_secs(2), sending).await);
                    let held = arena.stat("pending_blocks");
                    let bytes = arena.stat("pending_bytes");
                    assert!(
                        held <= MAX_PENDING_BLOCKS as u64 && bytes <= MAX_PENDING_BYTES as u64,
                        "{held} blocks, {bytes} bytes"
                    );
                }
            }
        };
        futures::future::join_all((0..4).map(flood)).await;
        assert!(
            arena.stat("pending_blocks") > 1_000,
            "the flood did not arrive"
        );
        assert!(
            arena.victim.counter("pending_full") > 0,
            "the flood was too small for the pool"
        );
        // Pending blocks can be listed and forgotten.
        let path = "/v1/databases/demo/quarantine";
        let listed = arena.victim.json(path).unwrap();
        let blocks = listed["blocks"].as_array().unwrap();
        assert!(blocks.len() > 1_000 && blocks.iter().all(|block| block["reason"] == "waits"));
        let one = format!("{path}?cid={}", blocks[0]["cid"].as_str().unwrap());
        assert_eq!(
            arena.victim.request("DELETE", &one, "").unwrap().text(),
            r#"{"forgotten":1}"#
        );
        assert_eq!(
            arena.victim.request("DELETE", &one, "").unwrap().text(),
            r#"{"forgotten":0}"#
        );
        assert_eq!(
            arena.victim.request("DELETE", path, "").unwrap().status,
            400,
            "which?"
        );
        assert_eq!(
            arena
                .victim
                .request("DELETE", &format!("{path}?all=true"), "")
                .unwrap()
                .status,
            200
        );
    });
}

/// Invalid variants of a signed block.
fn forgeries(block: &Block, other: &Block) -> Vec<Vec<u8>> {
    let good = block.bytes().to_vec();
    let replace = |from: &[u8], to: &[u8]| {
        let at = good
            .windows(from.len())
            .position(|window| window == from)
            .unwrap();
        [&good[..at], to, &good[at + from.len()..]].concat()
    };
    let mut cases = vec![
        // A flipped, a zeroed and a missing signature.
        [&good[..good.len() - 1], &[good[good.len() - 1] ^ 1]].concat(),
        [&good[..good.len() - 64], &[0; 64]].concat(),
        good[..good.len() - 66].to_vec(),
        // Another author, database, parent or value; trailing bytes; a floating-point number.
        replace(&block.author().public_key, &other.author().public_key),
        replace(&block.database().0, &[7; 32]),
        replace(&block.parents()[0].hash.0, &other.hash().0),
        replace(b"the value", b"the VALUE"),
        [&good[..], &[0]].concat(),
        [&[0xfb], &good[..]].concat(),
    ];
    let mut deep = good[..40].to_vec();
    deep.extend(vec![0x81; 100_000]);
    cases.push(deep);
    cases
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn forged_blocks_are_rejected_by_sync_and_gossip() {
    let arena = Arena::new();
    let mut author = BlockWriter::new(rand::random(), arena.target.database);
    let first = author.next("/forged/first", b"first");
    let block = author.next("/forged/second", b"the value");
    let other =
        BlockWriter::new(rand::random(), arena.target.database).next("/forged/other", b"other");
    let synced = arena.victim.counter("sync_misbehaviour");
    let rejected = arena.victim.counter("gossip_rejected");
    let cases = forgeries(&block, &other);
    let count = cases.len() as u64;
    arena.withstand("forgeries", 64, async {
        for bytes in &cases {
            let mut peer = SyncPeer::open(&arena.target).await;
            peer.raw_blocks(
                arena.target.database,
                vec![first.bytes().to_vec(), bytes.clone()],
            )
            .await;
            peer.expect_error_and_disconnect("violated the sync protocol")
                .await;
            if bytes.len() <= 32 << 10 {
                let mut gossip = GossipPeer::new(&arena.target).await;
                gossip.publish(&message(bytes)).await;
                gossip.adversary.expect_disconnect().await;
            }
        }
        // A valid block of another database, in a frame for this one.
        let mut foreign = SyncPeer::open(&arena.target).await;
        let elsewhere = BlockWriter::new(rand::random(), DatabaseId([5; 32])).next("/k", b"v");
        foreign
            .raw_blocks(arena.target.database, vec![elsewhere.bytes().to_vec()])
            .await;
        foreign
            .expect_error_and_disconnect("another database")
            .await;
        assert_eq!(arena.victim.read("/forged/second").unwrap().status, 404);
        // The forgeries do not keep the real blocks out.
        let mut peer = SyncPeer::open(&arena.target).await;
        assert!(
            peer.blocks(arena.target.database, &[first, block, other])
                .await
        );
    });
    assert_eq!(
        arena.victim.counter("sync_misbehaviour") - synced,
        count + 1
    );
    assert_eq!(
        arena.victim.counter("gossip_rejected") - rejected,
        count - 1
    );
    for node in [&arena.victim, &arena.honest] {
        assert_eq!(node.read("/forged/second").unwrap().text(), "the value");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn later_write_wins_over_an_extreme_stamp() {
    let arena = Arena::new();
    arena.withstand("extremes", 64, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
        let parent = author.make(
            DagPosition {
                seq: 1,
                stamp: MAX_UINT,
                parents: Vec::new(),
            },
            "/extreme",
            b"from the far future",
            Vec::new(),
        );
        let past = author.make(
            DagPosition {
                seq: 2,
                stamp: 0,
                parents: author.last.into_iter().collect(),
            },
            "/past",
            b"from the beginning",
            Vec::new(),
        );
        let far = author.make(
            DagPosition {
                seq: MAX_UINT,
                stamp: MAX_UINT,
                parents: Vec::new(),
            },
            "/never",
            b"never ready",
            Vec::new(),
        );
        assert!(
            peer.blocks(arena.target.database, &[parent, past, far])
                .await
        );
        wait_ok("the merged block", || arena.victim.read("/past"));
        assert_eq!(
            arena.victim.read("/extreme").unwrap().text(),
            "from the far future"
        );
        assert_eq!(
            arena
                .victim
                .put("/extreme", b"written after it was seen", "")
                .unwrap()
                .status,
            200
        );
        assert_eq!(
            arena.victim.read("/extreme").unwrap().text(),
            "written after it was seen"
        );
    });
    assert_eq!(
        arena.honest.read("/extreme").unwrap().text(),
        "written after it was seen"
    );
    assert_eq!(arena.honest.read("/never").unwrap().status, 404);
    assert_eq!(
        arena.stat("ahead_blocks"),
        1,
        "the block from the future is counted"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_and_deep_dags_are_merged() {
    let arena = Arena::new();
    arena.withstand("wide and deep", 160, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        let seed = peer.adversary.seed;
        // Each `BlockWriter` is a new writer, so each first block is a head.
        let mut heads = Vec::new();
        let mut wide = Vec::new();
        for n in 0..2_000 {
            let mut author = BlockWriter::new(seed, arena.target.database);
            wide.push(author.make(
                DagPosition {
                    seq: 1,
                    stamp: 1 + n,
                    parents: Vec::new(),
                },
                "/wide",
                b"w",
                Vec::new(),
            ));
            heads.extend(author.last);
        }
        assert!(peer.blocks(arena.target.database, &wide).await);
        let mut author = BlockWriter::new(seed, arena.target.database);
        let joins = heads.chunks(64).take(10).zip(1..);
        let joins: Vec<Block> = joins
            .map(|(heads, seq)| {
                let superseded = heads.iter().map(|head| head.dot).collect();
                author.make(
                    DagPosition {
                        seq,
                        stamp: 5_000 + seq,
                        parents: heads.to_vec(),
                    },
                    "/wide",
                    b"joined",
                    superseded,
                )
            })
            .collect();
        assert!(peer.blocks(arena.target.database, &joins).await);
        let mut author = BlockWriter::new(seed, arena.target.database);
        let mut deep: Vec<Block> = (1..5_000).map(|_| author.next("/deep", b"d")).collect();
        // The last block of the chain is merged only after all others.
        deep.push(author.next("/deep", b"the last"));
        assert!(peer.blocks(arena.target.database, &deep).await);
    });
    assert_eq!(arena.victim.read("/deep").unwrap().text(), "the last");
    assert!(arena.stat("replicas") > 2_000);
    let siblings = arena
        .honest
        .json("/v1/databases/demo/siblings?key=/wide")
        .unwrap();
    assert!(siblings["siblings"][0]["dot"].is_string(), "{siblings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_writers_are_rate_limited() {
    let arena = Arena::new();
    let each = NEW_WRITERS_PER_PEER;
    let own = arena.stat("replicas");
    arena.withstand("new writers", 160, async {
        let mut peer = SyncPeer::open(&arena.target).await;
        let seed = peer.adversary.seed;
        for part in 0..=each / 500 + 2 {
            let first = |n| {
                let stamp = 1 + part * 500 + n;
                BlockWriter::new(seed, arena.target.database).make(
                    DagPosition {
                        seq: 1,
                        stamp,
                        parents: Vec::new(),
                    },
                    &format!("/new/{stamp}"),
                    b"n",
                    Vec::new(),
                )
            };
            let blocks: Vec<Block> = (0..500).map(first).collect();
            assert!(
                peer.blocks(arena.target.database, &blocks).await,
                "the peer was disconnected"
            );
        }
    });
    assert!(arena.victim.counter("writers_put_off") > 0);
    assert!(arena.stat("replicas") - own >= each);
}
