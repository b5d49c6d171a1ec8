//! Dropping and recreating databases.

use futures::StreamExt as _;
use harness::embedded::{connect, eventually, key, name, network};
use kvdb::health::Reason;
use kvdb::{
    Batch, Database, DropError, ListOptions, Node, OpenDatabaseError, Prefix, ReadError, WriteError,
};
use tempfile::TempDir;

use crate::support::{buffered, converge, open_db, put, temp_dirs};

async fn open(dir: &TempDir, networked: bool) -> Node {
    let mut options = buffered(dir);
    options.network = networked.then(network);
    Node::open(options).await.unwrap()
}

async fn fill(db: &Database, keys: u32) {
    for first in (0..keys).step_by(1_000) {
        let add = |batch: Batch, n: u32| {
            batch.put(
                key(&format!("/key/{n}")),
                vec![7; if n.is_multiple_of(10) { 1_000 } else { 10 }],
            )
        };
        db.batch((first..keys.min(first + 1_000)).fold(Batch::new(), add))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_during_a_drop_does_not_recreate_the_database() {
    let dir = TempDir::new().unwrap();
    let node = open(&dir, false).await;
    assert!(matches!(
        node.existing_database(&name("demo")).await,
        Err(OpenDatabaseError::NotFound(_))
    ));
    for _ in 0..20 {
        open_db(&node, "demo").await;
        let demo = name("demo");
        let asked = node.clone();
        let asked =
            tokio::spawn(async move { asked.existing_database(&name("demo")).await.map(drop) });
        node.drop_database(&demo).await.unwrap();
        drop(asked.await.unwrap());
        assert!(!node.has_database(&demo).unwrap());
    }
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_of_a_removed_copy_ends_with_an_error() {
    let dir = TempDir::new().unwrap();
    let node = open(&dir, false).await;
    let db = open_db(&node, "demo").await;
    fill(&db, 20_000).await;
    let mut stream = db.list_stream(ListOptions::new(Prefix::root())).unwrap();
    stream.next().await.unwrap().unwrap();
    node.remove_copy(&name("demo"), 0).await.unwrap();
    let mut items = 1;
    let mut last = None;
    while let Some(item) = stream.next().await {
        items += 1;
        last = Some(item);
    }
    assert!(
        items < 20_000 && matches!(last, Some(Err(ReadError::Closed))),
        "{items}, {last:?}"
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_fails_open_handles_and_survives_a_restart() {
    let dir = TempDir::new().unwrap();
    let node = open(&dir, false).await;
    let db = open_db(&node, "demo").await;
    let other = open_db(&node, "other").await;
    fill(&db, 20_000).await;
    fill(&other, 3_000).await;
    let untouched = other.stats().unwrap();
    let mut stream = db.list_stream(ListOptions::new(Prefix::root())).unwrap();
    stream.next().await.unwrap().unwrap();
    let mut watch = db.watch(kvdb::WatchOptions::new(Prefix::root())).unwrap();
    node.drop_database(&name("demo")).await.unwrap();
    // Open handles report the drop.
    assert!(matches!(db.get(&key("/key/1")), Err(ReadError::Dropped)));
    assert!(matches!(
        db.put(&key("/key/1"), "x").await,
        Err(WriteError::Dropped)
    ));
    assert!(matches!(db.stats(), Err(ReadError::Dropped)));
    let mut last = None;
    while let Some(item) = stream.next().await {
        last = Some(item);
    }
    assert!(matches!(last, Some(Err(ReadError::Dropped))), "{last:?}");
    while let Some(event) = watch.next().await {
        if let Err(error) = event {
            assert_eq!(error.to_string(), "the database was dropped");
        }
    }
    let names = || {
        node.databases()
            .unwrap()
            .into_iter()
            .map(|info| (info.name.to_string(), info.generation))
            .collect::<Vec<_>>()
    };
    assert_eq!(names(), [("other".to_owned(), 0)]);
    assert!(matches!(
        node.drop_database(&name("demo")).await,
        Err(DropError::NotFound(_))
    ));

    let again = open_db(&node, "demo").await;
    assert_ne!(again.id(), db.id());
    assert_eq!(names(), [("demo".to_owned(), 1), ("other".to_owned(), 0)]);
    assert_eq!(again.stats().unwrap().keys, 0);
    assert_eq!(again.get(&key("/key/1")).unwrap(), None);
    put(&again, "/new", "1").await;
    node.close().await.unwrap();
    let node = open(&dir, false).await;
    let again = open_db(&node, "demo").await;
    assert_eq!(again.stats().unwrap().keys, 1);
    let other = open_db(&node, "other").await;
    assert_eq!(
        (other.stats().unwrap().digest, other.stats().unwrap().keys),
        (untouched.digest, 3_000)
    );
    node.drop_database(&name("demo")).await.unwrap();
    let third = open_db(&node, "demo").await;
    assert_eq!(
        (third.stats().unwrap().keys, third.stats().unwrap().revision),
        (0, 0)
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_does_not_resurrect_a_dropped_generation() {
    let dirs = temp_dirs::<2>();
    let a = open(&dirs[0], true).await;
    let b = open(&dirs[1], true).await;
    let db_a = open_db(&a, "demo").await;
    let db_b = open_db(&b, "demo").await;
    connect(&b, &a).await;
    fill(&db_a, 500).await;
    converge(&[&db_a, &db_b]).await;
    a.drop_database(&name("demo")).await.unwrap();
    eventually("the peer to learn of the drop", async || {
        b.network_counters()
            .get("sync_dropped")
            .is_some_and(|count| *count > 0)
    })
    .await;
    let again = open_db(&a, "demo").await;
    put(&again, "/new", "1").await;
    // The peer keeps its copy separate, even after a restart.
    put(&db_b, "/late", "1").await;
    b.close().await.unwrap();
    let b = open(&dirs[1], true).await;
    let db_b = open_db(&b, "demo").await;
    connect(&b, &a).await;
    eventually("the restarted peer to learn of the drop", async || {
        b.network_counters()
            .get("sync_dropped")
            .is_some_and(|count| *count > 0)
    })
    .await;
    assert_eq!(
        (again.stats().unwrap().keys, db_b.stats().unwrap().keys),
        (1, 501)
    );
    // Once the peer drops it too, both have the same generation.
    b.drop_database(&name("demo")).await.unwrap();
    let db_b = open_db(&b, "demo").await;
    assert_eq!(db_b.id(), again.id());
    eventually("the new generation to replicate", async || {
        db_b.get(&key("/new")).unwrap().is_some()
    })
    .await;
    assert_eq!(db_b.stats().unwrap().keys, 1);
    for node in [a, b] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_generations_are_reported_on_both_sides_until_one_gives_way() {
    let [dir_a, dir_b, disk] = temp_dirs();
    let open_b = async || {
        let mut options = buffered(&dir_b).network(network());
        options.directories = vec![disk.path().to_owned()];
        Node::open(options).await.unwrap()
    };
    let conflicts = async |nodes: [&Node; 2], count| {
        eventually("the conditions to change", async || {
            let has = |node: &&Node| node.health().count(Reason::GenerationConflict) == count;
            nodes.iter().all(has)
        })
        .await;
    };
    let a = open(&dir_a, true).await;
    let b = open_b().await;
    let demo = name("demo");
    let db_a = open_db(&a, "demo").await;
    let db_b = open_db(&b, "demo").await;
    connect(&b, &a).await;
    put(&db_a, "/old", "1").await;
    converge(&[&db_a, &db_b]).await;
    let at_a = [(0, vec![a.peer_id()])].into();
    b.drop_database(&demo).await.unwrap();
    assert_eq!(b.peer_generations(&demo).await, at_a);
    // Both directories then have a drop of the name.
    for text in ["other", "demo"] {
        open_db(&b, text).await;
    }
    b.drop_database(&demo).await.unwrap();
    b.drop_database(&name("other")).await.unwrap();
    b.close().await.unwrap();

    let b = open_b().await;
    open_db(&b, "demo").await;
    connect(&b, &a).await;
    conflicts([&a, &b], 1).await;
    let at_b = [(2, vec![b.peer_id()])].into();
    assert_eq!(a.peer_generations(&demo).await, at_b);

    b.remove_copy(&demo, 2).await.unwrap();
    assert_eq!(b.peer_generations(&demo).await, at_a);
    assert!(b.database_at(&demo, 0).await.is_err());
    b.forget_drop(&demo).await.unwrap();
    assert!(b.database_at(&name("other"), 0).await.is_err());
    let db_b = b.database_at(&demo, 0).await.unwrap();
    assert_eq!(converge(&[&db_a, &db_b]).await, 1);
    conflicts([&a, &b], 0).await;
    b.close().await.unwrap();

    let b = open_b().await;
    let db_b = open_db(&b, "demo").await;
    connect(&b, &a).await;
    put(&db_a, "/new", "1").await;
    assert_eq!(converge(&[&db_a, &db_b]).await, 2);
    for node in [a, b] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_drops_leave_other_databases_intact() {
    let dir = TempDir::new().unwrap();
    let node = open(&dir, false).await;
    let tasks = (0..4).map(|task: u32| {
        let node = node.clone();
        tokio::spawn(async move {
            for round in 0..25 {
                match open_db(&node, "shared")
                    .await
                    .put(&key(&format!("/{task}/{round}")), "x")
                    .await
                {
                    Ok(_) | Err(WriteError::Dropped | WriteError::Closed) => {}
                    Err(error) => panic!("{error}"),
                }
                match node
                    .drop_database(&name(if round % 2 == 0 { "shared" } else { "none" }))
                    .await
                {
                    Ok(()) | Err(DropError::NotFound(_)) => {}
                    Err(error) => panic!("{error}"),
                }
                let own = open_db(&node, &format!("own{task}")).await;
                put(&own, &format!("/{round}"), "x").await;
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
    assert_eq!(node.status().poisoned, None);
    for task in 0..4 {
        assert_eq!(
            open_db(&node, &format!("own{task}"))
                .await
                .stats()
                .unwrap()
                .keys,
            25
        );
    }
    node.close().await.unwrap();
}
