//! Waiting for other nodes' disks, and reconnecting to known peers.

use std::time::Duration;

use harness::embedded::{connect, eventually, key};
use harness::{TIMEOUT, free_port, loopback};
use kvdb::{
    Database, Durability, HoldersError, Multiaddr, NetworkOptions, Node, NodeOptions, PeerId,
};
use tempfile::TempDir;

use crate::support::{buffered, open_db, put, seeded, temp_dirs};

/// The timeout of waits that must fail.
const SHORT: Duration = Duration::from_millis(300);

async fn open(dir: &TempDir, network: Option<NetworkOptions>) -> (Node, Database) {
    let mut options = buffered(dir);
    options.network = network;
    let options = options.discovery(kvdb::DiscoveryOptions::disabled());
    let node = Node::open_with(options).await.unwrap();
    let db = open_db(&node, "demo").await;
    (node, db)
}

fn sorted(mut peers: Vec<PeerId>) -> Vec<PeerId> {
    peers.sort();
    peers
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_holders_counts_only_synced_copies() {
    let dirs = temp_dirs::<3>();
    let (a, in_a) = open(&dirs[0], Some(seeded(&[]))).await;
    let dot = put(&in_a, "/a", "1").await;
    assert_eq!(
        in_a.wait_for_holders(dot, 1, TIMEOUT).await.unwrap(),
        [a.peer_id()]
    );
    let alone = loop {
        match in_a.wait_for_holders(dot, 2, SHORT).await.unwrap_err() {
            // The local sync has not finished yet.
            HoldersError::TooFew { holders, .. } if holders.is_empty() => {}
            error => break error,
        }
    };
    assert!(
        matches!(&alone, HoldersError::TooFew { wanted: 2, holders, .. } if *holders == [a.peer_id()]),
        "{alone}"
    );
    assert!(alone.to_string().contains("1 of 2"), "{alone}");
    // The wait starts before the peer exists, and its acknowledgement ends the wait.
    let waiting = tokio::spawn({
        let db = in_a.clone();
        async move { db.wait_for_holders(dot, 2, TIMEOUT).await }
    });
    let addresses = a.listen_addresses();
    let (b, in_b) = open(&dirs[1], Some(seeded(&addresses))).await;
    assert_eq!(
        sorted(waiting.await.unwrap().unwrap()),
        sorted(vec![a.peer_id(), b.peer_id()])
    );
    // A connected node without the database does not count.
    let c = Node::open(NodeOptions::new(dirs[2].path()).network(seeded(&addresses)))
        .await
        .unwrap();
    eventually("two peers", async || a.peers().len() >= 2).await;
    assert!(matches!(
        in_a.wait_for_holders(dot, 3, SHORT).await,
        Err(HoldersError::TooFew { .. })
    ));
    // The wait also works for another node's write.
    let theirs = in_b
        .put_with(&key("/b"), "1", Durability::Sync)
        .await
        .unwrap();
    assert_eq!(
        in_a.wait_for_holders(theirs, 2, TIMEOUT)
            .await
            .unwrap()
            .len(),
        2
    );
    // The author of a buffered write counts only once it has synced.
    let buffered = put(&in_b, "/buffered", "1").await;
    assert_eq!(
        in_a.wait_for_holders(buffered, 1, TIMEOUT).await.unwrap(),
        [a.peer_id()]
    );
    in_b.sync().await.unwrap();
    assert_eq!(
        in_a.wait_for_holders(buffered, 2, TIMEOUT)
            .await
            .unwrap()
            .len(),
        2
    );
    put(&in_a, "/c", "1").await;
    in_a.wait_for_peer(b.peer_id(), TIMEOUT).await.unwrap();
    assert!(in_b.get(&key("/c")).unwrap().is_some());
    let behind = in_a.wait_for_peer(c.peer_id(), SHORT).await.unwrap_err();
    assert!(matches!(behind, HoldersError::PeerBehind { peer, .. } if peer == c.peer_id()));
    c.close().await.unwrap();
    b.close().await.unwrap();
    // Closed peers no longer count, and closing the node ends a wait.
    let waiting = tokio::spawn({
        let db = in_a.clone();
        async move { db.wait_for_holders(dot, 3, TIMEOUT).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    a.close().await.unwrap();
    assert!(matches!(waiting.await.unwrap(), Err(HoldersError::Closed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_holders_without_a_network_counts_only_this_node() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open(&dir, None).await;
    let dot = put(&db, "/a", "1").await;
    assert_eq!(
        db.wait_for_holders(dot, 1, TIMEOUT).await.unwrap(),
        [node.peer_id()]
    );
    assert!(matches!(
        db.wait_for_holders(dot, 2, TIMEOUT).await,
        Err(HoldersError::NoNetwork)
    ));
    assert!(matches!(
        db.wait_for_peer(node.peer_id(), TIMEOUT).await,
        Err(HoldersError::NoNetwork)
    ));
    let unknown = kvdb::Dot {
        seq: dot.seq + 1,
        ..dot
    };
    assert!(matches!(
        db.wait_for_holders(unknown, 1, SHORT).await,
        Err(HoldersError::TooFew { .. })
    ));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn database_list_is_paged_and_includes_stats() {
    let dir = tempfile::tempdir().unwrap();
    let (node, demo) = open(&dir, None).await;
    let names: Vec<String> = (0..25).map(|n| format!("db-{n:02}")).collect();
    for name in &names {
        let db = open_db(&node, name).await;
        put(&db, "/a", name.clone()).await;
        if name.ends_with('3') {
            db.close().await.unwrap();
        }
    }
    let mut found = Vec::new();
    loop {
        let after = found
            .last()
            .map(|info: &kvdb::DatabaseInfo| info.name.clone());
        let page = node.databases_after(after.as_ref(), 4).unwrap();
        assert!(page.len() <= 4);
        if page.is_empty() {
            break;
        }
        found.extend(page);
    }
    assert_eq!(found, node.databases().unwrap());
    let expected: Vec<&str> = names.iter().map(String::as_str).chain(["demo"]).collect();
    assert_eq!(
        found
            .iter()
            .map(|info| info.name.as_str())
            .collect::<Vec<_>>(),
        expected
    );
    for info in &found {
        assert_eq!(
            info.open,
            !info.name.as_str().ends_with('3'),
            "{}",
            info.name
        );
        assert_eq!(info.keys, u64::from(info.name.as_str() != "demo"));
    }
    assert_eq!(found.last().unwrap().digest, demo.stats().unwrap().digest);
    assert!(
        node.has_database(&"db-03".parse().unwrap()).unwrap()
            && !node.has_database(&"db-0".parse().unwrap()).unwrap()
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reconnects_to_saved_peers_when_its_seed_is_gone() {
    let dirs = temp_dirs::<3>();
    let (a, _) = open(&dirs[0], Some(seeded(&[]))).await;
    let bootstrap = a.listen_addresses();
    let (b, _) = open(&dirs[1], Some(seeded(&bootstrap))).await;
    // Only B's saved address can reconnect B and C.
    let (c, in_c) = open(&dirs[2], Some(seeded(&[]))).await;
    connect(&b, &c).await;
    let file = dirs[1].path().join("peers");
    eventually("the peers file", async || {
        std::fs::read_to_string(&file).is_ok_and(|text| text.contains(&c.peer_id().to_string()))
    })
    .await;
    b.close().await.unwrap();
    a.close().await.unwrap();
    let dot = put(&in_c, "/late", "1").await;
    let (b, in_b) = open(&dirs[1], Some(seeded(&bootstrap))).await;
    in_b.wait_for(dot, TIMEOUT).await.unwrap();
    b.close().await.unwrap();
    // A corrupt file is ignored and rewritten.
    std::fs::write(&file, b"\xff\xfe rubbish").unwrap();
    let (b, _) = open(&dirs[1], Some(seeded(&bootstrap))).await;
    connect(&b, &c).await;
    eventually("the peers file", async || {
        std::fs::read_to_string(&file).is_ok_and(|text| text.starts_with("kvdb-peers 1\n"))
    })
    .await;
    b.close().await.unwrap();
    c.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn close_releases_the_listen_port() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let (other, in_other) = open(&other_dir, Some(seeded(&[]))).await;
    // Every round uses the same port.
    let listen: Vec<Multiaddr> = vec![loopback(free_port()).parse().unwrap()];
    for n in 0..20 {
        let options = NetworkOptions {
            listen: listen.clone(),
            ..seeded(&other.listen_addresses())
        };
        let (node, db) = open(&dir, Some(options)).await;
        let dot = put(&db, "/n", n.to_string()).await;
        in_other.wait_for(dot, TIMEOUT).await.unwrap();
        node.close().await.unwrap();
    }
    other.close().await.unwrap();
}
