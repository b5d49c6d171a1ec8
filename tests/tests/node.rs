//! One node by its public API, on a real disk.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use harness::embedded::{connect, eventually, key, network};
use kvdb::limits::{MAX_LIST_STREAMS, MAX_OPEN_DATABASES, MAX_PAGE_ITEMS};
use kvdb::{
    After, BackupOptions, Batch, Database, Durability, ListItem, ListOptions, Node, NodeOptions,
    OpOutcome, OpenError, Order, Prefix, ReadError, WaitError, WriteError,
};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use crate::support::{ALL_HISTORY, buffered, open_db, open_demo, put, value_at};

/// Opens the node with a network, once earlier listings have released the directory.
async fn reopen(dir: &TempDir) -> (Node, Database) {
    let options = buffered(dir).network(network());
    let node = eventually("the directory lock", async || {
        match Node::open(options.clone()).await {
            Err(locked @ OpenError::Store(_)) => Err(locked),
            other => Ok(other.unwrap()),
        }
    })
    .await;
    let db = open_db(&node, "demo").await;
    (node, db)
}

fn names(items: &[ListItem]) -> Vec<String> {
    let name = |item: &ListItem| match item {
        ListItem::Entry(entry) => entry.key.to_string(),
        ListItem::CommonPrefix(prefix) => format!("{prefix}/"),
    };
    items.iter().map(name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let big = vec![7u8; 1 << 20];
    put(&db, "/a", "1").await;
    put(&db, "/empty", "").await;
    put(&db, "/big", big.clone()).await;
    put(&db, "/gone", "x").await;
    assert!(db.delete(&key("/gone")).await.unwrap().is_some());
    assert_eq!(db.delete(&key("/gone")).await.unwrap(), None);
    let stats = db.stats().unwrap();
    let peer = node.peer_id();
    node.close().await.unwrap();
    assert!(matches!(db.get(&key("/a")), Err(ReadError::Closed)));
    assert!(matches!(
        db.put(&key("/a"), "2").await,
        Err(WriteError::Closed)
    ));

    let (node, db) = open_demo(buffered(&dir)).await;
    assert_eq!(node.peer_id(), peer);
    assert_eq!(value_at(&db, "/a"), "1");
    assert_eq!(value_at(&db, "/empty"), "");
    assert_eq!(value_at(&db, "/big"), big);
    assert_eq!(db.get(&key("/gone")).unwrap(), None);
    let again = db.stats().unwrap();
    assert_eq!(
        (again.keys, again.digest, again.vv_hash),
        (stats.keys, stats.digest, stats.vv_hash)
    );
    let dot = put(&db, "/a", "2").await;
    assert_eq!(dot.seq, 1, "a new opening writes as a new replica");
    assert_eq!(db.stats().unwrap().replicas, 2);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rapid_writes_are_visible_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    for n in 0..10_000 {
        put(&db, &format!("/one/{n:05}"), format!("{n}")).await;
    }
    let count = |db: &Database, prefix: &str| {
        let options = ListOptions::new(Prefix::parse(prefix).unwrap()).keys_only();
        db.list(&options).unwrap().items.len()
    };
    assert_eq!(count(&db, "/one"), 10_000);
    let tasks: Vec<_> = (0..64)
        .map(|task| {
            let db = db.clone();
            tokio::spawn(async move {
                for n in (task..10_000).step_by(64) {
                    let key = key(&format!("/many/{n:05}"));
                    let dot = db.put(&key, format!("{n}")).await.unwrap();
                    let entry = db.get(&key).unwrap().unwrap();
                    assert_eq!(
                        (entry.dot, entry.value.as_ref()),
                        (dot, format!("{n}").as_bytes())
                    );
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(count(&db, "/many"), 10_000);
    let stats = db.stats().unwrap();
    assert_eq!((stats.keys, stats.heads), (20_000, 1));
    node.close().await.unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    assert_eq!((count(&db, "/one"), count(&db, "/many")), (10_000, 10_000));
    let again = db.stats().unwrap();
    assert_eq!(
        (again.keys, again.heads, again.digest),
        (20_000, 1, stats.digest)
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_reports_the_outcome_of_each_op() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let batch = Batch::new()
        .put(key("/good"), "1")
        .put(key("/good"), "2")
        .delete(key("/absent"));
    assert_eq!(
        db.batch(batch).await.unwrap().ops,
        [OpOutcome::Overridden, OpOutcome::Put, OpOutcome::Absent]
    );
    assert_eq!(value_at(&db, "/good"), "2");
    let nothing = db.batch(Batch::new().delete(key("/absent"))).await.unwrap();
    assert_eq!((nothing.dot, nothing.ops), (None, vec![OpOutcome::Absent]));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_matches_a_naive_reference() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let texts = [
        "/a", "/a/1", "/a/2", "/a-b", "/ab", "/a/1/x", "/a/1/y", "/v", "/a/v", "/a/p", "/a/1-",
        "/a/é", "/z/q/r",
    ];
    let mut model = BTreeMap::new();
    for (n, text) in texts.iter().enumerate() {
        put(&db, text, format!("{n}")).await;
        model.insert((*text).to_owned(), format!("{n}"));
    }
    for prefix in ["", "/", "/a", "/a/", "/a/1", "/ab", "/nothing", "/z"] {
        let prefix = Prefix::parse(prefix).unwrap();
        let start = String::from_utf8(prefix.start()).unwrap();
        for (delimiter, reverse, limit) in [
            (false, false, 3),
            (false, true, 1),
            (true, false, 2),
            (true, true, 1),
            (false, false, 100),
        ] {
            let mut expected: Vec<String> = Vec::new();
            for name in model.keys().filter(|name| name.starts_with(&start)) {
                let rest = name.strip_prefix(&start).unwrap();
                let name = match rest.split_once('/') {
                    Some((segment, _)) if delimiter => format!("{start}{segment}/"),
                    _ => name.clone(),
                };
                if !expected.contains(&name) {
                    expected.push(name);
                }
            }
            let mut options = ListOptions::new(prefix.clone());
            options.delimiter = delimiter;
            if reverse {
                options.order = Order::Descending;
                expected.reverse();
            }
            let stream: Vec<ListItem> = db
                .list_stream(options.clone())
                .unwrap()
                .map(Result::unwrap)
                .collect()
                .await;
            assert_eq!(names(&stream), expected, "{options:?}");
            // The same in pages, with each cursor passed through its text form.
            let mut pages = Vec::new();
            let mut after: Option<After> = None;
            loop {
                let page = db
                    .list(&options.clone().after(after.clone()).limit(limit))
                    .unwrap();
                assert!(page.items.len() <= limit);
                pages.extend(names(&page.items));
                match page.next {
                    Some(next) => after = Some(next.to_string().parse().unwrap()),
                    None => break,
                }
            }
            assert_eq!(pages, expected, "{options:?} in pages of {limit}");
            for item in stream {
                if let ListItem::Entry(entry) = item {
                    assert_eq!(entry.value.as_ref(), model[entry.key.as_str()].as_bytes());
                }
            }
        }
    }
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn list_streams_are_snapshots_and_their_number_is_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    // Large values are stored apart from their rows, and must come from the same snapshot.
    let value = |text: &str| text.repeat(200);
    let fill = |from: usize, text: &str| {
        let half = from..from + MAX_PAGE_ITEMS / 2;
        half.fold(Batch::new(), |batch, n| {
            batch.put(key(&format!("/k/{n:05}")), value(text))
        })
    };
    for from in [0, MAX_PAGE_ITEMS / 2] {
        db.batch(fill(from, "old")).await.unwrap();
    }
    let mut stream = db.list_stream(ListOptions::new(Prefix::root())).unwrap();
    let mut seen = vec![stream.next().await.unwrap().unwrap()];
    for from in [0, MAX_PAGE_ITEMS / 2] {
        db.batch(fill(from, "new")).await.unwrap();
    }
    for n in 0..MAX_PAGE_ITEMS / 2 {
        db.delete(&key(&format!("/k/{n:05}"))).await.unwrap();
    }
    while let Some(item) = stream.next().await {
        seen.push(item.unwrap());
    }
    assert_eq!(seen.len(), MAX_PAGE_ITEMS);
    assert!(
        seen.iter()
            .all(|item| matches!(item, ListItem::Entry(entry) if entry.value == value("old")))
    );
    drop(stream);
    let mut open: Vec<_> = (0..MAX_LIST_STREAMS)
        .map(|_| db.list_stream(ListOptions::new(Prefix::root())).unwrap())
        .collect();
    let refused = db
        .list_stream(ListOptions::new(Prefix::root()))
        .unwrap_err();
    assert!(
        matches!(
            refused,
            ReadError::TooManyStreams {
                limit: MAX_LIST_STREAMS
            }
        ),
        "{refused}"
    );
    assert!(refused.to_string().contains("64"), "{refused}");
    assert!(
        open.last_mut().unwrap().next().await.unwrap().is_ok(),
        "each of them makes progress"
    );
    drop(open);
    assert!(db.list_stream(ListOptions::new(Prefix::root())).is_ok());
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn page_is_bounded_in_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    for n in 0..20 {
        put(&db, &format!("/big/{n:02}"), vec![7u8; 1 << 20]).await;
    }
    let mut options = ListOptions::new(Prefix::root());
    let mut pages = Vec::new();
    loop {
        let page = db.list(&options).unwrap();
        pages.push(page.items.len());
        let Some(next) = page.next else { break };
        options = options.after(next);
    }
    assert_eq!(pages, [16, 4]);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn page_is_bounded_in_items_and_can_be_continued() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let name = |n: usize| format!("/k/{n:05}");
    db.batch((0..MAX_PAGE_ITEMS).fold(Batch::new(), |batch, n| batch.put(key(&name(n)), "v")))
        .await
        .unwrap();
    let all = ListOptions::new(Prefix::root());
    let asked = [all.clone(), all.limit(MAX_PAGE_ITEMS + 1)];
    for options in &asked {
        let page = db.list(options).unwrap();
        assert!(
            page.items.len() == MAX_PAGE_ITEMS && page.next.is_none(),
            "{} items",
            page.items.len()
        );
    }
    put(&db, &name(MAX_PAGE_ITEMS), "v").await;
    for options in asked {
        let page = db.list(&options).unwrap();
        assert_eq!(page.items.len(), MAX_PAGE_ITEMS);
        let rest = db.list(&options.after(page.next)).unwrap();
        assert_eq!(
            (names(&rest.items), rest.next),
            (vec![name(MAX_PAGE_ITEMS)], None)
        );
    }
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn databases_are_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let (node, first) = open_demo(buffered(&dir)).await;
    let mut all = vec![first];
    for name in ["sub1", "sub10", "rows", "heads", "blocks", "version"] {
        all.push(open_db(&node, name).await);
    }
    for (n, db) in all.iter().enumerate() {
        for name in ["/heads", "/blocks", "/sub1/x", "/rows"] {
            put(db, name, format!("{n}")).await;
        }
    }
    assert!(all[1].delete(&key("/heads")).await.unwrap().is_some());
    for (n, db) in all.iter().enumerate() {
        let items = db.list(&ListOptions::new(Prefix::root())).unwrap().items;
        assert_eq!(items.len(), if n == 1 { 3 } else { 4 });
        assert!(
            items.iter().all(
                |item| matches!(item, ListItem::Entry(entry) if entry.value == format!("{n}"))
            )
        );
    }
    assert_eq!(node.databases().unwrap().len(), 7);
    all[2].close().await.unwrap();
    assert!(matches!(all[2].get(&key("/rows")), Err(ReadError::Closed)));
    assert!(all[3].get(&key("/rows")).unwrap().is_some());
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_is_locked_by_one_node() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let dot = put(&db, "/a", "1").await;
    let error = Node::open(NodeOptions::new(dir.path())).await.unwrap_err();
    assert!(matches!(error, OpenError::Store(_)), "{error}");
    assert_eq!(
        db.get(&key("/a")).unwrap().unwrap().dot,
        dot,
        "the first node still works"
    );
    node.close().await.unwrap();
    drop((node, db));
    for _ in 0..20 {
        let (node, db) = open_demo(buffered(&dir)).await;
        assert!(db.get(&key("/a")).unwrap().is_some());
        // Dropping without closing must release the directory too.
        drop((node, db));
    }
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let error = Node::open(NodeOptions::new(&file)).await.unwrap_err();
    assert!(matches!(error, OpenError::Directory { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_dot_ends_on_arrival_timeout_or_close() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    let dot = put(&db, "/a", "1").await;
    db.wait_for(dot, Duration::from_secs(5)).await.unwrap();
    let next = kvdb::Dot {
        replica: dot.replica,
        seq: dot.seq + 1,
    };
    let error = db
        .wait_for(next, Duration::from_millis(20))
        .await
        .unwrap_err();
    assert!(matches!(error, WaitError::NotCovered { .. }), "{error}");
    let again = key("/a");
    let (waited, put) = tokio::join!(
        db.wait_for(next, Duration::from_secs(30)),
        db.put(&again, "2")
    );
    waited.unwrap();
    assert_eq!(put.unwrap(), next);
    let beyond = kvdb::Dot {
        replica: dot.replica,
        seq: u64::MAX,
    };
    let (waited, closed) = tokio::join!(db.wait_for(beyond, Duration::from_secs(30)), db.close());
    closed.unwrap();
    assert!(matches!(waited.unwrap_err(), WaitError::Closed));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_write_blocks_no_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = open_demo(buffered(&dir)).await;
    for n in 0..1_000 {
        let key = key(&format!("/k{n}"));
        // Cancelled after the first poll.
        let put = std::pin::pin!(db.put_with(&key, "v", Durability::Sync));
        drop(futures::future::select(put, futures::future::ready(())).await);
    }
    put(&db, "/last", "v").await;
    db.sync().await.unwrap();
    assert!(db.stats().unwrap().keys >= 1);
    node.close().await.unwrap();
}

/// A new node that has started to catch up, by blocks or by snapshot.
async fn newcomer(to: &Node) -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let (node, db) = reopen(&dir).await;
    connect(&node, to).await;
    let asked = || {
        node.network_counters()
            .contains_key("sync_snapshots_asked_for")
    };
    eventually("the catch-up to start", async || {
        asked() || db.stats().unwrap().revision > 0
    })
    .await;
    (node, dir)
}

/// Lists, compacts and backs up in loops until the node closes.
fn work(node: &Node, db: &Database) -> [JoinHandle<()>; 3] {
    let listed = db.clone();
    let compacted = db.clone();
    let saved = node.clone();
    let list = async move {
        while let Ok(mut stream) = listed.list_stream(ListOptions::new(Prefix::root())) {
            while let Some(item) = stream.next().await {
                if item.is_err() {
                    return;
                }
            }
        }
    };
    let compact = async move { while compacted.compact(&ALL_HISTORY, |_| {}).await.is_ok() {} };
    let back_up = async move {
        let dir = tempfile::tempdir().unwrap();
        let options = BackupOptions { keep: 1 };
        while saved.backup(dir.path(), &options, |_| {}).await.is_ok() {}
    };
    [
        tokio::spawn(list),
        tokio::spawn(compact),
        tokio::spawn(back_up),
    ]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn close_ends_all_operations_and_loses_no_acknowledged_write() {
    let dir = tempfile::tempdir().unwrap();
    // Each writer's prefix and number of acknowledged writes.
    let mut acknowledged: Vec<(String, u64)> = Vec::new();
    for round in 0..15 {
        let (node, db) = reopen(&dir).await;
        put(&db, "/first", "v").await;
        let (other, _other_dir) = newcomer(&node).await;
        let writers = [Durability::Sync, Durability::Buffered].map(|durability| {
            let db = db.clone();
            let place = format!("/{round}/{durability:?}");
            tokio::spawn(async move {
                let mut written = 0;
                loop {
                    match db
                        .put_with(
                            &key(&format!("{place}/{written}")),
                            vec![1; 600],
                            durability,
                        )
                        .await
                    {
                        Ok(_) => written += 1,
                        Err(WriteError::Closed) => return (place, written),
                        Err(error) => panic!("{error}"),
                    }
                }
            })
        });
        let works = work(&node, &db);
        let waiting = db.clone();
        let never = kvdb::Dot {
            replica: kvdb::ReplicaId([0; 16]),
            seq: 1,
        };
        let waiter =
            tokio::spawn(async move { waiting.wait_for(never, Duration::from_secs(600)).await });
        tokio::time::sleep(Duration::from_millis(round * 7)).await;
        let close = async {
            // Closes the database first, only the node, or both at once.
            match round % 3 {
                0 => db.close().await.unwrap(),
                1 => {}
                _ => assert!(tokio::join!(db.close(), node.close()).0.is_ok()),
            }
            node.close().await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(60), close)
            .await
            .expect("closing ends");
        for writer in writers {
            acknowledged.push(writer.await.unwrap());
        }
        assert!(matches!(waiter.await.unwrap(), Err(WaitError::Closed)));
        for work in works {
            work.await.unwrap();
        }
        assert!(matches!(db.get(&key("/a")), Err(ReadError::Closed)));
        other.close().await.unwrap();
    }
    let (node, db) = reopen(&dir).await;
    for (place, written) in acknowledged {
        for n in 0..written {
            assert!(
                db.get(&key(&format!("{place}/{n}"))).unwrap().is_some(),
                "the acknowledged write of {place}/{n} is lost"
            );
        }
    }
    let verified = db.verify().await.unwrap();
    assert!(verified.is_sound(), "{:?}", verified.damages);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reopening_a_database_keeps_its_writer() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = open_demo(buffered(&dir)).await;
    let name = "demo".parse().unwrap();
    for n in 0..1_000 {
        let db = node.database(&name).await.unwrap();
        if n % 100 == 0 {
            put(&db, &format!("/{n}"), "v").await;
        }
        db.close().await.unwrap();
    }
    assert_eq!(node.status().open_databases, 0);
    let stats = node.database(&name).await.unwrap().stats().unwrap();
    // Version vectors keep every writer, so a process must reuse its own.
    assert_eq!((stats.keys, stats.replicas), (10, 1));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn open_database_limit_is_exact_and_named() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(NodeOptions::new(dir.path())).await.unwrap();
    let name = |n: usize| format!("d{n}").parse().unwrap();
    for n in 0..MAX_OPEN_DATABASES {
        node.database(&name(n)).await.unwrap();
    }
    let refused = node.database(&name(MAX_OPEN_DATABASES)).await.unwrap_err();
    assert!(
        refused
            .to_string()
            .contains(&MAX_OPEN_DATABASES.to_string()),
        "{refused}"
    );
    let again = node.database(&name(0)).await.unwrap();
    put(&again, "/a", "1").await;
    again.close().await.unwrap();
    node.database(&name(MAX_OPEN_DATABASES)).await.unwrap();
    assert!(node.database(&name(0)).await.is_err());
    node.close().await.unwrap();
}
