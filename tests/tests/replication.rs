//! Several nodes in one process, over real sockets on loopback.

use std::collections::BTreeSet;
use std::time::Duration;

use crdt::limits::MAX_VALUE_BYTES;
use crdt::{Block, Change, View as _};
use harness::embedded::{connect, eventually, key, network};
use harness::{TIMEOUT, scale};
use kvdb::{
    Batch, Database, Dot, NetworkKey, NetworkOptions, Node, NodeOptions, Op, OpOutcome, PeerId,
    RequestId,
};
use tempfile::TempDir;

use crate::support::{buffered, open_db, open_demo, open_store, put, state};

struct Peer {
    dir: TempDir,
    node: Node,
    db: Database,
}

/// Turns rebroadcasts off, so that only feeds, gossip and the first sync deliver blocks.
fn quiet_network() -> NetworkOptions {
    NetworkOptions {
        rebroadcast_interval: Duration::from_secs(3_600),
        ..network()
    }
}

async fn start(network: NetworkOptions) -> Peer {
    start_in(tempfile::tempdir().unwrap(), network).await
}

async fn start_in(dir: TempDir, network: NetworkOptions) -> Peer {
    let options = buffered(&dir).network(network);
    // These tests choose their topology.
    let options = options.discovery(kvdb::DiscoveryOptions::disabled());
    let node = Node::open_with(options).await.unwrap();
    let db = open_db(&node, "demo").await;
    Peer { dir, node, db }
}

impl Peer {
    async fn connect(&self, other: &Self) {
        connect(&self.node, &other.node).await;
    }

    async fn put(&self, text: &str) -> Dot {
        put(&self.db, text, "v").await
    }

    async fn receive(&self, dot: Dot) {
        self.db.wait_for(dot, TIMEOUT).await.unwrap();
    }

    async fn close(self) -> TempDir {
        self.node.close().await.unwrap();
        self.dir
    }
}

