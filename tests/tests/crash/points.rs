//! Crashes at any write, sync or send, with and without the loss of unsynced data.
//!
//! After each crash the store opens, its state equals a fold over its blocks, every confirmed write
//! exists, no dot names two blocks, and the node converges with its peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crdt::testing::Reference;
use crdt::{Block, BlockHash, Dot, KeyRange, LogEntry, Prefix, Projection, View as _};
use harness::disk::{Call, Disk, Loss, When};
use harness::embedded::{key, network};
use harness::http::Response;
use harness::{Node, StopAtEnd, env_or, free_port, http, key_path, loopback, wait_for};
use kvdb::{Database, DatabaseId, Key, NetworkOptions, Node as Library, Order};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::{buffered, open_demo, open_store};

const WRITERS: u64 = 3;
const KEYS: u64 = 12;
/// Each run uses new nodes, so that folding all blocks stays quick.
const CRASHES_PER_RUN: u64 = 20;

/// The values a key may have: the last durable one and later attempts. `None` is a delete.
type Candidates = BTreeMap<String, Vec<Option<String>>>;

/// Every block seen so far.
type Seen = BTreeMap<Dot, BlockHash>;

/// The node that never crashes.
struct Peer {
    node: Library,
    db: Database,
    dir: tempfile::TempDir,
    port: u16,
}

impl Peer {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let network = NetworkOptions {
            listen: vec![loopback(port).parse().unwrap()],
            rebroadcast_interval: Duration::from_secs(1),
            ..network()
        };
        let (node, db) = open_demo(buffered(&dir).network(network)).await;
        Self {
            node,
            db,
            dir,
            port,
        }
    }
}

/// Writes sequentially until the node is gone.
fn write(
    url: &str,
    writer: u64,
    round: u64,
    keeps_buffered: bool,
    stop: &AtomicBool,
) -> Candidates {
    let mut candidates = Candidates::new();
    for n in 0.. {
        let key = format!("/w/{writer}/{}", n % KEYS);
        let sync = (n + writer).is_multiple_of(2);
        let value = (n % 7 != 6).then(|| {
            format!(
                "{round} {n} {}",
                "x".repeat(usize::try_from(n % 5 * 300).unwrap())
            )
        });
        let path = format!(
            "{}?durability={}",
            key_path(&key),
            if sync { "sync" } else { "buffered" }
        );
        let tried = candidates.entry(key).or_default();
        tried.push(value.clone());
        let method = if value.is_some() { "PUT" } else { "DELETE" };
        let response = http::request(
            url,
            method,
            &path,
            &[],
            value.unwrap_or_default().as_bytes(),
        );
        match response.as_ref().map(|response| response.status) {
            Some(200) if sync || keeps_buffered => {
                // A durable write rules out all earlier candidates.
                let last = tried.pop().unwrap_or_default();
                tried.clear();
                tried.extend([Some(CERTAIN.to_owned()), last]);
            }
            Some(200) => {}
            Some(_) => panic!("{response:?}"),
            None => return candidates,
        }
        if stop.load(Ordering::Relaxed) {
            return candidates;
        }
    }
    candidates
}

/// Precedes a value that replaces all earlier candidates.
const CERTAIN: &str = "\0certain";

fn merge(all: &mut Candidates, new: Candidates) {
    for (key, tried) in new {
        let values = all.entry(key).or_insert_with(|| vec![None]);
        for value in tried {
            if value.as_deref() == Some(CERTAIN) {
                values.clear();
            } else {
                values.push(value);
            }
        }
    }
}

