//! Raw gossip: malformed control messages, and floods of subscriptions and messages.

use std::time::{Duration, Instant};

use crdt::{Block, Digest, Ed25519Signer, Signer as _};
use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use harness::embedded::{eventually, in_time};
use harness::{TIMEOUT, scale, wait_ok};
use kvdb::net::gossip::topic;
use kvdb::net::limits::MAX_GOSSIP_FRAME_MESSAGES;
use kvdb::net::wire::{Announce, Message};
use libp2p::Stream;

use super::arena::{Arena, Target};
use super::peer::{Adversary, BlockWriter, DagPosition, GOSSIP, SYNC, SyncPeer};

/// A gossip stream to the victim that ignores incoming messages.
pub(super) struct GossipPeer {
    pub(super) adversary: Adversary,
    stream: Stream,
    topic: String,
}

/// A protobuf field of bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2], &varint(bytes.len() as u64)[..], bytes].concat()
}

fn number(number: u8, value: u64) -> Vec<u8> {
    [&[number << 3], &varint(value)[..]].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let low = u8::try_from(value & 0x7f).unwrap();
        value >>= 7;
        bytes.push(if value == 0 { low } else { low | 0x80 });
        if value == 0 {
            return bytes;
        }
    }
}

/// A block as a gossip message.
pub(super) fn message(block: &[u8]) -> Vec<u8> {
    Message::Block(block.to_vec().into()).encode().to_vec()
}

impl GossipPeer {
    /// Connects and subscribes to the database's topic.
    pub(super) async fn new(target: &Target) -> Self {
        let adversary = Adversary::new(target).await;
        let stream = adversary.open(GOSSIP).await.expect("a gossip stream");
        let mut this = Self {
            adversary,
            stream,
            topic: topic(&target.database),
        };
        let name = this.topic.clone();
        this.rpc(&subscription(&name)).await;
        this
    }

    /// Sends one RPC. Returns whether the write succeeded.
    pub(super) async fn rpc(&mut self, rpc: &[u8]) -> bool {
        let bytes = [&varint(rpc.len() as u64)[..], rpc].concat();
        self.adversary.write(&mut self.stream, &bytes).await
    }

    pub(super) async fn publish(&mut self, data: &[u8]) -> bool {
        self.rpc(&self.published(data)).await
    }

    fn published(&self, data: &[u8]) -> Vec<u8> {
        field(
            2,
            &[field(2, data), field(4, self.topic.as_bytes())].concat(),
        )
    }

    async fn control(&mut self, control: &[u8]) -> bool {
        self.rpc(&field(3, control)).await
    }
}

