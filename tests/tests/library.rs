//! The library API on one node without a network.

use std::time::Duration;

use bytes::Bytes;
use crdt::limits::{MAX_BLOCK_BYTES, MAX_BLOCK_OPS, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use harness::embedded::{eventually, key};
use kvdb::{
    Batch, Database, DatabaseStats, Dot, Key, KeyError, ListItem, ListOptions, Node, NodeOptions,
    Op, OpOutcome, Prefix, ReadAtError, WaitError, WriteError, WriteRefusal,
};
use tempfile::TempDir;

use crate::support::{open_db, put, value_at};

async fn open() -> (TempDir, Node, Database) {
    let dir = TempDir::new().unwrap();
    let node = Node::open(NodeOptions::new(dir.path())).await.unwrap();
    let database = open_db(&node, "test").await;
    (dir, node, database)
}

fn keys(database: &Database, prefix: &str) -> Vec<String> {
    let page = database
        .list(&ListOptions::new(Prefix::parse(prefix).unwrap()))
        .unwrap();
    assert_eq!(page.next, None);
    let text = |item| match item {
        ListItem::Entry(entry) => entry.key.as_str().to_owned(),
        ListItem::CommonPrefix(prefix) => panic!("{prefix} was folded without a delimiter"),
    };
    page.items.into_iter().map(text).collect()
}

#[tokio::test]
async fn put_batch_and_get_normalize_keys_alike() {
    let (_dir, node, database) = open().await;
    // The leading blank belongs to the key: it is the first segment.
    for (written, normal) in [
        (" /a//b/ ", "/ /a/b/ "),
        ("a//b/", "/a/b"),
        ("/c/d", "/c/d"),
    ] {
        put(&database, written, "put").await;
        database
            .batch(Batch::new().put(key(written), "batch"))
            .await
            .unwrap();
        for read in [written, normal] {
            let entry = database.get(&key(read)).unwrap().unwrap();
            assert_eq!(
                (entry.key.as_str(), entry.value.as_ref(), entry.siblings),
                (normal, &b"batch"[..], 1),
                "{read:?}"
            );
        }
    }
    assert_eq!(keys(&database, "/"), ["/ /a/b/ ", "/a/b", "/c/d"]);
    assert_eq!(keys(&database, "a//"), ["/a/b"]);
    assert!(database.delete(&key("/a/b/")).await.unwrap().is_some());
    assert_eq!(database.get(&key("a/b")).unwrap(), None);
    node.close().await.unwrap();
}

#[tokio::test]
async fn size_limits_are_exact_and_named_in_errors() {
    let (_dir, node, database) = open().await;
    let longest = format!("/{}", "k".repeat(MAX_KEY_BYTES - 1));
    let value = Bytes::from(vec![7; MAX_VALUE_BYTES]);
    put(&database, &longest, value.clone()).await;
    assert_eq!(value_at(&database, &longest), value);
    let error = Key::parse(&format!("{longest}k")).unwrap_err();
    assert_eq!(
        error,
        KeyError::TooLong {
            bytes: MAX_KEY_BYTES + 1
        }
    );
    assert!(error.to_string().contains("1024"), "{error}");

    // Background jobs update these two sizes.
    let stats = || DatabaseStats {
        disk_bytes: 0,
        unsafe_bytes: 0,
        ..database.stats().unwrap()
    };
    let before = stats();
    let over = Bytes::from(vec![7; MAX_VALUE_BYTES + 1]);
    // One invalid op rejects the whole batch.
    let refused = database
        .batch(Batch::new().put(key("/small"), "1").put(key("/over"), over))
        .await
        .unwrap_err();
    assert!(
        matches!(
            refused,
            WriteError::Refused(WriteRefusal::ValueTooLarge { .. })
        ),
        "{refused:?}"
    );
    assert!(
        refused.to_string().contains(&MAX_VALUE_BYTES.to_string()),
        "{refused}"
    );
    let heavy = (0..5).fold(Batch::new(), |batch, n| {
        batch.put(key(&format!("/heavy/{n}")), value.clone())
    });
    let refused = database.batch(heavy).await.unwrap_err();
    assert!(
        matches!(
            refused,
            WriteError::Refused(WriteRefusal::BatchTooLarge { .. })
        ),
        "{refused:?}"
    );
    assert!(
        refused.to_string().contains(&MAX_BLOCK_BYTES.to_string()),
        "{refused}"
    );
    let batch = |ops: usize| {
        (0..ops).fold(Batch::new(), |batch, n| {
            batch.put(key(&format!("/many/{n}")), "")
        })
    };
    let refused = database.batch(batch(MAX_BLOCK_OPS + 1)).await.unwrap_err();
    assert!(
        matches!(
            refused,
            WriteError::Refused(WriteRefusal::TooManyOps { .. })
        ),
        "{refused:?}"
    );
    assert!(
        refused.to_string().contains(&MAX_BLOCK_OPS.to_string()),
        "{refused}"
    );
    assert_eq!(stats(), before, "a refusal leaves no trace");

    database.batch(batch(MAX_BLOCK_OPS)).await.unwrap();
    assert_eq!(
        database.stats().unwrap().keys,
        before.keys + MAX_BLOCK_OPS as u64
    );
    node.close().await.unwrap();
}

#[tokio::test]
async fn invalid_batch_does_not_affect_a_concurrent_one() {
    let (_dir, node, database) = open().await;
    let good = Batch::new().put(key("/good/1"), "1");
    let bad = Batch::new()
        .put(key("/bad/1"), "1")
        .put(key("/bad/2"), vec![0; MAX_VALUE_BYTES + 1]);
    let good = good.put(key("/good/2"), "2");
    assert!(Key::parse("/bad/../3").is_err());
    let (bad, good) = tokio::join!(database.batch(bad), database.batch(good));
    assert!(
        matches!(
            bad,
            Err(WriteError::Refused(WriteRefusal::ValueTooLarge { .. }))
        ),
        "{bad:?}"
    );
    assert!(good.unwrap().dot.is_some());
    assert_eq!(keys(&database, "/"), ["/good/1", "/good/2"]);
    node.close().await.unwrap();
}

#[tokio::test]
async fn conditions_siblings_and_expiry_work_through_the_library() {
    let (_dir, node, database) = open().await;
    let k = key("/k");
    let j = key("/j");
    let first = database
        .batch(Op::put(k.clone(), "1").if_absent())
        .await
        .unwrap();
    let refused = database
        .batch(Op::put(k.clone(), "2").if_absent())
        .await
        .unwrap_err();
    let WriteError::Refused(WriteRefusal::Condition { key: at, current }) = &refused else {
        panic!("{refused:?}")
    };
    assert_eq!((at, *current), (&k, first.dot));
    assert!(
        refused
            .to_string()
            .contains(&first.dot.unwrap().to_string()),
        "{refused}"
    );
    let both = Batch::new()
        .put(j.clone(), "x")
        .op(Op::delete(k.clone()).if_match(first.dot.unwrap()));
    assert_eq!(
        database.batch(both).await.unwrap().ops,
        [OpOutcome::Put, OpOutcome::Deleted]
    );
    // A concurrent value remains as a sibling.
    let seen = database.put(&k, "read").await.unwrap();
    let beside = database
        .batch(Op::put(k.clone(), "theirs").seen([]))
        .await
        .unwrap();
    database
        .batch(Op::put(k.clone(), "mine").seen([seen]))
        .await
        .unwrap();
    let siblings = database.siblings(&k).unwrap();
    assert_eq!(
        siblings
            .iter()
            .map(|entry| entry.value.as_ref())
            .collect::<Vec<_>>(),
        [&b"mine"[..], b"theirs"]
    );
    assert_eq!(Some(siblings[1].dot), beside.dot);
    assert_eq!(
        database.author(&seen.replica).unwrap(),
        Some(node.peer_id())
    );
    let conflicts = database
        .list(&ListOptions::new(Prefix::root()).conflicts())
        .unwrap();
    assert!(
        matches!(conflicts.items.as_slice(), [ListItem::Entry(entry)] if entry.key == k && entry.siblings == 2)
    );
    // Reads and conditions ignore an expired value, which reveals its sibling.
    database
        .batch(Op::put_for(k.clone(), "soon", Duration::ZERO).seen([]))
        .await
        .unwrap();
    assert_eq!(database.get(&k).unwrap().unwrap().value.as_ref(), b"mine");
    database
        .batch(Op::put_for(j.clone(), "gone", Duration::ZERO))
        .await
        .unwrap();
    assert_eq!(
        (
            database.get(&j).unwrap(),
            database.delete(&j).await.unwrap()
        ),
        (None, None)
    );
    database
        .batch(Op::put_for(j.clone(), "for ever", Duration::MAX).if_absent())
        .await
        .unwrap();
    assert!(database.get(&j).unwrap().unwrap().expiry.is_some());
    node.close().await.unwrap();
}

#[tokio::test]
async fn read_at_a_dot_waits_for_that_write() {
    let (_dir, node, database) = open().await;
    let k = key("/k");
    let dot = database.put(&k, "1").await.unwrap();
    let next = Dot {
        seq: dot.seq + 1,
        ..dot
    };
    let early = database
        .get_at(&k, next, Duration::from_millis(1))
        .await
        .unwrap_err();
    assert!(
        matches!(early, ReadAtError::Wait(WaitError::NotCovered { dot, .. }) if dot == next),
        "{early}"
    );
    let reader = database.get_at(&k, next, Duration::from_secs(60));
    let (read, put) = tokio::join!(reader, database.put(&k, "2"));
    assert_eq!(
        (read.unwrap().unwrap().value.as_ref(), put.unwrap()),
        (&b"2"[..], next)
    );
    assert_eq!(
        database
            .get_at(&key("/none"), next, Duration::ZERO)
            .await
            .unwrap(),
        None
    );
    node.close().await.unwrap();
    assert!(matches!(
        database.get_at(&k, next, Duration::ZERO).await,
        Err(ReadAtError::Read(_) | ReadAtError::Wait(_))
    ));
}

#[tokio::test]
async fn values_stay_out_of_debug_output() {
    let (_dir, node, database) = open().await;
    let op = || Op::put(key("/k"), "hunter2").if_absent();
    database.batch(op()).await.unwrap();
    let page = database.list(&ListOptions::new(Prefix::root())).unwrap();
    let shown = format!(
        "{:?} {:?} {page:?} {:?}",
        op(),
        Batch::from(op()),
        database.get(&key("/k")).unwrap()
    );
    // Neither as text nor as bytes.
    assert!(
        shown.contains("/k") && !shown.contains("hunter2") && !shown.contains("104, 117"),
        "{shown}"
    );
    node.close().await.unwrap();
}

#[tokio::test]
async fn expired_values_are_deleted_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let never = NodeOptions::new(dir.path());
    let node = Node::open(never.clone()).await.unwrap();
    let database = open_db(&node, "test").await;
    let soon = |at: &str| Op::put_for(key(at), "x", Duration::from_millis(1));
    let both = Batch::new()
        .op(soon("/k").seen([]))
        .op(soon("/gone"))
        .put(key("/stays"), "x");
    put(&database, "/k", "beside").await;
    database.batch(both).await.unwrap();
    node.close().await.unwrap();
    let node = Node::open(never.expiry_grace(Duration::ZERO))
        .await
        .unwrap();
    let database = open_db(&node, "test").await;
    eventually("the expired values to be deleted", async || {
        database.stats().unwrap().keys == 2
    })
    .await;
    assert_eq!(keys(&database, "/"), ["/k", "/stays"]);
    // The cleanup writes no empty blocks.
    let revision = database.stats().unwrap().revision;
    database.batch(soon("/more")).await.unwrap();
    eventually("the next delete", async || {
        let stats = database.stats().unwrap();
        stats.keys == 2 && stats.revision > revision
    })
    .await;
    assert_eq!(database.stats().unwrap().revision, revision + 2);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_get_reports_a_miss_instead_of_an_absent_key() {
    let dir = tempfile::tempdir().unwrap();
    let keys = ["/small", "/large"].map(|key| kvdb::Key::parse(key).unwrap());
    for reopened in [false, true] {
        let node = kvdb::Node::open(kvdb::NodeOptions::new(dir.path()))
            .await
            .unwrap();
        let db = open_db(&node, "a").await;
        for (key, len) in keys.iter().zip([10, 10_000]) {
            if reopened {
                assert_eq!(db.get_cached(key), Err(kvdb::NotCached));
                assert_eq!(db.get(key).unwrap().unwrap().value.len(), len);
            } else {
                assert_eq!(db.get_cached(key), Ok(None));
                db.put(key, vec![7; len]).await.unwrap();
                assert_eq!(db.get_cached(key), Ok(db.get(key).unwrap()));
            }
        }
        assert_eq!(db.get_cached(&keys[0]), Ok(db.get(&keys[0]).unwrap()));
        node.close().await.unwrap();
        assert_eq!(db.get_cached(&keys[0]), Err(kvdb::NotCached));
    }
}
