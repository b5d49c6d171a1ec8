//! Tests of the store through its own doors, with write sets made by real replicas.

mod building;
mod checkpoint;
mod checksums;
mod contract;
mod corrupt_tables;
mod damage;
mod expiry;
mod leftovers;
mod lost_files;
mod migrate;
#[path = "../../../proto/src/replication/sync/catch_up/tests/model.rs"]
mod model;
mod moving;
mod open;
mod padding;
mod queues;
mod reads;
mod removal;
mod shared_values;
mod space;
mod trash;
mod trash_limits;
mod trash_model;
mod verify;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use crdt::{
    Change, DatabaseId, DatabaseName, Durability, Ed25519Signer, Effect, Env, Input, Key, LocalOp,
    LocalWrite, PendingLimits, Replica, RequestId, Step, Store as _, Token, View as _, WallTime,
};
use kvdb_proto as proto;
use tempfile::TempDir;

use super::{RocksStore, StoreError, StoreOptions};

pub(super) fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

pub(super) fn name(text: &str) -> DatabaseName {
    DatabaseName::parse(text).unwrap()
}

pub(super) fn open(path: &Path) -> RocksStore {
    RocksStore::open(path, &StoreOptions::default()).unwrap()
}

/// Every file with its bytes.
pub(super) fn files(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
    // RocksDB may be deleting an obsolete file.
    entries
        .filter_map(|entry| {
            Some((
                entry.file_name().into_string().unwrap(),
                fs::read(entry.path()).ok()?,
            ))
        })
        .collect()
}

pub(super) fn copy(from: &Path) -> TempDir {
    let to = TempDir::new().unwrap();
    for (name, bytes) in files(from) {
        fs::write(to.path().join(name), bytes).unwrap();
    }
    to
}

/// Incompressible bytes.
pub(super) fn noise(seed: u64, len: usize) -> Vec<u8> {
    use rand::{Rng as _, SeedableRng as _};
    let mut bytes = vec![0; len];
    rand::rngs::SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// A directory with a store and one replica that writes to it.
pub(super) struct Fixture {
    pub(super) dir: TempDir,
    pub(super) store: RocksStore,
    pub(super) writer: Writer,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let store = open(dir.path());
        let writer = Writer::new(&store, "demo");
        Self { dir, store, writer }
    }

    pub(super) fn put(&mut self, at: &str, value: &[u8]) -> Vec<Effect> {
        self.writer.put(&mut self.store, at, value)
    }

    pub(super) fn delete(&mut self, at: &str) {
        self.writer
            .write(&mut self.store, at, Change::Tombstone, None)
            .unwrap();
    }

    /// Discards the history up to a revision.
    pub(super) fn truncate(&mut self, through: u64) {
        self.writer
            .step(&mut self.store, truncation(through))
            .unwrap();
    }

    pub(super) fn sync(&self) {
        self.store.0.inner.sync().unwrap();
    }

    /// The files that killing the process would leave.
    pub(super) fn killed(&self) -> TempDir {
        let rocks = self.store.0.inner.rocks();
        rocks
            .wait_for_compact(&rocksdb::WaitForCompactOptions::default())
            .unwrap();
        copy(self.dir.path())
    }

    /// Closes the store and gives its directory back.
    pub(super) fn close(self) -> (TempDir, DatabaseId) {
        (self.dir, self.writer.replica.database())
    }
}

pub(super) struct Writer {
    pub(super) replica: Replica,
    nonce: u64,
}

impl Writer {
    pub(super) fn new(store: &RocksStore, database: &str) -> Self {
        let id = store.open_database(&name(database)).unwrap().id;
        let state = store.view(&id).unwrap().state().unwrap();
        Self {
            nonce: state.vv.len() as u64,
            replica: Replica::resume(id, state, PendingLimits::default()),
        }
    }

    pub(super) fn put(&mut self, store: &mut RocksStore, at: &str, value: &[u8]) -> Vec<Effect> {
        self.write(store, at, put(value), None).unwrap()
    }

    pub(super) fn write(
        &mut self,
        store: &mut RocksStore,
        at: &str,
        change: Change,
        request: Option<RequestId>,
    ) -> Result<Vec<Effect>, StoreError> {
        let input = Input::Write(vec![LocalWrite {
            token: Token(0),
            request,
            ops: vec![LocalOp::new(key(at), change)],
        }]);
        self.step(store, input)
    }

    pub(super) fn step(
        &mut self,
        store: &mut RocksStore,
        input: Input,
    ) -> Result<Vec<Effect>, StoreError> {
        let signer = Ed25519Signer::from_seed([7; 32]);
        let nonce = self.nonce;
        let mut env = Env {
            now: WallTime(1_000),
            signer: &signer,
            random: &mut || nonce,
        };
        let mut turn = self.replica.begin();
        self.replica.handle(
            input,
            &mut env,
            &store.view(&self.replica.database())?,
            &mut turn,
        )?;
        let step = self.replica.finish(turn);
        let mut committed = Step::commit_all(vec![step], store, Durability::Buffered)?;
        Ok(committed.remove(0).effects)
    }
}

pub(super) fn truncation(through: u64) -> Input {
    Input::Truncate {
        token: Token(0),
        through,
        limit: usize::MAX,
    }
}

pub(super) fn put(value: &[u8]) -> Change {
    Change::Put {
        value: Bytes::copy_from_slice(value),
        expiry: None,
    }
}
