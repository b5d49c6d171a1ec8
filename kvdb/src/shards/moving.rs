//! Moves a database between the data directories of a stopped node.
//!
//! A move copies and verifies the records, then makes four synced writes: add to the new catalog with a marker, update `shards`,
//! remove from the old catalog, clear the marker. The update of `shards` commits the move: while two catalogs have the database,
//! only the copy that `shards` names is served, even if its directory is missing.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use crdt::DatabaseName;
use kvdb_proto::format::shard_index::{Place, ShardIndex};
use thiserror::Error;

use super::index::IndexFile;
use super::open::{OpenStore, Stores};
use crate::error::OpenError;
use crate::options::NodeOptions;
use crate::store::{Copied, DatabaseRecord, Failure, FailureKind, RocksStore, StoreError};

/// Progress of a move. A crash after any step leaves the database complete in one directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveStep {
    /// Bytes copied so far.
    Copying(u64),
    /// The copy is verified; the source is still the active one.
    Compared,
    /// The database is in both directories, and is served from the new one from now on.
    Arrived,
    /// The data directory index records the new location.
    Noted,
    /// The database is in the new directory only.
    Left,
    /// The source data is removed.
    Removed,
}

/// The result of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moved {
    /// The source directory.
    pub from: PathBuf,
    /// Bytes of records copied; 0 if it was there already.
    pub bytes: u64,
}

/// Why a database was not moved.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum MoveError {
    /// A directory cannot be opened, most likely because a running node has it open.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// One of the node's directories could not be opened.
    #[error("{directory:?} cannot be opened: {cause}")]
    Unavailable {
        /// The directory.
        directory: PathBuf,
        /// The reason.
        cause: String,
    },
    /// The database does not exist.
    #[error("there is no database {0}")]
    NotFound(DatabaseName),
    /// The target is not one of the node's data directories.
    #[error("{0:?} is not one of the node's data directories")]
    NotADirectory(PathBuf),
    /// Store I/O failed. The database is complete in one of the directories.
    #[error("cannot move the database: {0}")]
    Store(#[from] StoreError),
    /// The data directory index cannot be written. The database is in both directories until the next start removes the
    /// source.
    #[error("cannot record the database's new directory: {0}; the next start completes the move")]
    Notes(std::io::Error),
    /// The caller cancelled the move. The database is complete in one of the directories.
    #[error("the move was cancelled")]
    GivenUp,
    /// The database is partitioned, and each partition moves on its own.
    #[error(transparent)]
    Partition(crdt::PartitionError),
}

/// Moves a database between the data directories of a stopped node, preserving rows, history, floors, request outcomes and
/// expiries. `step` receives progress and can cancel. Blocks the thread.
///
/// # Errors
/// See [`MoveError`].
///
/// # Durability
/// Durable on return. After a crash and restart, the database is complete in exactly one directory.
pub fn move_database(
    options: &NodeOptions,
    name: &DatabaseName,
    to: &Path,
    step: &mut dyn FnMut(MoveStep) -> ControlFlow<()>,
) -> Result<Moved, MoveError> {
    let stores = Stores::open(&options.data_dir, &options.directories, &options.store)?;
    if let Some(lost) = stores.lost.first() {
        return Err(MoveError::Unavailable {
            directory: lost.directory.clone(),
            cause: lost.cause.clone(),
        });
    }
    let real = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let target = stores
        .open
        .iter()
        .find(|open| real(&open.directory) == real(to));
    let target = target
        .map(|it| &it.store)
        .ok_or_else(|| MoveError::NotADirectory(to.to_owned()))?;
    let mut found = None;
    for OpenStore { directory, store } in &stores.open {
        if let Some(record) = store.find_database(name)? {
            found = Some((directory, store, record));
            break;
        }
        let range = name.partition_range();
        let next = store
            .databases_after(Some(&range.start), 1)?
            .pop()
            .filter(|it| range.contains(&it.name));
        if let Some(it) = next.and_then(|it| it.name.partitioning()) {
            return Err(MoveError::Partition(crdt::PartitionError::NeedsPartition(
                it,
            )));
        }
    }
    let (from, source, record) = found.ok_or_else(|| MoveError::NotFound(name.clone()))?;
    let mut moved = Moved {
        from: from.clone(),
        bytes: 0,
    };
    if source.id() == target.id() {
        return Ok(moved);
    }
    let copied = copy(source, target, &record, &mut |bytes| {
        moved.bytes = bytes;
        step(MoveStep::Copying(bytes))
    })?;
    let mut after = |at| {
        if step(at).is_break() {
            Err(MoveError::GivenUp)
        } else {
            Ok(())
        }
    };
    after(MoveStep::Compared)?;
    let arrived = target.arrive(&copied)?;

    if let Some(mut notes) = known_places(&stores)? {
        let place = Place {
            store: target.id(),
            generation: record.generation,
            live: true,
        };
        // Update the index before removing the source. Otherwise the database could be created again while the target is unavailable.
        notes.add(name, &place).map_err(MoveError::Notes)?;
    }
    after(MoveStep::Arrived)?;
    after(MoveStep::Noted)?;
    source.give_up(&arrived)?;
    after(MoveStep::Left)?;
    target.end_arrival(&arrived)?;
    source.remove_dropped()?;
    after(MoveStep::Removed)?;
    Ok(moved)
}

