//! Discovery among standalone nodes on loopback.

use harness::{Node, TIMEOUT, free_port, loopback, wait_equal, wait_for};
use kvdb::{DiscoveryOptions, Multiaddr, NetworkKey, NetworkOptions, NodeOptions};
use tempfile::TempDir;

use crate::support::{copy_dir, seeded};

#[test]
fn nodes_outlive_their_seed_through_restarts_and_an_address_change() {
    let [mut seed, mut b, mut c] = [(); 3].map(|()| Node::demo().keyed());
    seed.start();
    b.start_with(&[seed.peer]);
    c.start_with(&[seed.peer]);
    b.wait_saved(&c);
    c.wait_saved(&b);
    seed.kill();
    b.import("/alone", 0, 1);
    wait_equal(&[&b, &c], |keys| keys == 1);
    b.kill();
    c.kill();
    c.peer = free_port();
    c.spawn_with(&[seed.peer]);
    b.start_with(&[seed.peer]);
    b.import("/moved", 0, 1);
    wait_equal(&[&b, &c], |keys| keys == 2);
    b.wait_saved(&c);
}

#[test]
fn peer_that_vanished_without_closing_its_connections_returns_before_pings_time_out() {
    let mut nodes = [Node::demo().keyed(), Node::demo().keyed()];
    // The smaller id opens the sync stream, so it must notice that the stream is dead.
    nodes.sort_by_cached_key(|node| node.init().parse::<kvdb::PeerId>().unwrap());
    let [mut survivor, mut frozen] = nodes;
    survivor.start();
    survivor.import("/before", 0, 1);
    frozen.start_with(&[survivor.peer]);
    wait_equal(&[&survivor, &frozen], |keys| keys == 1);
    frozen.freeze();
    let mut moved = Node::demo().keyed();
    copy_dir(&frozen.path("data"), &moved.path("data"));
    survivor.import("/after", 0, 1);
    moved.spawn_with(&[survivor.peer]);
    wait_equal(&[&survivor, &moved], |keys| keys == 2);
    let log = survivor.log();
    assert!(log.contains("connection to the peer is dead"), "{log}");
}

fn address(port: u16) -> Multiaddr {
    loopback(port).parse().unwrap()
}

async fn open(
    network: NetworkOptions,
    discovery: DiscoveryOptions,
) -> Result<(kvdb::Node, TempDir), String> {
    let dir = tempfile::tempdir().unwrap();
    let options = NodeOptions::new(dir.path()).network(network);
    let node = kvdb::Node::open_with(options.discovery(discovery)).await;
    Ok((node.map_err(|error| error.to_string())?, dir))
}

async fn start(network: NetworkOptions) -> (kvdb::Node, TempDir) {
    open(network, DiscoveryOptions::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_without_listeners_meet_through_a_relay_but_miss_one_with_discovery_off() {
    let seed = start(seeded(&[])).await;
    let mut options = seeded(&seed.0.dialable_addresses());
    let hidden = open(options.clone(), DiscoveryOptions::disabled())
        .await
        .unwrap();
    wait_for("a connection", || seed.0.peers().len() == 1);
    options.listen.clear();
    let a = start(options.clone()).await;
    let b = start(options).await;
    let name = "demo".parse().unwrap();
    let at_a = a.0.database(&name).await.unwrap();
    let at_b = b.0.database(&name).await.unwrap();
    let dot = at_a
        .put(&"/large".parse().unwrap(), vec![7; 900_000])
        .await
        .unwrap();
    at_b.wait_for(dot, TIMEOUT).await.unwrap();
    assert_eq!(hidden.0.peers().len(), 1);
    assert_eq!(a.0.listen_addresses(), []);
    assert!(
        a.0.dialable_addresses()[0]
            .to_string()
            .ends_with("/p2p-circuit")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn advertised_address_replaces_the_listen_address() {
    let seed = start(seeded(&[])).await;
    let options = seeded(&seed.0.listen_addresses());
    let mut discovery = DiscoveryOptions::disabled();
    discovery.advertise = vec![address(0)];
    let error = open(options.clone(), discovery.clone()).await.unwrap_err();
    assert!(error.contains("cannot advertise"), "{error}");
    discovery.advertise = vec![address(free_port())];
    let node = open(options, discovery.clone()).await.unwrap();
    assert_eq!(node.0.dialable_addresses(), discovery.advertise);
    wait_for("the advertised address", || {
        seed.0
            .peers()
            .iter()
            .any(|peer| peer.addresses == discovery.advertise)
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_errors_name_their_cause() {
    let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = udp.local_addr().unwrap().port();
    let quic: Multiaddr = format!("/ip4/127.0.0.1/udp/{port}/quic-v1")
        .parse()
        .unwrap();
    let mut options = seeded(&[]);
    options.network_key = None;
    let keyless = start(options.clone()).await;
    options.listen = vec![quic.clone()];
    let error = open(options, DiscoveryOptions::default())
        .await
        .unwrap_err();
    assert!(error.contains("already in use"), "{error}");

    let own = address(free_port());
    let seeds = [
        (quic, "QUIC is off"),
        (address(free_port()), "Connection refused"),
        (own.clone(), "leads to this node"),
        ("/ip4/127.0.0.1".parse().unwrap(), "unsupported address"),
        (keyless.0.listen_addresses().remove(0), "network_key"),
    ];
    let mut options = seeded(&seeds.each_ref().map(|seed| seed.0.clone()));
    options.listen = vec![own];
    options.network_key = Some(NetworkKey::new([1; 32]));
    let node = start(options).await;
    let failures = || node.0.dial_failures();
    wait_for("every dial to fail", || failures().len() == seeds.len());
    for (failure, (address, cause)) in failures().into_iter().zip(seeds) {
        assert!(
            failure.cause.contains(cause) && !failure.cause.contains('\n'),
            "{failure:?}"
        );
        assert_eq!(failure.handshake, cause == "network_key", "{failure:?}");
        assert_eq!(failure.address, Some(address));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_an_application_stream_dials_a_known_peer() {
    let (node, _dir) = open(seeded(&[]), DiscoveryOptions::disabled())
        .await
        .unwrap();
    let mut options = seeded(&node.listen_addresses());
    options.listen = vec![address(free_port())];
    let (peer, dir) = start(options.clone()).await;
    let identified = || node.peers().iter().any(|peer| !peer.addresses.is_empty());
    wait_for("the peer's address", identified);
    peer.close().await.unwrap();
    drop(peer);
    wait_for("the disconnect", || node.peers().is_empty());
    // The peer returns with its identity only, so it dials nobody.
    let empty = tempfile::tempdir().unwrap();
    let [from, to] = [&dir, &empty].map(|dir| dir.path().join("identity.key"));
    std::fs::copy(from, to).unwrap();
    options.bootstrap.clear();
    let peer = kvdb::Node::open(NodeOptions::new(empty.path()).network(options))
        .await
        .unwrap();
    let _incoming = peer.streams().unwrap().accept("/app/1").unwrap();
    node.streams()
        .unwrap()
        .open(peer.peer_id(), "/app/1")
        .await
        .unwrap();
}
