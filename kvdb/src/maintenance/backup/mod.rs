//! Online incremental backup and restore.
//!
//! A backup is a point-in-time copy of each data directory. Files are stored by hash, so later backups copy only new files.
//! Store files are immutable, so a RocksDB checkpoint (a set of hard links) captures them while writes continue.
//!
//! The manifest is written last. Unchanged files are recognized by store id, name, length and a hash of the last 64 KiB, since an
//! older disk image reuses names. RocksDB's backup engine is not used: its C API reports no progress and verifies only lengths.

pub(crate) mod links;
pub(crate) mod restore;
mod space;
mod target;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use kvdb_proto::limits::BACKUPS_KEPT;
use libp2p::PeerId;
use thiserror::Error;

use crate::clock::wall_time;
use crate::shards::markers::{CHECKPOINT, remove_checkpoint};
use crate::shards::{Shard, Shards, identity};
use crate::store::{CORRUPTION_FILE, STORE_FORMAT};
use kvdb_proto::clock::internal::Offset;

pub use kvdb_proto::format::manifest::BACKUP_FORMAT;
use kvdb_proto::format::manifest::{Hash, Manifest, StoredFile, StoredShard};
pub use restore::{
    BackupVerified, RestoreOptions, clear_restored, discard_identity, restore, restored_from,
    verify,
};
use space::SpaceGuard;
use target::{Target, failed, tail};

/// Backup options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupOptions {
    /// Number of backups to retain, including the new one; at least 1. Default 7.
    pub keep: usize,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self { keep: BACKUPS_KEPT }
    }
}

/// Progress in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupProgress {
    /// Bytes processed, including files that were already backed up.
    pub bytes: u64,
    /// Total bytes.
    pub of: u64,
}

/// A backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupInfo {
    /// Sequence number within the backup directory.
    pub number: u64,
    /// When it was taken, in Unix milliseconds.
    pub taken_ms: u64,
    /// The node.
    pub peer_id: String,
    /// The data directories of the node, its home first.
    pub directories: Vec<PathBuf>,
    /// Number of files.
    pub files: u64,
    /// Total size of the files in bytes.
    pub bytes: u64,
    /// Bytes newly copied; 0 when describing an existing backup.
    pub copied: u64,
}

/// An error creating, reading or restoring a backup. Existing backups are unchanged.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The directory has no backups, and is to be read or has other files.
    #[error(
        "{path:?} holds no backups; choose a directory of backups or, for the first backup, an empty one"
    )]
    NotABackup {
        /// The directory.
        path: PathBuf,
    },
    /// The backup format is unsupported.
    #[error(
        "the backups in {path:?} have unsupported format {found:?}; this version reads format {BACKUP_FORMAT}"
    )]
    OtherFormat {
        /// The directory.
        path: PathBuf,
        /// The format found.
        found: String,
    },
    /// Another backup is in progress on this node or in this directory.
    #[error("another backup is in progress ({path:?}); retry when it has finished")]
    Busy {
        /// The directory.
        path: PathBuf,
    },
    /// A data directory could not be opened. A partial backup is refused because it would rotate out complete ones.
    #[error("{directory:?} could not be opened, and a backup needs all data directories: {cause}")]
    Unavailable {
        /// The directory.
        directory: PathBuf,
        /// The reason.
        cause: String,
    },
    /// The node is closed.
    #[error("the node is closed")]
    Closed,
    /// The store could not create a checkpoint.
    #[error("cannot checkpoint the store: {cause}")]
    Store {
        /// The failure.
        cause: String,
    },
    /// A file cannot be read or written. The kind is `StorageFull` also if a copy would take a data disk's reserve.
    #[error("{path:?}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The operation was cancelled.
    #[error("the operation was cancelled")]
    GivenUp,
    /// The restore target is not empty.
    #[error("the directory {path:?} is not empty; restore into an empty directory")]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// The number of targets differs from the number of data directories in the backup.
    #[error("the backup has {} data directories ({stored:?}), {given} were given; give one target for each", stored.len())]
    Directories {
        /// The data directories in the backup.
        stored: Vec<PathBuf>,
        /// How many were given.
        given: usize,
    },
    /// Part of the backup is corrupt.
    #[error("the backup is corrupt: {what}")]
    Damaged {
        /// Which part.
        what: String,
    },
    /// There is no backup of that number, or none at all.
    #[error("no such backup; available backups: {numbers:?}")]
    NoSuchBackup {
        /// The available backup numbers.
        numbers: Vec<u64>,
    },
}

