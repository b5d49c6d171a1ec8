//! A raw peer with libp2p's encryption and streams, but none of kvdb's protocol logic.

#![expect(
    unreachable_code,
    reason = "`NetworkBehaviour` derives code for events that cannot occur"
)]

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crdt::{
    Author, Block, Change, Draft, Ed25519Signer, Op, Parent, Signer as _, Stamp, VersionVector,
};
use futures::future::Either;
use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use harness::embedded::{eventually, in_time};
use harness::{NETWORK_KEY, TIMEOUT};
use kvdb::net::limits::{MAX_FRAME_BYTES, SYNC_CREDIT_BYTES};
use kvdb::net::wire::{ErrorCode, Frame, Hello, SnapshotFrame, frame_len, header};
use kvdb::{DatabaseId, Dot, Key, Keypair, PeerId};
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::Boxed;
use libp2p::core::upgrade::Version;
use libp2p::pnet::{PnetConfig, PnetOutput, PreSharedKey};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::tcp::tokio::TcpStream;
use libp2p::{Stream, StreamProtocol, SwarmBuilder, Transport as _, noise, ping, tcp, yamux};
use tokio::sync::watch;

use super::arena::Target;

pub(super) const SYNC: StreamProtocol = StreamProtocol::new("/kvdb/sync/1");
pub(super) const GOSSIP: StreamProtocol = StreamProtocol::new("/meshsub/1.1.0");

pub(super) const PUSH: StreamProtocol = StreamProtocol::new("/ipfs/id/push/1.0.0");

/// Responds to pings, or the victim would disconnect.
#[derive(NetworkBehaviour)]
struct Behaviour {
    ping: ping::Behaviour,
    stream: libp2p_stream::Behaviour,
}

/// A connection with the victim.
pub(super) struct Adversary {
    pub(super) seed: [u8; 32],
    victim: PeerId,
    control: libp2p_stream::Control,
    connected: watch::Receiver<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Adversary {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) fn keypair(mut seed: [u8; 32]) -> Keypair {
    Keypair::ed25519_from_bytes(&mut seed).unwrap()
}

/// A new identity with a smaller id than the victim's: the smaller opens the sync stream.
pub(super) fn smaller_than(victim: &PeerId) -> [u8; 32] {
    loop {
        let seed: [u8; 32] = rand::random();
        if keypair(seed).public().to_peer_id() < *victim {
            return seed;
        }
    }
}

/// TCP, with the tests' network key if the victim has that.
pub(super) fn sockets(has_key: bool) -> Boxed<Either<PnetOutput<TcpStream>, TcpStream>> {
    let file = format!("/key/swarm/psk/1.0.0/\n/base16/\n{NETWORK_KEY}");
    let key: PreSharedKey = file.parse().unwrap();
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
    let protected = tcp.and_then(move |socket, _| async move {
        if has_key {
            PnetConfig::new(key)
                .handshake(socket)
                .await
                .map(Either::Left)
        } else {
            Ok(Either::Right(socket))
        }
    });
    protected.boxed()
}

fn transport(identity: &Keypair, has_key: bool) -> Boxed<(PeerId, StreamMuxerBox)> {
    sockets(has_key)
        .upgrade(Version::V1Lazy)
        .authenticate(noise::Config::new(identity).unwrap())
        .multiplex(yamux::Config::default())
        .boxed()
}

impl Adversary {
    /// Connects with an identity. Returns `None` if the victim refuses it.
    pub(super) async fn connect(target: &Target, seed: [u8; 32]) -> Option<Self> {
        Self::connect_with_identify(target, seed, None).await
    }