/// Checks the invariants of a closed store, and returns the fold of its blocks.
fn inspect(dir: &std::path::Path, seen: &mut Seen) -> (DatabaseId, Reference) {
    let store = open_store(dir);
    let id = DatabaseId::of(&"demo".parse().unwrap(), 0);
    let mut blocks: Vec<Block> = Vec::new();
    let view = store.snapshot(&id).unwrap();
    let mut revisions = 0;
    for entry in view.log(1) {
        let LogEntry { revision, dot, .. } = entry.unwrap();
        revisions += 1;
        assert_eq!(revision, revisions, "a gap in the log");
        assert!(dot.seq > 0, "the copy has caught up by rows");
        let stored = view.block(&dot).unwrap().unwrap();
        let block = Block::from_store(stored.bytes).unwrap();
        assert_eq!((block.dot(), stored.revision), (dot, revision));
        blocks.push(block);
    }
    for block in &blocks {
        let known = seen.entry(block.dot()).or_insert(block.hash());
        assert_eq!(*known, block.hash(), "{} names two blocks", block.dot());
    }
    let reference = Reference::fold(&blocks);
    let state = view.state().unwrap();
    assert_eq!(
        state.meta.digest, reference.digest,
        "the digest is not that of the blocks"
    );
    assert_eq!(state.heads, reference.heads);
    assert_eq!(state.meta.revision, revisions);
    let vv: BTreeMap<_, _> = state
        .vv
        .iter()
        .map(|(replica, entry)| (*replica, entry.seq))
        .collect();
    assert_eq!(vv, reference.vv.iter().collect());
    let mut rows = BTreeMap::new();
    for row in view.scan(
        KeyRange::of(&Prefix::root()),
        Order::Ascending,
        Projection::Rows,
    ) {
        let (key, row) = row.unwrap();
        let mut siblings = row.siblings().to_vec();
        for sibling in siblings
            .iter_mut()
            .filter(|sibling| sibling.value.is_none())
        {
            sibling.value = view.value(&key, &sibling.dot).unwrap();
        }
        rows.insert(key, siblings);
    }
    assert_eq!(rows, reference.rows, "the rows are not those of the blocks");
    assert_eq!(state.meta.keys, reference.rows.len() as u64);
    (id, reference)
}

fn check_candidates(candidates: &Candidates, reference: &Reference) {
    for (key, allowed) in candidates {
        let row = reference.rows.get(&Key::parse(key).unwrap());
        let value = row.and_then(|siblings| siblings.first()?.value.clone());
        let value = value.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
        assert!(
            allowed.contains(&value),
            "{key} is {value:?}, allowed are {allowed:?}"
        );
    }
}

/// A node that crashes repeatedly, and its peer.
struct Run {
    node: Node,
    disk: Disk,
    peer: Peer,
    seen: Seen,
    candidates: Candidates,
    random: StdRng,
    crashes: BTreeMap<String, u64>,
}

impl Run {
    /// Crashes the node's first start, and then lets the nodes meet before their first block. Otherwise one would get its first copy as
    /// rows, and lack the blocks to fold.
    async fn meet(&mut self) {
        let count = self.random.random_range(1..50);
        self.disk
            .crash_at(Call::Write, When::Torn, count, Loss::Half);
        self.node.spawn_with(&[self.peer.port]);
        wait_for("the node to be up or to crash", || {
            self.node.exit_status().is_some() || self.node.get("/healthz").is_some()
        });
        self.node.kill();
        self.disk.heal();
        self.node.spawn_with(&[self.peer.port]);
        harness::embedded::eventually("the nodes to meet", async || {
            !self.peer.db.known_peers().await.is_empty()
        })
        .await;
        self.peer.db.put(&key("/peer/0"), "first").await.unwrap();
        harness::wait_ok("the first block", || self.node.read("/peer/0"));
        self.node.kill();
        self.heal();
    }

    /// Starts the node, crashes it at a random point under load, and checks its store.
    fn round(&mut self, round: u64) {
        let points = [
            (Call::Write, When::Before),
            (Call::Sync, When::Before),
            (Call::Send, When::Before),
            (Call::Write, When::Torn),
            (Call::Sync, When::After),
            (Call::Send, When::Torn),
            (Call::Write, When::After),
            (Call::Send, When::After),
        ];
        let drawn = points[self.random.random_range(0..points.len())];
        // The first rounds cover every point once.
        let (point, when) = points
            .get(usize::try_from(round).unwrap())
            .copied()
            .unwrap_or(drawn);
        let loss = [Loss::None, Loss::All, Loss::Half][self.random.random_range(0..3)];
        let most = if self.random.random_range(0..3) == 0 {
            8
        } else {
            150
        };
        let count = self.random.random_range(1..most);
        // Some crashes happen during startup.
        let early = self.random.random_range(0..4) == 0;
        let bootstrap = [self.peer.port];
        self.disk.heal();
        if early {
            self.disk.crash_at(point, when, count, loss);
        }
        self.node.spawn_with(&bootstrap);
        // Writes lost earlier return from the peer. A delete before that would miss them.
        let path = if loss == Loss::None {
            "/readyz"
        } else {
            "/healthz"
        };
        wait_for("the node to be up or to crash", || {
            self.node.exit_status().is_some()
                || self.node.get(path).and_then(Response::ok).is_some()
        });
        if !early {
            self.disk.crash_at(point, when, count, loss);
        }
        let crashed = self.write_until_crash(round, loss == Loss::None);
        let label = format!(
            "{point:?} {when:?} loss {loss:?}{}",
            if early { " early" } else { "" }
        );
        *self
            .crashes
            .entry(if crashed {
                label
            } else {
                "from outside".to_owned()
            })
            .or_default() += 1;
        let (_, reference) = inspect(&self.node.path("data"), &mut self.seen);
        check_candidates(&self.candidates, &reference);
    }

