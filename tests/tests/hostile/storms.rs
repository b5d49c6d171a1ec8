//! Connection floods, stalled readers, malformed multiplexing and combined attacks.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::{AsyncWriteExt as _, FutureExt as _};
use harness::embedded::{eventually, in_time};
use harness::{TIMEOUT, wait_equal};
use kvdb::net::limits::{MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER};
use kvdb::net::wire::{Frame, HaveEntry};
use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};
use libp2p::core::{Endpoint, transport::PortUse, upgrade};
use libp2p::{Transport as _, core::transport::DialOpts, noise};

use super::arena::{Arena, Target};
use super::gossip::{GossipPeer, message};
use super::peer::{Adversary, BlockWriter, GOSSIP, SyncPeer, keypair, smaller_than};

#[tokio::test(flavor = "multi_thread")]
async fn seed_can_connect_when_the_connection_limit_is_reached() {
    let mut arena = Arena::new();
    // The seed stops, and other peers take every slot.
    arena.honest.kill();
    // Asks the victim, because a refused peer may briefly consider itself connected.
    let connected = |arena: &Arena| arena.victim.metric("kvdb_peers");
    let limit = u64::from(MAX_CONNECTIONS);
    let refuses = || arena.victim.log().contains("connection limit reached");
    let mut others = Vec::new();
    let late = Instant::now() + TIMEOUT;
    while connected(&arena) != limit || !refuses() {
        let count = connected(&arena);
        assert!(
            count <= limit && Instant::now() < late,
            "{count} are connected"
        );
        let batch = (0..60).map(|_| Adversary::connect(&arena.target, rand::random()));
        others.extend(futures::future::join_all(batch).await.into_iter().flatten());
        // The metric lags.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // The seed reconnects although no slot is free.
    assert_eq!(
        arena.victim.put("/while/away", b"1", "").unwrap().status,
        200
    );
    arena.honest.spawn_with(&[arena.victim.peer]);
    wait_equal(&[&arena.victim, &arena.honest], |keys| keys == 3);
    eventually("a connection beyond the limit", async || {
        connected(&arena) > limit
    })
    .await;
    drop(others);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_per_peer_are_bounded() {
    let arena = Arena::new();
    let seed = smaller_than(&arena.target.peer);
    let mut kept = Vec::new();
    for _ in 0..MAX_CONNECTIONS_PER_PEER {
        let connection = Adversary::connect(&arena.target, seed)
            .await
            .expect("the limit is not reached yet");
        // Shows that the victim accepted the connection.
        assert!(connection.open(GOSSIP).await.is_some());
        kept.push(connection);
    }
    let refused = arena.victim.counter("incoming_failed");
    // The victim learns the identity from the handshake, so the dial may succeed at first.
    if let Some(connection) = Adversary::connect(&arena.target, seed).await {
        connection.expect_disconnect().await;
    }
    eventually("the violation to be counted", async || {
        arena.victim.counter("incoming_failed") > refused
    })
    .await;
    for connection in &kept {
        assert!(
            connection.open(GOSSIP).await.is_some(),
            "a connection within the limit is gone"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stalled_peer_uses_bounded_memory() {
    let arena = Arena::new();
    let value = vec![b'v'; 20_000];
    arena.withstand("a stopped reader", 200, async {
        arena.honest.freeze();
        let stopped = Instant::now();
        // A second peer keeps requesting all blocks and never returns credit.
        let mut greedy = SyncPeer::open(&arena.target).await;
        // Without the first blocks, it would be a newcomer and get none.
        greedy.wait_until(|it| it.durable.len() == 2).await;
        let first = |(replica, _)| HaveEntry {
            replica,
            seq: 1,
            floor: 0,
        };
        let entries: Vec<_> = greedy.received(|it| it.durable.iter().map(first).collect());
        for n in 0..200 {
            // Resumes before the honest node's clients time out.
            if stopped.elapsed() > Duration::from_secs(30) {
                arena.honest.resume();
            }
            greedy
                .send(&Frame::HaveList {
                    database: arena.target.database,
                    entries: entries.clone(),
                    last: true,
                })
                .await;
            for _ in 0..10 {
                let put = arena
                    .victim
                    .put(&format!("/big/{n}"), &value, "?durability=buffered");
                assert_eq!(put.unwrap().status, 200);
            }
        }
        arena.honest.resume();
        greedy.wait_until(|received| received.blocks > 0).await;
    });
    wait_equal(&[&arena.victim, &arena.honest], |keys| keys >= 202);
}

/// Negotiates yamux, then exposes the encrypted socket.
#[derive(Clone)]
struct RawYamux;

struct Raw<C>(C);

impl UpgradeInfo for RawYamux {
    type Info = &'static str;
    type InfoIter = std::iter::Once<&'static str>;
    fn protocol_info(&self) -> Self::InfoIter {
        std::iter::once("/yamux/1.0.0")
    }
}

impl<C: Send + 'static> OutboundConnectionUpgrade<C> for RawYamux {
    type Output = Raw<C>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Raw<C>, Self::Error>>;
    fn upgrade_outbound(self, socket: C, _: Self::Info) -> Self::Future {
        std::future::ready(Ok(Raw(socket)))
    }
}

impl<C: Send + 'static> InboundConnectionUpgrade<C> for RawYamux {
    type Output = Raw<C>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Raw<C>, Self::Error>>;
    fn upgrade_inbound(self, socket: C, _: Self::Info) -> Self::Future {
        std::future::ready(Ok(Raw(socket)))
    }
}

/// libp2p requires a multiplexer. This one has no streams.
impl<C> StreamMuxer for Raw<C> {
    type Substream = futures::io::Cursor<Vec<u8>>;
    type Error = std::io::Error;
    fn poll_inbound(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Result<Self::Substream, Self::Error>> {
        Poll::Pending
    }
    fn poll_outbound(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Result<Self::Substream, Self::Error>> {
        Poll::Pending
    }
    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }
    fn poll(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Result<StreamMuxerEvent, Self::Error>> {
        Poll::Pending
    }
}

/// A yamux header: version, kind, flags, stream, length.
fn yamux(version: u8, kind: u8, flags: u16, stream: u32, length: u32) -> Vec<u8> {
    [
        &[version, kind],
        &flags.to_be_bytes()[..],
        &stream.to_be_bytes(),
        &length.to_be_bytes(),
    ]
    .concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_yamux_frames_do_not_stop_the_node() {
    let arena = Arena::new();
    let syn = 1;
    let ack = 2;
    let fin = 4;
    let rst = 8;
    let open = || yamux(0, 0, syn, 1, 4);
    let cases: Vec<Vec<u8>> = vec![
        yamux(1, 0, syn, 1, 0),
        yamux(0, 9, 0, 0, 0),
        yamux(0, 0, syn, 1, u32::MAX),
        yamux(0, 1, syn, 1, u32::MAX),
        yamux(0, 1, 0, 1, u32::MAX),
        [
            open(),
            b"abcd".to_vec(),
            yamux(0, 1, 0, 1, u32::MAX),
            yamux(0, 1, 0, 1, u32::MAX),
        ]
        .concat(),
        [open(), b"abcd".to_vec(), open(), b"abcd".to_vec()].concat(),
        [
            yamux(0, 0, syn | fin | rst | ack, 1, 0),
            yamux(0, 0, fin, 1, 0),
            yamux(0, 0, rst, 1, 0),
        ]
        .concat(),
        (0..2_000_u32)
            .flat_map(|n| yamux(0, 1, syn, 2 * n + 1, 0))
            .collect(),
        (0..20_000_u32)
            .flat_map(|n| yamux(0, 2, syn, 0, n))
            .collect(),
        yamux(0, 3, 0, 0, 0),
        yamux(0, 0, syn, 0, 0),
        yamux(0, 0, syn, 2, 0),
        vec![0xff; 4_096],
    ];
    arena.withstand("yamux", 96, async {
        for bytes in cases {
            let key = keypair(rand::random());
            let mut transport = super::peer::sockets(arena.target.has_key)
                .upgrade(upgrade::Version::V1)
                .authenticate(noise::Config::new(&key).unwrap())
                .multiplex(RawYamux);
            let opts = DialOpts {
                role: Endpoint::Dialer,
                port_use: PortUse::New,
            };
            let dial = transport.dial(arena.target.address.clone(), opts).unwrap();
            let (_, Raw(mut socket)) = in_time(dial).await.unwrap();
            drop(socket.write_all(&bytes).await);
            drop(socket.flush().await);
            // A response is optional.
            let mut response = vec![0; 1_024];
            let read = futures::AsyncReadExt::read(&mut socket, &mut response);
            drop(tokio::time::timeout(Duration::from_millis(100), read).await);
        }
    });
}

/// Sends orphans until cancelled.
async fn orphans(target: &Target) {
    loop {
        let mut peer = SyncPeer::open(target).await;
        let mut author = BlockWriter::new(peer.adversary.seed, target.database);
        let mut taken = peer
            .blocks(target.database, &[author.next("/o", b"the first")])
            .await;
        while taken {
            let blocks: Vec<_> = (0..200)
                .map(|_| author.orphan("/o", &[b'o'; 500]))
                .collect();
            // Credit for orphans returns slowly, but a new identity starts with some.
            let sending = peer.blocks(target.database, &blocks);
            taken = tokio::time::timeout(Duration::from_secs(1), sending)
                .await
                .unwrap_or(false);
        }
    }
}

async fn send_garbage(target: &Target) {
    loop {
        let mut peer = SyncPeer::silent(target).await;
        peer.send(&super::peer::hello()).await;
        peer.raw(&[0, 0, 1, 0]).await;
        peer.raw(&rand::random::<[u8; 32]>().repeat(8)).await;
        // Random bytes may also decode as a frame of an unknown kind.
        peer.expect_error_and_disconnect("violated the sync protocol")
            .await;
    }
}

async fn storm(target: &Target) {
    loop {
        let mut peer = GossipPeer::new(target).await;
        let mut author = BlockWriter::new(peer.adversary.seed, target.database);
        for n in 0..500 {
            if !peer
                .publish(&message(
                    author
                        .next(&format!("/storm/{}", n % 50), &[b's'; 500])
                        .bytes(),
                ))
                .await
            {
                break;
            }
        }
    }
}

/// Runs three attacks until cancelled.
pub(crate) async fn attack(target: &Target) {
    futures::future::join3(orphans(target), send_garbage(target), storm(target)).await;
}

/// The benchmark row `attack-p99` bounds the latency.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn honest_nodes_converge_under_three_simultaneous_attacks() {
    let arena = Arena::new();
    let calm = arena.withstand("calm", 64, tokio::time::sleep(Duration::from_secs(3)));
    // The block cache and the memtables alone may take 192 MiB.
    let attacked = arena.withstand("three attacks", 320, async {
        let attacks = attack(&arena.target);
        let end = async {
            tokio::time::sleep(Duration::from_secs(6)).await;
            eventually("the violation to be counted", async || {
                arena.victim.counter("sync_misbehaviour") > 0
            })
            .await;
            arena.wait_orphans(500).await;
        }
        .fuse();
        futures::pin_mut!(end);
        tokio::select! { () = &mut end => {}, () = attacks => {} }
    });
    println!(
        "put p99: {:?} in peace, {:?} under attack, {:.1} times",
        calm.p99,
        attacked.p99,
        attacked.p99.as_secs_f64() / calm.p99.as_secs_f64()
    );
}