fn subscription(topic: &str) -> Vec<u8> {
    field(1, &[number(1, 1), field(2, topic.as_bytes())].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn malformed_gossip_control_messages_do_not_stop_the_node() {
    let arena = Arena::new();
    arena.withstand("control messages", 64, async {
        let mut peer = GossipPeer::new(&arena.target).await;
        let name = peer.topic.clone().into_bytes();
        let graft = field(3, &field(1, &name));
        for backoff in [0, 1, 1 << 32, 1 << 63, u64::MAX] {
            let prune = field(4, &[field(1, &name), number(3, backoff)].concat());
            for control in [&prune, &graft, &prune] {
                peer.control(control).await;
            }
            let strangers = (0..100).flat_map(|_| field(2, &field(1, &rand::random::<[u8; 32]>())));
            let strangers: Vec<u8> = strangers.collect();
            peer.control(&field(
                4,
                &[field(1, &name), strangers, number(3, backoff)].concat(),
            ))
            .await;
        }
        let ids: Vec<u8> = (0..5_000)
            .flat_map(|_| field(2, &rand::random::<[u8; 32]>()))
            .collect();
        for _ in 0..50 {
            peer.control(&field(1, &[field(1, &name), ids.clone()].concat()))
                .await;
            peer.control(&field(2, &ids)).await;
            peer.control(&field(5, &ids)).await;
        }
        // Not protobuf; an impossible length; a length above the limit; an overlong varint.
        for bytes in [
            vec![0xff; 1_000],
            varint(u64::MAX),
            varint(2 << 20),
            vec![0x80; 11],
        ] {
            let adversary = Adversary::new(&arena.target).await;
            let mut stream = adversary.open(GOSSIP).await.unwrap();
            drop(stream.write_all(&bytes).await);
            drop(stream.flush().await);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn subscription_flood_uses_bounded_memory() {
    let arena = Arena::new();
    arena.withstand("subscriptions", 128, async {
        // A full run has ten identities with five million topics each.
        let mut peers = Vec::new();
        for _ in 0..scale(3, 10) {
            let mut peer = GossipPeer::new(&arena.target).await;
            for part in 0..scale(60, 2_500) {
                let names = (0..2_000).map(|n| match n % 3 {
                    // A valid topic, a foreign one and an overlong one.
                    0 => format!("kvdb/1/{part:08x}{n:08x}{:016x}", rand::random::<u64>()),
                    1 => format!("other/{}{:032x}", "x".repeat(370), rand::random::<u128>()),
                    _ => format!("kvdb/1/{}{:032x}", "x".repeat(370), rand::random::<u128>()),
                });
                let all: Vec<u8> = names.flat_map(|name| subscription(&name)).collect();
                if !peer.rpc(&all).await {
                    break;
                }
            }
            peers.push(peer);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replayed_announcements_get_no_honest_peer_banned() {
    let arena = Arena::new();
    arena.withstand("announcements", 96, async {
        let seed = super::peer::smaller_than(&arena.target.peer);
        let signer = Ed25519Signer::from_seed(seed);
        let announce = |counter: u64| {
            let announce = Announce {
                database: arena.target.database,
                publisher: signer.public_key(),
                boot: 1,
                counter,
                heads_hash: [1; 32],
                vv_hash: [u8::try_from(counter % 251).unwrap(); 32],
                digest: Digest(7),
                interval_ms: 10_000,
                signature: [0; 64],
            };
            Message::Announce(Box::new(announce.signed(&signer))).encode()
        };
        // Each has a new counter and claims a different state.
        let mut peer = GossipPeer::new(&arena.target).await;
        for counter in 1..3_000 {
            assert!(
                peer.publish(&announce(counter)).await,
                "a valid announcement was refused"
            );
        }
        // Replays of earlier announcements.
        for counter in 1..500 {
            peer.publish(&announce(counter)).await;
        }
        // An invalid signature.
        let mut forger = GossipPeer::new(&arena.target).await;
        let mut changed = announce(1 << 40).to_vec();
        let at = changed.len() - 10;
        changed[at] ^= 1;
        forger.publish(&changed).await;
        forger.adversary.expect_disconnect().await;
    });
    assert!(arena.victim.counter("gossip_rejected") >= 1);
    assert_eq!(
        arena.victim.counter("sync_misbehaviour"),
        0,
        "the honest node did nothing wrong"
    );
    assert!(
        arena
            .victim
            .get("/v1/peers")
            .unwrap()
            .text()
            .contains("\"syncing\":true"),
        "the honest node is still there"
    );
    // Shows that the counter works.
    let mut violator = SyncPeer::silent(&arena.target).await;
    violator
        .send(&kvdb::net::wire::Frame::Open(arena.target.database))
        .await;
    eventually("a counted violation", async || {
        arena.victim.counter("sync_misbehaviour") > 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn gossip_storm_of_valid_orphan_and_garbage_blocks_is_survived() {
    let arena = Arena::new();
    let rejected = arena.victim.counter("gossip_rejected");
    arena.withstand("gossip storm", 160, async {
        let storm = |kind: u8| {
            let arena = &arena;
            async move {
                let mut peer = GossipPeer::new(&arena.target).await;
                let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
                if kind == 1 {
                    // Sent by sync: gossip could drop it, and the victim would then ignore the
                    // orphans.
                    let mut first = SyncPeer::open(&arena.target).await;
                    assert!(
                        first
                            .blocks(
                                arena.target.database,
                                &[author.next("/storm", b"the first")]
                            )
                            .await
                    );
                }
                for n in 0..scale(1_000, 3_000) {
                    let data = match kind {
                        0 => message(author.next(&format!("/storm/{n}"), &[b's'; 1_000]).bytes()),
                        1 => message(author.orphan("/storm", &[b's'; 4_000]).bytes()),
                        _ => rand::random::<[u8; 32]>().to_vec(),
                    };
                    if !peer.publish(&data).await {
                        break;
                    }
                }
                // Disconnecting first could discard messages in flight.
                if kind == 2 {
                    peer.adversary.expect_disconnect().await;
                }
            }
        };
        futures::future::join_all((0..3).map(storm)).await;
        arena.wait_orphans(100).await;
    });
    assert!(
        arena.victim.counter("gossip_rejected") > rejected,
        "garbage was not rejected"
    );
    let honest = SyncPeer::open(&arena.target).await;
    assert!(honest.received(|received| received.error.is_none()));
}

#[tokio::test(flavor = "multi_thread")]
async fn gossip_flood_meets_backpressure() {
    let arena = Arena::new();
    arena.withstand("a flood of gossip", 96, async {
        let mut peer = GossipPeer::new(&arena.target).await;
        let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
        let sync = peer.adversary.open(SYNC);
        let began = Instant::now();
        let mut taken = 0;
        let mut flood = async |blocks: Vec<Block>| {
            for block in blocks {
                let is_taken = peer.publish(&message(block.bytes())).await;
                assert!(is_taken, "a valid block was refused");
                taken += 1;
                // A burst of 100, then 200 per second, plus one flow-control window.
                let elapsed = began.elapsed();
                assert!(
                    taken < 1_400 + elapsed.as_millis() / 5,
                    "{taken} blocks were read within {elapsed:?}"
                );
            }
        };
        let value = [b'f'; 1_000];
        flood((0..1_000).map(|_| author.next("/flood", &value)).collect()).await;
        wait_ok("the first block", || arena.victim.read("/flood"));
        // A slow node verifies fewer blocks than the limit allows. Blocks with a merged dot count too, but cost it little.
        let mut stamps = 1..;
        let mut repeats = || {
            let repeat = |stamp| {
                author.make(
                    DagPosition {
                        seq: 1,
                        stamp,
                        parents: Vec::new(),
                    },
                    "/flood",
                    &value,
                    Vec::new(),
                )
            };
            stamps.by_ref().take(1_000).map(repeat).collect::<Vec<_>>()
        };
        flood(repeats()).await;
        // Other streams of the connection are not blocked while the flood continues.
        let hello = async {
            let is_paused = async || arena.victim.counter("gossip_paused") > 0;
            eventually("a pause of the flood", is_paused).await;
            let mut stream = sync.await.expect("a sync stream");
            in_time(stream.read_exact(&mut [0; 4])).await.unwrap();
        };
        let more = async {
            loop {
                flood(repeats()).await;
            }
        };
        tokio::select! { () = hello => {}, () = more => {} }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_per_gossip_frame_are_bounded() {
    let arena = Arena::new();
    let mut peer = GossipPeer::new(&arena.target).await;
    let mut author = BlockWriter::new(peer.adversary.seed, arena.target.database);
    let mut frame = |messages| -> Vec<u8> {
        (0..messages)
            .flat_map(|_| peer.published(&message(author.next("/frame", b"1").bytes())))
            .collect()
    };
    let largest = frame(MAX_GOSSIP_FRAME_MESSAGES);
    let too_large = frame(MAX_GOSSIP_FRAME_MESSAGES + 1);
    let before = arena.victim.counter("gossip_accepted");
    assert!(peer.rpc(&largest).await);
    eventually("all messages of the largest frame", async || {
        arena.victim.counter("gossip_accepted") >= before + MAX_GOSSIP_FRAME_MESSAGES as u64
    })
    .await;
    peer.rpc(&too_large).await;
    let ended = tokio::time::timeout(TIMEOUT, peer.stream.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the stream stays open");
    let taken = arena.victim.counter("gossip_accepted") - before;
    assert!(
        taken <= 2 * MAX_GOSSIP_FRAME_MESSAGES as u64,
        "{taken} messages were taken, those of the larger frame too"
    );
}