fn info(number: u64, manifest: &Manifest) -> BackupInfo {
    let (files, bytes) = manifest
        .files()
        .fold((0, 0), |(files, bytes), file| (files + 1, bytes + file.len));
    let directories = manifest
        .shards
        .iter()
        .map(|shard| shard.directory.clone())
        .collect();
    let taken_ms = manifest.taken;
    let peer_id = manifest.peer.clone();
    BackupInfo {
        number,
        taken_ms,
        peer_id,
        directories,
        files,
        bytes,
        copied: 0,
    }
}

/// Whether the node knew of corruption in one of its databases when it took the backup.
fn has_corrupt_copy(manifest: &Manifest) -> bool {
    manifest.files().any(|it| it.name == CORRUPTION_FILE)
}

/// The node that a backup copies.
#[derive(Clone, Copy)]
pub(crate) struct BackupSource<'a> {
    pub(crate) shards: &'a Shards,
    pub(crate) peer: PeerId,
    /// The offset of the node's clock.
    pub(crate) offset: Offset,
}

/// Backs up all data directories. Blocks the thread.
pub(crate) fn back_up(
    source: BackupSource<'_>,
    to: &Path,
    keep: usize,
    told: &mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
) -> Result<BackupInfo, BackupError> {
    if let Some(lost) = source
        .shards
        .status()
        .into_iter()
        .find(|shard| shard.unavailable.is_some())
    {
        return Err(BackupError::Unavailable {
            directory: lost.directory,
            cause: lost.unavailable.unwrap_or_default(),
        });
    }
    let target = Target::create(to)?;
    // Remove the files left by an interrupted backup.
    target.prune(usize::MAX)?;
    let existing = target.objects()?;
    let (manifest, copied) = copy_files(source, &target, told)
        // If this fails too, the next backup removes them.
        .inspect_err(|_| drop(target.retain_objects(&existing)))?;
    // After a failure the manifest may exist, and pruning then keeps its files.
    let added = target.add(&manifest);
    let number = added.inspect_err(|_| drop(target.prune(usize::MAX)))?;
    if has_corrupt_copy(&manifest) {
        tracing::warn!(
            number,
            "the backup contains a corrupt database, so all older backups are kept"
        );
    } else {
        target.prune(keep)?;
    }
    Ok(BackupInfo {
        copied,
        ..info(number, &manifest)
    })
}

/// Copies the files that the target lacks. Returns the manifest, and the bytes copied.
fn copy_files(
    source: BackupSource<'_>,
    target: &Target,
    told: &mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
) -> Result<(Manifest, u64), BackupError> {
    let BackupSource {
        shards,
        peer,
        offset,
    } = source;
    let manifests = target.manifests()?;
    let before = Before::of(manifests.values().next_back().and_then(Option::as_ref));
    super::peer_addresses::copy_to_store(shards);
    let mut views = Vec::new();
    for shard in shards.all() {
        let view = View::open(shard, offset)?;
        let plan = |CheckpointFile { name, len }: &CheckpointFile| {
            let tail = tail(&view.path.join(name), *len)?;
            // A restored older disk image reuses file names for different contents, so the end of the file is compared too.
            let id = FileId {
                store: shard.id,
                name,
                len: *len,
            };
            let known = before.0.get(&id);
            let known = known.filter(|file| file.tail == tail && target.has(file.hash, *len));
            Ok(PlannedFile {
                name: name.clone(),
                len: *len,
                tail,
                hash: known.map(|it| it.hash),
            })
        };
        let files: Result<Vec<_>, BackupError> = view.files.iter().map(plan).collect();
        views.push((shard, view, files?));
    }
    let files = || views.iter().flat_map(|(.., files)| files);
    let missing = files()
        .filter(|it| it.hash.is_none())
        .map(|it| it.len)
        .sum();
    let mut copying = Copying {
        target,
        space: SpaceGuard::new(shards, target.path(), missing)?,
        bytes: 0,
        of: files().map(|it| it.len).sum(),
        missing,
        told,
    };
    let mut stored = Vec::new();
    for (shard, view, files) in &views {
        let files = files.iter().map(|file| copying.file(&view.path, file));
        stored.push(StoredShard {
            store: shard.id,
            format: STORE_FORMAT,
            directory: shard.directory.clone(),
            files: files.collect::<Result<_, _>>()?,
        });
    }
    let home = identity::path(shards.home());
    let identity = target.take_in(File::open(&home).map_err(failed(&home))?, &mut |_| Ok(()))?;
    let manifest = Manifest {
        taken: wall_time().0,
        peer: peer.to_string(),
        identity,
        shards: stored,
    };
    Ok((manifest, missing))
}

