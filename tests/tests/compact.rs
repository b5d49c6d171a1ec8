//! History that is dropped, and the space that comes back.

use std::path::Path;
use std::time::{Duration, Instant};

use kvdb::{
    Batch, CompactOptions, CompactProgress, Compacted, Database, Durability, HistoryOptions, Key,
    ListOptions, NetworkOptions, Node, NodeOptions, WriteError,
};
use tempfile::TempDir;

/// How long anything may take on a slow machine; nothing is measured by it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Rounds and keys of the two large tests, which `KVDB_TEST_FULL=1` makes as large as they are meant to be.
fn size(usual: u32, full: u32) -> u32 {
    if std::env::var_os("KVDB_TEST_FULL").is_some() {
        full
    } else {
        usual
    }
}

pub(crate) fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

/// Bytes that do not compress.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    std::iter::repeat_with(next).take(len).collect()
}

/// History looked at by command only, and no age.
fn history() -> HistoryOptions {
    HistoryOptions {
        min_age: Duration::ZERO,
        interval: None,
        ..HistoryOptions::default()
    }
}

pub(crate) async fn open(
    dir: &Path,
    history: HistoryOptions,
    network: Option<NetworkOptions>,
) -> (Node, Database) {
    let mut options = NodeOptions::new(dir)
        .durability(Durability::Buffered)
        .history(history);
    options.network = network;
    let node = Node::open(options).await.unwrap();
    let db = node.database(&"demo".parse().unwrap()).await.unwrap();
    (node, db)
}

#[expect(clippy::unnecessary_wraps, reason = "as the options want it")]
pub(crate) fn network() -> Option<NetworkOptions> {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    Some(NetworkOptions {
        listen,
        ..NetworkOptions::default()
    })
}

pub(crate) async fn connect(from: &Node, to: &Node) {
    from.dial(to.listen_addresses().first().unwrap().clone())
        .await
        .unwrap();
}

fn alone() -> CompactOptions {
    CompactOptions {
        alone: true,
        ..CompactOptions::default()
    }
}

async fn compact(db: &Database, options: &CompactOptions) -> Compacted {
    db.compact(options, |_| {}).await.unwrap()
}

fn disk(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let sizes = entries.map(|entry| {
        // A file may go while it is looked at.
        let Ok(data) = entry.metadata() else { return 0 };
        if data.is_dir() {
            disk(&entry.path())
        } else {
            data.len()
        }
    });
    sizes.sum()
}

/// The whole listing, values included.
fn rows(db: &Database) -> Vec<(String, Vec<u8>)> {
    let (mut rows, mut options) = (Vec::new(), ListOptions::new(kvdb::Prefix::root()));
    loop {
        let page = db.list(&options).unwrap();
        rows.extend(page.items.iter().map(|item| match item {
            kvdb::ListItem::Entry(entry) => (entry.key.to_string(), entry.value.to_vec()),
            kvdb::ListItem::CommonPrefix(prefix) => panic!("{prefix:?}"),
        }));
        let Some(next) = page.next else { return rows };
        options = options.after(next);
    }
}

pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < end, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn s09_t01_overwritten_values_leave_the_disk() {
    let dir = TempDir::new().unwrap();
    let (node, db) = open(dir.path(), history(), None).await;
    let (rounds, keys) = (size(40, 1_000), 1_000);
    for round in 0..rounds {
        for first in (0..keys).step_by(100) {
            let put = |batch: Batch, n: u32| {
                batch.put(
                    key(&format!("/key/{n}")),
                    noise(u64::from(round * keys + n), 1_024),
                )
            };
            db.batch((first..first + 100).fold(Batch::new(), put))
                .await
                .unwrap();
        }
    }
    let before = (disk(dir.path()), rows(&db), db.stats().unwrap());
    let mut steps = Vec::new();
    let done = db
        .compact(&alone(), |progress| steps.push(progress))
        .await
        .unwrap();
    assert_eq!((done.blocks, done.kept_bytes), (u64::from(rounds * 10), 0));
    assert!(
        matches!(steps.first(), Some(CompactProgress::Dropping { blocks: 0, of }) if *of == u64::from(rounds * 10)),
        "{steps:?}"
    );
    assert_eq!(steps.last(), Some(&CompactProgress::Rewriting));
    let after = db.stats().unwrap();
    assert_eq!(rows(&db), before.1);
    assert_eq!(
        (after.keys, after.digest, after.vv_hash, after.heads),
        (1_000, before.2.digest, before.2.vv_hash, before.2.heads)
    );
    assert_eq!((after.history_bytes, after.log_floor), (0, after.revision));
    let live = 1_000 * 1_024;
    // Files that nothing refers to go soon after.
    until("the disk has at most three times the live data", || {
        disk(dir.path()) <= 3 * live
    })
    .await;
    println!(
        "{rounds} rounds: {} bytes on disk before, {} after, {live} live",
        before.0,
        disk(dir.path())
    );
    node.close().await.unwrap();
    let (node, db) = open(dir.path(), history(), None).await;
    assert_eq!(rows(&db), before.1);
    db.put(&key("/key/1"), "goes on").await.unwrap();
    assert_eq!(db.stats().unwrap().revision, after.revision + 1);
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn s01_t07_nothing_is_left_of_deleted_keys_but_the_version_vector() {
    let dir = TempDir::new().unwrap();
    let (node, db) = open(dir.path(), history(), None).await;
    let keys = size(20_000, 1_000_000);
    for first in (0..keys).step_by(1_000) {
        let all = first..first + 1_000;
        db.batch(all.clone().fold(Batch::new(), |batch, n| {
            batch.put(key(&format!("/key/{n}")), "value")
        }))
        .await
        .unwrap();
    }
    for first in (0..keys).step_by(1_000) {
        let all = first..first + 1_000;
        db.batch(all.fold(Batch::new(), |batch, n| {
            batch.delete(key(&format!("/key/{n}")))
        }))
        .await
        .unwrap();
    }
    compact(&db, &alone()).await;
    let stats = db.stats().unwrap();
    assert_eq!(
        (
            stats.keys,
            stats.digest.to_string().trim_matches('0'),
            stats.replicas
        ),
        (0, "", 1)
    );
    assert_eq!(
        (stats.history_bytes, stats.log_floor, stats.disk_bytes),
        (0, u64::from(keys) / 500, stats.disk_bytes)
    );
    assert!(rows(&db).is_empty());
    until("less than 1 MiB is left", || disk(dir.path()) < 1 << 20).await;
    let left = disk(dir.path());
    println!(
        "{keys} keys put and deleted: {left} bytes on disk, {} in files of the database",
        stats.disk_bytes
    );
    assert!(stats.disk_bytes < 10_000, "{stats:?}");
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn t06_history_is_kept_for_a_known_peer_that_is_away() {
    let (dirs, network) = (
        [TempDir::new().unwrap(), TempDir::new().unwrap()],
        network(),
    );
    let (a, db_a) = open(dirs[0].path(), history(), network.clone()).await;
    let nothing = compact(&db_a, &CompactOptions::default()).await;
    assert_eq!(nothing, Compacted::default());
    for n in 0..500 {
        db_a.put(&key(&format!("/k/{}", n % 50)), noise(n, 700))
            .await
            .unwrap();
    }
    let (b, db_b) = open(dirs[1].path(), history(), network.clone()).await;
    connect(&b, &a).await;
    db_a.wait_for_peer(b.peer_id(), PATIENCE).await.unwrap();
    until("all is on the other disk", || {
        let db = db_a.clone();
        let done = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current()
                .block_on(async move { compact(&db, &CompactOptions::default()).await })
        });
        done.log_floor == 500 && done.unsafe_bytes == 0
    })
    .await;
    b.close().await.unwrap();
    for n in 0..300 {
        db_a.put(&key(&format!("/k/{}", n % 50)), noise(n + 1_000, 700))
            .await
            .unwrap();
        db_a.delete(&key(&format!("/k/{}", (n + 7) % 50)))
            .await
            .unwrap();
    }
    let floor = db_a.stats().unwrap().log_floor;
    let kept = compact(
        &db_a,
        &CompactOptions {
            max_bytes: Some(0),
            ..CompactOptions::default()
        },
    )
    .await;
    assert_eq!(
        (kept.blocks, kept.log_floor),
        (0, floor),
        "what is on no other disk stays, whatever it costs"
    );
    assert!(kept.unsafe_bytes > 300 * 700 && kept.unsafe_bytes == kept.kept_bytes);
    // The one that was away has not forgotten anything, and needs nothing but the log.
    let (b, db_b2) = open(dirs[1].path(), history(), network).await;
    drop(db_b);
    connect(&b, &a).await;
    until("both are equal", || {
        db_a.stats().unwrap().vv_hash == db_b2.stats().unwrap().vv_hash
    })
    .await;
    assert_eq!(rows(&db_a), rows(&db_b2));
    assert_eq!(db_a.stats().unwrap().digest, db_b2.stats().unwrap().digest);
    for node in [a, b] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn t06_a_known_peer_is_known_after_a_restart_until_it_is_forgotten() {
    let (dirs, network) = (
        [
            TempDir::new().unwrap(),
            TempDir::new().unwrap(),
            TempDir::new().unwrap(),
        ],
        network(),
    );
    let (a, db_a) = open(dirs[0].path(), history(), network.clone()).await;
    let (b, db_b) = open(dirs[1].path(), history(), network.clone()).await;
    connect(&b, &a).await;
    let away = b.peer_id();
    let first = db_a.put(&key("/seen"), "by both").await.unwrap();
    db_a.wait_for_holders(first, 2, PATIENCE).await.unwrap();
    drop(db_b);
    b.close().await.unwrap();
    for n in 0..50 {
        db_a.put(&key(&format!("/k/{n}")), noise(n, 100))
            .await
            .unwrap();
    }
    drop(db_a);
    a.close().await.unwrap();
    let (a, db_a) = open(dirs[0].path(), history(), network.clone()).await;
    // A third node has it all, so that the only reason to keep it is the one that is away.
    let (c, db_c) = open(dirs[2].path(), history(), network.clone()).await;
    connect(&c, &a).await;
    let last = db_a.put(&key("/last"), "x").await.unwrap();
    db_a.wait_for_holders(last, 2, PATIENCE).await.unwrap();
    let kept = compact(&db_a, &CompactOptions::default()).await;
    assert_eq!(
        (kept.log_floor, kept.unsafe_bytes),
        (1, 0),
        "the one that is away lacks all but the first block"
    );
    let lacking = |known: Vec<kvdb::KnownPeer>| {
        known
            .iter()
            .find(|known| known.peer == away)
            .map(|known| known.lacks)
    };
    assert_eq!(lacking(db_a.known_peers().await), Some(51));
    // As good as never heard of, and after a restart too.
    assert!(db_a.forget_peer(away).await && !db_a.forget_peer(away).await);
    assert_eq!(lacking(db_a.known_peers().await), None);
    drop(db_a);
    a.close().await.unwrap();
    let (a, db_a) = open(dirs[0].path(), history(), network).await;
    connect(&c, &a).await;
    let more = db_a.put(&key("/more"), "x").await.unwrap();
    db_a.wait_for_holders(more, 2, PATIENCE).await.unwrap();
    assert_eq!(lacking(db_a.known_peers().await), None);
    assert_eq!(
        compact(&db_a, &CompactOptions::default()).await.log_floor,
        53
    );
    drop(db_c);
    for node in [a, c] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_peer_fills_the_history_until_it_returns_or_is_forgotten() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let (a, db) = open(dirs[0].path(), small_history(), network()).await;
    for _ in 0..2 {
        let (b, _) = open(dirs[1].path(), history(), network()).await;
        connect(&b, &a).await;
        until("the peer has the history", || {
            db.stats().unwrap().unsafe_bytes == 0
        })
        .await;
        let dot = db.put(&key("/shared"), "x").await.unwrap();
        db.wait_for_holders(dot, 2, PATIENCE).await.unwrap();
        b.close().await.unwrap();
        compact(&db, &CompactOptions::default()).await;
        db.put(&key("/k"), noise(0, 100_000)).await.unwrap();
        let refused = db.put(&key("/k"), "x").await.unwrap_err();
        assert!(
            matches!(refused, WriteError::HistoryFull { limit: 100_000, .. }),
            "{refused}"
        );
        assert!(db.delete(&key("/k")).await.unwrap().is_some());
    }
    until("the peer is disconnected", || a.peers().is_empty()).await;
    assert!(db.forget_peer(db.known_peers().await[0].peer).await);
    until("nothing waits for a peer", || {
        db.stats().unwrap().unsafe_bytes == 0
    })
    .await;
    db.put(&key("/k"), "x").await.unwrap();
    a.close().await.unwrap();
}

fn small_history() -> HistoryOptions {
    HistoryOptions {
        hard_bytes: 100_000,
        max_bytes: Some(50_000),
        interval: Some(Duration::from_millis(50)),
        ..HistoryOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_node_never_refuses_writes_and_a_later_peer_takes_a_snapshot() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let (a, db) = open(dirs[0].path(), small_history(), network()).await;
    for n in 0..100 {
        db.put(&key("/k"), noise(n, 10_000)).await.unwrap();
    }
    until("history is compacted", || {
        db.stats().unwrap().history_bytes <= 50_000
    })
    .await;
    let (b, late) = open(dirs[1].path(), history(), network()).await;
    connect(&b, &a).await;
    until("the peer has the value", || rows(&late) == rows(&db)).await;
    for node in [a, b] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn default_settings_bound_the_history_of_a_short_lived_program() {
    let dir = TempDir::new().unwrap();
    let value = noise(1, 1 << 20);
    for _ in 0..6 {
        let (node, db) = open(dir.path(), HistoryOptions::default(), None).await;
        assert!(db.stats().unwrap().history_bytes <= 129 << 20);
        for _ in 0..36 {
            db.put(&key("/k"), value.clone()).await.unwrap();
        }
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_looks_at_history_by_command_only_may_write_again_once_another_node_has_it() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let few = HistoryOptions {
        hard_bytes: 20_000,
        interval: None,
        ..HistoryOptions::default()
    };
    let (a, db) = open(dirs[0].path(), few, network()).await;
    let (b, _) = open(dirs[1].path(), history(), network()).await;
    connect(&b, &a).await;
    for n in 0..100 {
        // Far more than the limit in the end; a writer that is refused tries again.
        let end = Instant::now() + PATIENCE;
        while let Err(error) = db.put(&key(&format!("/k/{n}")), noise(n, 1_000)).await {
            assert!(
                matches!(error, WriteError::HistoryFull { .. }) && Instant::now() < end,
                "{n}: {error}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    for node in [a, b] {
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn t02_compactions_beside_writes_and_each_other_change_no_row() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let (a, db) = open(dirs[0].path(), history(), network()).await;
    let (b, other) = open(dirs[1].path(), history(), network()).await;
    connect(&b, &a).await;
    let write = |db: Database, who: u64| async move {
        for n in 0..1_500 {
            let at = key(&format!("/k/{who}/{}", n % 97));
            if n % 3 == 2 {
                db.delete(&at).await.unwrap();
            } else {
                db.put(&at, noise(n, if n % 5 == 0 { 2_000 } else { 50 }))
                    .await
                    .unwrap();
            }
        }
    };
    let compacting = |db: Database| async move {
        let mut dropped = 0;
        for _ in 0..10 {
            dropped += compact(&db, &CompactOptions::default()).await.blocks;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        dropped
    };
    let all = [
        tokio::spawn(write(db.clone(), 1)),
        tokio::spawn(write(other.clone(), 2)),
        tokio::spawn(write(db.clone(), 3)),
    ];
    let compactions = [
        tokio::spawn(compacting(db.clone())),
        tokio::spawn(compacting(db.clone())),
        tokio::spawn(compacting(other.clone())),
    ];
    for task in all {
        task.await.unwrap();
    }
    for task in compactions {
        task.await.unwrap();
    }
    until("both are equal", || {
        db.stats().unwrap().vv_hash == other.stats().unwrap().vv_hash
    })
    .await;
    assert_eq!(rows(&db), rows(&other));
    until("all is dropped on both", || {
        let dbs = [db.clone(), other.clone()];
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(async move {
                for db in &dbs {
                    compact(db, &CompactOptions::default()).await;
                }
            });
        });
        db.stats().unwrap().history_bytes == 0 && other.stats().unwrap().history_bytes == 0
    })
    .await;
    // What each writer left is what the listing has.
    let stats = (db.stats().unwrap(), other.stats().unwrap());
    assert_eq!(
        (stats.0.digest, stats.0.keys),
        (stats.1.digest, stats.1.keys)
    );
    let listed = rows(&db);
    assert_eq!(listed.len() as u64, stats.0.keys);
    for node in [a, b] {
        node.close().await.unwrap();
    }
    let (node, db) = open(dirs[0].path(), history(), None).await;
    assert_eq!(rows(&db), listed);
    node.close().await.unwrap();
}
