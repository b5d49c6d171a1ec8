//! A node's data directories (shards), each with a store and an engine, and the placement of databases in them.
//!
//! A database stays in one shard, so listings never merge shards and compaction in one cannot stall writes in another. Name
//! lookups search the catalogues in directory order. If a directory cannot be opened, only its own databases are unavailable
//! (see `notes`).
//!
//! A new database goes to the directory with the least data (in 64 MiB steps), then the fewest databases.

mod backend;
mod health;
pub(crate) mod identity;
mod impairments;
mod index;
mod list;
pub(crate) mod markers;
mod moving;
mod open;
mod partitions;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crdt::internal::partition::is_partition;
use crdt::{DatabaseId, DatabaseName, Digest};
use futures::future::BoxFuture;
use kvdb_proto::engine::internal::{Level, Space};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::limits::SHARD_LOAD_BYTES;
use parking_lot::Mutex;

use crate::engine::EngineHandle;
use crate::engine::shared::Shared;
use crate::error::{DropError, OpenDatabaseError};
use crate::store::{DatabaseRecord, RocksStore, StoreError, StoreId, StoreSlot, Usage};

pub(crate) use backend::EngineBackend;
pub use health::DiskStats;
pub use index::{IndexedDirectory, indexed_directories};
pub use moving::{MoveError, MoveStep, Moved, move_database};
pub(crate) use open::{Stores, store_path};
pub(crate) use partitions::{BALANCED, Move, Plan};
pub use status::{DatabaseInfo, ShardStatus};

use kvdb_proto::format::shard_index::{Place, ShardIndex};

use index::IndexFile;

/// One data directory with its store and engine.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) directory: PathBuf,
    pub(crate) id: StoreId,
    pub(crate) store: StoreSlot,
    /// Why it could not be read when all were looked at last.
    failing: Mutex<Option<String>>,
    /// The damage behind which committed writes were lost when it was opened.
    lost_writes: Option<String>,
    /// Databases that could not be opened because what is stored of them cannot be read, and why.
    damaged: Mutex<BTreeMap<DatabaseId, String>>,
    pub(crate) engine: EngineHandle<RocksStore>,
}

/// A data directory that could not be opened.
#[derive(Debug, Clone)]
pub(crate) struct Lost {
    directory: PathBuf,
    id: StoreId,
    cause: String,
    /// What lived there by the notes.
    places: BTreeMap<DatabaseName, Place>,
}

