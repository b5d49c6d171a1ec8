//! A node's data directories (shards), each with a store and an engine: finds, creates and removes databases across them.
//!
//! A database stays in one shard, so listings never merge shards and compaction in one cannot stall writes in another. Name lookups search
//! the catalogues in directory order. If a directory cannot be opened, only its own databases are unavailable (see the `index` module).

mod backend;
mod error;
mod health;
pub(crate) mod identity;
mod impairments;
mod index;
mod list;
mod listing;
pub(crate) mod markers;
mod moving;
mod open;
mod partitions;
mod placement;
mod shard;
mod status;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crdt::{DatabaseId, DatabaseName};
use futures::future::BoxFuture;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::ReadError;
use kvdb_proto::format::shard_index::Place;
use parking_lot::Mutex;

use crate::store::{DatabaseRecord, RocksStore, Usage};

pub(crate) use backend::EngineBackend;
pub(crate) use error::PlaceError;
pub use health::DiskStats;
pub use index::{IndexedDirectory, indexed_directories};
pub use moving::{MoveError, MoveStep, Moved, move_database};
pub(crate) use open::{Stores, store_path};
pub(crate) use partitions::{BALANCED, Move, Plan};
pub(crate) use shard::Shard;
pub use status::{DatabaseInfo, ShardStatus};

use index::IndexFile;
use listing::DatabaseListing;
use shard::Lost;

/// A database's catalogue record, and the shard that has it.
#[derive(Debug)]
pub(crate) struct FoundDatabase {
    pub(crate) shard: Arc<Shard>,
    pub(crate) record: DatabaseRecord,
}

/// All data directories of a node.
#[derive(Debug)]
pub(crate) struct Shards {
    /// The directories that were opened. Never empty.
    open: list::GrowingList<Arc<Shard>>,
    /// The options for all stores together; each store gets a share.
    options: crate::store::StoreOptions,
    /// Notified when a directory was added.
    pub(crate) added: tokio::sync::Notify,
    /// Write-locked while a database changes its catalogue, so that a search finds it exactly once. Taken after `notes`.
    switching: parking_lot::RwLock<()>,
    lost: Vec<Lost>,
    /// Never wait for a store while holding this lock.
    shadowed: Mutex<BTreeSet<ShadowedCopy>>,
    home: PathBuf,
    /// The data directory index, locked while a database is created or dropped. `None` if the node has only ever had one directory.
    notes: Mutex<Option<IndexFile>>,
    /// Free bytes below which any disk counts as low.
    pub(crate) warn_below: AtomicU64,
    /// Why a configured directory is not in use.
    pub(crate) not_added: Mutex<Option<String>>,
    /// Set once the node is a fleet member.
    pub(crate) quorum_check: Mutex<Option<ReadQuorumCheck>>,
}

/// A copy that is not served. Either another directory has the same name and takes precedence, or the copy's move is in progress or has
/// failed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShadowedCopy {
    /// The position of the copy's directory among the open shards.
    at: usize,
    name: DatabaseName,
}

impl ShadowedCopy {
    fn new(at: usize, name: DatabaseName) -> Self {
        Self { at, name }
    }
}

/// Catches a database up with a read quorum, and returns whether that has succeeded.
pub(crate) struct ReadQuorumCheck(
    pub(crate) Box<dyn Fn(DatabaseId) -> BoxFuture<'static, bool> + Send>,
);

impl std::fmt::Debug for ReadQuorumCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReadQuorumCheck")
    }
}

impl Shards {
    /// Tells admission which databases are reserved, and which peers are edge replicas.
    pub(crate) fn use_policy_of(&self, net: &crate::transport::NetHandle) {
        for shard in self.all() {
            let gate = net.gate.clone();
            shard
                .engine
                .gauge()
                .use_policy(Box::new(move || gate.policy()));
        }
    }

    /// The first data directory, which has the identity.
    pub(crate) fn home(&self) -> &Path {
        &self.home
    }

    pub(crate) fn all(&self) -> &[Arc<Shard>] {
        &self.open
    }

    /// The shard that has the database open. With a single shard, returns it without checking.
    pub(crate) fn of(&self, database: &DatabaseId) -> Option<&Arc<Shard>> {
        match self.all() {
            [only] => Some(only),
            all => all
                .iter()
                .find(|shard| shard.engine.shared(database).is_some()),
        }
    }

