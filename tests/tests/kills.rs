//! Compactions, snapshots and drops in a process that is killed at any moment of them; how kills are aimed, there and elsewhere.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kvdb::store::{Family, RocksStore};
use kvdb::{
    Batch, CompactOptions, Database, Durability, Key, ListItem, ListOptions, Node, NodeOptions,
    Prefix, StoreOptions,
};
use tempfile::TempDir;

/// How long a process may take to answer on a slow machine; nothing is measured by it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Kills in each test, many more with `KVDB_TEST_FULL=1`.
fn kills() -> u64 {
    if std::env::var_os("KVDB_TEST_FULL").is_some() {
        200
    } else {
        5
    }
}

/// Where a kill has hit something that a process does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hit {
    Before,
    Within,
    After,
}

/// Aims kills at something that a process does, however long that takes here: later if the last one came before it, earlier if it
/// came after.
pub(crate) struct Aim {
    at: Duration,
    hits: [u64; 3],
}

impl Aim {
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

    /// Whether there is to be another one: more than were asked for only until one has hit.
    pub(crate) fn goes_on(&self) -> bool {
        let within = self.hits[Hit::Within as usize] > 0;
        self.kills() < kills() || (!within && self.kills() < kills() + 50)
    }

    /// Waits for the moment of the next kill.
    pub(crate) fn wait(&self) {
        std::thread::sleep(self.at.mul_f64(rand::random_range(0.2..1.8)));
    }

