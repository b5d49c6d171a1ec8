//! Online incremental backup and restore.
//!
//! A backup is a point-in-time copy of each data directory. Files are stored by hash, so later backups copy only new files.
//! Store files are immutable, so a RocksDB checkpoint (a set of hard links) captures them while writes continue.
//!
//! The manifest is written last. Unchanged files are recognized by store id, name, length and a hash of the last 64 KiB, since an
//! older disk image reuses names. RocksDB's backup engine is not used: its C API reports no progress and verifies only lengths.

mod restore;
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
use crate::store::STORE_FORMAT;
use kvdb_proto::clock::internal::Offset;

pub use kvdb_proto::format::manifest::BACKUP_FORMAT;
use kvdb_proto::format::manifest::{Hash, Manifest, StoredFile, StoredShard};
pub use restore::{
    BackupVerified, RestoreOptions, clear_restored, discard_identity, restore, restored_from,
    verify,
};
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
    /// The directory has files in it, but no backups.
    #[error("the directory {path:?} is not empty and holds no backups; choose another one")]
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
    /// A file cannot be read or written; the disk is full, for example.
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
    let (taken_ms, peer_id) = (manifest.taken, manifest.peer.clone());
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

/// Backs up all data directories. Blocks the thread.
pub(crate) fn back_up(
    shards: &Shards,
    (peer, offset): (PeerId, Offset),
    to: &Path,
    keep: usize,
    told: &mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
) -> Result<BackupInfo, BackupError> {
    if let Some(lost) = shards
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
    // What a backup has left that did not end.
    target.prune(usize::MAX)?;
    let manifests = target.manifests()?;
    let before = Before::of(manifests.values().next_back().and_then(Option::as_ref));
    super::peer_addresses::copy_to_store(shards);
    let mut views = Vec::new();
    for shard in shards.all() {
        views.push((shard, View::open(shard, offset)?));
    }
    let of = views
        .iter()
        .flat_map(|(_, view)| &view.files)
        .map(|(_, len)| len)
        .sum();
    let mut copying = Copying {
        target: &target,
        before: &before,
        bytes: 0,
        of,
        copied: 0,
        told,
    };
    let mut stored = Vec::new();
    for (shard, view) in &views {
        let files = view
            .files
            .iter()
            .map(|(name, len)| copying.file(shard, &view.path, name, *len));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        stored.push(StoredShard {
            store: shard.id,
            format: STORE_FORMAT,
            directory: shard.directory.clone(),
            files,
        });
    }
    let copied = copying.copied;
    let home = identity::path(shards.home());
    let identity = target.take_in(File::open(&home).map_err(failed(&home))?, &mut |_| Ok(()))?;
    let manifest = Manifest {
        taken: wall_time().0,
        peer: peer.to_string(),
        identity,
        shards: stored,
    };
    let number = target.add(&manifest)?;
    target.prune(keep)?;
    Ok(BackupInfo {
        copied,
        ..info(number, &manifest)
    })
}

/// The files of a store at one moment, until it is dropped.
struct View {
    path: PathBuf,
    files: Vec<(String, u64)>,
}

impl View {
    fn open(shard: &Shard, offset: Offset) -> Result<Self, BackupError> {
        let path = shard.directory.join(CHECKPOINT);
        remove_checkpoint(&path).map_err(failed(&path))?;
        // The links would otherwise expose the files of a private store.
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
            view.files.push((name, len));
        }
        view.files.sort();
        Ok(view)
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // The next backup, or the next start, removes it if this does not.
        let _ = self.path.parent().map(remove_checkpoint);
    }
}

/// The files of the last backup, by what tells them apart.
struct Before<'a>(BTreeMap<(crate::store::StoreId, &'a str, u64), (Hash, Hash)>);

impl<'a> Before<'a> {
    fn of(manifest: Option<&'a Manifest>) -> Self {
        let mut files = BTreeMap::new();
        for shard in manifest.into_iter().flat_map(|manifest| &manifest.shards) {
            for file in &shard.files {
                let key = (shard.store, file.name.as_str(), file.len);
                files.insert(key, (file.tail, file.hash));
            }
        }
        Self(files)
    }
}

struct Copying<'a> {
    target: &'a Target,
    before: &'a Before<'a>,
    bytes: u64,
    of: u64,
    copied: u64,
    told: &'a mut dyn FnMut(BackupProgress) -> Result<(), BackupError>,
}

impl Copying<'_> {
    /// Takes in one file, unless the last backup has it. A file of a store has the number of no other, but an older image of
    /// the directory may have been put in its place: then its last bytes, with what was written when, are others.
    fn file(
        &mut self,
        shard: &Shard,
        view: &Path,
        name: &str,
        len: u64,
    ) -> Result<StoredFile, BackupError> {
        let path = view.join(name);
        let tail = tail(&path, len)?;
        let mut advance = |bytes| {
            self.bytes += bytes;
            (self.told)(BackupProgress {
                bytes: self.bytes,
                of: self.of,
            })
        };
        let hash = if let Some((same, hash)) = self.before.0.get(&(shard.id, name, len))
            && *same == tail
            && self.target.has(*hash, len)
        {
            advance(len)?;
            *hash
        } else {
            let from = File::open(&path).map_err(failed(&path))?;
            let (hash, copied) = self.target.take_in(from, &mut advance)?;
            if copied != len {
                return Err(BackupError::Damaged {
                    what: format!("{name} changed while it was copied"),
                });
            }
            self.copied += copied;
            hash
        };
        Ok(StoredFile {
            hash,
            len,
            tail,
            name: name.to_owned(),
        })
    }
}
