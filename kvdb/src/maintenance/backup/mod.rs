//! Online incremental backup and restore.
//!
//! A backup is a point-in-time copy of each data directory. Files are stored by hash, so later backups copy only new files.
//! Store files are immutable, so a checkpoint captures them while writes continue.
//!
//! The manifest is written last. Unchanged files are recognized by store id, name, length and a hash of the last 64 KiB, since an
//! older disk image reuses names. RocksDB's backup engine is not used: its C API reports no progress and verifies only lengths.
//!
//! A directory may have the backups of several stores. Each backup prunes only those that it [continues](Manifest::continues).
//!
//! A backup is sound only if each of its table, blob and manifest files has passed the store's own checksums. A file is checked when it is copied,
//! and that result carries over only from a sound backup. A backup with a file that fails is still taken, but it contains
//! `CORRUPTION_FILE`, like the backup of a copy that is known to be corrupt.

pub(crate) mod links;
pub(crate) mod restore;
mod space;
mod target;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvdb_proto::limits::BACKUPS_KEPT;
use libp2p::PeerId;
use thiserror::Error;

use crate::clock::wall_time;
use crate::shards::markers::{CHECKPOINT, remove_checkpoint};
use crate::shards::{Shard, Shards, identity};
use crate::store::{CORRUPTION_FILE, Checkpoint, RocksStore, STORE_FORMAT, StoreId, check_file};
use kvdb_proto::clock::internal::Offset;
use kvdb_proto::internal::checksums::FileFault;

pub use kvdb_proto::format::manifest::BACKUP_FORMAT;
use kvdb_proto::format::manifest::{Hash, Manifest, StoredFile, StoredShard};
pub use restore::{
    BackupVerified, RestoreOptions, clear_restored, discard_identity, restore, restored_from,
    verify,
};
use space::SpaceGuard;
use target::{Target, failed, tail};

/// Releases with an older store format did not check the files that they backed up.
const FIRST_CHECKED_FORMAT: u32 = 7;

/// The name of the daemon's configuration file in a home directory.
#[doc(hidden, alias = "internal")]
pub const CONFIG_FILE: &str = "kvdb.toml";

/// Backup options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupOptions {
    /// Number of this node's backups to retain, including the new one; at least 1. Default 7. The backups of other stores all stay.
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
    /// The id of each directory's store.
    pub stores: Vec<StoreId>,
    /// Whether the backup has the home directory's `kvdb.toml`.
    pub has_config: bool,
    /// Whether the node knew of corruption, or found some in the files that it copied.
    pub is_corrupt: bool,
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
    /// No number was given, and the latest backup may not be the one that is meant.
    #[error("{path:?} has the backups of several stores; choose one by its number")]
    SeveralStores {
        /// The directory.
        path: PathBuf,
        /// All backups, oldest first.
        backups: Vec<BackupInfo>,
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
        stores: manifest.shards.iter().map(|it| it.store).collect(),
        has_config: manifest.config.is_some(),
        is_corrupt: has_corrupt_copy(manifest),
        files,
        bytes,
        copied: 0,
    }
}

/// Whether the node knew of corruption when it took the backup, or found some in the files that it copied.
fn has_corrupt_copy(manifest: &Manifest) -> bool {
    manifest.shards.iter().any(is_marked_corrupt)
}

fn is_marked_corrupt(shard: &StoredShard) -> bool {
    shard.files.iter().any(|it| it.name == CORRUPTION_FILE)
}

/// Marks the files of a store as corrupt. A node that is restored from them reports the databases in `findings`, which is empty if no
/// database reads the corrupt bytes.
fn mark_corrupt(
    findings: &str,
    target: &Target,
    files: &mut Vec<StoredFile>,
) -> Result<(), BackupError> {
    let (hash, len) = target.take_in(findings.as_bytes(), &mut |_| Ok(()))?;
    files.retain(|it| it.name != CORRUPTION_FILE);
    files.push(StoredFile {
        hash,
        len,
        tail: tail(&target.object(hash), len)?,
        name: CORRUPTION_FILE.to_owned(),
    });
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(())
}

fn store_failed(error: kvdb_proto::ReadError) -> BackupError {
    match error {
        kvdb_proto::ReadError::Closed => BackupError::Closed,
        error => BackupError::Store {
            cause: error.to_string(),
        },
    }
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
    target.remove_unused()?;
    let existing = target.objects()?;
    let Copied {
        manifest, bytes, ..
    } = copy_sound_files(source, &target, told)
        // If this fails too, the next backup removes them.
        .inspect_err(|_| drop(target.retain_objects(&existing)))?;
    // After a failure the manifest may exist, and pruning then keeps its files.
    let added = target.add(&manifest);
    let number = added.inspect_err(|_| drop(target.remove_unused()))?;
    if has_corrupt_copy(&manifest) {
        tracing::warn!(
            number,
            "the backup contains a corrupt database, so all older backups are kept"
        );
    } else {
        target.prune(&manifest, keep)?;
    }
    Ok(BackupInfo {
        copied: bytes,
        ..info(number, &manifest)
    })
}

