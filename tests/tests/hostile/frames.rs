//! Malformed frames, protocol violations and silent streams.

use std::time::{Duration, Instant};

use crdt::{Digest, ReplicaId};
use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use harness::embedded::eventually;
use harness::{TIMEOUT, scale};
use kvdb::DatabaseId;
use kvdb::net::limits::{MAX_PEER_ADDRESSES, MIN_PENALTY};
use kvdb::net::wire::{Frame, HaveEntry, HaveKind, Hello, Summary};
use libp2p::StreamProtocol;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::arena::Arena;
use super::peer::{
    Adversary, BlockWriter, GOSSIP, HELLO, PUSH, SYNC, SyncPeer, framed, hello, keypair,
    smaller_than,
};

/// Invalid bytes after a valid hello, with the expected error.
fn garbage() -> Vec<(&'static str, Vec<u8>)> {
    let nested = vec![0x81; 100_000];
    let empty = [&[0x9a, 0, 0x0f, 0x42, 0x40][..], &vec![0x40; 1_000_000]].concat();
    vec![
        ("4294967295 bytes", (-1_i32).to_be_bytes().to_vec()),
        ("0 bytes", vec![0; 4]),
        ("2147483647 bytes", i32::MAX.to_be_bytes().to_vec()),
        ("4259841 bytes", 4_259_841_u32.to_be_bytes().to_vec()),
        ("malformed", framed(b"\xff\xff\xff garbage")),
        ("malformed", framed(&[0x9a, 0xff, 0xff, 0xff, 0xff])),
        (
            "malformed",
            framed(&[0x9b, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]),
        ),
        (
            "malformed",
            framed(&[
                0x82, 0x01, 0x5b, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
            ]),
        ),
        ("malformed", framed(&nested)),
        ("malformed", framed(&empty)),
        ("unknown kind 10", framed(&[0x81, 0x0a])),
        ("malformed", framed(&[0x82, 0x01, 0x58, 0x20])),
    ]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn malformed_frames_get_an_error_and_a_disconnect() {
    let arena = Arena::new();
    let before = arena.victim.counter("sync_misbehaviour");
    let cases = garbage();
    let count = cases.len() as u64;
    arena.withstand("garbage", 64, async {
        for (words, bytes) in cases {
            let mut peer = SyncPeer::silent(&arena.target).await;
            peer.send(&hello()).await;
            let begun = Instant::now();
            peer.raw(&bytes).await;
            peer.expect_error_and_disconnect(words).await;
            // The peer is banned for a while.
            let again = Adversary::connect(&arena.target, peer.adversary.seed).await;
            if let Some(again) = again
                && begun.elapsed() < MIN_PENALTY / 2
            {
                again.expect_disconnect().await;
            }
        }
    });
    assert_eq!(arena.victim.counter("sync_misbehaviour") - before, count);
}

/// Frames that violate the protocol, with the expected error.
fn violations(database: DatabaseId) -> Vec<(&'static str, Vec<Frame>)> {
    let summary = Summary {
        vv_hash: [1; 32],
        count: 1,
        heads_hash: [2; 32],
        digest: Digest(3),
    };
    let have = |kind, summary| Frame::Have {
        database,
        kind,
        summary,
    };
    let ack = |consumed, seq| Frame::Ack {
        database,
        consumed,
        durable: vec![(ReplicaId([1; 16]), seq)],
    };
    let other = DatabaseId([7; 32]);
    let open = Frame::Open(database);
    let list = |entries| Frame::HaveList {
        database,
        entries,
        last: false,
    };
    let entry = |n: u32| HaveEntry {
        replica: ReplicaId(u128::from(n).to_be_bytes()),
        seq: 1,
        floor: 0,
    };
    let part = |n: u32| (n * 2_048 + 1..=(n + 1) * 2_048).map(entry).collect();
    let many = || std::iter::once(hello()).chain([open.clone()]);
    vec![
        ("a frame before Hello", vec![open.clone()]),
        ("a second Hello", vec![hello(), hello()]),
        (
            "version 7",
            vec![Frame::Hello(Hello {
                version: 7,
                ..HELLO
            })],
        ),
        (
            "the credit",
            vec![Frame::Hello(Hello {
                credit_bytes: 1 << 40,
                ..HELLO
            })],
        ),
        (
            "not open here",
            vec![
                hello(),
                Frame::HaveList {
                    database: other,
                    entries: vec![],
                    last: true,
                },
            ],
        ),
        (
            "an unsolicited response",
            many()
                .chain((0..4).map(|_| have(HaveKind::Answer, summary)))
                .collect(),
        ),
        (
            "requests per second",
            many()
                .chain((0..40).map(|_| have(HaveKind::Question, summary)))
                .collect(),
        ),
        (
            "out of order",
            many().chain([list(part(1)), list(part(0))]).collect(),
        ),
        (
            "an acknowledgement",
            many().chain([ack(0, 5), ack(0, 4)]).collect(),
        ),
        (
            "an acknowledgement",
            many().chain([ack(1 << 40, 5)]).collect(),
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_violations_get_an_error() {
    let arena = Arena::new();
    let before =
        arena.victim.counter("sync_misbehaviour") + arena.victim.counter("sync_incompatible");
    let cases = violations(arena.target.database);
    let count = cases.len() as u64;
    arena.withstand("lies", 64, async {
        for (words, frames) in cases {
            let mut peer = SyncPeer::silent(&arena.target).await;
            // One write, so that even a slow sender exceeds a rate limit.
            let bytes: Vec<u8> = frames
                .iter()
                .flat_map(|frame| framed(&frame.encode()))
                .collect();
            peer.raw(&bytes).await;
            peer.expect_error(words).await;
        }
    });
    let after =
        arena.victim.counter("sync_misbehaviour") + arena.victim.counter("sync_incompatible");
    assert_eq!(after - before, count);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn version_vector_with_a_million_entries_is_not_kept() {
    let arena = Arena::new();
    let database = arena.target.database;
    arena.withstand("a million entries", 64, async {
        let peers = (0..3).map(|_| async {
            let mut peer = SyncPeer::open(&arena.target).await;
            let summary = Summary {
                vv_hash: [1; 32],
                count: 1_000_000,
                heads_hash: [2; 32],
                digest: Digest(3),
            };
            assert!(
                peer.send(&Frame::Have {
                    database,
                    kind: HaveKind::Question,
                    summary
                })
                .await
            );
            for part in 0..500_u32 {
                let entry = |n: u32| HaveEntry {
                    replica: ReplicaId(u128::from(n).to_be_bytes()),
                    seq: 1,
                    floor: 0,
                };
                let entries = (part * 2_048 + 1..=(part + 1) * 2_048).map(entry).collect();
                assert!(
                    peer.send(&Frame::HaveList {
                        database,
                        entries,
                        last: part == 499
                    })
                    .await
                );
            }
            // The session still works.
            let mut author = BlockWriter::new(peer.adversary.seed, database);
            assert!(
                peer.blocks(database, &[author.next("/after/a/million", b"1")])
                    .await
            );
            assert!(peer.received(|received| received.error.is_none()));
        });
        futures::future::join_all(peers).await;
    });
    assert!(arena.stat("replicas") < 100, "claimed writers were stored");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn slow_and_silent_streams_time_out() {
    let arena = Arena::new();
    let half_open = arena.victim.counter("incoming_failed");
    arena.withstand("slow loris", 64, async {
        // Only a header; a truncated frame; nothing at all; a hello sent one byte at a time.
        let mut header_only = SyncPeer::silent(&arena.target).await;
        header_only.raw(&[0, 0, 1, 0]).await;
        let mut cut_short = SyncPeer::silent(&arena.target).await;
        cut_short.send(&hello()).await;
        cut_short.raw(&[0, 0x10, 0, 0, 1, 2, 3]).await;
        let wordless = SyncPeer::silent(&arena.target).await;
        let dripping = SyncPeer::silent(&arena.target).await;
        let gossip = Adversary::new(&arena.target).await;
        let mut gossip_stream = gossip.open(GOSSIP).await.unwrap();
        gossip_stream
            .write_all(&[0xff, 0xff, 0x3f, 0x0a])
            .await
            .unwrap();
        gossip_stream.flush().await.unwrap();
        // The same for the protocols that libp2p handles itself.
        let mut begun = Vec::new();
        for protocol in ["/ipfs/ping/1.0.0", "/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0"].repeat(20) {
            if let Some(mut stream) = gossip.open(StreamProtocol::new(protocol)).await {
                drop(stream.write_all(&[0x0a]).await);
                drop(stream.flush().await);
                begun.push(stream);
            }
        }
        assert!(begun.len() > 3, "{} of 60 streams were opened", begun.len());
        // More silent or half-negotiated connections than may be pending.
        let port = arena.victim.peer;
        let mut silent = Vec::new();
        for n in 0..150 {
            if let Ok(mut socket) = tokio::net::TcpStream::connect(("127.0.0.1", port)).await {
                if n % 2 == 0 {
                    drop(socket.write_all(b"\x13/multistream/1.0").await);
                }
                silent.push(socket);
            }
        }
        let drip = async {
            let mut dripping = dripping;
            for byte in framed(&hello().encode()) {
                if !dripping.raw(&[byte]).await || dripping.received(|received| received.ended) {
                    return;
                }
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        };
        let ended = async {
            header_only.wait_until(|received| received.ended).await;
            cut_short.wait_until(|received| received.ended).await;
            wordless.wait_until(|received| received.ended).await;
        };
        futures::future::join(drip, ended).await;
        // The victim closed every silent connection.
        for mut socket in silent {
            let mut rest = Vec::new();
            let closed = tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut rest)).await;
            assert!(closed.is_ok(), "a silent connection stays");
        }
        // Their slots are free again.
        SyncPeer::open(&arena.target).await;
    });
    assert!(arena.victim.counter("incoming_failed") > half_open);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_block_new_peers() {
    let arena = Arena::new();
    let port = arena.victim.peer;
    let mut silent = Vec::new();
    arena.withstand("silent connections", 64, async {
        for _ in 0..scale(5, 50) {
            // Three times the limit of pending handshakes.
            for _ in 0..200 {
                silent.push(
                    tokio::net::TcpStream::connect(("127.0.0.1", port))
                        .await
                        .unwrap(),
                );
            }
            let honest = Adversary::connect(&arena.target, rand::random()).await;
            assert!(
                honest.is_some(),
                "{} silent connections blocked a peer",
                silent.len()
            );
        }
    });
    let words = "handshake evicted";
    arena.victim.wait_log(words);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stream_flood_on_one_connection_is_bounded() {
    let arena = Arena::new();
    arena.withstand("streams", 96, async {
        let adversary = Adversary::new(&arena.target).await;
        let mut streams = Vec::new();
        for n in 0..scale(600, 10_000) {
            let protocol = if n % 2 == 0 { SYNC } else { GOSSIP };
            // The multiplexer may end the connection, gossip accepts only a few streams, and each
            // sync stream replaces the last.
            let open = tokio::time::timeout(Duration::from_secs(2), adversary.open(protocol)).await;
            if let Ok(Some(mut stream)) = open {
                let write =
                    async { stream.write_all(&[0]).await.is_ok() && stream.flush().await.is_ok() };
                let _ = tokio::time::timeout(Duration::from_millis(200), write).await;
                streams.push(stream);
            }
        }
        // At least 300 sync streams were tried. A slow machine may time out on some.
        assert!(
            streams.len() > 250,
            "only {} streams were opened",
            streams.len()
        );
        let mut last = [0; 1];
        if let Some(stream) = streams.last_mut() {
            drop(tokio::time::timeout(Duration::from_secs(1), stream.read(&mut last)).await);
        }
    });
    // The victim still accepts a sync stream.
    let mut honest = SyncPeer::open(&arena.target).await;
    assert!(honest.send(&Frame::Close(arena.target.database)).await);
}

/// An identify message with an optional public key and 300 addresses.
fn identify_message(key: Option<&[u8]>, first: u32) -> Vec<u8> {
    let key =
        key.map_or_default(|key| [&[0x0a, u8::try_from(key.len()).unwrap()][..], key].concat());
    let address = |n: u32| {
        [
            &[0x12, 8, 0x04, 10][..],
            &n.to_be_bytes()[1..],
            &[0x06, 0x1f, 0x90],
        ]
        .concat()
    };
    let body: Vec<u8> = key
        .into_iter()
        .chain((first..first + 300).flat_map(address))
        .collect();
    let [low, high] =
        [body.len() & 0x7f | 0x80, body.len() >> 7].map(|part| u8::try_from(part).unwrap());
    [&[low, high][..], &body].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_per_peer_are_bounded() {
    let arena = Arena::new();
    let kept = || {
        let peers = arena.victim.json("/v1/peers").unwrap();
        let ours = |peer: &Value| {
            peer["addresses"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|one| one.to_string().contains("/tcp/8080"))
                .count()
        };
        peers["peers"]
            .as_array()
            .unwrap()
            .iter()
            .map(ours)
            .max()
            .unwrap_or(0)
    };
    arena.withstand("addresses", 64, async {
        let seed = smaller_than(&arena.target.peer);
        let key = keypair(seed).public().encode_protobuf();
        let words = identify_message(Some(&key), 0);
        let adversary = Adversary::connect_with_identify(&arena.target, seed, Some(words))
            .await
            .expect("is let in");
        // All 300 addresses have arrived once the first is visible.
        let first = eventually("an address", async || {
            Some(kept()).filter(|count| *count > 0)
        })
        .await;
        assert!(first <= MAX_PEER_ADDRESSES, "{first} addresses are kept");
        for part in 1..=scale(20, 340) {
            let mut stream = adversary.open(PUSH).await.expect("a push is taken");
            stream
                .write_all(&identify_message(None, part * 300))
                .await
                .unwrap();
            stream.close().await.unwrap();
        }
        assert!(
            kept() <= MAX_PEER_ADDRESSES,
            "{} addresses are kept",
            kept()
        );
    });
}