    /// Returns whether the injected crash happened.
    fn write_until_crash(&mut self, round: u64, keeps_buffered: bool) -> bool {
        let stop = AtomicBool::new(false);
        let url = &self.node.url();
        let stopped = &stop;
        let mut crashed = false;
        let written = std::thread::scope(|scope| {
            let stop_at_end = StopAtEnd(stopped);
            let writer =
                |writer| scope.spawn(move || write(url, writer, round, keeps_buffered, stopped));
            let writers: Vec<_> = (0..WRITERS).map(writer).collect();
            let end = Instant::now() + Duration::from_secs(15);
            let mut n = 0;
            while !crashed && Instant::now() < end {
                n += 1;
                let key = key(&format!("/peer/{}", n % KEYS));
                // Needs tokio's executor: under another, the task's budget is never refilled.
                let put = self.peer.db.put(&key, format!("{round} {n}"));
                tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(put))
                    .unwrap();
                std::thread::sleep(Duration::from_millis(5));
                crashed = self.node.exit_status().is_some();
                if writers
                    .iter()
                    .all(std::thread::ScopedJoinHandle::is_finished)
                    && !crashed
                {
                    // The node is starting or exiting.
                    std::thread::sleep(Duration::from_millis(100));
                    crashed = self.node.exit_status().is_some();
                    break;
                }
            }
            drop(stop_at_end);
            self.node.kill();
            writers
                .into_iter()
                .map(|writer| writer.join().unwrap())
                .collect::<Vec<_>>()
        });

        for new in written {
            merge(&mut self.candidates, new);
        }
        crashed
    }

    /// Restarts the node without faults and waits until it converges with the peer.
    fn heal(&mut self) {
        self.disk.heal();
        self.node.spawn_with(&[self.peer.port]);
        wait_for("equal copies", || {
            let stats = self.peer.db.stats().unwrap();
            self.node.state() == Some((stats.keys, stats.digest.to_string()))
        });
        self.node.kill();
        let (_, reference) = inspect(&self.node.path("data"), &mut self.seen);
        check_candidates(&self.candidates, &reference);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux for fault injection"]
async fn crash_at_any_write_sync_or_send_loses_no_confirmed_write() {
    let cycles = env_or("CYCLES", 30);
    let seed = env_or("SEED", 1);
    let mut done = 0;
    let mut crashes: BTreeMap<String, u64> = BTreeMap::new();
    while done < cycles {
        let mut node = Node::demo().keyed();
        let disk = Disk::under(&mut node);
        let peer = Peer::start().await;
        let random = StdRng::seed_from_u64(seed * 1_000_003 + done);
        let mut run = Run {
            node,
            disk,
            peer,
            seen: Seen::new(),
            candidates: Candidates::new(),
            random,
            crashes: BTreeMap::new(),
        };
        run.meet().await;
        let last = (done + CRASHES_PER_RUN).min(cycles);
        while done < last {
            run.round(done);
            done += 1;
            if done % 5 == 0 || done == last {
                run.heal();
            }
        }
        let Run {
            peer: Peer { node, db, dir, .. },
            mut seen,
            crashes: new,
            ..
        } = run;
        drop(db);
        node.close().await.unwrap();
        inspect(dir.path(), &mut seen);
        for (label, count) in new {
            *crashes.entry(label).or_default() += count;
        }
    }
    println!("{done} ends: {crashes:?}");
    let outside = crashes.get("from outside").copied().unwrap_or(0);
    assert!(
        outside * 2 < done,
        "too few of {done} crashes were injected: {crashes:?}"
    );
    for point in [Call::Write, Call::Sync, Call::Send] {
        let hit = crashes
            .keys()
            .any(|label| label.starts_with(&format!("{point:?} ")));
        assert!(hit, "no crash at a {point:?}: {crashes:?}");
    }
}