/// The files of a new backup.
struct Copied {
    manifest: Manifest,
    /// The bytes that the target lacked.
    bytes: u64,
    /// The stores with a blob file that is corrupt only in values that no database has.
    with_corrupt_garbage: Vec<Arc<Shard>>,
    /// Whether a store has since replaced a corrupt table with an intact one.
    is_outdated: bool,
}

/// As [`copy_files`], but starts again once if a store can get rid of a corrupt file.
fn copy_sound_files(
    source: BackupSource<'_>,
    target: &Target,
    told: &mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
) -> Result<Copied, BackupError> {
    let first = copy_files(source, target, told)?;
    let mut is_outdated = first.is_outdated;
    for shard in &first.with_corrupt_garbage {
        match shard.read(RocksStore::replace_blob_files) {
            Ok(()) => is_outdated = true,
            Err(error) => tracing::warn!(%error, "cannot replace a corrupt blob file"),
        }
    }
    if is_outdated {
        copy_files(source, target, told)
    } else {
        Ok(first)
    }
}

/// Copies the files that the target lacks.
fn copy_files(
    source: BackupSource<'_>,
    target: &Target,
    told: &mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
) -> Result<Copied, BackupError> {
    let BackupSource {
        shards,
        peer,
        offset,
    } = source;
    let manifests = target.manifests()?;
    let before = Before::of(manifests.values().flatten());
    super::peer_addresses::copy_to_store(shards);
    let mut views = Vec::new();
    for shard in shards.all() {
        let view = View::open(shard, offset)?;
        let plan = |CheckpointFile { name, path, len }: &CheckpointFile| {
            let tail = tail(path, *len)?;
            // A restored older disk image reuses file names for different contents, so the end of the file is compared too.
            let id = FileId {
                store: shard.id,
                name,
                len: *len,
            };
            let known = before.0.get(&id).copied();
            let known = known.filter(|file| file.tail == tail && target.has(file.hash, *len));
            Ok(PlannedFile {
                name: name.clone(),
                path: path.clone(),
                len: *len,
                tail,
                known,
            })
        };
        let files: Result<Vec<_>, BackupError> = view.files.iter().map(plan).collect();
        views.push((shard, view, files?));
    }
    let files = || views.iter().flat_map(|(.., files)| files);
    let missing = files()
        .filter(|it| it.known.is_none())
        .map(|it| it.len)
        .sum();
    let mut copying = Copying {
        target,
        space: SpaceGuard::new(shards, target.path(), missing)?,
        bytes: 0,
        of: files().map(|it| it.len).sum(),
        missing,
        copied: 0,
        suspects: Vec::new(),
        told,
    };
    let mut stored = Vec::new();
    let mut with_corrupt_garbage = Vec::new();
    let mut is_outdated = false;
    for (shard, _, files) in &views {
        let files = files.iter().map(|file| copying.file(file));
        let mut files = files.collect::<Result<Vec<_>, _>>()?;
        let suspects = std::mem::take(&mut copying.suspects);
        if let Some(Suspect { name, fault }) = suspects.first() {
            let names: Vec<_> = suspects.iter().map(|it| it.name.as_str()).collect();
            let rescued = shard.read(|store| store.rescue_tables(&names, Duration::MAX));
            is_outdated |= rescued.map_err(store_failed)?;
            let cause = format!("{name}: {fault}");
            let findings = shard.read(|store| store.find_corrupt_copies(&cause));
            let findings = findings.map_err(store_failed)?;
            // Even without findings: the store does not read the header or footer of an open file again.
            mark_corrupt(&findings, target, &mut files)?;
            if findings.is_empty() && suspects.iter().any(Suspect::is_blob_file) {
                with_corrupt_garbage.push(Arc::clone(shard));
            }
        }
        stored.push(StoredShard {
            store: shard.id,
            format: STORE_FORMAT,
            directory: shard.directory.clone(),
            files,
        });
    }
    let home = identity::path(shards.home());
    let identity = target.take_in(File::open(&home).map_err(failed(&home))?, &mut |_| Ok(()))?;
    let manifest = Manifest {
        taken: wall_time().0,
        peer: peer.to_string(),
        identity,
        config: copy_config(shards.home(), target)?,
        shards: stored,
    };
    Ok(Copied {
        manifest,
        bytes: copying.copied,
        with_corrupt_garbage,
        is_outdated,
    })
}

fn copy_config(home: &Path, target: &Target) -> Result<Option<(Hash, u64)>, BackupError> {
    let path = home.join(CONFIG_FILE);
    match File::open(&path) {
        Ok(file) => target.take_in(file, &mut |_| Ok(())).map(Some),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(&path)(error)),
    }
}

/// A checkpoint of a store's files, which is removed on drop.
struct View<'a> {
    path: PathBuf,
    checkpoint: Checkpoint,
    _in_use: parking_lot::MutexGuard<'a, ()>,
    files: Vec<CheckpointFile>,
}

/// A file of a checkpoint. Sorts by name, which is the order in the manifest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CheckpointFile {
    name: String,
    path: PathBuf,
    len: u64,
}

