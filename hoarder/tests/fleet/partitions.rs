//! A partitioned database through the library, in each mode.

use futures::StreamExt as _;
use harness::embedded::name;
use hoarder::{Change, ErrorKind, Kvdb, Partitioning, Start};

async fn check(kvdb: &Kvdb) {
    let db = kvdb
        .partitioned_database("p", Partitioning::new(4, 2).unwrap())
        .await
        .unwrap();
    let other = kvdb
        .partitioned_database("p", Partitioning::new(4, 1).unwrap())
        .await;
    assert_eq!(other.unwrap_err().kind(), ErrorKind::Invalid);
    let mut events = db.watch_from("/u", Start::Now).await.unwrap();
    let cursor = events.next().await.unwrap().unwrap().cursor.unwrap();
    for n in 0..10 {
        db.update(&format!("/u/{n}"), |_| Some("v")).await.unwrap();
    }
    let db = kvdb.database("p").await.unwrap();
    let across = db.write().delete("/u/1").delete("/u/2").commit().await;
    assert_eq!(across.unwrap_err().kind(), ErrorKind::Invalid);
    let entry = db.get("/u/1").await.unwrap().unwrap();
    assert_eq!(
        db.author(&entry).await.unwrap(),
        Some(kvdb.node().peer_id())
    );
    assert_eq!(
        db.list("/")
            .await
            .unwrap()
            .map(Result::unwrap)
            .count()
            .await,
        10
    );
    let resumed = db.watch_from("/u", Start::After(cursor.to_string().parse().unwrap()));
    let mut resumed = resumed.await.unwrap();
    let mut puts = 0;
    while puts < 10 {
        if let Some(change) = resumed.next().await.unwrap().unwrap().change {
            assert!(matches!(change, Change::Put(_)));
            puts += 1;
        }
    }
    assert_eq!(db.delete_prefix("/u").await.unwrap(), 10);
}

#[tokio::test]
async fn every_mode_serves_a_partitioned_database() {
    let alone = Kvdb::temporary().open().await.unwrap();
    check(&alone).await;
    assert!(
        alone
            .node()
            .database(&name("p"))
            .await
            .unwrap_err()
            .to_string()
            .contains("is partitioned")
    );

    let member = Kvdb::temporary().found().open().await.unwrap();
    check(&member).await;
    assert!(
        member
            .fleet()
            .unwrap()
            .serving(&name("p"))
            .await
            .unwrap_err()
            .to_string()
            .contains("is partitioned")
    );

    let token = member.invite_replica(&["p"]).await.unwrap();
    let replica = Kvdb::temporary().join(&token).open().await.unwrap();
    let db = replica.database("p").await.unwrap();
    db.synced().await.unwrap();
    // After its first copy, a partition has no position for a cursor until it gets a block.
    for n in 0..10 {
        db.put(&format!("/u/{n}"), "v").await.unwrap();
    }
    db.delete_prefix("/u").await.unwrap();
    check(&replica).await;
    db.put("/last", "v").await.unwrap();
    db.synced().await.unwrap();
    assert!(
        member
            .database("p")
            .await
            .unwrap()
            .get("/last")
            .await
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn concurrent_creations_leave_one_database() {
    let one = Kvdb::temporary().found().open().await.unwrap();
    let two = Kvdb::temporary()
        .join(&one.invite().await.unwrap())
        .open()
        .await
        .unwrap();
    two.database("ready").await.unwrap();
    let create = async |kvdb: &Kvdb, count| {
        kvdb.partitioned_database("p", Partitioning::new(count, 1).unwrap())
            .await
    };
    let (a, b) = tokio::join!(create(&one, 2), create(&two, 3));
    assert_ne!(a.is_ok(), b.is_ok(), "{:?}", (a.err(), b.err()));
}

#[tokio::test]
async fn a_drop_waits_for_a_running_backup() {
    let kvdb = Kvdb::temporary().open().await.unwrap();
    let target = tempfile::tempdir().unwrap();
    kvdb.partitioned_database("p", Partitioning::new(2, 1).unwrap())
        .await
        .unwrap();
    let node = kvdb.node().clone();
    let runtime = tokio::runtime::Handle::current();
    let during = move |_| {
        runtime.block_on(async {
            let dropped = tokio::time::timeout(
                std::time::Duration::from_millis(200),
                node.drop_database(&name("p")),
            )
            .await;
            assert!(dropped.is_err());
        });
    };
    kvdb.node()
        .backup(target.path(), &kvdb::BackupOptions::default(), during)
        .await
        .unwrap();
    // The lock is fair, so the drop comes first.
    assert!(kvdb.node().drop_database(&name("p")).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_catalogue_has_no_copies() {
    let kvdb = hoarder::Kvdb::temporary().open().await.unwrap();
    kvdb.database("d").await.unwrap();
    let node = kvdb.node();
    let name = "d".parse().unwrap();
    assert!(kvdb::internal::Partitions(node).has_copy(&name));
    kvdb.close().await.unwrap();
    assert!(node.has_database(&name).is_err());
    assert!(!kvdb::internal::Partitions(node).has_copy(&name));
}