    /// As `connect`, with this response to identify requests.
    pub(super) async fn connect_with_identify(
        target: &Target,
        seed: [u8; 32],
        words: Option<Vec<u8>>,
    ) -> Option<Self> {
        let mut swarm = SwarmBuilder::with_existing_identity(keypair(seed))
            .with_tokio()
            .with_other_transport(|identity| transport(identity, target.has_key))
            .unwrap()
            .with_behaviour(|_| Behaviour {
                ping: ping::Behaviour::default(),
                stream: libp2p_stream::Behaviour::new(),
            })
            .unwrap()
            .with_swarm_config(|config| {
                config.with_idle_connection_timeout(Duration::from_secs(3_600))
            })
            .build();
        let mut control = swarm.behaviour().stream.new_control();
        // The victim ignores the gossip of a peer that accepts no gossip stream.
        let mut gossip = control.accept(GOSSIP).unwrap();
        tokio::spawn(async move {
            while let Some((_, mut stream)) = gossip.next().await {
                tokio::spawn(async move {
                    futures::io::copy(&mut stream, &mut futures::io::sink()).await
                });
            }
        });
        if let Some(words) = words {
            let mut asked = control
                .accept(StreamProtocol::new("/ipfs/id/1.0.0"))
                .unwrap();
            tokio::spawn(async move {
                while let Some((_, mut stream)) = asked.next().await {
                    drop(stream.write_all(&words).await);
                    drop(stream.close().await);
                }
            });
        }
        swarm.dial(target.address.clone()).unwrap();
        let (sender, connected) = watch::channel(false);
        let (first, begun) = tokio::sync::oneshot::channel();
        let task = tokio::spawn(async move {
            let mut first = Some(first);
            loop {
                let up = match swarm.select_next_some().await {
                    SwarmEvent::ConnectionEstablished { .. } => true,
                    SwarmEvent::ConnectionClosed { .. }
                    | SwarmEvent::OutgoingConnectionError { .. } => false,
                    _ => continue,
                };
                sender.send_replace(up);
                if let Some(first) = first.take() {
                    let _ = first.send(up);
                }
            }
        });
        let this = Self {
            seed,
            victim: target.peer,
            control,
            connected,
            task,
        };
        let up = tokio::time::timeout(TIMEOUT, begun).await.ok()?.ok()?;
        up.then_some(this)
    }

    /// Connects under a new identity.
    pub(super) async fn new(target: &Target) -> Self {
        Self::connect(target, smaller_than(&target.peer))
            .await
            .expect("a new identity is let in")
    }

    pub(super) fn open(
        &self,
        protocol: StreamProtocol,
    ) -> impl Future<Output = Option<Stream>> + use<> {
        let mut control = self.control.clone();
        let victim = self.victim;
        async move {
            let stream = tokio::time::timeout(TIMEOUT, control.open_stream(victim, protocol));
            stream.await.ok()?.ok()
        }
    }

    /// The streams of a protocol that the victim opens from now on.
    pub(super) fn accept(&self, protocol: StreamProtocol) -> libp2p_stream::IncomingStreams {
        self.control.clone().accept(protocol).unwrap()
    }

    /// Writes to a stream of this connection, and waits out backpressure. Returns whether the write succeeded.
    pub(super) async fn write(
        &self,
        stream: &mut (impl futures::AsyncWrite + Unpin),
        bytes: &[u8],
    ) -> bool {
        let write = async { stream.write_all(bytes).await.is_ok() && stream.flush().await.is_ok() };
        let mut connected = self.connected.clone();
        tokio::select! {
            biased;
            written = tokio::time::timeout(TIMEOUT, write) => written.unwrap_or(false),
            // After a disconnect, the write may block.
            _ = connected.wait_for(|up| !up) => false,
        }
    }

