//! Copies of a data directory, including its identity: a running clone, and a rollback.

use std::collections::BTreeMap;
use std::path::Path;

use crdt::{BlockHash, Dot, View as _};
use harness::embedded::eventually;
use kvdb::{Database, Multiaddr, Node};

use crate::support::{buffered, converge, copy_dir, open_demo, open_store, put, seeded};

async fn open(dir: &Path, bootstrap: &[Multiaddr]) -> (Node, Database) {
    open_demo(buffered(dir).network(seeded(bootstrap))).await
}

async fn write(db: &Database, who: &str) {
    for n in 0..100 {
        put(db, &format!("/{who}/{n}"), who.to_owned()).await;
        put(db, &format!("/shared/{}", n % 10), format!("{who} {n}")).await;
    }
}

/// Records the blocks of a closed node, and checks that no dot names two blocks.
fn check_dots(dir: &Path, seen: &mut BTreeMap<Dot, BlockHash>) {
    let store = open_store(dir);
    let record = store.databases().unwrap().remove(0);
    assert!(store.verify(&record.id).unwrap().is_sound());
    let view = store.snapshot(&record.id).unwrap();
    let entries = view.log(1).map(Result::unwrap);
    for crdt::LogEntry { dot, .. } in entries.filter(crdt::LogEntry::names_block) {
        let hash = view.block(&dot).unwrap().unwrap().hash;
        assert_eq!(
            *seen.entry(dot).or_insert(hash),
            hash,
            "{dot} names two blocks"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_and_rolled_back_directories_converge_without_reusing_dots() {
    let home = tempfile::tempdir().unwrap();
    let [hub_dir, original, clone, image] =
        ["hub", "original", "twin", "image"].map(|name| home.path().join(name));
    let (hub, db_hub) = open(&hub_dir, &[]).await;
    let bootstrap = hub.listen_addresses();
    let (node, db) = open(&original, &bootstrap).await;
    write(&db, "before").await;
    assert_eq!(converge(&[&db, &db_hub]).await, 110);
    drop(db);
    node.close().await.unwrap();
    copy_dir(&original, &clone);
    copy_dir(&original, &image);

    // Both run with one identity and one history. Peers accept one of them at a time.
    let (node, db) = open(&original, &bootstrap).await;
    let (other, db_other) = open(&clone, &bootstrap).await;
    assert_eq!(node.peer_id(), other.peer_id());
    tokio::join!(write(&db, "original"), write(&db_other, "twin"));
    drop(db);
    node.close().await.unwrap();
    converge(&[&db_other, &db_hub]).await;
    drop(db_other);
    other.close().await.unwrap();
    let (node, db) = open(&original, &bootstrap).await;
    assert_eq!(converge(&[&db, &db_hub]).await, 310);
    drop(db);
    node.close().await.unwrap();

    // The old image lacks the later writes of its own identity.
    std::fs::rename(&original, home.path().join("gone")).unwrap();
    std::fs::rename(&image, &original).unwrap();
    let (node, db) = open(&original, &bootstrap).await;
    write(&db, "image").await;
    assert_eq!(converge(&[&db, &db_hub]).await, 410);
    assert!(db_hub.quarantine().unwrap().is_empty() && db_hub.disagreements().await.is_empty());
    drop((db, db_hub));
    node.close().await.unwrap();
    hub.close().await.unwrap();
    let mut seen = BTreeMap::new();
    for dir in [&hub_dir, &original, &clone, &home.path().join("gone")] {
        check_dots(dir, &mut seen);
    }
    assert_eq!(seen.len(), 800);
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_that_keeps_reconnecting_does_not_disconnect_the_original() {
    let home = tempfile::tempdir().unwrap();
    let [hub, original, clone] = ["hub", "original", "twin"].map(|name| home.path().join(name));
    let (hub, _) = open(&hub, &[]).await;
    open(&original, &[]).await.0.close().await.unwrap();
    copy_dir(&original, &clone);
    let connect = async |dir| {
        let (node, _) = open(dir, &hub.listen_addresses()).await;
        eventually("a ping", async || node.peers().first()?.round_trip).await;
        node
    };
    let node = connect(&original).await;
    for _ in 0..8 {
        connect(&clone).await.close().await.unwrap();
    }
    let counters = node.network_counters();
    assert_eq!((counters["connections"], node.peers().len()), (1, 1));
    node.close().await.unwrap();
    hub.close().await.unwrap();
}
