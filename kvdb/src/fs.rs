//! Durable file writes, and checks of free space.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;

/// Atomically replaces a file, readable only by its owner, and syncs it.
pub(crate) fn write_synced(dir: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    stage(path, bytes)?;
    install_staged(dir, path)
}

/// The first half of [`write_synced`]: writes and syncs a temporary file. This step needs the disk space, and leaves `path` unchanged.
pub(crate) fn stage(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = create_private_file(&draft)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(std::fs::remove_file(&draft)))
}

pub(crate) fn install_staged(dir: &Path, path: &Path) -> std::io::Result<()> {
    std::fs::rename(path.with_extension("new"), path)?;
    File::open(dir)?.sync_all()
}

/// Creates or truncates a file. A new one is readable only by its owner.
pub(crate) fn create_private_file(path: &Path) -> std::io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)
}

/// Creates a directory that only its owner can enter, unless it exists. Missing parents follow the umask.
pub(crate) fn create_private_dir(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// The bytes that are available to this process on a file system, and its size.
pub(crate) fn capacity(path: &Path) -> std::io::Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok((bytes(disk.f_bavail), bytes(disk.f_blocks)))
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

/// Whether both paths are on one device.
pub(crate) fn is_same_device(one: &Path, other: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let device = |path: &Path| path.metadata().map(|it| it.dev()).ok();
    device(one).is_some_and(|first| Some(first) == device(other))
}

/// The number of free inodes available to this process; `None` if the file system has no limit or cannot be queried.
pub(crate) fn free_inodes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    (disk.f_files > 0).then_some(disk.f_favail)
}
