//! Backup restore and verification.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use kvdb_platform::fs::{open_to_sync, sync_directory, sync_file};
use kvdb_platform::paths::is_file_name;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::format::manifest::{Hash, Manifest};
use kvdb_proto::internal::checksums::FileFault;
use libp2p::PeerId;

use super::target::{Target, copy, failed, hash_of, is_empty};
use super::{BackupError, BackupInfo, BackupProgress, CONFIG_FILE};
use crate::shards::markers::{RESTORING, WHOLE};
use crate::shards::{identity, store_path};
use crate::store::{RocksStore, STORE_FORMAT, check_file};

/// A file in a restored node's home directory that holds the peer id of the node that was backed up.
const RESTORED: &str = "kvdb.restored";

/// Restore options.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestoreOptions {
    /// The backup to restore. Default: the latest, unless the directory has the backups of several stores.
    pub number: Option<u64>,
    /// Also restore the identity. Use this only if the original node is gone: two nodes with one identity displace each
    /// other's connections. Otherwise the restored node generates an identity when it first starts.
    pub keep_identity: bool,
}

/// The result of verifying a backup directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupVerified {
    /// Backups with a readable manifest, oldest first.
    pub backups: Vec<BackupInfo>,
    /// Number of distinct files checked.
    pub files: u64,
    /// Total size of the files in bytes.
    pub bytes: u64,
    /// Descriptions of corrupt or missing files.
    pub damages: Vec<String>,
}

/// Restores a backup into empty or missing directories, one per original data directory, starting with the node's home.
/// Verifies every file's hash. Each store gets a new id, catches up like a node that was offline, and writes under new
/// replica ids. Only `kvdb restore` also restores the daemon's `kvdb.toml`. Blocks the thread.
///
/// # Errors
/// See [`BackupError`]. [`crate::Node::open`] rejects a partial restore; restoring into the same directories starts over.
///
/// # Durability
/// Durable on return.
pub fn restore(
    backup: &Path,
    directories: &[PathBuf],
    options: &RestoreOptions,
    progress: &mut dyn FnMut(BackupProgress),
) -> Result<BackupInfo, BackupError> {
    restore_while(backup, directories, options, None, &mut |at| {
        progress(at);
        true
    })
}

/// Adapts the text of a backup's configuration file to the new directories.
type AdaptConfig<'a> = dyn Fn(&str) -> String + 'a;

/// As [`restore`], until `progress` returns `false`. With `adapt_config`, also restores the configuration file.
///
/// # Errors
/// As [`restore`], or [`BackupError::GivenUp`] after the files copied so far were removed.
pub fn restore_while(
    backup: &Path,
    directories: &[PathBuf],
    options: &RestoreOptions,
    adapt_config: Option<&AdaptConfig<'_>>,
    progress: &mut dyn FnMut(BackupProgress) -> bool,
) -> Result<BackupInfo, BackupError> {
    let target = Target::read(backup)?;
    let (number, manifest) = choose(&target, options.number)?;
    if manifest.shards.len() != directories.len() {
        let stored = super::info(number, &manifest).directories;
        return Err(BackupError::Directories {
            stored,
            given: directories.len(),
        });
    }
    check_format(backup, &manifest)?;
    let config = match (manifest.config, adapt_config) {
        (Some((hash, _)), Some(adapt)) => Some(adapt(&read_config(&target, hash)?)),
        _ => None,
    };
    directories
        .iter()
        .try_for_each(|directory| begin(directory))?;
    copy_back(&target, &manifest, directories, options, progress).inspect_err(|_| {
        // Remove the copied files to free their space, but keep the `RESTORING` markers, so that no node starts with empty data here.
        for directory in directories {
            drop(begin(directory));
        }
    })?;
    if let (Some(config), Some(home)) = (config, directories.first()) {
        let path = home.join(CONFIG_FILE);
        crate::fs::write_synced(home, &path, config.as_bytes()).map_err(failed(&path))?;
    }
    end(directories)?;
    Ok(super::info(number, &manifest))
}