/// Copies a database within the target's reserve. A failure removes the partial copy.
fn copy(
    source: &RocksStore,
    target: &RocksStore,
    record: &DatabaseRecord,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<Copied, MoveError> {
    let kept = target.space()?.kept_by_copies();
    let mut refusal = None;
    let copied = target.copy_from(source, record, &mut |bytes| {
        // Check the actual free space as the copy grows, because the database's size is only an estimate.
        if crate::fs::check_space(target.path(), 0, kept).is_ok() {
            return progress(bytes);
        }
                let size = source.bytes_of(&record.id).unwrap_or(0).max(bytes);
                refusal = Some(Failure {
                    kind: FailureKind::NoSpace,
                    cause: format!(
                        "no space in {} for about {} MiB besides the {} MiB that the node needs; free space or use another disk",
                        target.path().display(),
                        size.div_ceil(1 << 20),
                        kept.div_ceil(1 << 20),
                    ),
                });
        ControlFlow::Break(())
    });
    let stopped = refusal.map_or(MoveError::GivenUp, |cause| {
        StoreError::RocksDb(cause).into()
    });
    let copied = copied
        .map_err(MoveError::from)
        .and_then(|it| it.ok_or(stopped));
    // If this fails too, the next start removes the copy.
    copied.inspect_err(|_| {
        let abandoned = target.abandon_arrivals();
        drop(abandoned.and_then(|()| target.remove_dropped()));
    })
}

/// Rewrites the index from the catalogues; `None` if the node has only one directory.
fn known_places(stores: &Stores) -> Result<Option<IndexFile>, MoveError> {
    let known = super::index::of_stores(
        stores
            .open
            .iter()
            .map(|open| (open.directory.as_path(), &open.store)),
    )?;
    if stores.open.len() == 1 {
        return Ok(None);
    }
    IndexFile::write(&stores.home, &known)
        .map(Some)
        .map_err(MoveError::Notes)
}

/// Start-up: completes the interrupted moves that the index has committed, and undoes the others.
pub(super) fn finish(open: &[OpenStore], index: &ShardIndex) -> Result<(), (PathBuf, StoreError)> {
    for OpenStore { directory, store } in open {
        let failed = |error| (directory.clone(), error);
        for arrived in store.arrived().map_err(failed)? {
            // Never remove the only copy of a live database.
            if let Some(place) = index
                .places
                .get(arrived.name())
                .filter(|it| it.store != store.id())
                && let Some(owner) = open.iter().find(|it| it.store.id() == place.store)
                && (!place.live
                    || owner
                        .store
                        .has_database(arrived.name())
                        .map_err(|error| (owner.directory.clone(), error))?)
            {
                store
                    .give_up(&arrived)
                    .and_then(|()| store.end_arrival(&arrived))
                    .map_err(failed)?;
                tracing::info!(name = %arrived.name(), directory = %directory.display(), "undid an interrupted database move");
                continue;
            }
            // If the source directory is missing, keep the marker: the directory may return with its copy, which must then be removed.
            let Some(source) = open
                .iter()
                .find(|candidate| candidate.store.id() == arrived.from())
            else {
                continue;
            };
            source
                .store
                .give_up(&arrived)
                .map_err(|error| (source.directory.clone(), error))?;
            store.end_arrival(&arrived).map_err(failed)?;
            tracing::info!(name = %arrived.name(), directory = %directory.display(), "completed an interrupted database move");
        }
    }
    Ok(())
}
