//! Opens each data directory independently.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crdt::Signer;
use kvdb_proto::format::shard_index::ShardIndex;
use kvdb_proto::limits::MAX_SHARDS;
use parking_lot::Mutex;

use super::index::{self, IndexFile, IndexedDirectory};
use super::moving::finish;
use super::{Lost, ShadowedCopy, Shard, Shards, markers};
use crate::engine::EngineHandle;
use crate::error::OpenError;
use crate::store::{RocksStore, StoreError, StoreId, StoreOpenError, StoreOptions};

/// The stores of a node before their engines run.
#[derive(Debug)]
pub(crate) struct Stores {
    pub(super) home: PathBuf,
    pub(super) open: Vec<OpenStore>,
    pub(super) lost: Vec<Lost>,
    /// Whether the node keeps a data directory index: it already has one, or it has several directories.
    known: bool,
    options: StoreOptions,
}

/// A store and the data directory that it is in.
#[derive(Debug)]
pub(super) struct OpenStore {
    pub(super) directory: PathBuf,
    pub(super) store: RocksStore,
}

pub(crate) fn store_path(directory: &Path) -> PathBuf {
    directory.join("store")
}

impl Stores {
    /// Opens the store in each data directory; `home` is the first. An indexed directory that cannot be opened is recorded as lost,
    /// provided that another directory opens.
    pub(crate) fn open(
        home: &Path,
        others: &[PathBuf],
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let directories: Vec<PathBuf> = std::iter::once(home)
            .chain(others.iter().map(PathBuf::as_path))
            .map(PathBuf::from)
            .collect();
        check(&directories)?;
        let unreadable = |reason| OpenError::Notes {
            path: index::path(home),
            reason,
        };
        let before = index::read(home).map_err(unreadable)?;
        let known = before.is_some() || directories.len() > 1;
        let before = before.unwrap_or_default();

        let mut stores = Self {
            home: home.to_owned(),
            open: Vec::new(),
            lost: Vec::new(),
            known,
            options: *options,
        };
        let options = options.share(directories.len());
        let mut first = None;
        for directory in directories {
            let expected = before
                .stores
                .iter()
                .find(|(_, known)| *known == directory)
                .map(|(id, _)| *id);
            match (open_one(&directory, expected.is_some(), &options), expected) {
                (Ok(store), _) => stores.open.push(OpenStore { directory, store }),
                (Err(error), Some(id)) if may_heal(&error) => {
                    tracing::error!(directory = %directory.display(), %error, "cannot open a data directory; serving the remaining ones");
                    let places = before
                        .of(id)
                        .map(|(name, place)| (name.clone(), *place))
                        .collect();
                    stores.lost.push(Lost {
                        directory,
                        id,
                        cause: error.to_string(),
                        places,
                    });
                    first.get_or_insert(error);
                }
                (Err(error), _) => return Err(error),
            }
        }
        match first {
            Some(error) if stores.open.is_empty() => return Err(error),
            _ => stores.compare(&before)?,
        }
        let identity = super::identity::path(home);
        if !identity.exists() && stores.open.iter().any(|it| it.store.count() > 0) {
            tracing::warn!(file = %identity.display(), "the node has data but no identity, and takes a new peer id; this is expected only after a restore");
        }
        finish(&stores.open, &before).map_err(|(at, error)| damaged(&at, error))?;
        Ok(stores)
    }

    /// Checks that every store in the index is now either open or recorded as lost. Otherwise the databases of a replaced disk, or of a
    /// directory that was removed from the configuration, would silently appear empty.
    fn compare(&self, before: &ShardIndex) -> Result<(), OpenError> {
        let here: BTreeSet<StoreId> = self.open.iter().map(|it| it.store.id()).collect();
        let lost: BTreeSet<StoreId> = self.lost.iter().map(|lost| lost.id).collect();
        for indexed in IndexedDirectory::all(before)
            .filter(|indexed| !here.contains(&indexed.store) && !lost.contains(&indexed.store))
        {
            let same = self.open.iter().find(|it| it.directory == indexed.path);
            if !same.is_some_and(|it| indexed.matches(&it.store)) {
                return Err(OpenError::MissingDirectory {
                    directory: indexed.path,
                    notes: index::path(&self.home),
                });
            }
        }
        Ok(())
    }