fn assert_equal(peers: &[Peer]) {
    for peer in peers {
        assert_eq!(state(&peer.db), state(&peers[0].db));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_before_and_right_after_connecting_replicate() {
    let a = start(quiet_network()).await;
    let mut last = a.put("/first").await;
    for n in 0..1_000 {
        last = a.put(&format!("/alone/{n}")).await;
    }
    let b = start(quiet_network()).await;
    b.connect(&a).await;
    let at_once = (a.put("/met/a").await, b.put("/met/b").await);
    b.receive(last).await;
    b.receive(at_once.0).await;
    a.receive(at_once.1).await;
    assert_equal(&[a, b]);
}

#[tokio::test(flavor = "multi_thread")]
async fn small_meshes_replicate_between_every_pair() {
    for size in [2, 3, 4, 7] {
        let mut peers: Vec<Peer> = Vec::new();
        for _ in 0..size {
            let peer = start(quiet_network()).await;
            for other in &peers {
                peer.connect(other).await;
            }
            peers.push(peer);
        }
        meet(&peers).await;
        for peer in peers {
            peer.close().await;
        }
    }
}

/// Each node has enough peers to choose its sources.
#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_every_peer_of_a_large_mesh() {
    let sizes = scale(&[13][..], &[13, 30]);
    for size in sizes {
        let mut peers: Vec<Peer> = Vec::new();
        for _ in 0..*size {
            let peer = start(quiet_network()).await;
            for other in &peers {
                peer.connect(other).await;
            }
            peers.push(peer);
        }
        // Otherwise the first anti-entropy round could deliver the writes.
        for peer in &peers {
            wait_synced(peer, size - 1).await;
        }
        meet(&peers).await;
        for peer in peers {
            peer.close().await;
        }
    }
}

/// Waits until a node is in sync with this many peers.
async fn wait_synced(peer: &Peer, count: usize) {
    let synced = || {
        peer.node
            .peers()
            .iter()
            .filter(|other| other.databases.iter().any(|database| database.synced))
            .count()
    };
    eventually("anti-entropy with every peer", async || synced() >= count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn star_replicates_between_its_spokes() {
    let hub = start(quiet_network()).await;
    let mut peers = vec![hub];
    for _ in 0..14 {
        let spoke = start(quiet_network()).await;
        spoke.connect(&peers[0]).await;
        peers.push(spoke);
    }
    meet(&peers).await;
}

/// Writes a key on each node, and waits until every node has them all.
async fn meet(peers: &[Peer]) {
    let mut dots = Vec::new();
    for (n, peer) in peers.iter().enumerate() {
        dots.push(peer.put(&format!("/of/{n}")).await);
    }
    for peer in peers {
        for dot in &dots {
            peer.receive(*dot).await;
        }
    }
    assert_equal(peers);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_without_peers_succeeds_and_replicates_later() {
    let a = start(quiet_network()).await;
    let b = start(quiet_network()).await;
    b.connect(&a).await;
    let met = a.put("/met").await;
    b.receive(met).await;
    let gone = b.node.peer_id();
    let dir = b.close().await;
    let mut dots = Vec::new();
    for n in 0..100 {
        dots.push(a.put(&format!("/unheard/{n}")).await);
    }
    let options = NodeOptions::new(dir.path()).network(quiet_network());
    let node = Node::open(options).await.unwrap();
    assert_eq!(node.peer_id(), gone);
    let db = open_db(&node, "demo").await;
    connect(&node, &a.node).await;
    for dot in dots {
        db.wait_for(dot, TIMEOUT).await.unwrap();
    }
    assert_eq!(db.stats().unwrap().digest, a.db.stats().unwrap().digest);
}

#[tokio::test(flavor = "multi_thread")]
async fn database_opened_after_connecting_replicates() {
    let a = start(quiet_network()).await;
    let b = start(quiet_network()).await;
    b.connect(&a).await;
    let later = open_db(&a.node, "later").await;
    let dot = put(&later, "/k", "v").await;
    let other = open_db(&b.node, "later").await;
    other.wait_for(dot, TIMEOUT).await.unwrap();
    other.close().await.unwrap();
    let unseen = put(&later, "/k2", "v").await;
    let again = open_db(&b.node, "later").await;
    again.wait_for(unseen, TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn seed_is_redialed_after_its_restart() {
    let a = start(quiet_network()).await;
    let address = a.node.listen_addresses().remove(0);
    let b = start(NetworkOptions {
        bootstrap: vec![address.clone()],
        ..network()
    })
    .await;
    b.receive(a.put("/one").await).await;
    let dir = a.close().await;
    let unheard = b.put("/two").await;
    let network = NetworkOptions {
        listen: vec![address],
        ..network()
    };
    let (_node, db) = open_demo(NodeOptions::new(dir.path()).network(network)).await;
    db.wait_for(unheard, TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn disallowed_peer_is_refused_and_its_writes_stay() {
    let a = start(quiet_network()).await;
    let address = a.node.listen_addresses().remove(0);
    let b = start(NetworkOptions {
        bootstrap: vec![address.clone()],
        ..network()
    })
    .await;
    let kept = b.put("/before").await;
    a.receive(kept).await;
    let removed = b.node.peer_id();
    let dir = a.close().await;
    let friend = start(quiet_network()).await;
    let allow = Some([friend.node.peer_id()].into());
    let options = NetworkOptions {
        listen: vec![address.clone()],
        allow,
        ..network()
    };
    let (node, db) = open_demo(NodeOptions::new(dir.path()).network(options)).await;
    // The removed peer keeps dialing.
    eventually("a refused connection", async || {
        node.network_counters().contains_key("incoming_failed")
    })
    .await;
    b.put("/after").await;
    connect(&friend.node, &node).await;
    friend.receive(put(&db, "/friend", "v").await).await;
    assert!(node.peers().iter().all(|peer| peer.peer != removed));
    assert_eq!(
        db.get(&key("/before")).unwrap().map(|entry| entry.dot),
        Some(kept)
    );
    assert!(db.get(&key("/after")).unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn network_key_and_allow_list_admit_only_matching_peers() {
    let secret = || Some(NetworkKey::from_hex(&"ab".repeat(32)).unwrap());
    let a = start(NetworkOptions {
        network_key: secret(),
        ..network()
    })
    .await;
    let same = start(NetworkOptions {
        network_key: secret(),
        ..network()
    })
    .await;
    let other = Some(NetworkKey::from_hex(&"cd".repeat(32)).unwrap());
    let wrong = start(NetworkOptions {
        network_key: other,
        ..network()
    })
    .await;
    let none = start(NetworkOptions {
        network_key: None,
        ..network()
    })
    .await;
    let address = a.node.listen_addresses().remove(0);
    same.connect(&a).await;
    assert!(wrong.node.dial(address.clone()).await.is_err());
    assert!(none.node.dial(address).await.is_err());
    same.receive(a.put("/secret").await).await;

    let friend = start(quiet_network()).await;
    let allow: BTreeSet<PeerId> = [friend.node.peer_id()].into();
    let guarded = start(NetworkOptions {
        allow: Some(allow),
        ..network()
    })
    .await;
    let stranger = start(quiet_network()).await;
    let address = guarded.node.listen_addresses().remove(0);
    friend.connect(&guarded).await;
    let dot = guarded.put("/guarded").await;
    friend.receive(dot).await;
    drop(stranger.node.dial(address).await);
    let refused = stranger.db.wait_for(dot, Duration::from_millis(500)).await;
    assert!(refused.is_err(), "a stranger got what it must not see");
    assert!(
        guarded
            .node
            .peers()
            .iter()
            .all(|peer| peer.peer == friend.node.peer_id())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_at_another_node_returns_the_first_outcome() {
    let a = start(quiet_network()).await;
    let b = start(quiet_network()).await;
    b.connect(&a).await;
    let write = || Batch::from(Op::put(key("/k"), "1").if_absent()).request(RequestId([7; 16]));
    let dot = a.db.batch(write()).await.unwrap().dot.unwrap();
    assert_eq!(
        b.db.get_at(&key("/k"), dot, TIMEOUT)
            .await
            .unwrap()
            .unwrap()
            .dot,
        dot
    );
    let retried = b.db.batch(write()).await.unwrap();
    assert_eq!(
        (retried.dot, retried.ops),
        (Some(dot), vec![OpOutcome::Repeated])
    );
    assert_eq!(b.db.author(&dot.replica).unwrap(), Some(a.node.peer_id()));
    assert_equal(&[a, b]);
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_every_size_replicate() {
    let a = start(quiet_network()).await;
    let b = start(quiet_network()).await;
    b.connect(&a).await;
    let sizes = [
        0,
        1,
        512,
        513,
        32_768,
        65_535,
        65_536,
        262_144,
        MAX_VALUE_BYTES - 1,
        MAX_VALUE_BYTES,
    ];
    let value = |size: usize| vec![u8::try_from(size % 251).unwrap(); size];
    let mut last = a.put("/first").await;
    for size in sizes {
        last = put(&a.db, &format!("/size/{size}"), value(size)).await;
    }
    // A batch near the size limit, then many small writes.
    let whole = (0..3).fold(Batch::new(), |batch, n| {
        batch.put(key(&format!("/whole/{n}")), value(MAX_VALUE_BYTES))
    });
    a.db.batch(whole.put(key("/whole/rest"), value(1_000_000)))
        .await
        .unwrap();
    for n in 0..5_000 {
        last = a.put(&format!("/small/{n}")).await.max(last);
    }
    b.receive(last).await;
    for size in sizes {
        let there = b.db.get(&key(&format!("/size/{size}"))).unwrap().unwrap();
        assert_eq!(there.value, value(size), "{size}");
    }
    assert_equal(&[a, b]);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_values_are_deleted_by_exactly_one_node() {
    let mut peers = Vec::new();
    for _ in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        // The others wait ten grace periods for the responsible node.
        let options = NodeOptions::new(dir.path())
            .expiry_grace(Duration::from_secs(4))
            .network(quiet_network());
        let (node, db) = open_demo(options).await;
        peers.push(Peer { dir, node, db });
    }
    peers[1].connect(&peers[0]).await;
    peers[2].connect(&peers[0]).await;
    // A node that does not see all others may also consider itself responsible.
    peers[2].connect(&peers[1]).await;
    for peer in &peers {
        wait_synced(peer, 2).await;
    }
    let kept = peers[0].put("/kept").await;
    for (n, peer) in peers.iter().enumerate() {
        peer.receive(kept).await;
        peer.db
            .batch(Op::put_for(
                key(&format!("/{n}")),
                "x",
                Duration::from_millis(1),
            ))
            .await
            .unwrap();
    }
    for peer in &peers {
        eventually("the expired values to be deleted", async || {
            peer.db.stats().unwrap().keys == 1
        })
        .await;
    }
    // One tombstone per key.
    let Peer { dir, node, db } = peers.swap_remove(0);
    let id = db.id();
    node.close().await.unwrap();
    let store = open_store(dir.path());
    let view = store.snapshot(&id).unwrap();
    let blocks = view.log(1).map(|entry| {
        Block::from_store(view.block(&entry.unwrap().dot).unwrap().unwrap().bytes).unwrap()
    });
    let deleted: Vec<String> = blocks
        .flat_map(|block| block.ops().to_vec())
        .filter(|op| matches!(op.change, Change::Tombstone))
        .map(|op| op.key.to_string())
        .collect();
    assert_eq!(
        deleted.iter().collect::<BTreeSet<_>>().len(),
        3,
        "{deleted:?}"
    );
    assert_eq!(deleted.len(), 3, "{deleted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_touch_survives_the_cleanup_of_a_node_that_never_met_its_author() {
    let dirs = crate::support::temp_dirs::<4>();
    let open = async |at: usize, grace, is_online: bool| {
        let mut options = NodeOptions::new(dirs[at].path()).expiry_grace(grace);
        options.network = is_online.then(quiet_network);
        let node = Node::open_with(options.discovery(kvdb::DiscoveryOptions::disabled()))
            .await
            .unwrap();
        let db = open_db(&node, "demo").await;
        (node, db)
    };
    // A chain, in which only the first node deletes.
    let mut nodes = vec![open(0, Duration::ZERO, true).await];
    for at in 1..4 {
        nodes.push(open(at, 100 * TIMEOUT, true).await);
        connect(&nodes[at].0, &nodes[at - 1].0).await;
    }
    let first = nodes[0].1.clone();
    let session = key("/session");
    let ended = key("/ended");
    put(&first, "/ended", "x").await;
    let dot = put(&first, "/session", "x").await;
    let (last, db) = nodes.pop().unwrap();
    db.wait_for(dot, TIMEOUT).await.unwrap();
    eventually("the session", async || {
        nodes[2].1.known_peers().await.len() == 2
            && nodes[2]
                .0
                .peers()
                .iter()
                .all(|peer| peer.databases.iter().any(|it| it.synced))
    })
    .await;
    last.close().await.unwrap();
    eventually("the disconnect", async || nodes[2].0.peers().len() == 1).await;
    let (last, db) = open(3, 100 * TIMEOUT, false).await;
    for ttl in [10 * TIMEOUT, 20 * TIMEOUT] {
        assert!(db.touch(&session, Some(ttl)).await.unwrap());
        assert!(db.touch(&ended, Some(ttl)).await.unwrap());
    }
    last.close().await.unwrap();

    let brief = Duration::from_millis(1);
    assert!(first.touch(&session, Some(brief)).await.unwrap());
    assert!(first.touch(&ended, Some(brief)).await.unwrap());
    first
        .batch(Op::put_for(key("/later"), "x", brief))
        .await
        .unwrap();
    // The deletes in an unshared database show that whole passes of the cleanup have run.
    let other = open_db(&nodes[0].0, "other").await;
    for _ in 0..3 {
        other
            .batch(Op::put_for(key("/k"), "x", brief))
            .await
            .unwrap();
        eventually("a pass", async || other.stats().unwrap().keys == 0).await;
    }
    assert_eq!(first.stats().unwrap().keys, 3);
    assert_eq!(first.delete(&ended).await.unwrap(), None);
    nodes.push(open(3, 100 * TIMEOUT, true).await);
    connect(&nodes[3].0, &nodes[2].0).await;
    eventually("the touch", async || first.get(&session).unwrap().is_some()).await;
    eventually("the cleanup", async || first.stats().unwrap().keys == 1).await;
    for (node, _) in nodes {
        node.close().await.unwrap();
    }
}
