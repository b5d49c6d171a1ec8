//! Durable file writes, and checks of free space.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use kvdb_platform::fs::{Existing, open_private, rename, space, sync_directory, sync_file};

/// Atomically replaces a file, readable only by its owner, and syncs it.
pub(crate) fn write_synced(dir: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    stage(path, bytes)?;
    install_staged(dir, path)
}

/// The first half of [`write_synced`]: writes and syncs a temporary file. This step needs the disk space, and leaves `path` unchanged.
pub(crate) fn stage(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = create_private_file(&draft)?;
    let written = file.write_all(bytes).and_then(|()| sync_file(&file));
    written.inspect_err(|_| drop(std::fs::remove_file(&draft)))
}

pub(crate) fn install_staged(dir: &Path, path: &Path) -> std::io::Result<()> {
    rename(&path.with_extension("new"), path)?;
    sync_directory(dir)
}

/// Creates or truncates a file. A new one is readable only by its owner.
pub(crate) fn create_private_file(path: &Path) -> std::io::Result<File> {
    open_private(path, Existing::Truncate)
}

/// The bytes that are available to this process on a file system, and its size.
pub(crate) fn capacity(path: &Path) -> std::io::Result<(u64, u64)> {
    space(path).map(|disk| (disk.free, disk.total))
}

/// Fails with [`std::io::ErrorKind::StorageFull`] unless `bytes` more fit on a file system and leave `kept` bytes free. A file
/// system that reports no size passes.
pub(crate) fn check_space(path: &Path, bytes: u64, kept: u64) -> std::io::Result<()> {
    let (free, total) = capacity(path).unwrap_or_default();
    if total == 0 || free >= bytes.saturating_add(kept) {
        return Ok(());
    }
    let reserve = match kept.div_ceil(1 << 20) {
        0 => String::new(),
        kept => format!(" besides the {kept} MiB that the node needs"),
    };
    let bytes = bytes.div_ceil(1 << 20);
    let free = free >> 20;
    let message = format!(
        "no space for {bytes} MiB more{reserve}: {free} MiB are free; free space or use another disk"
    );
    Err(std::io::Error::new(
        std::io::ErrorKind::StorageFull,
        message,
    ))
}

/// The number of free inodes available to this process; `None` if the file system has no limit or cannot be queried.
pub(crate) fn free_inodes(path: &Path) -> Option<u64> {
    space(path).ok()?.free_inodes
}