    /// Starts an engine over each store.
    pub(crate) fn start(self, signer: &Arc<dyn Signer + Send + Sync>) -> Result<Shards, OpenError> {
        let Self {
            home,
            open,
            lost,
            known,
            options,
        } = self;
        let shadowed = if open.len() + lost.len() > 1 {
            shadowed(&open, &lost).map_err(|(at, error)| damaged(&at, error))?
        } else {
            BTreeSet::new()
        };
        let has_trash = open.iter().any(|it| it.store.has_trash());
        let mut shards = Vec::<Arc<Shard>>::new();
        for OpenStore { directory, store } in open {
            // A new directory takes the node's choice. A store that cannot write loses no value either.
            if has_trash {
                drop(store.set_trash(true));
            }
            let engine = match shards.first() {
                Some(first) => first.engine.start_sibling(store.clone()),
                None => EngineHandle::start(store.clone(), Arc::clone(signer)),
            };
            shards.push(Shard::new(
                directory,
                store,
                engine.map_err(OpenError::Thread)?,
            ));
        }
        let notes = if known {
            let path = index::path(&home);
            let failed = |reason: String| OpenError::Notes {
                path: path.clone(),
                reason,
            };
            let known = index::of_shards(&shards, &lost).map_err(|error| failed(error.to_string()));
            let written = known.and_then(|known| {
                IndexFile::write(&home, &known).map_err(|error| failed(error.to_string()))
            });
            Some(written.inspect_err(|_| shards.iter().for_each(|shard| shard.engine.stop()))?)
        } else {
            None
        };
        Ok(Shards {
            open: super::list::GrowingList::new(shards),
            options,
            added: tokio::sync::Notify::new(),
            switching: parking_lot::RwLock::default(),
            lost,
            shadowed: Mutex::new(shadowed),
            home,
            notes: Mutex::new(notes),
            warn_below: 0.into(),
            not_added: Mutex::default(),
            quorum_check: Mutex::default(),
        })
    }
}

impl Shards {
    /// Adds an empty directory to a running node, unless the node already uses that path. `record` is called with the new store's id before
    /// any database can be placed there.
    pub(crate) fn add(
        &self,
        directory: &Path,
        record: impl FnOnce(StoreId) -> std::io::Result<()>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut notes = self.notes.lock();
        let mut directories: Vec<_> = self.status().into_iter().map(|it| it.directory).collect();
        if directories.iter().any(|it| it == directory) {
            // Adding a known directory again makes the rebalancer retry a failed move without waiting for its backoff.
            self.added.notify_one();
            return Ok(());
        }
        let existing = directory
            .ancestors()
            .find_map(|ancestor| ancestor.canonicalize().ok())
            .unwrap_or_default();
        let mut stores = directories
            .iter()
            .filter_map(|directory| store_path(directory).canonicalize().ok());
        if let Some(store) = stores.find(|it| existing.starts_with(it)) {
            return Err(format!("it is inside the store {}", store.display()).into());
        }
        directories.push(directory.to_owned());
        check(&directories)?;
        let first = self.open.first().ok_or("the node is closed")?;
        let records = first.read(RocksStore::local_records)?;
        let store = open_one(directory, false, &self.options.share(directories.len()))?;
        if store.count() > 0 {
            return Err(
                "it already has databases; use an empty directory, or restart the node".into(),
            );
        }
        for (flag, _) in records
            .iter()
            .filter(|(name, value)| value.is_empty() && *name != super::BALANCED)
        {
            store.put_local_record(flag, &[], &[])?;
        }
        store.set_trash(first.read(|first| Ok(first.has_trash()))?)?;
        let mut index = index::of_shards(&self.open, &self.lost)?;
        index.stores.push((store.id(), directory.to_owned()));
        *notes = Some(IndexFile::write(&self.home, &index)?);
        record(store.id())?;
        let engine = first.engine.start_sibling(store.clone())?;
        self.open
            .push(Shard::new(directory.to_owned(), store, engine));
        self.added.notify_one();
        tracing::info!(directory = %directory.display(), "added a data directory");
        Ok(())
    }
}