fn read_config(target: &Target, hash: Hash) -> Result<String, BackupError> {
    let object = target.object(hash);
    let bytes = fs::read(&object).map_err(failed(&object))?;
    if Hash::of(&bytes) != hash {
        return Err(BackupError::Damaged {
            what: format!("checksum mismatch in the file {hash}"),
        });
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Refuses the stores of a later release, and the names that would lead out of a store on this system.
pub(super) fn check_format(backup: &Path, manifest: &Manifest) -> Result<(), BackupError> {
    if let Some(file) = manifest.files().find(|file| !is_file_name(&file.name)) {
        return Err(BackupError::Damaged {
            what: format!("invalid file name {:?} in the manifest", file.name),
        });
    }
    match manifest.shards.iter().find(|it| it.format > STORE_FORMAT) {
        Some(newer) => Err(BackupError::OtherFormat {
            path: backup.to_owned(),
            found: format!("store {}", newer.format),
        }),
        None => Ok(()),
    }
}

fn copy_back(
    target: &Target,
    manifest: &Manifest,
    directories: &[PathBuf],
    options: &RestoreOptions,
    progress: &mut dyn FnMut(BackupProgress) -> bool,
) -> Result<(), BackupError> {
    let of = manifest.files().map(|file| file.len).sum();
    let mut bytes = 0;
    for (shard, directory) in manifest.shards.iter().zip(directories) {
        // Keep half of the reserve free: enough for the node to start and delete data, while the backup of a full node still fits on a disk
        // of the same size.
        let (free, total) = crate::fs::capacity(directory).unwrap_or_default();
        let kept = Space::default().measured(free, total).reserve / 2;
        let needed = shard.files.iter().map(|file| file.len).sum();
        crate::fs::check_space(directory, needed, kept).map_err(failed(directory))?;
        let store = store_path(directory);
        kvdb_platform::fs::create_private_dir(&store).map_err(failed(&store))?;
        for file in &shard.files {
            let mut each = |piece| {
                bytes += piece;
                let continues = progress(BackupProgress { bytes, of });
                continues.then_some(()).ok_or(BackupError::GivenUp)
            };
            let to = store.join(&file.name);
            put_back(target, file.hash, file.len, &to, &mut each)?;
        }
        // Write the format file last, because it marks the directory as a valid store.
        RocksStore::mark_restored(&store, shard.format).map_err(|source| BackupError::Store {
            cause: source.to_string(),
        })?;
    }
    if let Some(home) = directories.first() {
        if options.keep_identity {
            let to = identity::path(home);
            let (hash, len) = manifest.identity;
            put_back(target, hash, len, &to, &mut |_| Ok(()))?;
        }
        mark_restored(home, &manifest.peer)?;
    }
    Ok(())
}

fn mark_restored(home: &Path, source: &str) -> Result<(), BackupError> {
    let path = home.join(RESTORED);
    let line = format!("{source}\n");
    crate::fs::write_synced(home, &path, line.as_bytes()).map_err(failed(&path))
}

/// Turns a copy of the home directory of `source` into the equivalent of a restored backup, which gets a new identity at its
/// next start. Also removes `files`, which belong to the old identity. Repeat an interrupted call.
///
/// # Errors
/// The directory cannot be written.
pub fn discard_identity(home: &Path, source: PeerId, files: &[&str]) -> Result<(), BackupError> {
    // If an earlier, unfinished identity change has recorded the source, keep that record: it names the original owner of the data.
    if restored_from(home)?.is_none() {
        mark_restored(home, &source.to_string())?;
    }
    for path in files
        .iter()
        .map(|name| home.join(name))
        .chain([identity::path(home)])
    {
        match fs::remove_file(&path).and_then(|()| sync_directory(home)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(failed(&path))?,
        }
    }
    Ok(())
}

/// The node from whose backup a home directory was restored; `None` if it was not, or after [`clear_restored`]. A fleet uses
/// this to tell a restored disk from a wiped one.
///
/// # Errors
/// When the record cannot be read or is corrupt.
pub fn restored_from(home: &Path) -> Result<Option<PeerId>, BackupError> {
    let path = home.join(RESTORED);
    let corrupt = |_| {
        std::io::Error::other(
            "the file holds no peer id; restore the backup again, or delete the file",
        )
    };
    match fs::read_to_string(&path).and_then(|text| text.trim().parse().map_err(corrupt)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(failed(&path)),
    }
}

/// Durably removes the record that [`restored_from`] reads, if there is one.
///
/// # Errors
/// When the directory cannot be written.
pub fn clear_restored(home: &Path) -> Result<(), BackupError> {
    let path = home.join(RESTORED);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| sync_directory(home))
            .map_err(failed(&path)),
    }
}

