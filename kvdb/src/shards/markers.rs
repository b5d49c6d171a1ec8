//! Files that an interrupted backup or restore leaves in a data directory.

use std::path::Path;
use std::{fs, io};

use kvdb_platform::fs::remove_links;

/// The checkpoint from which a running backup copies.
pub(crate) const CHECKPOINT: &str = "backup-view";
/// Marks a directory that is being restored.
pub(crate) const RESTORING: &str = "kvdb.restoring";
/// The marker's contents once its directory is complete.
pub(crate) const WHOLE: &[u8] = b"whole\n";

/// Removes the marker of a completed restore. Returns `false` if a restore is incomplete.
pub(crate) fn finish_restore(directory: &Path) -> bool {
    let marker = directory.join(RESTORING);
    match fs::read(&marker) {
        Ok(contents) => contents == WHOLE && fs::remove_file(marker).is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Removes a checkpoint, whose hard links would keep obsolete files on disk.
pub(crate) fn remove_checkpoint(path: &Path) -> io::Result<()> {
    remove_links(path)?;
    remove_links(&path.with_extension("tmp"))
}