    /// Waits until the victim has closed the connection.
    pub(super) async fn expect_disconnect(&self) {
        let mut connected = self.connected.clone();
        in_time(connected.wait_for(|up| !up)).await.unwrap();
    }
}

/// The frames received on a sync stream.
#[derive(Debug, Default)]
pub(super) struct Received {
    /// The bytes of blocks that the victim has acknowledged.
    pub(super) consumed: u64,
    /// The blocks that the victim has acknowledged as durable.
    pub(super) durable: VersionVector,
    pub(super) opened: bool,
    pub(super) blocks: u64,
    hello: Option<Hello>,
    /// The catch-up and spread frames that the test has not taken yet.
    pub(super) catch_up: VecDeque<CatchUpFrame>,
    pub(super) snapshot: Vec<SnapshotFrame>,
    pub(super) error: Option<(ErrorCode, String)>,
    pub(super) ended: bool,
}

/// A sync stream.
pub(super) struct SyncPeer {
    pub(super) adversary: Adversary,
    writing: futures::io::WriteHalf<Stream>,
    received: Arc<Mutex<Received>>,
    is_reading: watch::Sender<bool>,
    pub(super) database: DatabaseId,
    /// Whether [`Self::blocks`] sends packed frames.
    pub(super) packs: bool,
    sent: u64,
}

pub(super) fn framed(body: &[u8]) -> Vec<u8> {
    [&header(body).unwrap()[..], body].concat()
}

/// What a standalone node of this release announces: block formats 2 and 3, catching up by rows, and spreading.
pub(super) const HELLO: Hello = Hello {
    version: 1,
    features: 1 | 8 | 64 | 128 | 1024 | 2048,
    max_frame_bytes: MAX_FRAME_BYTES as u64,
    credit_bytes: SYNC_CREDIT_BYTES,
};

pub(super) fn hello() -> Frame {
    Frame::Hello(HELLO)
}

impl SyncPeer {
    /// Opens the stream without sending. Retries, because libp2p may drop simultaneous streams.
    pub(super) async fn silent(target: &Target) -> Self {
        Self::over(Adversary::new(target).await, target).await
    }

    /// As `silent`, on an existing connection.
    pub(super) async fn over(adversary: Adversary, target: &Target) -> Self {
        let is_reading = watch::Sender::new(true);
        let (writing, received) = eventually("a stream with a hello", async || {
            let stream = adversary.open(SYNC).await.expect("a sync stream");
            let (reading, writing) = stream.split();
            let received: Arc<Mutex<Received>> = Arc::default();
            tokio::spawn(listen(
                reading,
                Arc::clone(&received),
                is_reading.subscribe(),
            ));
            let state = || {
                let received = received.lock().unwrap();
                (received.hello.is_some(), received.ended)
            };
            eventually("a hello or the end of the stream", async || {
                state() != (false, false)
            })
            .await;
            let greeted = state().0;
            greeted.then_some((writing, received))
        })
        .await;
        let announced = received.lock().unwrap().hello;
        assert_eq!(announced, Some(HELLO), "the hostile peer is out of date");
        Self {
            adversary,
            writing,
            received,
            is_reading,
            database: target.database,
            packs: false,
            sent: 0,
        }
    }

    /// Opens the stream and the database, as an honest peer would.
    pub(super) async fn open(target: &Target) -> Self {
        let mut peer = Self::silent(target).await;
        peer.begin_session(HELLO).await;
        peer
    }

    pub(super) async fn begin_session(&mut self, hello: Hello) {
        self.send(&Frame::Hello(hello)).await;
        self.send(&Frame::Open(self.database)).await;
        self.wait_until(|received| received.opened).await;
    }

    /// While the peer does not read, the victim's frames stay in its send queue.
    pub(super) fn set_reading(&self, is_reading: bool) {
        self.is_reading.send_replace(is_reading);
    }

    /// Writes raw bytes. Returns whether the write succeeded.
    pub(super) async fn raw(&mut self, bytes: &[u8]) -> bool {
        self.adversary.write(&mut self.writing, bytes).await
    }

    pub(super) async fn send(&mut self, frame: &Frame) -> bool {
        self.raw(&framed(&frame.encode())).await
    }

    pub(super) async fn send_catch_up(&mut self, frame: CatchUpFrame) -> bool {
        let frame = AnyFrame::CatchUp(self.database, frame);
        self.raw(&framed(&frame.encode())).await
    }

