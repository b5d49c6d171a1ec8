//! Catching up by snapshot after peers have compacted their history.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::embedded::{connect, eventually, key, network};
use kvdb::{CompactOptions, Database, Node};

use crate::support::{
    ALL_HISTORY, buffered, converge, manual_history, open_demo, put, state, temp_dirs, value_at,
};

async fn open(dir: &Path, networked: bool) -> (Node, Database) {
    let mut options = buffered(dir).history(manual_history());
    options.network = networked.then(network);
    open_demo(options).await
}

/// Writes and deletes until stopped.
fn writer(db: Database, name: &'static str, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<u64> {
    tokio::spawn(async move {
        let mut count = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            let value =
                vec![count.to_le_bytes()[0]; if count.is_multiple_of(5) { 3_000 } else { 20 }];
            put(&db, &format!("/shared/{}", count % 97), value).await;
            put(&db, &format!("/{name}/{count}"), "v").await;
            db.delete(&key(&format!("/old/{}", count % 300)))
                .await
                .unwrap();
            count += 1;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        count
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_the_history_converges_by_snapshot_under_load() {
    let dirs = temp_dirs::<3>();
    let (a, db_a) = open(dirs[0].path(), true).await;
    let (b, db_b) = open(dirs[1].path(), true).await;
    let (c, db_c) = open(dirs[2].path(), true).await;
    connect(&b, &a).await;
    connect(&c, &a).await;
    // A late newcomer would take a snapshot. If it closed before releasing the view, that would keep the sender from compacting.
    put(&db_a, "/first", "1").await;
    converge(&[&db_a, &db_b, &db_c]).await;
    for n in 0..300 {
        put(
            &db_a,
            &format!("/old/{n}"),
            vec![1; if n % 7 == 0 { 2_000 } else { 30 }],
        )
        .await;
    }
    converge(&[&db_a, &db_b, &db_c]).await;
    c.close().await.unwrap();

    // The node writes offline while the others write and compact.
    let (c, db_c) = open(dirs[2].path(), false).await;
    put(&db_c, "/c/alone", vec![3; 1_000]).await;
    put(&db_c, "/shared/1", "c").await;
    db_c.delete(&key("/old/7")).await.unwrap();
    c.close().await.unwrap();
    for n in 0..1_000 {
        put(
            &db_a,
            &format!("/new/{}", n % 400),
            vec![2; if n % 9 == 0 { 5_000 } else { 50 }],
        )
        .await;
    }
    for n in (0..300).step_by(2) {
        db_b.delete(&key(&format!("/old/{n}"))).await.unwrap();
    }
    converge(&[&db_a, &db_b]).await;
    // The size limit overrides retention for the offline peer.
    for db in [&db_a, &db_b] {
        assert_eq!(
            db.compact(&ALL_HISTORY, |_| {}).await.unwrap().kept_bytes,
            0
        );
    }

    let stop = Arc::new(AtomicBool::new(false));
    let (c, db_c) = open(dirs[2].path(), true).await;
    let writers = [(&db_a, "a"), (&db_b, "b"), (&db_c, "c")]
        .map(|(db, name)| writer(db.clone(), name, Arc::clone(&stop)));
    connect(&c, &a).await;
    connect(&c, &b).await;
    eventually("the snapshot", async || db_c.get(&key("/new/399")).unwrap()).await;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        assert!(writer.await.unwrap() > 0);
    }
    converge(&[&db_a, &db_b, &db_c]).await;
    assert_eq!(
        c.network_counters().get("sync_snapshots_asked_for"),
        Some(&1)
    );
    for n in (0..300).step_by(2).chain([7]) {
        for db in [&db_a, &db_b, &db_c] {
            assert!(
                db.get(&key(&format!("/old/{n}"))).unwrap().is_none(),
                "/old/{n} has come back"
            );
        }
    }
    assert_eq!(value_at(&db_a, "/c/alone").len(), 1_000);
    assert_eq!(
        value_at(&db_c, "/new/9").len(),
        value_at(&db_a, "/new/9").len()
    );
    // The snapshot survives a restart.
    c.close().await.unwrap();
    let (c, db_c) = open(dirs[2].path(), true).await;
    assert_eq!(state(&db_a), state(&db_c));
    connect(&c, &a).await;
    put(&db_c, "/after", "1").await;
    converge(&[&db_a, &db_b, &db_c]).await;
    // A second snapshot, whose history includes this node's last write.
    c.close().await.unwrap();
    put(&db_a, "/more", "1").await;
    converge(&[&db_a, &db_b]).await;
    for db in [&db_a, &db_b] {
        db.compact(&ALL_HISTORY, |_| {}).await.unwrap();
    }
    let (c, db_c) = open(dirs[2].path(), true).await;
    connect(&c, &a).await;
    converge(&[&db_a, &db_b, &db_c]).await;
    for db in [&db_a, &db_b, &db_c] {
        let verified = db.verify().await.unwrap();
        assert!(verified.is_sound(), "{:?}", verified.damages);
    }
    for node in [a, b, c] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_snapshot_is_retried_until_the_nodes_converge() {
    let full = tempfile::tempdir().unwrap();
    let empty = tempfile::tempdir().unwrap();
    let (a, db_a) = open(full.path(), true).await;
    for n in 0..3_000 {
        put(
            &db_a,
            &format!("/k/{n}"),
            vec![1; if n % 11 == 0 { 4_000 } else { 100 }],
        )
        .await;
    }
    db_a.compact(
        &CompactOptions {
            alone: true,
            ..CompactOptions::default()
        },
        |_| {},
    )
    .await
    .unwrap();
    for pause in [0, 10, 20, 40, 80, 120, 200, 400] {
        let (b, db_b) = open(empty.path(), true).await;
        connect(&b, &a).await;
        put(&db_b, &format!("/b/{pause}"), "1").await;
        tokio::time::sleep(Duration::from_millis(pause)).await;
        // Drops the handles without closing.
        drop((b, db_b));
        // Unlike `close`, a drop may return before the store is closed.
        let lock = std::fs::File::open(empty.path().join("store/kvdb.lock")).unwrap();
        eventually("the store to close", async || lock.try_lock().is_ok()).await;
        lock.unlock().unwrap();
    }
    let (b, db_b) = open(empty.path(), true).await;
    connect(&b, &a).await;
    converge(&[&db_a, &db_b]).await;
    assert_eq!(value_at(&db_b, "/k/2999").len(), 100);
    for node in [a, b] {
        node.close().await.unwrap();
    }
}
