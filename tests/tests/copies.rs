//! Copies of a data directory, each with the identity of the original: one that is started beside it, and an older image in its place.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use crdt::{BlockHash, Dot, View as _};
use kvdb::store::RocksStore;
use kvdb::{Database, Durability, Key, Multiaddr, NetworkOptions, Node, NodeOptions, StoreOptions};

/// How long anything may take on a slow machine; nothing is measured by it.
const PATIENCE: Duration = Duration::from_secs(120);

async fn open(dir: &Path, bootstrap: &[Multiaddr]) -> (Node, Database) {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    let network = NetworkOptions {
        listen,
        bootstrap: bootstrap.to_vec(),
        ..NetworkOptions::default()
    };
    let node = Node::open(
        NodeOptions::new(dir)
            .durability(Durability::Buffered)
            .network(network),
    )
    .await
    .unwrap();
    let db = node.database(&"demo".parse().unwrap()).await.unwrap();
    (node, db)
}

async fn write(db: &Database, who: &str) {
    for n in 0..100 {
        db.put(&Key::parse(&format!("/{who}/{n}")).unwrap(), who.to_owned())
            .await
            .unwrap();
        db.put(
            &Key::parse(&format!("/shared/{}", n % 10)).unwrap(),
            format!("{who} {n}"),
        )
        .await
        .unwrap();
    }
}

async fn until_equal(all: &[&Database], keys: impl Fn(u64) -> bool) {
    let end = Instant::now() + PATIENCE;
    let state = |db: &&Database| {
        let stats = db.stats().unwrap();
        (stats.keys, stats.digest, stats.vv_hash, stats.heads)
    };
    loop {
        let states: Vec<_> = all.iter().map(state).collect();
        if states
            .iter()
            .all(|state| *state == states[0] && keys(state.0))
        {
            return;
        }
        assert!(Instant::now() < end, "never equal: {states:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            assert!(std::fs::copy(entry.path(), to).is_ok());
        }
    }
}

/// Adds the blocks of a closed node to those seen: no name has two.
fn look(dir: &Path, seen: &mut BTreeMap<Dot, BlockHash>) {
    let store = RocksStore::open(&dir.join("store"), &StoreOptions::default()).unwrap();
    let record = store.databases().unwrap().remove(0);
    assert!(store.verify(&record.id).unwrap().is_sound());
    let view = store.snapshot(&record.id).unwrap();
    for entry in view.log(1) {
        let dot = entry.unwrap().dot;
        let hash = view.block(&dot).unwrap().unwrap().hash;
        assert_eq!(
            *seen.entry(dot).or_insert(hash),
            hash,
            "{dot} names two blocks"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_beside_the_original_and_an_older_image_in_its_place_lose_nothing_and_become_equal()
{
    let home = tempfile::tempdir().unwrap();
    let [hub_dir, original, twin, image] =
        ["hub", "original", "twin", "image"].map(|name| home.path().join(name));
    let (hub, db_hub) = open(&hub_dir, &[]).await;
    let bootstrap = hub.listen_addresses();
    let (node, db) = open(&original, &bootstrap).await;
    write(&db, "before").await;
    until_equal(&[&db, &db_hub], |keys| keys == 110).await;
    drop(db);
    node.close().await.unwrap();
    copy(&original, &twin);
    copy(&original, &image);

    // Both at once, under one identity, with the same last block behind them. Peers have room for one of them at a time.
    let ((node, db), (other, db_other)) = (
        open(&original, &bootstrap).await,
        open(&twin, &bootstrap).await,
    );
    assert_eq!(node.peer_id(), other.peer_id());
    tokio::join!(write(&db, "original"), write(&db_other, "twin"));
    drop(db);
    node.close().await.unwrap();
    until_equal(&[&db_other, &db_hub], |_| true).await;
    drop(db_other);
    other.close().await.unwrap();
    let (node, db) = open(&original, &bootstrap).await;
    until_equal(&[&db, &db_hub], |keys| keys == 310).await;
    drop(db);
    node.close().await.unwrap();

    // The image knows nothing of what was written since under its own name.
    std::fs::rename(&original, home.path().join("gone")).unwrap();
    std::fs::rename(&image, &original).unwrap();
    let (node, db) = open(&original, &bootstrap).await;
    write(&db, "image").await;
    until_equal(&[&db, &db_hub], |keys| keys == 410).await;
    assert!(db_hub.quarantine().unwrap().is_empty() && db_hub.disagreements().await.is_empty());
    drop((db, db_hub));
    node.close().await.unwrap();
    hub.close().await.unwrap();
    let mut seen = BTreeMap::new();
    for dir in [&hub_dir, &original, &twin, &home.path().join("gone")] {
        look(dir, &mut seen);
    }
    assert_eq!(seen.len(), 800);
}