    /// Takes the catch-up and spread frames up to the first that `select` accepts. Returns `None` if the stream ends first.
    pub(super) async fn take<T>(&self, select: impl Fn(CatchUpFrame) -> Option<T>) -> Option<T> {
        eventually("a catch-up frame from the victim", async || {
            let mut received = self.received.lock().unwrap();
            let found = std::iter::from_fn(|| received.catch_up.pop_front()).find_map(&select);
            (found.is_some() || received.ended).then_some(found)
        })
        .await
    }

    pub(super) async fn wait_until(&self, what: impl Fn(&Received) -> bool) {
        eventually("a frame from the victim", async || {
            self.received(|received| {
                what(received)
                    .then_some(())
                    .ok_or_else(|| format!("{received:?}"))
            })
        })
        .await;
    }

    pub(super) fn received<T>(&self, read: impl FnOnce(&Received) -> T) -> T {
        read(&self.received.lock().unwrap())
    }

    /// Sends blocks within the credit. Returns whether the victim acknowledged them all.
    pub(super) async fn blocks(&mut self, database: DatabaseId, blocks: &[Block]) -> bool {
        let frame_bytes = if self.packs { 64 << 10 } else { 128 << 10 };
        let mut left = blocks;
        while !left.is_empty() {
            let mut bytes = 0;
            let fits = |block: &&Block| {
                bytes += block.bytes().len();
                bytes <= frame_bytes
            };
            let count = left.iter().take(1_024).take_while(fits).count().max(1);
            let (part, rest) = left.split_at(count);
            left = rest;
            let bytes: u64 = part.iter().map(|block| block.bytes().len() as u64).sum();
            let end = tokio::time::Instant::now() + TIMEOUT;
            while self.sent > 0
                && self.sent + bytes > self.received(|received| received.consumed) + 262_144
            {
                if self.received(|received| received.ended || received.error.is_some())
                    || tokio::time::Instant::now() > end
                {
                    return false;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            self.sent += bytes;
            let blocks = part.iter().map(|block| block.bytes().clone()).collect();
            let frame = Frame::Blocks { database, blocks };
            let frame = if self.packs {
                AnyFrame::Packed(frame)
            } else {
                AnyFrame::Sync(frame)
            };
            if !self.raw(&framed(&frame.encode())).await {
                return false;
            }
        }
        // Disconnecting now would discard unread blocks.
        let end = tokio::time::Instant::now() + TIMEOUT;
        while self.received(|received| received.consumed < self.sent && !received.ended)
            && tokio::time::Instant::now() < end
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        self.received(|received| received.consumed >= self.sent)
    }

    /// Sends arbitrary bytes as blocks.
    pub(super) async fn raw_blocks(&mut self, database: DatabaseId, blocks: Vec<Vec<u8>>) -> bool {
        self.send(&Frame::Blocks {
            database,
            blocks: blocks.into_iter().map(Into::into).collect(),
        })
        .await
    }

    /// Waits for an error with these words, and then for the disconnect.
    pub(super) async fn expect_error_and_disconnect(&self, words: &str) {
        self.expect_error(words).await;
        self.adversary.expect_disconnect().await;
    }

    /// Waits for an error with these words.
    pub(super) async fn expect_error(&self, words: &str) {
        self.wait_until(|received| received.error.is_some() || received.ended)
            .await;
        let error = self.received(|received| received.error.clone());
        let (_, text) =
            error.unwrap_or_else(|| panic!("the stream ended without the error {words:?}"));
        assert!(text.contains(words), "{text:?} does not say {words:?}");
    }
}

async fn listen(
    mut reading: futures::io::ReadHalf<Stream>,
    shared: Arc<Mutex<Received>>,
    mut is_reading: watch::Receiver<bool>,
) {
    while is_reading.wait_for(|it| *it).await.is_ok()
        && let Some(frame) = read(&mut reading).await
    {
        let mut received = shared.lock().unwrap();
        let frame = match frame {
            AnyFrame::Sync(frame) | AnyFrame::Packed(frame) => frame,
            AnyFrame::CatchUp(_, frame) => {
                received.catch_up.push_back(frame);
                continue;
            }
        };
        match frame {
            Frame::Hello(hello) => received.hello = Some(hello),
            Frame::Ack {
                consumed, durable, ..
            } => {
                received.consumed = received.consumed.max(consumed);
                received.durable.merge(&durable.into_iter().collect());
            }
            Frame::Snapshot(_, frame) => received.snapshot.push(frame),
            Frame::Open(_) => received.opened = true,
            Frame::Blocks { blocks, .. } => received.blocks += blocks.len() as u64,
            Frame::Error { code, text } => received.error = Some((code, text)),
            _ => {}
        }
    }
    shared.lock().unwrap().ended = true;
}

async fn read(stream: &mut (impl futures::AsyncRead + Unpin)) -> Option<AnyFrame> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await.ok()?;
    let mut body = vec![0; frame_len(head).ok()?];
    stream.read_exact(&mut body).await.ok()?;
    Some(AnyFrame::decode(body.into()).expect("the victim sends frames"))
}

/// Orphans have higher sequence numbers, which distinguishes them from delayed honest blocks.
pub(super) const ORPHANS: u64 = 1 << 40;

/// Signs blocks of any shape.
pub(super) struct BlockWriter {
    signer: Ed25519Signer,
    pub(super) author: Author,
    database: DatabaseId,
    pub(super) seq: u64,
    pub(super) last: Option<Parent>,
}

/// A block's place in its writer's chain and in the DAG.
pub(super) struct DagPosition {
    pub(super) seq: u64,
    pub(super) stamp: u64,
    pub(super) parents: Vec<Parent>,
}

impl BlockWriter {
    pub(super) fn new(seed: [u8; 32], database: DatabaseId) -> Self {
        let signer = Ed25519Signer::from_seed(seed);
        let author = Author {
            public_key: signer.public_key(),
            nonce: rand::random::<u64>() >> 1,
        };
        Self {
            signer,
            author,
            database,
            seq: 0,
            last: None,
        }
    }

