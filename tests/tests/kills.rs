//! SIGKILL during compactions, snapshots and drops.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::embedded::{key, name, network};
use harness::{Process, free_port, http, loopback, memory, scale, stdout, wait_for};
use kvdb::store::Family;
use kvdb::{Batch, CompactOptions, NetworkOptions};
use tempfile::TempDir;

use crate::support::{ALL_HISTORY, buffered, open_demo, open_store, put, rows, value_at};

/// When a kill came, relative to the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hit {
    Before,
    Within,
    After,
}

/// Adapts the delay of kills until they hit an operation, whatever the machine's speed.
pub(crate) struct KillTimer {
    at: Duration,
    hits: [u64; 3],
}

impl KillTimer {
    pub(crate) fn new() -> Self {
        Self {
            at: Duration::from_millis(30),
            hits: [0; 3],
        }
    }

    /// Kills so far.
    pub(crate) fn kills(&self) -> u64 {
        self.hits.iter().sum()
    }

    /// Whether to kill again. Adds attempts until one kill has hit.
    pub(crate) fn needs_more(&self) -> bool {
        let within = self.hits[Hit::Within as usize] > 0;
        self.kills() < scale(5, 200) + if within { 0 } else { 50 }
    }

    /// Waits for the moment of the next kill.
    pub(crate) fn wait(&self) {
        std::thread::sleep(self.at.mul_f64(rand::random_range(0.2..1.8)));
    }

    /// Starts a command and kills it.
    pub(crate) fn kill(&self, command: &mut Command) {
        let mut process = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
        self.wait();
        process.kill();
    }

    pub(crate) fn hit(&mut self, hit: Hit) {
        self.hits[hit as usize] += 1;
        self.at = match hit {
            Hit::Before => self.at.mul_f64(1.3),
            Hit::Within => self.at,
            Hit::After => self.at.div_f64(1.3),
        };
    }

    /// Fails if no kill hit the operation.
    pub(crate) fn assert_hit(&self, what: &str) {
        let [before, within, after] = self.hits;
        println!(
            "{} kills: {before} before {what}, {within} within, {after} after",
            self.kills()
        );
        assert!(
            within > 0,
            "no kill has hit {what}: {before} came before it, {after} after"
        );
    }
}

/// Whether a closed store has an unfinished drop or move.
pub(crate) fn has_leftovers(dir: &Path) -> bool {
    open_store(dir)
        .raw_records(Family::Catalog)
        .unwrap()
        .iter()
        .any(|(key, _)| matches!(key[0], 3 | 6))
}

/// Sends a request to a process on the directory, and kills the process.
fn kill_during(timer: &KillTimer, dir: &Path, method: &'static str, path: &'static str) {
    let mut daemon = harness::Node::demo();
    daemon
        .set("KVDB_DATA_DIR", dir)
        .set("KVDB_P2P_ENABLED", "false")
        .start();
    let url = daemon.url();
    let client = std::thread::spawn(move || http::request(&url, method, path, &[], b""));
    timer.wait();
    daemon.kill();
    drop(client.join().unwrap());
}