/// Verifies every file referenced by the backups in a directory: its hash, and the store's own checksums in a table, blob or manifest file. Blocks
/// the thread while reading them.
///
/// # Errors
/// The directory is unreadable or has no backups. Corruption is reported in the result.
pub fn verify(
    backup: &Path,
    progress: &mut dyn FnMut(BackupProgress),
) -> Result<BackupVerified, BackupError> {
    let target = Target::read(backup)?;
    let mut verified = BackupVerified::default();
    let mut needed: BTreeMap<Hash, NeededFile> = BTreeMap::new();
    for (number, manifest) in target.manifests()? {
        let Some(manifest) = manifest else {
            verified.damages.push(format!(
                "the manifest of backup {number} is corrupt; delete {}, since no backup frees space while it exists",
                target.manifest_path(number).display()
            ));
            continue;
        };
        if super::has_corrupt_copy(&manifest) {
            verified.damages.push(format!(
                "backup {number} contains a database that was already corrupt on the node; restore another backup if you can"
            ));
        }
        for (hash, len) in manifest.objects() {
            let file = needed.entry(hash).or_default();
            file.len = len;
            file.backups.insert(number);
        }
        for file in manifest.files() {
            let entry = needed.entry(file.hash).or_default();
            entry.name.clone_from(&file.name);
        }
        verified.backups.push(super::info(number, &manifest));
    }
    let of = needed.values().map(|file| file.len).sum();
    for (hash, file) in needed {
        verified.damages.extend(file.damage(&target, hash));
        verified.files += 1;
        verified.bytes += file.len;
        progress(BackupProgress {
            bytes: verified.bytes,
            of,
        });
    }
    Ok(verified)
}

/// A stored file that backups refer to.
#[derive(Default)]
struct NeededFile {
    len: u64,
    /// Its name in the store; empty for the identity and the configuration.
    name: String,
    backups: BTreeSet<u64>,
}

impl NeededFile {
    /// Reads the file, and describes what is wrong with it.
    fn damage(&self, target: &Target, hash: Hash) -> Option<String> {
        let object = target.object(hash);
        let wrong = match hash_of(&object) {
            Ok(found) if found == (hash, self.len) => {
                match check_file(&self.name, &object).err()? {
                    FileFault::Unreadable(error) => format!("cannot be read: {error}"),
                    fault => return Some(self.copied_corrupt(&fault)),
                }
            }
            Ok(_) => "is corrupt".to_owned(),
            Err(error) => format!("cannot be read: {error}"),
        };
        let number = self.backups.last()?;
        Some(format!(
            "the file {hash} of backup {number} {wrong}; delete it, and the next backup copies it again if the node still has it"
        ))
    }

    /// Names every backup with the file, because those of earlier releases have no mark.
    fn describe(&self) -> String {
        let numbers: Vec<_> = self.backups.iter().map(u64::to_string).collect();
        format!("the file {} of backup {}", self.name, numbers.join(", "))
    }

    fn copied_corrupt(&self, fault: &FileFault) -> String {
        format!(
            "{} was already corrupt on the node: {fault}; restore another backup if you can (see \"Corrupt files\" in docs/operations/backup.md)",
            self.describe()
        )
    }
}