    pub(crate) fn open_databases(&self) -> Vec<DatabaseId> {
        self.open
            .iter()
            .flat_map(|shard| shard.engine.open_databases())
            .collect()
    }

    /// Finds a database's shard and catalogue record. A store's read error is returned only if no other store has the name.
    pub(crate) fn find(&self, name: &DatabaseName) -> Result<Option<FoundDatabase>, PlaceError> {
        let _stable = self.switching.read();
        let mut failed = None;
        let mut unserved = None;
        for (at, shard) in self.open.iter().enumerate() {
            match shard.read(|store| store.find_database(name)) {
                Ok(Some(record)) if !self.is_shadowed(at, name) => {
                    return Ok(Some(FoundDatabase {
                        shard: Arc::clone(shard),
                        record,
                    }));
                }
                Ok(Some(_)) if name.is_partition() => unserved = Some(shard),
                Ok(_) => {}
                Err(error) => failed = Some(error),
            }
        }
        if let Some(lost) = self.lost.iter().find(|lost| lost.places.contains_key(name)) {
            return Err(PlaceError::Unavailable {
                directory: lost.directory.clone(),
                cause: lost.cause.clone(),
            });
        }
        if let Some(shard) = unserved {
            return Err(PlaceError::Unavailable {
                directory: shard.directory.clone(),
                cause: format!("the move of {name} has failed; restart the node"),
            });
        }
        failed.map_or(Ok(None), |error| Err(error.into()))
    }

    /// The database's current generation or, if it does not exist, the lowest generation in which it can be created.
    pub(crate) fn generation(&self, name: &DatabaseName) -> Result<u64, PlaceError> {
        match self.find(name)? {
            Some(found) => Ok(found.record.generation),
            None => Ok(self.next_generation(name)?),
        }
    }

    fn next_generation(&self, name: &DatabaseName) -> Result<u64, ReadError> {
        let next = |shard: &Arc<Shard>| shard.read(|store| store.next_generation(name));
        self.open
            .iter()
            .map(next)
            .try_fold(0, |greatest, next| Ok(greatest.max(next?)))
    }

    /// Finds a database, or creates it in the least loaded directory with a generation of at least `at_least`. Calls must be serialized.
    pub(crate) fn find_or_make(
        &self,
        name: &DatabaseName,
        at_least: u64,
    ) -> Result<FoundDatabase, PlaceError> {
        if let Some(found) = self.find(name)? {
            return Ok(found);
        }
        let mut notes = self.notes.lock();
        // Check again under the lock: an earlier call whose caller stopped waiting may have created the database meanwhile.
        if let Some(found) = self.find(name)? {
            return Ok(found);
        }
        let generation = self.next_generation(name)?.max(at_least);
        let shard = placement::least_loaded(self.all(), name)?;
        if let Some(notes) = notes.as_mut() {
            self.renew(notes)?;
            // Update the index first. A database missing from it could be created again elsewhere while its directory is unavailable.
            let place = Place {
                store: shard.id,
                generation,
                live: true,
            };
            notes
                .add(name, &place)
                .map_err(|error| PlaceError::Notes(error.to_string()))?;
        }
        let record = shard.read(|store| store.open_generation(name, generation))?;
        Ok(FoundDatabase { shard, record })
    }

    /// Removes a database from a store. With `drop`, its generation ends; otherwise only this node's copy is removed. The engine must not
    /// have the database open, and calls must be serialized.
    pub(crate) fn unlink(
        &self,
        shard: &Shard,
        name: &DatabaseName,
        drop: bool,
    ) -> Result<(), PlaceError> {
        if drop {
            self.drop_shadowed(name)?;
        }
        let dropped = shard.read(|store| {
            if drop {
                store.drop_database(name)
            } else {
                store.remove_database(name)
            }
        })?;
        let mut notes = self.notes.lock();
        if let (Some(notes), Some(record)) = (notes.as_mut(), dropped) {
            let place = Place {
                store: shard.id,
                generation: record.generation + u64::from(drop),
                live: false,
            };
            // The removal stands even if the index update fails. At worst, the name is refused while this directory is unavailable.
            if let Err(error) = self.renew(notes).and_then(|()| {
                notes
                    .add(name, &place)
                    .map_err(|error| PlaceError::Notes(error.to_string()))
            }) {
                tracing::warn!(%name, ?error, "cannot record a dropped database in the data directory index");
            }
        }
        Ok(())
    }

