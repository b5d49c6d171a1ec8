//! Lays a backup out as data directories of links, so that its stores can be read without a copy.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kvdb_platform::fs::link_for_reading;
use kvdb_proto::clock::internal::Offset;
use kvdb_proto::format::manifest::StoredFile;

use super::restore::{check_format, choose};
use super::target::{Target, failed, hash_of};
use super::{BackupError, BackupInfo, BackupProgress};
use crate::clock::saved::restored_offset;
use crate::shards::store_path;
use crate::store::RocksStore;

/// The result of [`link_backup`].
#[derive(Debug)]
pub struct LinkedBackup {
    /// The backup.
    pub info: BackupInfo,
    /// The data directories, the node's home first. Their stores must only be opened read-only, or the backup would change.
    pub directories: Vec<PathBuf>,
    /// The offset between the stored expiries and the system clock.
    pub offset: Offset,
}

/// Verifies the files of a backup, by default the latest, and links to them from the empty directory `scratch`. Blocks the thread.
///
/// # Errors
/// See [`BackupError`].
pub fn link_backup(
    backup: &Path,
    number: Option<u64>,
    scratch: &Path,
    progress: &mut dyn FnMut(BackupProgress),
) -> Result<LinkedBackup, BackupError> {
    let target = Target::read(&std::path::absolute(backup).map_err(failed(backup))?)?;
    let (number, manifest) = choose(&target, number)?;
    check_format(backup, &manifest)?;
    let info = super::info(number, &manifest);
    let mut bytes = 0;
    let mut directories = Vec::new();
    for (index, shard) in manifest.shards.iter().enumerate() {
        let directory = scratch.join(index.to_string());
        let store = store_path(&directory);
        kvdb_platform::fs::create_private_dir(&store).map_err(failed(&store))?;
        // This comes first, so that nothing is ever written through a link.
        RocksStore::mark_restored(&store, shard.format).map_err(|source| BackupError::Store {
            cause: source.to_string(),
        })?;
        for file in &shard.files {
            let link = store.join(&file.name);
            link_for_reading(&verified(&target, file, number)?, &link).map_err(failed(&link))?;
            bytes += file.len;
            progress(BackupProgress {
                bytes,
                of: info.bytes,
            });
        }
        directories.push(directory);
    }
    let offset = directories.first().map(|home| restored_offset(home));
    Ok(LinkedBackup {
        info,
        offset: offset.unwrap_or_default(),
        directories,
    })
}

/// The path of a file's contents. RocksDB would take a corrupt log for a shorter one, and find other damage only midway through a read.
fn verified(target: &Target, file: &StoredFile, number: u64) -> Result<PathBuf, BackupError> {
    let object = target.object(file.hash);
    let fault = match hash_of(&object) {
        Ok(found) if found == (file.hash, file.len) => return Ok(object),
        Ok(_) => "has the wrong checksum or size",
        Err(error) if error.kind() == ErrorKind::NotFound => "is missing",
        Err(error) => return Err(failed(&object)(error)),
    };
    Err(BackupError::Damaged {
        what: format!("the file {} of backup {number} {fault}", file.hash),
    })
}