pub(super) fn choose(target: &Target, number: Option<u64>) -> Result<(u64, Manifest), BackupError> {
    let mut manifests = target.manifests()?;
    let number = match (number, manifests.last_key_value()) {
        (None, Some((_, Some(latest))))
            if !manifests.values().flatten().all(|it| latest.continues(it)) =>
        {
            let describe = |(number, manifest): (&u64, &Option<Manifest>)| {
                Some(super::info(*number, manifest.as_ref()?))
            };
            return Err(BackupError::SeveralStores {
                path: target.path().to_owned(),
                backups: manifests.iter().filter_map(describe).collect(),
            });
        }
        (number, latest) => number.or(latest.map(|(number, _)| *number)),
    };
    let found = number.and_then(|number| Some((number, manifests.remove(&number)?)));
    match found {
        Some((number, Some(manifest))) => Ok((number, manifest)),
        Some((number, None)) => Err(BackupError::Damaged {
            what: format!("invalid manifest for backup {number}"),
        }),
        None => Err(BackupError::NoSuchBackup {
            numbers: manifests.into_keys().collect(),
        }),
    }
}

/// Marks a directory as being restored. It must be empty or hold an interrupted restore, whose files are removed.
fn begin(directory: &Path) -> Result<(), BackupError> {
    let marker = directory.join(RESTORING);
    let io = failed(directory);
    let begin = || {
        kvdb_platform::fs::create_private_dir(directory)?;
        if !marker.exists() && !is_empty(directory, &[])? {
            return Ok(false);
        }
        sync_file(&File::create(&marker)?)?;
        for left in [store_path(directory), identity::path(directory)] {
            match if left.is_dir() {
                fs::remove_dir_all(&left)
            } else {
                fs::remove_file(&left)
            } {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        sync_directory(directory)?;
        Ok(true)
    };
    match begin() {
        Ok(true) => Ok(()),
        Ok(false) => Err(BackupError::NotEmpty {
            path: directory.to_owned(),
        }),
        Err(error) => Err(io(error)),
    }
}

/// Removes the restore markers in a crash-safe order. The other directories' markers are first set to `WHOLE`, so that removing the home's
/// marker is the commit point. Before it, no node starts and the restore can be repeated; after it, a leftover marker does not block a
/// start.
fn end(directories: &[PathBuf]) -> Result<(), BackupError> {
    for directory in directories.iter().skip(1) {
        let marker = directory.join(RESTORING);
        let write = || {
            fs::write(&marker, WHOLE)?;
            sync_file(&open_to_sync(&marker)?)?;
            sync_directory(directory)
        };
        write().map_err(failed(&marker))?;
    }
    for directory in directories {
        let remove = || {
            sync_directory(directory)?;
            fs::remove_file(directory.join(RESTORING))?;
            sync_directory(directory)
        };
        remove().map_err(failed(directory))?;
    }
    Ok(())
}

/// Copies a backup object to `to`, and verifies its hash and length.
fn put_back(
    target: &Target,
    hash: Hash,
    len: u64,
    to: &Path,
    each: &mut dyn FnMut(u64) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let object = target.object(hash);
    let mut from = File::open(&object).map_err(failed(&object))?;
    if copy(&mut from, to, each)? != (hash, len) {
        return Err(BackupError::Damaged {
            what: format!("checksum or size mismatch in the file {hash}"),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shards::markers::finish_restore;

    #[test]
    fn a_restore_whose_end_was_cut_off_can_be_repeated_until_nothing_is_left_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let both = ["home", "other"].map(|name| dir.path().join(name));
        let fill = |directory: &PathBuf| {
            begin(directory).unwrap();
            fs::create_dir(store_path(directory)).unwrap();
        };
        both.iter().for_each(fill);
        // The home's mark cannot be taken away.
        let marker = both[0].join(RESTORING);
        fs::remove_file(&marker).unwrap();
        fs::create_dir(&marker).unwrap();
        end(&both).unwrap_err();
        assert!(!finish_restore(&both[0]));
        fs::remove_dir(&marker).unwrap();
        fs::write(&marker, "").unwrap();
        both.iter().for_each(fill);
        // It was, and that of the other is still there.
        end(&both).unwrap();
        fs::write(both[1].join(RESTORING), WHOLE).unwrap();
        assert!(both.iter().all(|directory| finish_restore(directory)));
        assert!(
            both.iter()
                .all(|directory| matches!(begin(directory), Err(BackupError::NotEmpty { .. })))
        );
    }
}