    /// Drops the unserved duplicates of a database. Otherwise the next start would serve one of them.
    fn drop_shadowed(&self, name: &DatabaseName) -> Result<(), ReadError> {
        for (at, shard) in self.open.iter().enumerate() {
            if self.is_shadowed(at, name) {
                shard.read(|store| store.drop_database(name))?;
                self.shadowed
                    .lock()
                    .remove(&ShadowedCopy::new(at, name.clone()));
            }
        }
        Ok(())
    }

    /// Lists up to `limit` databases after `after`, sorted by name across all directories. Includes the databases that cannot be opened.
    pub(crate) fn databases_after(
        &self,
        after: Option<&DatabaseName>,
        limit: usize,
    ) -> Result<Vec<DatabaseInfo>, ReadError> {
        let _stable = self.switching.read();
        let mut listing = DatabaseListing::new(&self.home, after, limit);
        for lost in &self.lost {
            listing.add_lost(lost);
        }
        for (at, shard) in self.open.iter().enumerate() {
            listing.add_shard(shard, |name| !self.is_shadowed(at, name))?;
        }
        Ok(listing.finish())
    }

    /// Fails if a purge cannot reach every copy: a directory is unavailable, or has an unserved
    /// duplicate of the database.
    pub(crate) fn check_erasable(&self, database: Option<DatabaseId>) -> Result<(), ReadError> {
        if let Some(lost) = self.lost.first() {
            let cause = format!(
                "data directory {} is unavailable; mount it and restart, or abandon it",
                lost.directory.display()
            );
            return Err(ReadError::Store { cause });
        }
        let shadowed = self.shadowed.lock().clone();
        for ShadowedCopy { at, name } in shadowed {
            let shard = self.open.get(at).ok_or(ReadError::Closed)?;
            let duplicate = shard.read(|store| store.find_database(&name))?;
            if duplicate.is_some_and(|record| Some(record.id) == database) {
                let cause = format!(
                    "data directory {} has a duplicate of {name}; abandon and wipe that directory, or drop the database",
                    shard.directory.display()
                );
                return Err(ReadError::Store { cause });
            }
        }
        Ok(())
    }

    fn is_shadowed(&self, at: usize, name: &DatabaseName) -> bool {
        let shadowed = self.shadowed.lock();
        !shadowed.is_empty() && shadowed.contains(&ShadowedCopy::new(at, name.clone()))
    }

    /// The space on a database's disk or, if the database does not exist, on the disk with the most free space.
    pub(crate) fn space_for(&self, name: &DatabaseName) -> Result<Space, ReadError> {
        let free = |shard: &Shard| shard.read(RocksStore::space);
        for (at, shard) in self.open.iter().enumerate() {
            if !self.is_shadowed(at, name)
                && shard.read(|store| store.find_database(name))?.is_some()
            {
                return free(shard);
            }
        }
        self.open
            .iter()
            .map(|shard| free(shard))
            .try_fold(Space::default(), |most, next| {
                Ok(std::cmp::max_by_key(most, next?, |it| it.free))
            })
    }

    /// The total disk usage. Skips unreadable directories, whose errors appear in their status, and fails only if all are unreadable.
    pub(crate) fn usage(&self) -> Result<Usage, ReadError> {
        let mut sum = Usage::default();
        let mut last = None;
        let mut read = 0;
        for shard in self.all() {
            match shard.read(RocksStore::usage) {
                Ok(used) => {
                    read += 1;
                    sum.total.live += used.total.live;
                    sum.total.history += used.total.history;
                    sum.total.engine += used.total.engine;
                    sum.databases.extend(used.databases);
                }
                Err(error) => {
                    shard.note_failure(Some(error.to_string()));
                    last = Some(error);
                }
            }
        }
        last.filter(|_| read == 0).map_or(Ok(sum), Err)
    }

    /// The total number of write stalls in all readable stores.
    pub(crate) fn write_stalls(&self) -> u64 {
        self.open
            .iter()
            .filter_map(|shard| shard.read(RocksStore::write_stalls).ok())
            .sum()
    }