/// All data directories of a node.
#[derive(Debug)]
pub(crate) struct Shards {
    /// At least one.
    open: list::GrowingList<Arc<Shard>>,
    /// For all stores together.
    options: crate::store::StoreOptions,
    /// Notified when a directory was added.
    pub(crate) added: tokio::sync::Notify,
    /// Write-locked while a database changes its catalogue, so that a search finds it exactly once. Taken after `notes`.
    switching: parking_lot::RwLock<()>,
    lost: Vec<Lost>,
    /// Names that are in an earlier directory too, where they are served from; by the place in `open`. Whoever holds this waits for no
    /// store.
    shadowed: Mutex<BTreeSet<(usize, DatabaseName)>>,
    home: PathBuf,
    /// Held while a database is made or dropped; `None` with one directory only, which keeps none.
    notes: Mutex<Option<IndexFile>>,
    /// Free bytes below which any disk counts as low.
    pub(crate) warn_below: AtomicU64,
    /// Why a configured directory is not in use.
    pub(crate) not_added: Mutex<Option<String>>,
    /// Set once the node is a member.
    pub(crate) quorum_check: Mutex<Option<ReadQuorumCheck>>,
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

/// Why a name cannot be looked up or made.
#[derive(Debug, Clone)]
pub(crate) enum PlaceError {
    /// It lives in a directory that could not be opened.
    Unavailable { directory: PathBuf, cause: String },
    /// A store cannot be read or written.
    Read(ReadError),
    /// The notes cannot be written.
    Notes(String),
}

impl From<ReadError> for PlaceError {
    fn from(error: ReadError) -> Self {
        Self::Read(error)
    }
}

/// Opening and dropping fail alike when a database's directory cannot be determined.
macro_rules! from_place_error {
    ($($error:ident),*) => {
        $(impl From<PlaceError> for $error {
            fn from(error: PlaceError) -> Self {
                match error {
                    PlaceError::Read(ReadError::Closed) => Self::Closed,
                    PlaceError::Unavailable { directory, cause } => Self::Unavailable { directory, cause },
                    PlaceError::Read(error) => Self::Store { cause: error.to_string() },
                    PlaceError::Notes(cause) => Self::Store { cause },
                }
            }
        })*
    };
}

from_place_error!(OpenDatabaseError, DropError);

impl Shard {
    /// Reads from the store.
    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&RocksStore) -> Result<T, StoreError>,
    ) -> Result<T, ReadError> {
        self.store
            .read(|store| read(store).map_err(|error| read_error(&error)))
    }

    /// Opens a database of this store. Of one that cannot be read the list of databases says so from then on.
    pub(crate) async fn open(&self, database: DatabaseId) -> Result<Arc<Shared>, WriteError> {
        let opened = self.engine.open(database).await;
        let mut damaged = self.damaged.lock();
        match &opened {
            Err(WriteError::Read { cause }) => drop(damaged.insert(database, cause.clone())),
            _ => drop(damaged.remove(&database)),
        }
        opened
    }

    /// Why a database could not be opened when that was tried last, if what is stored of it cannot be read.
    pub(crate) fn damage(&self, database: &DatabaseId) -> Option<String> {
        self.damaged.lock().get(database).cloned()
    }

    /// The databases in which corruption was found, each with the cause. Never waits for a disk.
    pub(crate) fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        self.store.try_read(RocksStore::corrupt).unwrap_or_default()
    }

    /// Puts an empty database in the place of one that cannot be read.
    pub(crate) fn begin_anew(&self, record: &DatabaseRecord) -> Result<(), ReadError> {
        self.read(|store| store.begin_anew(record))?;
        self.damaged.lock().remove(&record.id);
        Ok(())
    }

    /// What decides where a new database goes: bytes in coarse steps, so that what is still in memory, or in the log, does
    /// not send all new ones to one place; then the number of databases.
    fn load(&self) -> Result<(u64, usize), ReadError> {
        self.read(|store| Ok((store.data_bytes()? / SHARD_LOAD_BYTES, store.count())))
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

    /// Where an open database is.
    pub(crate) fn of(&self, database: &DatabaseId) -> Option<&Arc<Shard>> {
        match self.all() {
            [only] => Some(only),
            all => all
                .iter()
                .find(|shard| shard.engine.shared(database).is_some()),
        }
    }

    /// Databases that are open.
    pub(crate) fn open_databases(&self) -> Vec<DatabaseId> {
        self.open
            .iter()
            .flat_map(|shard| shard.engine.open_databases())
            .collect()
    }

    /// Where a name is, if it is anywhere. A store that cannot read is told only if no other has the name.
    pub(crate) fn find(
        &self,
        name: &DatabaseName,
    ) -> Result<Option<(Arc<Shard>, DatabaseRecord)>, PlaceError> {
        let _stable = self.switching.read();
        let mut failed = None;
        let mut unserved = None;
        for (at, shard) in self.open.iter().enumerate() {
            match shard.read(|store| store.find_database(name)) {
                Ok(Some(record)) if !self.is_shadowed(at, name) => {
                    return Ok(Some((Arc::clone(shard), record)));
                }
                Ok(Some(_)) if is_partition(name) => unserved = Some(shard),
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

    /// The generation that a name has, or else the first that it can have.
    pub(crate) fn generation(&self, name: &DatabaseName) -> Result<u64, PlaceError> {
        match self.find(name)? {
            Some((_, record)) => Ok(record.generation),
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

    /// Where a name is; made in the least loaded directory if it is nowhere, in a generation not below `at_least`. One caller
    /// at a time.
    pub(crate) fn find_or_make(
        &self,
        name: &DatabaseName,
        at_least: u64,
    ) -> Result<(Arc<Shard>, DatabaseRecord), PlaceError> {
        if let Some(found) = self.find(name)? {
            return Ok(found);
        }
        let mut notes = self.notes.lock();
        // Somebody may have made it since, for a caller that did not wait for it.
        if let Some(found) = self.find(name)? {
            return Ok(found);
        }
        let generation = self.next_generation(name)?.max(at_least);
        let shard = self.least_loaded(name)?;
        if let Some(notes) = notes.as_mut() {
            self.renew(notes)?;
            // Before it is made: what the notes do not know could be made twice.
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
        Ok((shard, record))
    }

    /// Drops a name from a store, which the engine must not have open, or only lets go of this copy, so that no generation ends
    /// by it. One caller at a time.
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
            // It is dropped whatever the notes say: at worst its name is refused while that directory cannot be opened.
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

    /// Drops a name wherever it is and is not served from: the next start would serve it from there.
    fn drop_shadowed(&self, name: &DatabaseName) -> Result<(), ReadError> {
        for (at, shard) in self.open.iter().enumerate() {
            if self.is_shadowed(at, name) {
                shard.read(|store| store.drop_database(name))?;
                self.shadowed.lock().remove(&(at, name.clone()));
            }
        }
        Ok(())
    }

    /// The one to which a new database goes: not one that refuses writes, unless all do.
    fn least_loaded(&self, name: &DatabaseName) -> Result<Arc<Shard>, ReadError> {
        if let [only] = self.all() {
            return Ok(Arc::clone(only));
        }
        let mut loads = Vec::new();
        for (at, shard) in self.open.iter().enumerate() {
            let (bytes, databases) = shard.load()?;
            let is_full = shard.engine.gauge().space().level >= Level::Full;
            let siblings = if is_partition(name) {
                shard.partitions_of(name)?.len()
            } else {
                0
            };
            loads.push((
                shard.engine.poison().is_some(),
                is_full,
                siblings,
                bytes,
                databases,
                at,
            ));
        }
        let least = loads
            .into_iter()
            .min()
            .and_then(|(.., at)| self.open.get(at));
        least.map(Arc::clone).ok_or(ReadError::Closed)
    }

    /// Up to `limit` databases after a name, in order of name over all directories; those that cannot be opened included.
    pub(crate) fn databases_after(
        &self,
        after: Option<&DatabaseName>,
        limit: usize,
    ) -> Result<Vec<DatabaseInfo>, ReadError> {
        let _stable = self.switching.read();
        let mut all: BTreeMap<DatabaseName, DatabaseInfo> = BTreeMap::new();
        for lost in &self.lost {
            let later = |name: &&DatabaseName| after.is_none_or(|after| *name > after);
            let live = lost.places.iter().filter(|(_, place)| place.live);
            for (name, place) in live.filter(|(name, _)| later(name)).take(limit) {
                let cause = lost.cause.clone();
                let info = unread(name, place.generation, &lost.directory, false, cause);
                all.insert(name.clone(), info);
            }
        }
        for (at, shard) in self.open.iter().enumerate() {
            let open: BTreeSet<DatabaseId> = shard.engine.open_databases().into_iter().collect();
            let listed = shard.read(|store| {
                let records = store.databases_after(after, limit)?.into_iter();
                let served = records.filter(|record| !self.is_shadowed(at, &record.name));
                Ok(served
                    .map(|record| shard.info(store, record, &open))
                    .collect::<Vec<_>>())
            });
            let infos = match listed {
                Ok(infos) => infos,
                Err(error) => self.noted(shard, &open, after, limit, error)?,
            };
            shard.note_failure(
                infos.iter().find_map(|info| {
                    Some(format!("{}: {}", info.name, info.unavailable.as_ref()?))
                }),
            );
            all.extend(infos.into_iter().map(|info| (info.name.clone(), info)));
        }
        Ok(all.into_values().take(limit).collect())
    }

    /// The databases of a directory whose catalogue cannot be read, by the notes; with one directory there are none.
    fn noted(
        &self,
        shard: &Shard,
        open: &BTreeSet<DatabaseId>,
        after: Option<&DatabaseName>,
        limit: usize,
        error: ReadError,
    ) -> Result<Vec<DatabaseInfo>, ReadError> {
        let Ok(Some(noted)) = index::read(&self.home) else {
            return Err(error);
        };
        let later = |name: &DatabaseName| after.is_none_or(|after| name > after);
        let live = noted
            .of(shard.id)
            .filter(|(name, place)| place.live && later(name))
            .take(limit);
        let info = |name: &DatabaseName, place: &Place| {
            unread(
                name,
                place.generation,
                &shard.directory,
                open.contains(&DatabaseId::of(name, place.generation)),
                error.to_string(),
            )
        };
        Ok(live.map(|(name, place)| info(name, place)).collect())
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
        for (at, name) in shadowed {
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
        !shadowed.is_empty() && shadowed.contains(&(at, name.clone()))
    }

    /// The disk of a database, or the emptiest disk if it is nowhere.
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

    /// What uses the disks, but for those that cannot be read; their directories say so in the status.
    pub(crate) fn usage(&self) -> Result<Usage, ReadError> {
        let (mut sum, mut last) = (Usage::default(), None);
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

    /// How often writes had to wait for files to be written, in all directories that say so.
    pub(crate) fn write_stalls(&self) -> u64 {
        self.open
            .iter()
            .filter_map(|shard| shard.read(RocksStore::write_stalls).ok())
            .sum()
    }

    /// Every directory and how it is.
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

    /// Why a store refuses writes, if one does.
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

    /// Bytes that wait for the engines.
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

    /// Finishes what waits, syncs, and ends the engines.
    pub(crate) async fn close(&self) -> Result<(), WriteError> {
        let mut closed = Ok(());
        for shard in self.all() {
            closed = closed.and(shard.engine.close().await);
        }
        closed
    }

    /// As [`Shards::close`]; blocks meanwhile, and lets go of the directories.
    pub(crate) fn stop(&self) {
        for shard in self.all() {
            shard.engine.stop();
        }
        self.release();
    }

    /// Lets go of the directories once nobody reads.
    pub(crate) fn release(&self) {
        for shard in self.all() {
            shard.store.release();
        }
    }

    /// Writes the notes anew when they have become long, or when a line could not be added.
    fn renew(&self, notes: &mut IndexFile) -> Result<(), PlaceError> {
        if notes.is_long() {
            let known = index_of_shards(&self.open, &self.lost)?;
            *notes = IndexFile::write(&self.home, &known)
                .map_err(|error| PlaceError::Notes(error.to_string()))?;
        }
        Ok(())
    }
}

impl Shard {
    /// One whose figures cannot be read says why, and hides no other.
    fn info(
        &self,
        store: &RocksStore,
        record: DatabaseRecord,
        open: &BTreeSet<DatabaseId>,
    ) -> DatabaseInfo {
        let (name, id, generation) = (record.name, record.id, record.generation);
        let is_open = open.contains(&id);
        match self
            .damage(&id)
            .map_or_else(|| store.meta(&id).map_err(|error| error.to_string()), Err)
        {
            Ok(meta) => DatabaseInfo {
                open: is_open,
                name,
                id,
                generation,
                keys: meta.keys,
                digest: meta.digest,
                revision: meta.revision,
                directory: self.directory.clone(),
                unavailable: None,
            },
            Err(cause) => unread(&name, generation, &self.directory, is_open, cause),
        }
    }

    /// Remembers why it cannot be read, or that it can.
    fn note_failure(&self, cause: Option<String>) {
        *self.failing.lock() = cause;
    }
}

/// A database of which nothing can be read but its name.
fn unread(
    name: &DatabaseName,
    generation: u64,
    directory: &Path,
    open: bool,
    cause: String,
) -> DatabaseInfo {
    DatabaseInfo {
        name: name.clone(),
        id: DatabaseId::of(name, generation),
        generation,
        open,
        keys: 0,
        digest: Digest::default(),
        revision: 0,
        directory: directory.to_owned(),
        unavailable: Some(cause),
    }
}

/// What the catalogues say, and of what cannot be opened what was noted before.
fn index_of_shards(open: &[Arc<Shard>], lost: &[Lost]) -> Result<ShardIndex, ReadError> {
    let stores = open.iter().map(|shard| {
        Ok((
            shard.directory.as_path(),
            shard.store.read(|store| Ok(store.clone()))?,
        ))
    });
    let stores = stores.collect::<Result<Vec<_>, ReadError>>()?;
    let all = index_of_stores(stores.iter().map(|(directory, store)| (*directory, store)));
    let mut known = all.map_err(|error| read_error(&error))?;
    for lost in lost {
        known.stores.push((lost.id, lost.directory.clone()));
        for (name, place) in &lost.places {
            let here = known.places.get(name);
            // The lost directory keeps its databases. Of a name that was dropped in both, the later generation counts.
            if here.is_none_or(|here| {
                (place.live, place.generation) > (here.live, here.generation)
                    || (place.live && place.generation == here.generation)
            }) {
                known.places.insert(name.clone(), *place);
            }
        }
    }
    Ok(known)
}

/// What the catalogues of stores say. Of a name in several the first one counts.
fn index_of_stores<'a>(
    stores: impl DoubleEndedIterator<Item = (&'a Path, &'a RocksStore)>,
) -> Result<ShardIndex, StoreError> {
    let mut known = ShardIndex::default();
    for (directory, opened) in stores.rev() {
        let store = opened.id();
        known.stores.push((store, directory.to_owned()));
        let place = |generation, live| Place {
            store,
            generation,
            live,
        };
        for (name, generation) in opened.generations()? {
            let is_known = known
                .places
                .get(&name)
                .is_some_and(|place| place.live || place.generation >= generation);
            if !is_known {
                known.places.insert(name, place(generation, false));
            }
        }
        for record in opened.databases()? {
            known
                .places
                .insert(record.name, place(record.generation, true));
        }
    }
    Ok(known)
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
        let (home, other) = (dir.path().join("a"), dir.path().join("b"));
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
            let (shard, record) = shards.find_or_make(&name(text), 0).unwrap();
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
                shards.find_or_make(&name(text), 0).unwrap().0.directory,
                home
            );
        }
        shards.stop();
    }

    #[tokio::test]
    async fn a_database_that_was_in_two_directories_is_dropped_from_both() {
        let dir = tempfile::tempdir().unwrap();
        let (home, other) = (dir.path().join("a"), dir.path().join("b"));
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
        let (served, _) = shards.find(&demo).unwrap().unwrap();
        assert_eq!(served.directory, home);
        shards.unlink(&served, &demo, true).unwrap();
        assert!(shards.find(&demo).unwrap().is_none());
        // Made anew where it was not served from, it is found there.
        shards
            .find_or_make(&DatabaseName::parse("first").unwrap(), 0)
            .unwrap();
        let (made, record) = shards.find_or_make(&demo, 0).unwrap();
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
        let (home, other) = (dir.path().join("a"), dir.path().join("b"));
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
            let (shard, record) = shards.find_or_make(&name(text), 0).unwrap();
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
                shards.find(&name("one")).unwrap().unwrap().0.directory,
                home
            );
        }
        drop(store);
        shards.stop();
    }
}