impl<'a> View<'a> {
    fn open(shard: &'a Shard, offset: Offset) -> Result<Self, BackupError> {
        let in_use = shard.checkpoint.lock();
        let path = shard.directory.join(CHECKPOINT);
        remove_checkpoint(&path).map_err(failed(&path))?;
        // The checkpoint's hard links would otherwise make the store's files readable by other users.
        kvdb_platform::fs::create_private_dir(&path).map_err(failed(&path))?;
        let path = path.join("store");
        let mut view = Self {
            path: path.clone(),
            checkpoint: Checkpoint::default(),
            _in_use: in_use,
            files: Vec::new(),
        };
        view.checkpoint = shard
            .read(|store| store.checkpoint(&path))
            .map_err(store_failed)?;
        crate::clock::saved::back_up_offset(&path, offset).map_err(failed(&path))?;
        let mut paths = view.checkpoint.in_place.clone();
        for entry in fs::read_dir(&path).map_err(failed(&path))? {
            paths.push(entry.map_err(failed(&path))?.path());
        }
        for path in paths {
            let len = fs::symlink_metadata(&path).map_err(failed(&path))?.len();
            let name = path.file_name().and_then(|name| name.to_str());
            let name = name
                .map(str::to_owned)
                .ok_or_else(|| BackupError::Damaged {
                    what: format!("{}", path.display()),
                })?;
            view.files.push(CheckpointFile { name, path, len });
        }
        view.files.sort();
        Ok(view)
    }
}

impl Drop for View<'_> {
    fn drop(&mut self) {
        // If this fails, the next backup, purge or start removes the checkpoint.
        let _ = self.path.parent().map(remove_checkpoint);
    }
}

/// What identifies a store's file from one backup to the next, besides its tail.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileId<'a> {
    store: StoreId,
    name: &'a str,
    len: u64,
}

/// A file of an earlier backup.
#[derive(Clone, Copy)]
struct KnownFile {
    hash: Hash,
    tail: Hash,
    /// Whether it is known to have passed the store's checksums.
    is_checked: bool,
}

/// The files of the earlier backups, each as the latest one with it has recorded it.
struct Before<'a>(BTreeMap<FileId<'a>, KnownFile>);

impl<'a> Before<'a> {
    fn of(manifests: impl Iterator<Item = &'a Manifest>) -> Self {
        let mut files = BTreeMap::new();
        for shard in manifests.flat_map(|manifest| &manifest.shards) {
            let is_checked = shard.format >= FIRST_CHECKED_FORMAT && !is_marked_corrupt(shard);
            for file in &shard.files {
                let key = FileId {
                    store: shard.store,
                    name: &file.name,
                    len: file.len,
                };
                let known = KnownFile {
                    hash: file.hash,
                    tail: file.tail,
                    is_checked,
                };
                files.insert(key, known);
            }
        }
        Self(files)
    }
}

struct PlannedFile {
    name: String,
    path: PathBuf,
    len: u64,
    tail: Hash,
    /// Set if an earlier backup already has the file.
    known: Option<KnownFile>,
}

/// A file that has not passed its check.
struct Suspect {
    name: String,
    fault: FileFault,
}

impl Suspect {
    fn is_blob_file(&self) -> bool {
        let extension = Path::new(&self.name).extension();
        extension.is_some_and(|it| it == "blob")
    }
}

struct Copying<'a> {
    target: &'a Target,
    space: SpaceGuard<'a>,
    bytes: u64,
    of: u64,
    /// Bytes left to copy.
    missing: u64,
    copied: u64,
    /// Those of the current store.
    suspects: Vec<Suspect>,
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

    /// Copies one file, unless an earlier backup has it intact.
    fn file(&mut self, file: &PlannedFile) -> Result<StoredFile, BackupError> {
        let hash = match file.known {
            Some(known)
                if known.is_checked
                    || check_file(&file.name, &self.target.object(known.hash)).is_ok() =>
            {
                self.advance(file.len)?;
                known.hash
            }
            // The node's own file may be intact.
            Some(_) => {
                self.missing += file.len;
                self.copy(file)?
            }
            None => self.copy(file)?,
        };
        Ok(StoredFile {
            hash,
            len: file.len,
            tail: file.tail,
            name: file.name.clone(),
        })
    }

    /// Copies one file, and checks the copy.
    fn copy(&mut self, file: &PlannedFile) -> Result<Hash, BackupError> {
        let target = self.target;
        let path = &file.path;
        let from = File::open(path).map_err(failed(path))?;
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
        self.copied += copied;
        let object = target.object(hash);
        match check_file(&file.name, &object) {
            Ok(()) => {}
            Err(FileFault::Unreadable(cause)) => {
                return Err(failed(&object)(std::io::Error::other(cause)));
            }
            Err(fault) => {
                tracing::warn!(file = %path.display(), %fault, "a file of the store has failed the backup's check");
                let name = file.name.clone();
                self.suspects.push(Suspect { name, fault });
            }
        }
        Ok(hash)
    }
}
