mod access;
mod catch_up;
mod gossip;
mod routing;

use std::time::Duration;

use crdt::testing::MemoryStore;
use kvdb_proto::engine::types::Delivery;
use kvdb_proto::replication::gossip::topic;
use kvdb_proto::replication::limits::{
    MAX_CONNECTIONS_PER_PEER, MAX_FOUND_ADDRESSES, MAX_GOSSIP_DELIVERIES, MIN_PENALTY,
};
use kvdb_proto::replication::testing::{ToyEngine, database};
use kvdb_proto::replication::wire::Message;
use libp2p::Multiaddr;
use libp2p::identity::ed25519;
use libp2p::swarm::ConnectionId;

use super::*;
use crate::transport::handle::DurableChange;
use crate::transport::options::{DialOptions, NetworkKey};
use crate::transport::testing::{MemoryBackend, MemoryEngine};

fn keypair(seed: u8) -> Keypair {
    Keypair::from(ed25519::Keypair::from(
        ed25519::SecretKey::try_from_bytes([seed; 32]).unwrap(),
    ))
}

struct Node {
    engine: MemoryEngine,
    net: NetHandle,
}

/// Admits the identities of all seeds.
fn options() -> NetworkOptions {
    let ids = (0..=u8::MAX).map(|seed| keypair(seed).public().to_peer_id());
    NetworkOptions {
        allow: Some(ids.collect()),
        listen: vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()],
        ..NetworkOptions::default()
    }
}

impl Node {
    async fn start(seed: u8, options: NetworkOptions) -> Self {
        Self::with::<true>(MemoryStore::default(), seed, options).await
    }

    /// A node that speaks the protocol of release 0.5.0.
    async fn without_mirrors(seed: u8, options: NetworkOptions) -> Self {
        Self::with::<false>(MemoryStore::default(), seed, options).await
    }

    /// Starts a node on a copy of this one's store.
    async fn restart(&self, seed: u8, options: NetworkOptions) -> Self {
        Self::with::<true>(self.engine.store(), seed, options).await
    }

    async fn with<const KEEPS_MIRRORS: bool>(
        store: MemoryStore,
        seed: u8,
        options: NetworkOptions,
    ) -> Self {
        let (engine, events) = MemoryEngine::new(seed, store);
        let listens = !options.listen.is_empty();
        let net = spawn_with(
            &options,
            SpawnOptions {
                discovery: DiscoveryOptions::disabled(),
                dial: &DialOptions::default(),
                await_access: false,
            },
            &keypair(seed),
            MemoryBackend::<KEEPS_MIRRORS>(engine.clone()),
            events,
        )
        .unwrap();
        let node = Self { engine, net };
        eventually("listening", || {
            !listens || !node.net.listen_addresses().is_empty()
        })
        .await;
        node
    }

    async fn set_access(&self, peer: PeerId, access: Access) {
        self.net
            .change_access(move |policy| drop(policy.rules.peers.insert(peer, access)))
            .await;
    }

    fn address(&self) -> Multiaddr {
        self.net.listen_addresses()[0].clone()
    }

    fn state(&self, db: &DatabaseId) -> (crdt::VersionVector, crdt::Heads, crdt::Digest) {
        self.engine.with(|engine| {
            let replica = engine.replica(db).unwrap();
            (replica.vv(), replica.heads().clone(), replica.meta().digest)
        })
    }

    fn count(&self, what: &str) -> u64 {
        self.net.counters().get(what).copied().unwrap_or(0)
    }
}

async fn eventually(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..3_000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never: {what}");
}

async fn equal(nodes: &[&Node], db: &DatabaseId) {
    eventually("all nodes equal", || {
        nodes
            .iter()
            .all(|node| node.state(db) == nodes[0].state(db))
    })
    .await;
}