/// A checkpoint of a store's files, which is removed on drop.
struct View {
    path: PathBuf,
    files: Vec<CheckpointFile>,
}

/// A file of a checkpoint. Sorts by name, which is the order in the manifest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CheckpointFile {
    name: String,
    len: u64,
}

impl View {
    fn open(shard: &Shard, offset: Offset) -> Result<Self, BackupError> {
        let path = shard.directory.join(CHECKPOINT);
        remove_checkpoint(&path).map_err(failed(&path))?;
        // The checkpoint's hard links would otherwise make the store's files readable by other users.
        crate::fs::create_private_dir(&path).map_err(failed(&path))?;
        let path = path.join("store");
        let mut view = Self {
            path: path.clone(),
            files: Vec::new(),
        };
        shard
            .read(|store| store.checkpoint(&path))
            .map_err(|error| match error {
                kvdb_proto::ReadError::Closed => BackupError::Closed,
                error => BackupError::Store {
                    cause: error.to_string(),
                },
            })?;
        crate::clock::saved::back_up_offset(&path, offset).map_err(failed(&path))?;
        for entry in fs::read_dir(&path).map_err(failed(&path))? {
            let entry = entry.map_err(failed(&path))?;
            let len = entry.metadata().map_err(failed(&path))?.len();
            let name = entry
                .file_name()
                .into_string()
                .map_err(|name| BackupError::Damaged {
                    what: format!("{}", name.display()),
                })?;
            view.files.push(CheckpointFile { name, len });
        }
        view.files.sort();
        Ok(view)
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // If this fails, the next backup or the next start removes the checkpoint.
        let _ = self.path.parent().map(remove_checkpoint);
    }
}

/// What identifies a store's file from one backup to the next, besides its tail.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileId<'a> {
    store: crate::store::StoreId,
    name: &'a str,
    len: u64,
}

/// The files of the last backup.
struct Before<'a>(BTreeMap<FileId<'a>, &'a StoredFile>);

impl<'a> Before<'a> {
    fn of(manifest: Option<&'a Manifest>) -> Self {
        let mut files = BTreeMap::new();
        for shard in manifest.into_iter().flat_map(|manifest| &manifest.shards) {
            for file in &shard.files {
                let key = FileId {
                    store: shard.store,
                    name: &file.name,
                    len: file.len,
                };
                files.insert(key, file);
            }
        }
        Self(files)
    }
}

struct PlannedFile {
    name: String,
    len: u64,
    tail: Hash,
    /// The content hash, if the last backup already has the file.
    hash: Option<Hash>,
}

struct Copying<'a> {
    target: &'a Target,
    space: SpaceGuard<'a>,
    bytes: u64,
    of: u64,
    /// Bytes left to copy.
    missing: u64,
    told: &'a mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
}

impl Copying<'_> {
    fn advance(&mut self, bytes: u64) -> Result<(), BackupError> {
        self.bytes += bytes;
        (self.told)(BackupProgress {
            bytes: self.bytes,
            of: self.of,
        })
    }

    /// Copies one file, unless the last backup has it.
    fn file(&mut self, view: &Path, file: &PlannedFile) -> Result<StoredFile, BackupError> {
        let hash = if let Some(hash) = file.hash {
            self.advance(file.len)?;
            hash
        } else {
            let target = self.target;
            let path = view.join(&file.name);
            let from = File::open(&path).map_err(failed(&path))?;
            let (hash, copied) = target.take_in(from, &mut |bytes| {
                self.missing = self.missing.saturating_sub(bytes);
                self.advance(bytes)?;
                self.space.check(self.missing)
            })?;
            if copied != file.len {
                return Err(BackupError::Damaged {
                    what: format!("{} changed while it was copied", file.name),
                });
            }
            hash
        };
        Ok(StoredFile {
            hash,
            len: file.len,
            tail: file.tail,
            name: file.name.clone(),
        })
    }
}
