//! The backup directory: content-addressed files and the manifests that reference them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use kvdb_platform::fs::{create_private_dir, rename, sync_file};
use kvdb_proto::format::manifest::{HEAD, Hash, Manifest};
use kvdb_proto::limits::{BACKUP_PIECE_BYTES, BACKUP_TAIL_BYTES};
use sha2::{Digest as _, Sha256};

use super::BackupError;
use crate::fs::{create_private_file, write_synced};

const FORMAT_FILE: &str = "kvdb-backup";
const LOCK_FILE: &str = "lock";
const OBJECTS: &str = "objects";
const BACKUPS: &str = "backups";
const DRAFT: &str = "copying.new";

/// A directory of backups. If opened for writing, it stays locked until this value is dropped.
#[derive(Debug)]
pub(super) struct Target {
    path: PathBuf,
    lock: Option<File>,
}

impl Drop for Target {
    fn drop(&mut self) {
        // Closing the file may not release the lock, because a child process shares the descriptor between fork and exec.
        if let Some(lock) = &self.lock {
            let _ = lock.unlock();
        }
    }
}

pub(super) fn failed(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| BackupError::Io { path, source }
}

/// Whether a directory holds nothing but `ignored` entries and the `lost+found` directory of a new file system.
pub(super) fn is_empty(directory: &Path, ignored: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let lost_and_found = name == "lost+found" && entry.file_type()?.is_dir();
        if !lost_and_found && !ignored.iter().any(|ignored| name == *ignored) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Target {
    /// Opens and locks a backup directory for writing, and initializes it if it is empty or missing.
    pub(super) fn create(path: &Path) -> Result<Self, BackupError> {
        create_private_dir(path).map_err(failed(path))?;
        let format = path.join(FORMAT_FILE);
        if !format.exists() {
            // Ignore the temporary format file that an interrupted initialization leaves behind.
            if !is_empty(path, &["kvdb-backup.new"]).map_err(failed(path))? {
                return Err(BackupError::NotABackup {
                    path: path.to_owned(),
                });
            }
            write_synced(path, &format, format!("{HEAD}\n").as_bytes()).map_err(failed(&format))?;
        }
        let mut target = Self::read(path)?;
        let lock_path = path.join(LOCK_FILE);
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(failed(&lock_path))?;
        match lock.try_lock() {
            Ok(()) => target.lock = Some(lock),
            Err(TryLockError::WouldBlock) => {
                return Err(BackupError::Busy {
                    path: path.to_owned(),
                });
            }
            Err(TryLockError::Error(source)) => return Err(failed(&lock_path)(source)),
        }
        for part in [OBJECTS, BACKUPS] {
            let part = path.join(part);
            create_private_dir(&part).map_err(failed(&part))?;
        }
        sync_directory(path)?;
        Ok(target)
    }

    /// Opens a backup directory for reading, without locking it.
    pub(super) fn read(path: &Path) -> Result<Self, BackupError> {
        match fs::read_to_string(path.join(FORMAT_FILE)) {
            Ok(text) if text.trim_end() == HEAD => Ok(Self {
                path: path.to_owned(),
                lock: None,
            }),
            Ok(text) => Err(BackupError::OtherFormat {
                path: path.to_owned(),
                found: text.trim_end().chars().take(64).collect(),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(BackupError::NotABackup {
                path: path.to_owned(),
            }),
            Err(error) => Err(failed(path)(error)),
        }
    }

    /// The manifests by backup number; `None` for a corrupt manifest.
    pub(super) fn manifests(&self) -> Result<BTreeMap<u64, Option<Manifest>>, BackupError> {
        let path = self.path.join(BACKUPS);
        let mut manifests = BTreeMap::new();
        for entry in fs::read_dir(&path).map_err(failed(&path))? {
            let entry = entry.map_err(failed(&path))?;
            // Skip temporary files, whose names are not numbers.
            let Some(number) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
            else {
                continue;
            };
            let bytes = fs::read(entry.path()).map_err(failed(&entry.path()))?;
            let text = String::from_utf8(bytes).ok();
            manifests.insert(number, text.as_deref().and_then(Manifest::decode));
        }
        Ok(manifests)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn object(&self, hash: Hash) -> PathBuf {
        self.path.join(OBJECTS).join(hash.to_string())
    }

    /// Whether an object with this hash and length exists.
    pub(super) fn has(&self, hash: Hash, len: u64) -> bool {
        fs::metadata(self.object(hash)).is_ok_and(|data| data.is_file() && data.len() == len)
    }

    /// Stores a file as an object named after its hash, and syncs its contents. `each` receives the size of every chunk copied.
    pub(super) fn take_in(
        &self,
        mut from: impl Read,
        each: &mut dyn FnMut(u64) -> Result<(), BackupError>,
    ) -> Result<(Hash, u64), BackupError> {
        let draft = self.path.join(OBJECTS).join(DRAFT);
        let (hash, len) = copy(&mut from, &draft, each).inspect_err(|_| {
            // Free the partial file's space for other users of the disk. If this fails, the next backup removes the file.
            let _ = fs::remove_file(&draft);
        })?;
        let object = self.object(hash);
        rename(&draft, &object).map_err(failed(&object))?;
        Ok((hash, len))
    }

    /// Atomically and durably writes a backup's manifest, and returns the backup's number. All its objects must be stored already.
    pub(super) fn add(&self, manifest: &Manifest) -> Result<u64, BackupError> {
        let objects = self.path.join(OBJECTS);
        let backups = self.path.join(BACKUPS);
        sync_directory(&objects)?;
        let number = self
            .manifests()?
            .last_key_value()
            .map_or(1, |(last, _)| last + 1);
        let path = self.manifest_path(number);
        write_synced(&backups, &path, manifest.encode().as_bytes()).map_err(failed(&path))?;
        Ok(number)
    }

    /// Removes all but the last `keep` of the backups that `newest` continues, and the files that no backup needs. A backup with a corrupt
    /// manifest stays, since it may be another store's.
    pub(super) fn prune(&self, newest: &Manifest, keep: usize) -> Result<(), BackupError> {
        let manifests = self.manifests()?.into_iter();
        let mut own: Vec<_> = manifests
            .filter_map(|(number, manifest)| Some((number, manifest?)))
            .filter(|(_, manifest)| newest.continues(manifest))
            .collect();
        // The backups of a corrupt copy go first, and then the oldest.
        own.sort_by_key(|(_, manifest)| !super::has_corrupt_copy(manifest));
        for (number, _) in own.iter().take(own.len().saturating_sub(keep)) {
            let path = self.manifest_path(*number);
            fs::remove_file(&path).map_err(failed(&path))?;
        }
        self.remove_unused()
    }

    /// Removes the files that no backup needs.
    pub(super) fn remove_unused(&self) -> Result<(), BackupError> {
        // No backup may come back whose files are gone.
        sync_directory(&self.path.join(BACKUPS))?;
        let mut needed = BTreeSet::new();
        for (number, manifest) in self.manifests()? {
            let Some(manifest) = manifest else {
                tracing::warn!(file = %self.manifest_path(number).display(), "a backup's manifest is corrupt; no space is freed until you delete it");
                return Ok(());
            };
            needed.extend(manifest.objects().map(|(hash, _)| hash.to_string().into()));
        }
        self.retain_objects(&needed)
    }

    pub(super) fn manifest_path(&self, number: u64) -> PathBuf {
        self.path.join(BACKUPS).join(format!("{number:08}"))
    }

    /// The names of all stored files.
    pub(super) fn objects(&self) -> Result<BTreeSet<OsString>, BackupError> {
        let objects = self.path.join(OBJECTS);
        let list = || {
            fs::read_dir(&objects)?
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<_>>()
        };
        list().map_err(failed(&objects))
    }

    /// Removes all stored files that are not in `kept`.
    pub(super) fn retain_objects(&self, kept: &BTreeSet<OsString>) -> Result<(), BackupError> {
        for name in self.objects()?.difference(kept) {
            let path = self.path.join(OBJECTS).join(name);
            fs::remove_file(&path).map_err(failed(&path))?;
        }
        Ok(())
    }
}

/// Copies to a new file that only its owner can read, and syncs it. Returns its hash and length.
pub(super) fn copy(
    from: &mut impl Read,
    to: &Path,
    each: &mut dyn FnMut(u64) -> Result<(), BackupError>,
) -> Result<(Hash, u64), BackupError> {
    let mut file = create_private_file(to).map_err(failed(to))?;
    let mut hasher = Sha256::new();
    let mut len = 0;
    let mut piece = vec![0; BACKUP_PIECE_BYTES];
    loop {
        let read = from.read(&mut piece).map_err(failed(to))?;
        let bytes = piece.get(..read).unwrap_or_default();
        if bytes.is_empty() {
            break;
        }
        hasher.update(bytes);
        file.write_all(bytes).map_err(failed(to))?;
        len += read as u64;
        each(read as u64)?;
    }
    sync_file(&file).map_err(failed(to))?;
    Ok((Hash(hasher.finalize().into()), len))
}

/// The hash of a file's last bytes.
pub(super) fn tail(path: &Path, len: u64) -> Result<Hash, BackupError> {
    let read = || {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(len.saturating_sub(BACKUP_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(BACKUP_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(Hash::of(&bytes))
    };
    read().map_err(failed(path))
}

/// The hash and length of a file.
pub(super) fn hash_of(path: &Path) -> io::Result<(Hash, u64)> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut len = 0;
    let mut piece = vec![0; BACKUP_PIECE_BYTES];
    loop {
        let read = file.read(&mut piece)?;
        let bytes = piece.get(..read).unwrap_or_default();
        if bytes.is_empty() {
            return Ok((Hash(hasher.finalize().into()), len));
        }
        hasher.update(bytes);
        len += read as u64;
    }
}

fn sync_directory(path: &Path) -> Result<(), BackupError> {
    kvdb_platform::fs::sync_directory(path).map_err(failed(path))
}