fn dialling(options: NetworkOptions, to: &[&Node]) -> NetworkOptions {
    NetworkOptions {
        bootstrap: to.iter().map(|node| node.address()).collect(),
        ..options
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_over_sockets_are_equal_without_a_write_and_then_live() {
    let db = database("d");
    let a = Node::start(1, options()).await;
    let b = Node::start(2, dialling(options(), &[&a])).await;
    for (node, key) in [(&a, "/a"), (&b, "/b")] {
        node.engine.open(db);
        for i in 0..200 {
            node.engine.put(db, &format!("{key}{i}"), &[7; 3_000]);
        }
    }
    equal(&[&a, &b], &db).await;
    assert_eq!(a.state(&db).0.iter().map(|(_, seq)| seq).sum::<u64>(), 400);
    let dot = a.engine.put(db, "/live", b"v");
    eventually("the live block", || b.state(&db).0.covers(&dot)).await;
    let durable = a.net.durable(db).await;
    eventually("a synced peer in the status", || {
        a.net
            .peers()
            .iter()
            .any(|peer| peer.databases.first().is_some_and(|session| session.synced))
    })
    .await;
    assert_eq!(durable[0].0, b.net.peer_id());
    let peer = &a.net.peers()[0];
    assert!(peer.syncing && peer.databases[0].feeding && peer.misbehaviour == 0 && !peer.outgoing);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_in_a_line_over_quic_and_tcp_converge() {
    let db = database("d");
    let quic = NetworkOptions {
        listen: vec!["/ip4/127.0.0.1/udp/0/quic-v1".parse().unwrap()],
        ..options()
    };
    let a = Node::start(1, quic).await;
    let b = Node::start(2, dialling(options(), &[&a])).await;
    let c = Node::start(3, dialling(options(), &[&b])).await;
    for node in [&a, &b, &c] {
        node.engine.open(db);
    }
    for i in 0..50 {
        a.engine.put(db, &format!("/a{i}"), b"v");
        c.engine.put(db, &format!("/c{i}"), b"v");
    }
    equal(&[&a, &b, &c], &db).await;
    assert_eq!(a.state(&db).0.iter().map(|(_, seq)| seq).sum::<u64>(), 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_without_any_peer_are_no_error_and_arrive_later() {
    let db = database("d");
    for is_member in [false, true] {
        let fast = NetworkOptions {
            rebroadcast_interval: Duration::from_millis(100),
            ..options()
        };
        let a = Node::start(1, fast).await;
        if is_member {
            a.set_access(keypair(2).public().to_peer_id(), Access::Member)
                .await;
        }
        a.engine.open(db);
        for i in 0..100 {
            a.engine.put(db, &format!("/k{i}"), b"v");
        }
        // A standalone node publishes only for subscribers.
        eventually("publishing to nobody counted", || {
            !is_member || a.count("gossip_publish_no_peers") > 0
        })
        .await;
        let b = Node::start(2, dialling(options(), &[&a])).await;
        b.engine.open(db);
        equal(&[&a, &b], &db).await;
        assert_eq!(a.count("gossip_publish_no_peers") > 0, is_member);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_peer_is_dialled_again_and_caught_up() {
    let db = database("d");
    // Nobody else is given its port while it is away.
    let alone = NetworkOptions {
        listen: vec!["/ip4/127.0.0.2/tcp/0".parse().unwrap()],
        ..options()
    };
    let a = Node::start(1, alone).await;
    let address = a.address();
    let b = Node::start(2, dialling(options(), &[&a])).await;
    a.engine.open(db);
    b.engine.open(db);
    a.engine.put(db, "/1", b"v");
    equal(&[&a, &b], &db).await;
    a.net.close().await;
    assert!(a.net.dial(b.address()).await.is_err());
    eventually("the loss is seen", || b.net.peers().is_empty()).await;
    eventually("a redial that fails", || b.count("dials_failed") > 0).await;
    b.engine.put(db, "/2", b"v");
    let same_address = NetworkOptions {
        listen: vec![address],
        ..options()
    };
    let a = a.restart(1, same_address).await;
    a.engine.open(db);
    a.engine.put(db, "/3", b"v");
    equal(&[&a, &b], &db).await;
    assert_eq!(b.state(&db).0.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_dial_each_other_at_once_stay_connected() {
    let db = database("d");
    for round in 0..200 {
        let a = Node::start(1, options()).await;
        let b = Node::start(2, options()).await;
        a.engine.open(db);
        b.engine.open(db);
        a.engine.put(db, "/a", &[round]);
        b.engine.put(db, "/b", &[round]);
        let (there, back) = tokio::join!(a.net.dial(b.address()), b.net.dial(a.address()));
        assert!(there.is_ok() && back.is_ok(), "{there:?} {back:?}");
        equal(&[&a, &b], &db).await;
        a.net.close().await;
        b.net.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_wrong_network_key_and_a_missing_name_say_which_setting() {
    let key = |digit: &str| Some(NetworkKey::from_hex(&digit.repeat(64)).unwrap());
    let a = Node::start(
        1,
        NetworkOptions {
            network_key: key("1"),
            ..options()
        },
    )
    .await;
    let same = Node::start(
        2,
        NetworkOptions {
            network_key: key("1"),
            ..options()
        },
    )
    .await;
    let other = Node::start(
        3,
        NetworkOptions {
            network_key: key("2"),
            ..options()
        },
    )
    .await;
    let none = Node::start(4, options()).await;
    same.net.dial(a.address()).await.unwrap();
    for node in [&other, &none] {
        let error = node.net.dial(a.address()).await.unwrap_err().to_string();
        assert!(error.contains("network_key"), "{error}");
    }
    let allow = Some([same.net.peer_id()].into_iter().collect());
    let guarded = Node::start(5, NetworkOptions { allow, ..options() }).await;
    // The dialler's own list answers at once; at the other end the connection is cut after the handshake.
    let error = guarded
        .net
        .dial(none.address())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("`allow`"), "{error}");
    let wrong: Multiaddr = format!("{}/p2p/{}", none.address(), a.net.peer_id())
        .parse()
        .unwrap();
    let error = Node::start(6, options())
        .await
        .net
        .dial(wrong)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("/p2p"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_stay_dialling_itself() {
    let a = Node::start(1, options()).await;
    assert!(a.net.dial(a.address()).await.is_err());
    assert!(a.net.peers().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_of_release_0_5_hears_gossip_of_more_databases_than_the_default_filter_takes() {
    let interval = Duration::from_millis(300);
    let fast = || NetworkOptions {
        rebroadcast_interval: interval,
        ..options()
    };
    let a = &Node::start(1, fast()).await;
    let b = &Node::without_mirrors(2, dialling(fast(), &[a])).await;
    let dbs: Vec<DatabaseId> = (0..150).map(|i| database(&format!("d{i}"))).collect();
    for db in &dbs {
        a.engine.open(*db);
        b.engine.open(*db);
    }
    eventually("announcements of all", || b.count("gossip_accepted") > 400).await;
    // By now each knows what the other is subscribed to: none of the topics is published to nobody.
    let calm = |accepted: u64, before: (u64, u64)| async move {
        eventually("more announcements of all", || {
            b.count("gossip_accepted") > accepted + 300
        })
        .await;
        (
            a.count("gossip_publish_no_peers"),
            b.count("gossip_reconnects"),
        ) == before
    };
    // A machine that stood still for a second has them connect anew: then once more.
    for round in 0.. {
        let before = (
            a.count("gossip_publish_no_peers"),
            b.count("gossip_reconnects"),
        );
        if calm(b.count("gossip_accepted"), before).await {
            break;
        }
        assert!(round < 20, "it never settles");
    }
    a.engine.put(dbs[149], "/k", b"v");
    equal(&[a, b], &dbs[149]).await;
}

/// A peer with the real transports that says what it likes. Its id is smaller than the other's, so that it opens the stream.
async fn stranger(than: PeerId, to: Multiaddr) -> (PeerId, Network) {
    let identity = (10..=255)
        .map(keypair)
        .find(|pair| pair.public().to_peer_id() < than)
        .unwrap();
    let mut network = Network::new(
        &identity,
        &options(),
        &DiscoveryOptions::disabled(),
        &DialOptions::default(),
        &[],
    )
    .unwrap();
    network.dial(None, vec![to]).unwrap();
    loop {
        if let Event::Connected(..) = network.next().await {
            return (identity.public().to_peer_id(), network);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_bytes_on_the_sync_stream_cost_their_sender_the_connection() {
    use futures::AsyncWriteExt as _;
    let db = database("d");
    // No frame, a length beyond all frames, and a header with nothing after it but the end.
    for (round, bytes) in [&[0, 0, 0, 3, 1, 2, 3][..], &[0xff; 8], &[0, 0, 0, 9, 1]]
        .into_iter()
        .enumerate()
    {
        let a = Node::start(1, options()).await;
        a.engine.open(db);
        let before = a.state(&db);
        let (_, mut network) = stranger(a.net.peer_id(), a.address()).await;
        let mut control = network.control();
        let peer = a.net.peer_id();
        let polling = tokio::spawn(async move {
            loop {
                if let Event::Disconnected { .. } = network.next().await {
                    return;
                }
            }
        });
        let begun = crate::clock::now();
        let mut stream = control
            .open_stream(peer, libp2p::StreamProtocol::new(SYNC))
            .await
            .unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.close().await.unwrap();
        if round == 2 {
            // Cut off in a frame: the stream ends, which may be anybody's fault.
            eventually("stream ended", || {
                a.count("sync_streams") >= 1 && a.net.peers().iter().all(|peer| !peer.syncing)
            })
            .await;
            polling.abort();
            continue;
        }
        tokio::time::timeout(Duration::from_secs(30), polling)
            .await
            .unwrap()
            .unwrap();
        assert_eq!((a.count("sync_misbehaviour"), a.state(&db)), (1, before));
        // Connecting again before the penalty is over is of no use.
        let (_, mut again) = stranger(a.net.peer_id(), a.address()).await;
        let late = begun.elapsed() >= MIN_PENALTY / 2;
        let refused = async { while !matches!(again.next().await, Event::Disconnected { .. }) {} };
        assert!(
            tokio::time::timeout(Duration::from_secs(30), refused)
                .await
                .is_ok()
                || late
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_gossip_costs_its_sender_the_connection() {
    let db = database("d");
    let a = Node::start(1, options()).await;
    a.engine.open(db);
    let before = a.state(&db);
    let (_, mut network) = stranger(a.net.peer_id(), a.address()).await;
    network.subscribe(&topic(&db)).unwrap();
    let mut every = tokio::time::interval(Duration::from_millis(200));
    let cut = async {
        for n in 0_u64.. {
            tokio::select! {
                event = network.next() => if let Event::Disconnected { .. } = event { return },
                // Published again until the other has subscribed; a new message each time.
                _ = every.tick() => drop(network.publish(&topic(&db), n.to_be_bytes().to_vec().into())),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(30), cut)
        .await
        .unwrap();
    assert!(a.count("gossip_rejected") >= 1);
    assert_eq!(a.state(&db), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_durability_subscriber_is_notified_of_missed_changes() {
    let db = database("d");
    let node = Node::start(1, options()).await;
    let mut changes = node.net.durable_changes();
    let all_kept = DurableChange::Of([db].into_iter().collect());
    for (count, told) in [
        (MAX_DURABLE_CHANGES, all_kept),
        (MAX_DURABLE_CHANGES + 1, DurableChange::Missed),
    ] {
        for _ in 0..count {
            node.net.durable.send(db).unwrap();
        }
        assert_eq!(changes.next().await, Some(told));
    }
}

fn machine(key: &Keypair) -> NetMachine<()> {
    let options = NetMachineOptions {
        me: key.public().to_peer_id(),
        bootstrap: Vec::new(),
        gossip: GossipOptions {
            boot: 1,
            interval: Duration::from_secs(10),
        },
        signer: Box::new(kvdb_proto::identity::signer(key).unwrap()),
        verifier: Box::new(Zip215(rand::make_rng::<rand::rngs::StdRng>())),
        gossip_random: Box::new(|| 300),
        random: Box::new(|| 0),
    };
    NetMachine::current(options, CatchUpOptions::default())
}

fn counts(outputs: &[Output<()>], what: &str) -> usize {
    outputs
        .iter()
        .filter(|output| matches!(output, Output::Count(counted) if *counted == what))
        .count()
}

#[test]
fn a_peer_that_does_not_read_has_no_stream_for_a_while() {
    let key = keypair(1);
    let mut machine = machine(&key);
    let peer = (2..=255)
        .map(|seed| keypair(seed).public().to_peer_id())
        .find(|peer| *peer < key.public().to_peer_id())
        .unwrap();
    let address = "/ip4/127.0.0.1/tcp/1".parse().unwrap();
    let connection = ConnectionId::new_unchecked(1);
    machine.handle(
        Input::Connected {
            peer,
            connection,
            address,
            outgoing: false,
            count: 1,
        },
        Moment::ZERO,
    );
    let links = |machine: &mut NetMachine<()>, now| {
        machine
            .handle(Input::StreamAccepted(peer), now)
            .iter()
            .any(|output| matches!(output, Output::Link(..)))
    };
    assert!(links(&mut machine, Moment::ZERO));
    let outputs = machine.handle(Input::QueueFull(peer), Moment::ZERO);
    assert_eq!(counts(&outputs, "sync_queue_full"), 1);
    assert!(!links(&mut machine, MIN_PENALTY / 2));
    assert!(links(&mut machine, MIN_PENALTY));
}

/// libp2p keeps the limit for all others, and counts no connections of a configured peer.
#[test]
fn per_peer_connection_limit_applies_to_every_peer() {
    let mut machine = machine(&keypair(1));
    let peer = keypair(2).public().to_peer_id();
    let address: Multiaddr = "/ip4/127.0.0.1/tcp/1".parse().unwrap();
    for count in 1..=MAX_CONNECTIONS_PER_PEER + 1 {
        let connection = ConnectionId::new_unchecked(count as usize);
        let connected = Input::Connected {
            peer,
            connection,
            address: address.clone(),
            outgoing: false,
            count,
        };
        let outputs = machine.handle(connected, Moment::ZERO);
        let closed: Vec<_> = outputs
            .iter()
            .filter(|output| matches!(output, Output::CloseConnection(_)))
            .collect();
        if count <= MAX_CONNECTIONS_PER_PEER {
            assert!(closed.is_empty(), "{count}: {closed:?}");
        } else {
            assert!(
                matches!(closed[..], [Output::CloseConnection(which)] if *which == connection),
                "{closed:?}"
            );
        }
    }
}

#[test]
fn gossip_deliveries_are_bounded_and_sync_recovers_the_rest() {
    let db = database("d");
    let key = keypair(1);
    let from = keypair(3).public().to_peer_id();
    let mut machine = machine(&key);
    machine.handle(Input::News(ToyEngine::new(1).open(db)), Moment::ZERO);
    let mut author = ToyEngine::new(2);
    author.open(db);
    let data = Message::Block(author.put(db, "/k", b"v").0.bytes().clone()).encode();
    let passes_on = |machine: &mut NetMachine<()>| {
        let outputs = machine.handle(Input::Gossip(from, topic(&db), data.clone()), Moment::ZERO);
        let delivered = outputs
            .iter()
            .any(|output| matches!(output, Output::DeliverGossip { .. }));
        assert_eq!(
            counts(&outputs, "gossip_delivery_full"),
            usize::from(!delivered)
        );
        delivered
    };
    for n in 0..MAX_GOSSIP_DELIVERIES {
        assert!(passes_on(&mut machine), "{n}");
    }
    assert!(!passes_on(&mut machine));
    // One was taken: there is room for the next.
    let taken = |delivery| Input::GossipDelivered {
        database: db,
        from,
        author: from,
        delivery: Some(delivery),
    };
    assert_eq!(
        counts(
            &machine.handle(taken(Delivery::default()), Moment::ZERO),
            "pending_full"
        ),
        0
    );
    assert!(passes_on(&mut machine) && !passes_on(&mut machine));
    // One that found no room among those that wait for others.
    let dropped = Delivery {
        dropped: 1,
        ..Delivery::default()
    };
    assert_eq!(
        counts(
            &machine.handle(taken(dropped), Moment::ZERO),
            "pending_full"
        ),
        1
    );
}

#[test]
fn addresses_found_beyond_the_limit_are_counted() {
    let found = |n| {
        (
            keypair(2).public().to_peer_id(),
            format!("/ip4/127.0.0.1/tcp/{}", n + 1).parse().unwrap(),
        )
    };
    let outputs = machine(&keypair(1)).handle(
        Input::Found((0..=MAX_FOUND_ADDRESSES).map(found).collect()),
        Moment::ZERO,
    );
    assert_eq!(
        (
            counts(&outputs, "mdns_found"),
            counts(&outputs, "mdns_full")
        ),
        (MAX_FOUND_ADDRESSES, 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn durable_state_omits_a_peer_that_left_after_its_last_acknowledgement() {
    let db = database("d");
    let a = Node::start(1, options()).await;
    let b = Node::start(2, dialling(options(), &[&a])).await;
    let _changes = a.net.durable_changes();
    a.engine.open(db);
    b.engine.open(db);
    b.engine.put(db, "/k", b"v");
    equal(&[&a, &b], &db).await;
    eventually("connected", || !a.net.peers().is_empty()).await;
    assert_eq!(a.net.durable(db).await.len(), 2);
    b.net.close().await;
    eventually("disconnected", || a.net.peers().is_empty()).await;
    assert_eq!(a.net.durable(db).await.len(), 1);
}