#[cfg(target_os = "linux")]
#[test]
fn daemon_works_with_256_file_descriptors_and_256_mib() {
    let mut daemon = harness::Node::demo();
    daemon.launcher = ["sh", "-c", r#"ulimit -n 256; exec "$0" "$@""#]
        .map(String::from)
        .into();
    daemon.set("KVDB_P2P_ENABLED", "false").start();
    let _connections = [(); 60].map(|()| TcpStream::connect(("127.0.0.1", daemon.http)).unwrap());
    let kvdb = |line: &str| stdout(&mut daemon.cli(&line.split(' ').collect::<Vec<_>>()));
    let keys = scale(20_000, 100_000);
    daemon.import_entries((0..keys).map(|n| (format!("/k/{n:06}"), "v".repeat(100))));
    kvdb("compact --db demo --alone --min-age-seconds 0");
    kvdb("backup backups");
    assert!(kvdb("databases").contains("demo"));
    let status = kvdb("status --json");
    assert!(status.contains(&format!("\"keys\":{keys}")), "{status}");
    let peak = memory(daemon.pid(), "VmHWM");
    assert!(peak < 256 << 20, "the peak was {peak} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_compaction_changes_no_row() {
    let dir = TempDir::new().unwrap();
    let mut timer = KillTimer::new();
    while timer.needs_more() {
        let round = timer.kills();
        let (node, db) = open_demo(buffered(&dir)).await;
        for n in 0..1_500_u64 {
            let at = key(&format!("/{}", n % 61));
            if (n + round).is_multiple_of(7) {
                db.delete(&at).await.unwrap();
            } else {
                db.put(
                    &at,
                    format!("{round} {n}").repeat(if n % 50 == 0 { 100 } else { 1 }),
                )
                .await
                .unwrap();
            }
        }
        let before = rows(&db);
        let stats = db.stats().unwrap();
        node.close().await.unwrap();
        kill_during(
            &timer,
            dir.path(),
            "POST",
            "/v1/databases/demo/compact?alone=true&min_age_seconds=0&max_bytes=0",
        );
        let (node, db) = open_demo(buffered(&dir)).await;
        let now = db.stats().unwrap();
        assert_eq!(
            (&before, stats.digest, stats.vv_hash),
            (&rows(&db), now.digest, now.vv_hash),
            "round {round}"
        );
        assert_eq!(
            (stats.heads, stats.keys, stats.revision),
            (now.heads, now.keys, now.revision)
        );
        timer.hit(match now.log_floor {
            floor if floor == stats.log_floor => Hit::Before,
            floor if floor < now.revision => Hit::Within,
            _ => Hit::After,
        });
        // The remaining history is intact and can be compacted.
        if round % 3 == 2 {
            let done = db
                .compact(
                    &CompactOptions {
                        alone: true,
                        min_age: Some(Duration::ZERO),
                        max_bytes: None,
                    },
                    |_| {},
                )
                .await;
            assert_eq!(done.unwrap().log_floor, now.revision);
            assert_eq!(rows(&db), before);
        }
        node.close().await.unwrap();
    }
    timer.assert_hit("a compaction");
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_snapshot_install_leaves_the_old_or_the_new_state() {
    let home = TempDir::new().unwrap();
    let mut late = harness::Node::demo().keyed();
    let mut timer = KillTimer::new();
    let port = free_port();
    let listen = vec![loopback(port).parse().unwrap()];
    let (node, db) = open_demo(buffered(&home).network(NetworkOptions {
        listen,
        ..network()
    }))
    .await;
    let add = |batch: Batch, n: u64| {
        batch.put(
            key(&format!("/{n}")),
            vec![1; if n.is_multiple_of(10) { 800 } else { 90 }],
        )
    };
    for first in (0..6_000).step_by(500) {
        db.batch((first..first + 500).fold(Batch::new(), add))
            .await
            .unwrap();
    }
    db.compact(&ALL_HISTORY, |_| {}).await.unwrap();

    while timer.needs_more() {
        let round = timer.kills();
        late.spawn_with(&[port]);
        late.wait_up();
        timer.wait();
        late.kill();
        let hit = {
            let store = open_store(late.path("data"));
            let record = store.databases().unwrap().into_iter().next();
            let found = record.map_or_default(|record| store.verify(&record.id).unwrap());
            assert!(found.is_sound(), "round {round}: {:?}", found.damages);
            assert!(
                found.keys == 0 || found.keys >= 6_000,
                "round {round}: {} keys",
                found.keys
            );
            match found.keys {
                0 if store.raw_records(Family::Staging).unwrap().is_empty() => Hit::Before,
                0 => Hit::Within,
                _ => Hit::After,
            }
        };
        timer.hit(hit);
        if hit == Hit::After {
            // Only a new node needs another snapshot.
            late = harness::Node::demo().keyed();
        }
        // The source changes between attempts.
        put(&db, &format!("/round/{round}"), "v").await;
    }
    late.start_with(&[port]);
    let digest = db.stats().unwrap().digest.to_string();
    wait_for("equal copies", || {
        late.state().is_some_and(|(_, there)| there == digest)
    });
    timer.assert_hit("a snapshot");
    late.kill();
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_drop_leaves_the_database_intact_or_gone() {
    let dir = TempDir::new().unwrap();
    let mut timer = KillTimer::new();
    let mut generation = 0;
    while timer.needs_more() {
        let round = timer.kills();
        let (node, kept) = open_demo(buffered(&dir)).await;
        let victim = name("victim");
        let db = node.database(&victim).await.unwrap();
        put(&kept, "/round", round.to_string()).await;
        for first in (0..3_000).step_by(500) {
            let add = |batch: Batch, n: u64| {
                batch.put(
                    key(&format!("/{n}")),
                    vec![1; if n.is_multiple_of(10) { 800 } else { 20 }],
                )
            };
            db.batch((first..first + 500).fold(Batch::new(), add))
                .await
                .unwrap();
        }
        let id = db.id();
        let digest = db.stats().unwrap().digest;
        node.close().await.unwrap();
        kill_during(&timer, dir.path(), "DELETE", "/v1/databases/victim");
        let removing = has_leftovers(dir.path());
        let (node, kept) = open_demo(buffered(&dir)).await;
        let there = node
            .databases()
            .unwrap()
            .into_iter()
            .find(|info| info.name == victim);
        if let Some(info) = there {
            timer.hit(Hit::Before);
            assert_eq!((info.id, info.generation), (id, generation));
            assert_eq!(
                node.database(&victim)
                    .await
                    .unwrap()
                    .stats()
                    .unwrap()
                    .digest,
                digest
            );
        } else {
            timer.hit(if removing { Hit::Within } else { Hit::After });
            generation += 1;
            let again = node.database(&victim).await.unwrap();
            assert_eq!((again.stats().unwrap().keys, again.id() == id), (0, false));
        }

        assert_eq!(value_at(&kept, "/round"), round.to_string());
        node.close().await.unwrap();
    }
    timer.assert_hit("a drop");
}