    /// The next block of a chain, with a stamp of now.
    pub(super) fn next(&mut self, key: &str, value: &[u8]) -> Block {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap()
            .as_millis();
        let seq = self.seq + 1;
        let parents = self.last.into_iter().collect();
        self.make(
            DagPosition {
                seq,
                stamp: u64::try_from(now).unwrap() << 16,
                parents,
            },
            key,
            value,
            Vec::new(),
        )
    }

    /// A block whose predecessor never arrives. The victim ignores it unless it knows this writer's
    /// first block.
    pub(super) fn orphan(&mut self, key: &str, value: &[u8]) -> Block {
        let seq = self.seq.max(ORPHANS) + 2;
        self.make(
            DagPosition {
                seq,
                stamp: seq,
                parents: Vec::new(),
            },
            key,
            value,
            Vec::new(),
        )
    }

    pub(super) fn make(
        &mut self,
        position: DagPosition,
        key: &str,
        value: &[u8],
        superseded: Vec<Dot>,
    ) -> Block {
        let DagPosition {
            seq,
            stamp,
            parents,
        } = position;
        let change = Change::Put {
            value: value.to_vec().into(),
            expiry: None,
        };
        let op = Op {
            key: Key::parse(key).unwrap(),
            change,
            superseded,
            kept: Vec::new(),
        };
        let database = self.database;
        let author = self.author;
        let draft = Draft {
            database,
            author,
            seq,
            stamp: Stamp(stamp),
            parents,
            ops: vec![op],
            answers: Vec::new(),
        };
        let block = Block::seal(draft, &self.signer).unwrap();
        self.seq = seq;
        self.last = Some(Parent {
            dot: block.dot(),
            hash: block.hash(),
        });
        block
    }
}
