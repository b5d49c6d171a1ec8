//! Purge and prefix deletion through the library, checked by searching the files for the values.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use harness::TIMEOUT;
use harness::embedded::{connect, eventually, key, network};
use kvdb::{Batch, CompactOptions, Database, ListOptions, Node, Op, Prefix, PurgeState};
use tempfile::TempDir;

use crate::shards;
use crate::support::{buffered, noise, open_demo, put, temp_dirs, value_at};

/// Whether any file contains part of an incompressible value.
pub(crate) fn on_disk(path: &Path, value: &[u8]) -> bool {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| on_disk(&entry.path(), value));
    }
    // Two samples, since a WAL record boundary can split one.
    let samples = [&value[8..24], &value[40..56]];
    std::fs::read(path).is_ok_and(|bytes| bytes.windows(16).any(|window| samples.contains(&window)))
}

async fn start(dir: &TempDir) -> (Node, Database) {
    open_demo(buffered(dir).network(network())).await
}

async fn wait_complete(db: &Database, nodes: usize) {
    eventually("the purge to complete", async || {
        let report = db.purge_status(&[], Duration::ZERO).await.unwrap();
        (report.is_complete() && report.nodes.len() == nodes)
            .then_some(())
            .ok_or(report)
    })
    .await;
}

/// Fully connected nodes that all have `secret` at `/secret`.
async fn cluster<const N: usize>(dirs: &[TempDir; N], secret: &[u8]) -> [(Node, Database); N] {
    let mut nodes: Vec<(Node, Database)> = Vec::new();
    for dir in dirs {
        let started = start(dir).await;
        for (other, _) in &nodes {
            connect(&started.0, other).await;
        }
        nodes.push(started);
    }
    let dot = put(&nodes[0].1, "/secret", secret.to_vec()).await;
    for (_, db) in &nodes {
        db.wait_for_holders(dot, N, TIMEOUT).await.unwrap();
    }
    // A purge asks the peers in the node's status, which lags behind the connections.
    for (node, _) in &nodes {
        eventually("the peers' status", async || node.peers().len() == N - 1).await;
    }
    assert!(dirs.iter().all(|dir| on_disk(dir.path(), secret)));
    nodes.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_erases_live_overwritten_deleted_and_expired_values() {
    let [dir] = temp_dirs();
    let (node, db) = open_demo(buffered(dir.path())).await;
    let secrets = [100, 5_000, 100, 5_000, 5_000]
        .into_iter()
        .zip(1..)
        .map(|(len, seed)| noise(seed, len))
        .collect::<Vec<_>>();
    let kept = noise(9, 5_000);
    let batch = Batch::new()
        .put(key("/s/inline"), secrets[0].clone())
        .put(key("/s/blob"), secrets[1].clone())
        .put(key("/s/deleted"), secrets[2].clone())
        .op(Op::put_for(
            key("/s/expired"),
            secrets[3].clone(),
            Duration::ZERO,
        ))
        .put(key("/s"), kept.clone());
    db.batch(batch).await.unwrap();
    // Moves these values into tables and blobs; the next ones stay in the WAL.
    db.compact(&CompactOptions::default(), |_| {})
        .await
        .unwrap();
    put(&db, "/s/blob", secrets[4].clone()).await;
    db.delete(&key("/s/deleted")).await.unwrap();
    assert!(secrets.iter().all(|secret| on_disk(dir.path(), secret)));

    let report = db
        .purge(Prefix::parse("/s").unwrap(), TIMEOUT)
        .await
        .unwrap();
    assert_eq!(
        (report.deleted, report.nodes),
        (3, vec![(node.peer_id(), PurgeState::Done)])
    );
    assert!(!secrets.iter().any(|secret| on_disk(dir.path(), secret)));
    assert_eq!(value_at(&db, "/s"), kept);
    assert!(db.verify().await.unwrap().is_sound());
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_deletion_spans_batches_and_spares_neighbours() {
    let [dir] = temp_dirs();
    let (node, db) = start(&dir).await;
    let keys = (0..2_500)
        .map(|n| format!("/a/{n}"))
        .chain(["/a", "/ab", "/a0"].map(String::from));
    db.batch(keys.fold(Batch::new(), |batch, name| batch.put(key(&name), "x")))
        .await
        .unwrap();
    assert_eq!(
        db.delete_prefix(&Prefix::parse("/a").unwrap())
            .await
            .unwrap(),
        2_500
    );
    assert_eq!(db.stats().unwrap().keys, 3);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_blocked_by_a_listing_resumes_after_a_restart() {
    let dirs = temp_dirs();
    let secret = noise(1, 5_000);
    let [(node, db)] = cluster(&dirs, &secret).await;
    db.batch((0..8_000).fold(Batch::new(), |batch, n| {
        batch.put(key(&format!("/k/{n}")), "")
    }))
    .await
    .unwrap();
    let mut listing = db.list_stream(ListOptions::new(Prefix::root())).unwrap();
    listing.next().await.unwrap().unwrap();
    let mut report = db.purge(key("/secret"), Duration::ZERO).await.unwrap();
    while report.nodes[0].1 == PurgeState::Erasing {
        report = db
            .purge_status(&[], Duration::from_millis(50))
            .await
            .unwrap();
    }
    assert_eq!(report.nodes[0].1, PurgeState::Blocked);
    // Checked before closing, which ends the listing and flushes, and so may erase the value.
    assert!(on_disk(dirs[0].path(), &secret));
    node.close().await.unwrap();
    listing.count().await;

    let (node, db) = start(&dirs[0]).await;
    wait_complete(&db, 1).await;
    assert!(!on_disk(dirs[0].path(), &secret));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_peer_finishes_without_the_origin_and_keeps_its_own_writes() {
    let dirs = temp_dirs();
    let secret = noise(1, 5_000);
    let [(a, db_a), (b, db_b), (c, _)] = cluster(&dirs, &secret).await;
    c.close().await.unwrap();
    let report = db_a.purge(key("/secret"), TIMEOUT).await.unwrap();
    let pending: Vec<_> = report
        .nodes
        .iter()
        .filter(|(_, state)| *state != PurgeState::Done)
        .collect();
    assert_eq!(pending, [&(c.peer_id(), PurgeState::Unreachable)]);
    assert_eq!(
        dirs.each_ref().map(|dir| on_disk(dir.path(), &secret)),
        [false, false, true]
    );
    a.close().await.unwrap();

    // Without its history, the peer can only send a snapshot, which may contain the secret.
    let (c, db_c) = open_demo(buffered(dirs[2].path())).await;
    db_c.batch(Op::put(key("/secret"), "concurrent").seen([]))
        .await
        .unwrap();
    let everything = CompactOptions {
        max_bytes: Some(0),
        ..CompactOptions::default()
    };
    db_c.compact(&everything, |_| {}).await.unwrap();
    c.close().await.unwrap();
    let (c, db_c) = start(&dirs[2]).await;
    connect(&c, &b).await;
    eventually("equal replicas", async || db_b.merged() == db_c.merged()).await;
    for (node, db, dir) in [(&c, &db_c, &dirs[2]), (&b, &db_b, &dirs[1])] {
        eventually("the secret to be erased", async || {
            !on_disk(dir.path(), &secret)
        })
        .await;
        let siblings = db.siblings(&key("/secret")).unwrap();
        assert_eq!(
            siblings
                .iter()
                .map(|entry| entry.value.as_ref())
                .collect::<Vec<_>>(),
            [b"concurrent"]
        );
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_and_removed_replicas_are_erased() {
    let dirs = temp_dirs();
    let secret = noise(1, 5_000);
    let [(a, db_a), (b, db_b), (c, db_c)] = cluster(&dirs, &secret).await;
    c.remove_copy(db_c.name(), 0).await.unwrap();
    db_a.delete(&key("/secret")).await.unwrap();
    db_a.wait_for_peer(b.peer_id(), TIMEOUT).await.unwrap();
    db_b.close().await.unwrap();
    let report = db_a.purge(key("/secret"), TIMEOUT).await.unwrap();
    assert_eq!(
        (report.deleted, report.nodes.len(), report.is_complete()),
        (0, 3, true)
    );
    assert!(!dirs.iter().any(|dir| on_disk(dir.path(), &secret)));
    assert_eq!(b.status().open_databases, 0);
    for node in [a, b, c] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_during_a_purge_survive() {
    let dirs = temp_dirs();
    let secret = noise(1, 5_000);
    let [(a, db_a), (b, db_b)] = cluster(&dirs, &secret).await;
    let db = db_a.clone();
    let purge = tokio::spawn(async move { db.purge(key("/secret"), TIMEOUT).await.unwrap() });
    let mut written = 0;
    while written == 0 || !purge.is_finished() {
        for db in [&db_a, &db_b] {
            put(db, &format!("/secret/{written}"), vec![0; 600]).await;
            written += 1;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let report = purge.await.unwrap();
    assert!(report.is_complete(), "{report:?}");
    assert!(!dirs.iter().any(|dir| on_disk(dir.path(), &secret)));
    eventually("equal replicas", async || db_a.merged() == db_b.merged()).await;
    for (node, db) in [(a, db_a), (b, db_b)] {
        assert_eq!(db.stats().unwrap().keys, written);
        assert!(db.verify().await.unwrap().is_sound());
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_in_another_directory_keeps_a_purge_pending() {
    let [dir] = temp_dirs();
    let [home, second, foreign] = ["disk0", "disk1", "foreign"].map(|name| dir.path().join(name));
    for path in [&home, &foreign] {
        let (node, db) = open_demo(buffered(path)).await;
        put(&db, "/secret", "v").await;
        node.close().await.unwrap();
    }
    std::fs::create_dir(&second).unwrap();
    std::fs::rename(foreign.join("store"), second.join("store")).unwrap();

    let (node, db) = open_demo(shards::options(dir.path(), 2)).await;
    let report = db.purge(key("/secret"), TIMEOUT).await.unwrap();
    assert_eq!(report.nodes, [(node.peer_id(), PurgeState::Failed)]);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_is_pending_until_an_unavailable_directory_returns() {
    let [dir] = temp_dirs();
    let [second, unmounted] = ["disk1", "unmounted"].map(|name| dir.path().join(name));
    let secret = noise(1, 5_000);
    let (node, db) = open_demo(shards::options(dir.path(), 2)).await;
    put(&db, "/secret", secret.clone()).await;
    node.close().await.unwrap();

    std::fs::rename(&second, &unmounted).unwrap();
    std::fs::create_dir(&second).unwrap();
    let (node, db) = open_demo(shards::options(dir.path(), 2)).await;
    let report = db.purge(key("/secret"), TIMEOUT).await.unwrap();
    assert_eq!(report.nodes, [(node.peer_id(), PurgeState::Failed)]);
    node.close().await.unwrap();

    std::fs::remove_dir_all(&second).unwrap();
    std::fs::rename(&unmounted, &second).unwrap();
    let (node, db) = open_demo(shards::options(dir.path(), 2)).await;
    wait_complete(&db, 1).await;
    assert!(!on_disk(dir.path(), &secret));
    node.close().await.unwrap();
}