    /// Starts a command and kills it.
    pub(crate) fn kill(&self, command: &mut Command) {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.wait();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub(crate) fn hit(&mut self, hit: Hit) {
        self.hits[hit as usize] += 1;
        self.at = match hit {
            Hit::Before => self.at.mul_f64(1.3),
            Hit::Within => self.at,
            Hit::After => self.at.div_f64(1.3),
        };
    }

    /// Says how many hit, and fails if none did.
    pub(crate) fn end(&self, what: &str) {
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

/// Whether a closed store has something of a drop or a move that is still to be removed or finished.
pub(crate) fn has_leftovers(store: &Path) -> bool {
    let store = RocksStore::open(store, &StoreOptions::default()).unwrap();
    store
        .raw_records(Family::Catalog)
        .unwrap()
        .iter()
        .any(|(key, _)| matches!(key[0], 3 | 6))
}

pub(crate) fn program() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.parent().and_then(Path::parent).unwrap().join("kvdb")
}

/// A process on the directory, and its URL.
fn spawn(dir: &Path) -> (Child, String) {
    let program = program();
    spawn_by(&program, &[], dir)
}

/// The same by another program, which starts it.
fn spawn_by(starter: &Path, before: &[&str], dir: &Path) -> (Child, String) {
    let port = crate::cluster::free_port();
    let mut command = Command::new(starter);
    command
        .args(before)
        .arg("run")
        .arg("--data-dir")
        .arg(dir)
        .args(["--databases", "demo", "--p2p-enabled", "false"]);
    command.args([
        "--http-listen",
        &format!("127.0.0.1:{port}"),
        "--log",
        "warn",
    ]);
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let end = Instant::now() + PATIENCE;
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(Instant::now() < end, "the process does not listen");
        std::thread::sleep(Duration::from_millis(10));
    }
    (child, format!("http://127.0.0.1:{port}"))
}

/// Sends a request to a process on the directory, and kills the process.
fn kill_during(aim: &Aim, dir: &Path, method: &'static str, path: &'static str) {
    let (mut daemon, url) = spawn(dir);
    let port = url.rsplit(':').next().unwrap().parse().unwrap();
    // The port is open before the store is, and that is not what is aimed at.
    assert!(crate::crash::ask(port, "GET", "/healthz", b"").is_some());
    let client = std::thread::spawn(move || crate::crash::ask(port, method, path, b""));
    aim.wait();
    daemon.kill().unwrap();
    daemon.wait().unwrap();
    drop(client.join().unwrap());
}

async fn open(dir: &Path) -> Node {
    Node::open(NodeOptions::new(dir).durability(Durability::Buffered))
        .await
        .unwrap()
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

fn rows(db: &Database) -> Vec<(String, Vec<u8>)> {
    let row = |item: &ListItem| match item {
        ListItem::Entry(entry) => (entry.key.to_string(), entry.value.to_vec()),
        ListItem::CommonPrefix(prefix) => panic!("{prefix:?}"),
    };
    db.list(&ListOptions::new(Prefix::root()))
        .unwrap()
        .items
        .iter()
        .map(row)
        .collect()
}

/// What the system says of a process, in KiB.
pub(crate) fn peak_memory(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[cfg(target_os = "linux")]
#[test]
fn s08_s10_with_few_files_and_connections_a_daemon_serves_and_backs_up_and_stays_small() {
    let (dir, backups) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let program = program();
    let script = [
        "-c",
        "ulimit -n 256; exec \"$0\" \"$@\"",
        program.to_str().unwrap(),
    ];
    let (mut daemon, url) = spawn_by(Path::new("/bin/sh"), &script, dir.path());
    let address = url.trim_start_matches("http://");
    let connections: Vec<TcpStream> = (0..60)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    let kvdb = |args: &[&str], input: &str| {
        let mut command = Command::new(&program);
        command
            .args(args)
            .args(["--server", &url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut client = command.spawn().unwrap();
        std::io::Write::write_all(&mut client.stdin.take().unwrap(), input.as_bytes()).unwrap();
        let output = client.wait_with_output().unwrap();
        assert!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    let keys = if std::env::var_os("KVDB_TEST_FULL").is_some() {
        100_000
    } else {
        20_000
    };
    let line = |n: u32| {
        format!(
            "{{\"key\":\"/k/{n:06}\",\"encoding\":\"utf8\",\"value\":\"{}\"}}\n",
            "v".repeat(100)
        )
    };
    let lines: String = (0..keys)
        .map(line)
        .chain([format!("{{\"end\":{{\"count\":{keys}}}}}\n")])
        .collect();
    kvdb(&["import", "--db", "demo"], &lines);
    kvdb(
        &[
            "compact",
            "--db",
            "demo",
            "--alone",
            "--min-age-seconds",
            "0",
        ],
        "",
    );
    kvdb(&["backup", backups.path().to_str().unwrap()], "");
    assert!(kvdb(&["databases"], "").contains("demo"));
    let status = kvdb(&["status", "--json"], "");
    assert!(status.contains(&format!("\"keys\":{keys}")), "{status}");
    let peak = peak_memory(daemon.id());
    assert!(peak < 256 << 10, "{peak} KiB at most");
    drop(connections);
    daemon.kill().unwrap();
    daemon.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn t02_a_compaction_killed_at_any_moment_changes_no_row() {
    let dir = TempDir::new().unwrap();
    let mut aim = Aim::new();
    while aim.goes_on() {
        let round = aim.kills();
        let node = open(dir.path()).await;
        let db = node.database(&"demo".parse().unwrap()).await.unwrap();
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
        let (before, stats) = (rows(&db), db.stats().unwrap());
        node.close().await.unwrap();
        kill_during(
            &aim,
            dir.path(),
            "POST",
            "/v1/databases/demo/compact?alone=true&min_age_seconds=0&max_bytes=0",
        );
        let node = open(dir.path()).await;
        let db = node.database(&"demo".parse().unwrap()).await.unwrap();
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
        aim.hit(match now.log_floor {
            floor if floor == stats.log_floor => Hit::Before,
            floor if floor < now.revision => Hit::Within,
            _ => Hit::After,
        });
        // What is kept is whole: it can be dropped to its end, and written on.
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
    aim.end("a compaction");
}

#[tokio::test(flavor = "multi_thread")]
async fn r12_a_snapshot_killed_at_any_moment_leaves_the_old_state_or_the_new_one() {
    let (home, mut late, mut aim) = (
        TempDir::new().unwrap(),
        crate::cluster::Node::new(),
        Aim::new(),
    );
    let listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    let network = kvdb::NetworkOptions {
        listen,
        ..kvdb::NetworkOptions::default()
    };
    let options = NodeOptions::new(home.path())
        .durability(Durability::Buffered)
        .network(network);
    let node = Node::open(options).await.unwrap();
    let db = node.database(&"demo".parse().unwrap()).await.unwrap();
    let put = |batch: Batch, n: u64| {
        batch.put(
            key(&format!("/{n}")),
            vec![1; if n.is_multiple_of(10) { 800 } else { 90 }],
        )
    };
    for first in (0..6_000).step_by(500) {
        db.batch((first..first + 500).fold(Batch::new(), put))
            .await
            .unwrap();
    }
    let alone = CompactOptions {
        alone: true,
        min_age: Some(Duration::ZERO),
        max_bytes: Some(0),
    };
    db.compact(&alone, |_| {}).await.unwrap();
    let address = node.listen_addresses()[0].clone();
    let port = address
        .to_string()
        .rsplit('/')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    while aim.goes_on() {
        let round = aim.kills();
        late.spawn(&[port]);
        late.wait_up();
        aim.wait();
        late.kill();
        let hit = {
            let path = late.dir.path().join("data/store");
            let store = RocksStore::open(&path, &StoreOptions::default()).unwrap();
            let record = store.databases().unwrap().into_iter().next();
            let found = record
                .map(|record| store.verify(&record.id).unwrap())
                .unwrap_or_default();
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
        aim.hit(hit);
        if hit == Hit::After {
            // It needs no snapshot any more; the next one does.
            late = crate::cluster::Node::new();
        }
        // What is there is not asked for again, but what came since is.
        db.put(&key(&format!("/round/{round}")), "v").await.unwrap();
    }
    late.start(&[port]);
    let digest = db.stats().unwrap().digest.to_string();
    let end = Instant::now() + PATIENCE;
    while late.state().is_none_or(|(_, there)| there != digest) {
        assert!(Instant::now() < end, "never equal:\n{}", late.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    aim.end("a snapshot");
    late.kill();
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn t05_a_drop_killed_at_any_moment_leaves_a_database_whole_or_gone() {
    let dir = TempDir::new().unwrap();
    let (mut aim, mut generation) = (Aim::new(), 0);
    while aim.goes_on() {
        let round = aim.kills();
        let node = open(dir.path()).await;
        let (kept, victim) = (
            node.database(&"demo".parse().unwrap()).await.unwrap(),
            "victim".parse().unwrap(),
        );
        let db = node.database(&victim).await.unwrap();
        kept.put(&key("/round"), round.to_string()).await.unwrap();
        for first in (0..3_000).step_by(500) {
            let put = |batch: Batch, n: u64| {
                batch.put(
                    key(&format!("/{n}")),
                    vec![1; if n.is_multiple_of(10) { 800 } else { 20 }],
                )
            };
            db.batch((first..first + 500).fold(Batch::new(), put))
                .await
                .unwrap();
        }
        let (id, digest) = (db.id(), db.stats().unwrap().digest);
        node.close().await.unwrap();
        kill_during(&aim, dir.path(), "DELETE", "/v1/databases/victim");
        let removing = has_leftovers(&dir.path().join("store"));
        let node = open(dir.path()).await;
        let there = node
            .databases()
            .unwrap()
            .into_iter()
            .find(|info| info.name == victim);
        if let Some(info) = there {
            aim.hit(Hit::Before);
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
            aim.hit(if removing { Hit::Within } else { Hit::After });
            generation += 1;
            let again = node.database(&victim).await.unwrap();
            assert_eq!((again.stats().unwrap().keys, again.id() == id), (0, false));
        }
        let kept = node.database(&"demo".parse().unwrap()).await.unwrap();
        assert_eq!(
            kept.get(&key("/round")).unwrap().unwrap().value,
            round.to_string()
        );
        node.close().await.unwrap();
    }
    aim.end("a drop");
}