    /// The status of every directory, including those that could not be opened.
    pub(crate) fn status(&self) -> Vec<ShardStatus> {
        let open = self.open.iter().map(|shard| ShardStatus {
            directory: shard.directory.clone(),
            store_id: shard.id,
            open_databases: shard.engine.open_databases().len(),
            poisoned: shard.engine.poison(),
            unavailable: None,
            failing: shard.failing.lock().clone(),
            lost_writes: shard.lost_writes.clone(),
        });
        let lost = self.lost.iter().map(|lost| ShardStatus {
            directory: lost.directory.clone(),
            store_id: lost.id,
            open_databases: 0,
            poisoned: None,
            unavailable: Some(lost.cause.clone()),
            failing: None,
            lost_writes: None,
        });
        open.chain(lost).collect()
    }

    /// The cause of the first poisoned store, if any.
    pub(crate) fn poison(&self) -> Option<String> {
        let several = self.open.len() > 1;
        self.open.iter().find_map(|shard| {
            let cause = shard.engine.poison()?;
            Some(if several {
                format!("in {}: {cause}", shard.directory.display())
            } else {
                cause
            })
        })
    }

    /// The size of all engines' queued and running work, in bytes.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.open
            .iter()
            .map(|shard| shard.engine.waiting_bytes())
            .sum()
    }

    /// Ids of dropped generations that peers may still offer.
    pub(crate) fn dropped(&self) -> Result<Vec<DatabaseId>, ReadError> {
        let ids = self
            .open
            .iter()
            .map(|shard| shard.read(RocksStore::dropped))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(ids.concat())
    }

    /// Finishes the queued work, syncs, and stops the engines.
    pub(crate) async fn close(&self) -> Result<(), WriteError> {
        let mut closed = Ok(());
        for shard in self.all() {
            closed = closed.and(shard.engine.close().await);
        }
        closed
    }

    /// Finishes the queued work, stops the engines and releases the directories. Blocks the calling thread. Unlike [`Shards::close`], it
    /// requests no final sync.
    pub(crate) fn stop(&self) {
        for shard in self.all() {
            shard.engine.stop();
        }
        self.release();
    }

    /// Releases the directories once their reads have finished.
    pub(crate) fn release(&self) {
        for shard in self.all() {
            shard.store.release();
        }
    }

    /// Rewrites the index if it has grown too long or an append has failed.
    fn renew(&self, notes: &mut IndexFile) -> Result<(), PlaceError> {
        if notes.is_long() {
            let known = index::of_shards(&self.open, &self.lost)?;
            *notes = IndexFile::write(&self.home, &known)
                .map_err(|error| PlaceError::Notes(error.to_string()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crdt::{Change, Durability, Ed25519Signer, Key, LocalOp};

    use super::*;
    use crate::store::{FailureKind, Family, StoreOptions};

    fn put(key: &str) -> Vec<LocalOp> {
        let change = Change::Put {
            value: "v".into(),
            expiry: None,
        };
        vec![LocalOp::new(Key::parse(key).unwrap(), change)]
    }

    #[tokio::test]
    async fn a_store_that_refuses_writes_leaves_the_others_serving_and_gets_no_new_databases() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("a");
        let other = dir.path().join("b");
        let stores = Stores::open(
            &home,
            std::slice::from_ref(&other),
            &StoreOptions::default(),
        )
        .unwrap();
        let shards = stores
            .start(&(Arc::new(Ed25519Signer::from_seed([1; 32])) as _))
            .unwrap();
        let name = |text: &str| DatabaseName::parse(text).unwrap();
        let mut all = Vec::new();
        for text in ["one", "two"] {
            let FoundDatabase { shard, record } = shards.find_or_make(&name(text), 0).unwrap();
            shard.engine.open(record.id).await.unwrap();
            all.push((shard, record.id));
        }
        assert_eq!(
            all.iter()
                .map(|(shard, _)| &shard.directory)
                .collect::<Vec<_>>(),
            [&home, &other]
        );
        let store = all[1].0.store.read(|store| Ok(store.clone())).unwrap();
        store.fail_writes(FailureKind::Other, "the disk failed");
        drop(store);
        for (at, (shard, id)) in all.iter().enumerate() {
            let written = shard
                .engine
                .write(*id, put("/a"), None, Durability::Sync)
                .await;
            assert_eq!(written.is_ok(), at == 0, "{written:?}");
        }
        assert!(
            shards
                .poison()
                .unwrap()
                .contains(&format!("in {}", other.display())),
            "it says which"
        );
        assert_eq!(
            shards
                .status()
                .iter()
                .map(|shard| shard.poisoned.is_some())
                .collect::<Vec<_>>(),
            [false, true]
        );
        for text in ["three", "four"] {
            assert_eq!(
                shards.find_or_make(&name(text), 0).unwrap().shard.directory,
                home
            );
        }
        shards.stop();
    }

    #[tokio::test]
    async fn a_database_that_was_in_two_directories_is_dropped_from_both() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("a");
        let other = dir.path().join("b");
        let demo = DatabaseName::parse("demo").unwrap();
        for directory in [&home, &other] {
            let store = RocksStore::open(&store_path(directory), &StoreOptions::default()).unwrap();
            store.open_database(&demo).unwrap();
        }
        let open = || {
            let stores = Stores::open(
                &home,
                std::slice::from_ref(&other),
                &StoreOptions::default(),
            )
            .unwrap();
            stores
                .start(&(Arc::new(Ed25519Signer::from_seed([1; 32])) as _))
                .unwrap()
        };
        let shards = open();
        let served = shards.find(&demo).unwrap().unwrap().shard;
        assert_eq!(served.directory, home);
        shards.unlink(&served, &demo, true).unwrap();
        assert!(shards.find(&demo).unwrap().is_none());
        // Made anew where it was not served from, it is found there.
        shards
            .find_or_make(&DatabaseName::parse("first").unwrap(), 0)
            .unwrap();
        let FoundDatabase {
            shard: made,
            record,
        } = shards.find_or_make(&demo, 0).unwrap();
        assert_eq!((&made.directory, record.generation), (&other, 1));
        assert!(shards.find(&demo).unwrap().is_some());
        shards.unlink(&made, &demo, true).unwrap();
        shards.stop();
        let shards = open();
        assert!(shards.find(&demo).unwrap().is_none());
        shards.stop();
    }

    /// Damaged records stand for a disk that cannot be read.
    #[tokio::test]
    async fn a_directory_that_cannot_be_read_hides_nothing_of_the_others_and_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("a");
        let other = dir.path().join("b");
        let stores = Stores::open(
            &home,
            std::slice::from_ref(&other),
            &StoreOptions::default(),
        )
        .unwrap();
        let shards = stores
            .start(&(Arc::new(Ed25519Signer::from_seed([1; 32])) as _))
            .unwrap();
        let name = |text: &str| DatabaseName::parse(text).unwrap();
        for text in ["one", "two"] {
            let FoundDatabase { shard, record } = shards.find_or_make(&name(text), 0).unwrap();
            shard.engine.open(record.id).await.unwrap();
            shard
                .engine
                .write(record.id, put("/a"), None, Durability::Sync)
                .await
                .unwrap();
        }
        let listed = || -> Vec<(String, u64, bool, bool)> {
            let infos = shards.databases_after(None, 10).unwrap().into_iter();
            infos
                .map(|info| {
                    (
                        info.name.to_string(),
                        info.keys,
                        info.open,
                        info.unavailable.is_some(),
                    )
                })
                .collect()
        };
        let failing = || {
            shards
                .status()
                .iter()
                .map(|shard| shard.failing.is_some())
                .collect::<Vec<_>>()
        };
        let row = |name: &str, keys: u64, lost: bool| (name.to_owned(), keys, true, lost);
        assert_eq!(
            (listed(), failing()),
            (
                vec![row("one", 1, false), row("two", 1, false)],
                vec![false, false]
            )
        );
        // The figures of one database, then the catalogue of its directory.
        let store = shards.open[1]
            .store
            .read(|store| Ok(store.clone()))
            .unwrap();
        for family in [Family::State, Family::Catalog] {
            for (key, _) in store.raw_records(family).unwrap() {
                store.put_raw(family, &key, Some(&[0xff])).unwrap();
            }
            assert_eq!(
                (listed(), failing()),
                (
                    vec![row("one", 1, false), row("two", 0, true)],
                    vec![false, true]
                ),
                "{family:?}"
            );
            assert_eq!(
                shards.find(&name("one")).unwrap().unwrap().shard.directory,
                home
            );
        }
        drop(store);
        shards.stop();
    }
}
