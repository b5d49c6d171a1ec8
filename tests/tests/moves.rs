//! Moving databases between data directories, with interruptions and kills.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use harness::embedded::{key, name};
use harness::program;
use kvdb::{
    Batch, CompactOptions, Digest, Durability, Expiry, ListItem, MoveError, MoveStep, Node,
    OpOutcome, RequestId, move_database,
};
use tempfile::TempDir;

use crate::kills::{Hit, KillTimer, has_leftovers};
use crate::shards::{directories, options};
use crate::support::{Mount, noise, open_db, open_demo, open_store, put, rows, value_at};

/// The observable state of a database.
#[derive(Debug, PartialEq)]
struct Contents {
    rows: Vec<ListItem>,
    digest: Digest,
    vv_hash: [u8; 32],
    counts: (u64, u64, u64, usize),
}

const REQUEST: RequestId = RequestId([7; 16]);

/// Creates large values, a compacted history, a request id and an expiring value.
async fn fill(dir: &Path) -> Contents {
    let (node, db) = open_demo(options(dir, 2)).await;
    for at in 0..300 {
        let value = vec![b'v'; if at % 10 == 0 { 30_000 } else { 20 }];
        put(&db, &format!("/k/{}", at % 200), value).await;
    }
    db.compact(
        &CompactOptions {
            alone: true,
            min_age: Some(Duration::ZERO),
            max_bytes: Some(100_000),
        },
        |_| {},
    )
    .await
    .unwrap();
    let expiring = kvdb::Op::put_until(
        key("/expires"),
        "soon",
        Expiry::at_unix_ms(u64::MAX >> 2).unwrap(),
    );
    db.batch(
        Batch::from(expiring)
            .request(REQUEST)
            .durability(Durability::Sync),
    )
    .await
    .unwrap();
    assert!(
        db.stats().unwrap().log_floor > 0,
        "the history is compacted"
    );
    put(&open_db(&node, "other").await, "/stays", "here").await;
    let seen = contents(&node).await;
    node.close().await.unwrap();
    seen
}

async fn contents(node: &Node) -> Contents {
    let db = open_db(node, "demo").await;
    assert!(db.verify().await.unwrap().is_sound());
    let stats = db.stats().unwrap();
    let counts = (
        stats.revision,
        stats.log_floor,
        stats.history_bytes,
        stats.replicas,
    );
    Contents {
        rows: rows(&db),
        digest: stats.digest,
        vv_hash: stats.vv_hash,
        counts,
    }
}

/// Checks that both databases are intact after a complete or interrupted move.
async fn check(dir: &Path, expected: &Contents) {
    let node = Node::open(options(dir, 2)).await.unwrap();
    let names: Vec<String> = node
        .databases()
        .unwrap()
        .iter()
        .map(|info| info.name.to_string())
        .collect();
    assert_eq!(names, ["demo", "other"]);
    assert_eq!(contents(&node).await, *expected);
    assert!(
        open_db(&node, "other")
            .await
            .get(&key("/stays"))
            .unwrap()
            .is_some()
    );
    node.close().await.unwrap();
    // Exactly one store has the database.
    let mut homes = 0;
    for disk in directories(dir, 2) {
        let store = open_store(&disk);
        homes += usize::from(store.has_database(&name("demo")).unwrap());
        assert_eq!(store.dropped().unwrap(), [], "a move ends no generation");
    }
    assert_eq!(homes, 1);
}

