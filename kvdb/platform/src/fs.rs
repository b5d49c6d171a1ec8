//! Syncs, permissions, locks and free space.

use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

use crate::system::fs as system;
pub use crate::system::fs::FileExt;

/// What [`open_private`] does with an existing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// Fails.
    Refuse,
    /// Empties it.
    Truncate,
    /// Keeps its contents.
    Keep,
}

/// The space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes that are available to this process.
    pub free: u64,
    /// The size in bytes.
    pub total: u64,
    /// The inodes that are available to this process; `None` if the file system has no limit.
    pub free_inodes: Option<u64>,
}

/// Makes a file's contents durable, as far as its file system can. Use it instead of [`File::sync_all`], which fails on a network share of
/// macOS.
pub fn sync_file(file: &File) -> io::Result<()> {
    system::sync_file(file)
}

/// Makes the creations, renames and removals in a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    system::sync_directory(path)
}

/// Opens an existing file for reading and syncing. Windows syncs only a file that is open for writing.
pub fn open_to_sync(path: &Path) -> io::Result<File> {
    File::options().read(true).write(cfg!(windows)).open(path)
}

/// Atomically renames a file, and replaces `to`, which the caller must not have open. [`sync_directory`] makes it durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    system::rename(from, to)
}

/// Opens a file for writing. If it is new, only its owner can read it.
pub fn open_private(path: &Path, existing: Existing) -> io::Result<File> {
    system::open_private(path, existing)
}

/// Creates a directory that only its owner can enter, unless it exists. Missing parents get the default permissions.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    system::create_private_dir(path)
}

/// Closes an existing directory to other users, for the files that are created in it from now on.
pub fn make_dir_private(path: &Path) -> io::Result<()> {
    system::make_dir_private(path)
}

/// Whether the permissions of a file let every user read it.
pub fn is_public(path: &Path) -> bool {
    system::is_public(path)
}

/// What a user can do about a file that [`is_public`].
pub const PUBLIC_FILE_ADVICE: &str = if cfg!(windows) {
    "remove their access with `icacls`, or keep it below your profile on an NTFS volume"
} else {
    "run `chmod o-r` on it"
};

/// Gives the file `new`, which is open at `new_path`, the permissions of the file that it will replace.
pub fn copy_permissions(old: &Path, new: &File, new_path: &Path) -> io::Result<()> {
    system::copy_permissions(old, new, new_path)
}

/// Locks a file exclusively until it is closed. Unlike with [`File::lock`] on Windows, other processes can still read it.
pub fn lock_readable(file: &File) -> io::Result<()> {
    system::lock_readable(file)
}

/// Makes a file's contents readable at a second path. That takes a copy on Windows, unless both are on one NTFS volume.
/// That path would keep the contents after the original is deleted, so Windows removes it when this process ends.
pub fn link_for_reading(original: &Path, link: &Path) -> io::Result<()> {
    system::link_for_reading(original, link)
}

/// Removes a directory of hard links to files that may be open under their other names. A missing directory is no error.
pub fn remove_links(directory: &Path) -> io::Result<()> {
    match system::remove_links(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Creates a file without a name in a directory, so that even a killed process leaves nothing behind. `None` where that is impossible.
pub fn create_unnamed(directory: &Path) -> Option<File> {
    system::create_unnamed(directory)
}

/// Gives a file from [`create_unnamed`] a path that does not exist yet.
pub fn give_name(file: &File, path: &Path) -> io::Result<()> {
    system::give_name(file, path)
}

/// Measures the file system of a directory.
pub fn space(directory: &Path) -> io::Result<Space> {
    system::space(directory)
}

/// The bytes that a file takes on its disk. On Windows, that is its length.
pub fn allocated_bytes(metadata: &Metadata) -> u64 {
    system::allocated_bytes(metadata)
}

/// Whether both paths exist, and are on one device.
pub fn is_same_device(one: &Path, other: &Path) -> bool {
    system::device(one).is_some_and(|first| Some(first) == system::device(other))
}