fn damaged(directory: &Path, source: StoreError) -> OpenError {
    StoreOpenError::Damaged {
        path: store_path(directory),
        source,
    }
    .into()
}

/// Whether the node may start without a directory that failed with this error. Other errors, such as a locked store or a newer format, need
/// an operator first.
fn may_heal(error: &OpenError) -> bool {
    let OpenError::Store(error) = error else {
        return matches!(
            error,
            OpenError::Directory { .. } | OpenError::NoStore { .. }
        );
    };
    !matches!(
        error,
        StoreOpenError::Locked { .. }
            | StoreOpenError::NewerFormat { .. }
            | StoreOpenError::NotAStore { .. }
    )
}

fn open_one(
    directory: &Path,
    expected: bool,
    options: &StoreOptions,
) -> Result<RocksStore, OpenError> {
    let path = store_path(directory);
    let unusable = |source| OpenError::Directory {
        path: directory.to_owned(),
        source,
    };
    let has_marker = directory
        .join(markers::RESTORING)
        .try_exists()
        .map_err(unusable)?;
    if has_marker && !markers::finish_restore(directory) {
        return Err(OpenError::Unfinished {
            directory: directory.to_owned(),
        });
    }
    if expected && !RocksStore::is_in(&path)? {
        return Err(OpenError::NoStore {
            directory: directory.to_owned(),
        });
    }
    kvdb_platform::fs::create_private_dir(directory).map_err(unusable)?;
    let store = RocksStore::open(&path, options)?;
    // If this fails, the next backup reports it.
    let _ = markers::remove_checkpoint(&directory.join(markers::CHECKPOINT));
    Ok(store)
}

/// Rejects too many directories and duplicate paths, before any store is opened.
fn check(directories: &[PathBuf]) -> Result<(), OpenError> {
    if directories.len() > MAX_SHARDS {
        return Err(OpenError::TooManyDirectories {
            count: directories.len(),
            limit: MAX_SHARDS,
        });
    }
    let mut seen = BTreeSet::new();
    for directory in directories {
        let real = std::fs::canonicalize(directory).unwrap_or_else(|_| directory.clone());
        if !seen.insert(real) {
            return Err(OpenError::SameDirectory {
                path: directory.clone(),
            });
        }
    }
    Ok(())
}

/// Finds the databases whose name also exists in an earlier or a lost directory, which takes precedence. The duplicates are kept but not
/// served, because the node cannot tell which copy is right.
fn shadowed(
    open: &[OpenStore],
    lost: &[Lost],
) -> Result<BTreeSet<ShadowedCopy>, (PathBuf, StoreError)> {
    let mut first = BTreeMap::new();
    let mut shadowed = BTreeSet::new();
    for (at, OpenStore { directory, store }) in open.iter().enumerate() {
        for record in store
            .databases()
            .map_err(|error| (directory.clone(), error))?
        {
            let mut places = lost.iter().filter_map(|it| it.places.get(&record.name));
            if places.any(|place| {
                place.live && place.generation >= record.generation && place.store != store.id()
            }) {
                shadowed.insert(ShadowedCopy::new(at, record.name));
            } else if let Some(serving) = first.get(&record.name) {
                let serving: &PathBuf = serving;
                tracing::error!(
                    name = %record.name, directory = %directory.display(), serving = %serving.display(),
                    "a database is in two data directories; the first one is served"
                );
                shadowed.insert(ShadowedCopy::new(at, record.name));
            } else {
                first.insert(record.name, directory.clone());
            }
        }
    }
    Ok(shadowed)
}
