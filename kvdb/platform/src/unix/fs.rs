//! The files of Unix. On macOS, the standard library's syncs use `F_FULLFSYNC`.

use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
pub use std::os::unix::fs::FileExt;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

use rustix::io::Errno;

use crate::fs::{Existing, Space};

pub(crate) fn sync_file(file: &File) -> io::Result<()> {
    or_plain_sync(file.sync_all(), file)
}

/// Calls `fsync` if the file system has no `F_FULLFSYNC`. Any other failure stands, because a second sync may succeed although the data is
/// lost.
fn or_plain_sync(full_sync: io::Result<()>, file: &File) -> io::Result<()> {
    let unsupported = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOTTY, Errno::INVAL];
    match full_sync.as_ref().err().and_then(Errno::from_io_error) {
        Some(errno) if unsupported.contains(&errno) => Ok(rustix::fs::fsync(file)?),
        _ => full_sync,
    }
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    sync_file(&File::open(path)?)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

pub(crate) fn open_private(path: &Path, existing: Existing) -> io::Result<File> {
    File::options()
        .write(true)
        .create(true)
        .create_new(existing == Existing::Refuse)
        .truncate(existing == Existing::Truncate)
        .mode(0o600)
        .open(path)
}

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(crate) fn make_dir_private(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(0o700))
}

pub(crate) fn is_public(path: &Path) -> bool {
    path.metadata().is_ok_and(|it| it.mode() & 0o004 != 0)
}

pub(crate) fn copy_permissions(old: &Path, new: &File, _new_path: &Path) -> io::Result<()> {
    new.set_permissions(old.metadata()?.permissions())
}

pub(crate) fn lock_readable(file: &File) -> io::Result<()> {
    file.lock()
}

pub(crate) fn remove_links(directory: &Path) -> io::Result<()> {
    std::fs::remove_dir_all(directory)
}

pub(crate) fn link_for_reading(original: &Path, link: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(original, link)
}

#[cfg(target_os = "linux")]
pub(crate) fn create_unnamed(directory: &Path) -> Option<File> {
    use rustix::fs::{Mode, OFlags, open};

    if !Path::new("/proc/self/fd").exists() {
        return None;
    }
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    // Some file systems do not support this.
    let file = open(directory, flags, Mode::from_raw_mode(0o666));
    file.ok().map(File::from)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn create_unnamed(_directory: &Path) -> Option<File> {
    None
}

pub(crate) fn give_name(file: &File, path: &Path) -> io::Result<()> {
    use rustix::fs::{AtFlags, CWD, linkat};
    use std::os::fd::AsRawFd as _;

    let open = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok(linkat(CWD, open, CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

/// `statvfs` counts blocks in 32 bits on macOS, which a share of 4 TiB exceeds.
#[cfg(target_os = "macos")]
pub(crate) fn space(directory: &Path) -> io::Result<Space> {
    let disk = rustix::fs::statfs(directory)?;
    let block = u64::from(disk.f_bsize);
    Ok(Space {
        free: disk.f_bavail.saturating_mul(block),
        total: disk.f_blocks.saturating_mul(block),
        free_inodes: (disk.f_files > 0).then_some(disk.f_ffree),
    })
}

#[cfg(not(target_os = "macos"))]
pub(crate) fn space(directory: &Path) -> io::Result<Space> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(Space {
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
        total: disk.f_blocks.saturating_mul(disk.f_frsize),
        free_inodes: (disk.f_files > 0).then_some(disk.f_favail),
    })
}

pub(crate) fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks() * 512
}

pub(crate) fn device(path: &Path) -> Option<u64> {
    path.metadata().map(|it| it.dev()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unsupported_full_sync_falls_back_to_fsync() {
        let file = tempfile::tempfile().unwrap();
        or_plain_sync(Err(Errno::NOTSUP.into()), &file).unwrap();
        for errno in [Errno::IO, Errno::NOSPC] {
            let error = or_plain_sync(Err(errno.into()), &file).unwrap_err();
            assert_eq!(Errno::from_io_error(&error), Some(errno));
        }
    }
}
