//! Helpers for tests that use the `kvdb` library.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use harness::embedded::{eventually, key, name};
use harness::stdout;
use kvdb::store::RocksStore;
use kvdb::{
    CompactOptions, Database, Digest, Dot, Durability, HistoryOptions, ListItem, ListOptions,
    Multiaddr, NetworkOptions, Node, NodeOptions, Prefix, StoreOptions,
};
use tempfile::TempDir;

pub(crate) fn temp_dirs<const N: usize>() -> [TempDir; N] {
    std::array::from_fn(|_| TempDir::new().unwrap())
}

/// Options for a node without a network that does not sync each write.
pub(crate) fn buffered(dir: impl AsRef<Path>) -> NodeOptions {
    NodeOptions::new(dir.as_ref()).durability(Durability::Buffered)
}

/// Listens on a free port and dials these peers.
pub(crate) fn seeded(bootstrap: &[Multiaddr]) -> NetworkOptions {
    NetworkOptions {
        bootstrap: bootstrap.to_vec(),
        ..harness::embedded::network()
    }
}

/// History that is compacted only on demand, at any age.
pub(crate) fn manual_history() -> HistoryOptions {
    HistoryOptions {
        min_age: Duration::ZERO,
        interval: None,
        ..HistoryOptions::default()
    }
}

/// Compacts all history, whether or not peers have it.
pub(crate) const ALL_HISTORY: CompactOptions = CompactOptions {
    alone: true,
    min_age: Some(Duration::ZERO),
    max_bytes: Some(0),
};

/// Opens a node and its database `demo`.
pub(crate) async fn open_demo(options: NodeOptions) -> (Node, Database) {
    let node = Node::open(options).await.unwrap();
    let db = open_db(&node, "demo").await;
    (node, db)
}

pub(crate) async fn open_db(node: &Node, text: &str) -> Database {
    node.database(&name(text)).await.unwrap()
}

/// Opens the store in a closed node's data directory.
pub(crate) fn open_store(dir: impl AsRef<Path>) -> RocksStore {
    RocksStore::open(&dir.as_ref().join("store"), &StoreOptions::default()).unwrap()
}

pub(crate) async fn put(db: &Database, text: &str, value: impl Into<Bytes>) -> Dot {
    db.put(&key(text), value).await.unwrap()
}

/// The value of a key that must exist.
#[track_caller]
pub(crate) fn value_at(db: &Database, text: &str) -> Bytes {
    db.get(&key(text)).unwrap().expect(text).value
}

/// Every live entry, with its dot, stamp and value.
pub(crate) fn rows(db: &Database) -> Vec<ListItem> {
    let mut rows = Vec::new();
    let mut options = ListOptions::new(Prefix::root());
    loop {
        let page = db.list(&options).unwrap();
        rows.extend(page.items);
        let Some(next) = page.next else { return rows };
        options = options.after(next);
    }
}

/// The key count, digest, head count and version vector hash.
pub(crate) fn state(db: &Database) -> (u64, Digest, usize, [u8; 32]) {
    let stats = db.stats().unwrap();
    (stats.keys, stats.digest, stats.heads, stats.vv_hash)
}

/// Waits until all replicas have the same [`state`], and returns their key count.
pub(crate) async fn converge(all: &[&Database]) -> u64 {
    eventually("equal replicas", async || {
        let mut states: Vec<_> = all.iter().map(|db| state(db)).collect();
        states.dedup();
        if states.len() == 1 {
            Ok(states[0].0)
        } else {
            Err(states)
        }
    })
    .await
}

/// Deterministic bytes that do not compress.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    use rand::{Rng as _, SeedableRng as _};
    let mut bytes = vec![0; len];
    rand::rngs::SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Flips two bits, which a start cannot correct, in the middle of a closed store's largest file with this extension. Returns the file.
pub(crate) fn flip_two_bits(store: &Path, extension: &str) -> PathBuf {
    let file = std::fs::read_dir(store)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|it| it == extension))
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 3;
    std::fs::write(&file, bytes).unwrap();
    file
}

/// Copies a directory to a path that does not exist yet, or into an empty directory.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    stdout(Command::new("cp").arg("-Rp").arg(from.join(".")).arg(to));
}

/// A file system that is unmounted when dropped. Needs root.
pub(crate) struct Mount(PathBuf);

impl Mount {
    pub(crate) fn new(args: &[&str], at: &Path) -> Self {
        stdout(Command::new("mount").args(args).arg(at));
        Self(at.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}