/// The directory that does not have the database.
fn other(dir: &Path) -> std::path::PathBuf {
    let here = |disk: &Path| {
        let store = open_store(disk);
        store.has_database(&name("demo")).unwrap()
    };
    directories(dir, 2)
        .into_iter()
        .find(|disk| !here(disk))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn move_interrupted_at_any_step_leaves_one_intact_copy() {
    let dir = TempDir::new().unwrap();
    let expected = fill(dir.path()).await;
    let mut ends = 0;
    loop {
        let to = other(dir.path());
        let mut steps = 0;
        let mut last = None;
        let moved = move_database(&options(dir.path(), 2), &name("demo"), &to, &mut |step| {
            steps += 1;
            last = Some(step);
            if steps > ends {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        check(dir.path(), &expected).await;
        let served = other(dir.path()) != to;
        match moved {
            Err(MoveError::GivenUp) => {
                let arrived = !matches!(last, Some(MoveStep::Copying(_) | MoveStep::Compared));
                assert_eq!(served, arrived, "after {last:?}");
            }
            moved => {
                assert!(moved.unwrap().bytes > 500_000 && served);
                break;
            }
        }
        ends += 1;
    }
    assert!(ends >= 6, "each step was the last once");
    // A retry is still recognized, and the next write uses a new writer.
    let (node, db) = open_demo(options(dir.path(), 2)).await;
    let written = db
        .batch(Batch::new().put(key("/expires"), "again").request(REQUEST))
        .await
        .unwrap();
    assert!(matches!(written.ops[0], OpOutcome::Repeated) && value_at(&db, "/expires") == "soon");
    let dot = put(&db, "/new", "1").await;
    assert_eq!(
        (dot.seq, db.stats().unwrap().replicas),
        (1, expected.counts.3 + 1),
        "a new writer"
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn move_of_an_unknown_database_or_to_an_unknown_directory_is_rejected() {
    let dir = TempDir::new().unwrap();
    fill(dir.path()).await;
    let disks = directories(dir.path(), 3);
    let go = |name_: &str, to: &Path| {
        move_database(&options(dir.path(), 2), &name(name_), to, &mut |_| {
            ControlFlow::Continue(())
        })
    };
    assert!(matches!(
        go("absent", &disks[1]),
        Err(MoveError::NotFound(_))
    ));
    assert!(matches!(
        go("demo", &disks[2]),
        Err(MoveError::NotADirectory(_))
    ));
    let there = directories(dir.path(), 2)
        .into_iter()
        .find(|disk| *disk != other(dir.path()))
        .unwrap();
    assert_eq!(
        go("demo", &there).unwrap().bytes,
        0,
        "the database is already there"
    );
    let node = Node::open(options(dir.path(), 2)).await.unwrap();
    assert!(
        matches!(go("demo", &disks[1]), Err(MoveError::Open(_))),
        "a running node locks the directory"
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_move_leaves_one_intact_copy() {
    let dir = TempDir::new().unwrap();
    let expected = fill(dir.path()).await;
    let disks = directories(dir.path(), 2);
    let mut timer = KillTimer::new();
    while timer.needs_more() {
        let to = other(dir.path());
        let mut command = harness::command(program());
        command
            .args(["db", "move", "demo", "--to"])
            .arg(&to)
            .arg("--data-dir")
            .arg(&disks[0]);
        timer.kill(command.arg("--store-directories").arg(&disks[1]));
        let within = disks.iter().any(|disk| has_leftovers(disk));
        check(dir.path(), &expected).await;
        timer.hit(match other(dir.path()) == to {
            _ if within => Hit::Within,
            true => Hit::Before,
            false => Hit::After,
        });
    }
    timer.assert_hit("a move");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root to mount a file system"]
async fn move_that_would_take_the_reserve_stops_and_frees_its_copy() {
    let dir = TempDir::new().unwrap();
    let (node, db) = open_demo(options(dir.path(), 1)).await;
    for at in 0..50 {
        put(&db, &format!("/{at}"), noise(at, 1_000_000)).await;
    }
    node.close().await.unwrap();
    let small = directories(dir.path(), 2).pop().unwrap();
    std::fs::create_dir_all(&small).unwrap();
    // The 50 MB of values fit only with the reserve of 32 MiB.
    let _mounted = Mount::new(&["-t", "tmpfs", "-o", "size=80m", "tmpfs"], &small);
    let mut proceed = |_| ControlFlow::Continue(());
    let moved = move_database(&options(dir.path(), 2), &name("demo"), &small, &mut proceed);
    let refused = moved.unwrap_err().to_string();
    assert!(refused.contains("36 MiB that the node needs"), "{refused}");
    let files = walkdir::WalkDir::new(&small).into_iter().flatten();
    let left: u64 = files.map(|file| file.metadata().unwrap().len()).sum();
    assert!(left < 4 << 20, "{left}");
    let (_node, db) = open_demo(options(dir.path(), 2)).await;
    assert_eq!(rows(&db).len(), 50);
}
