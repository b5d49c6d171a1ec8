//! The files of Windows. A private file has an access list of its user, the system and the administrators, and inherits no entry.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED,
    ERROR_SHARING_VIOLATION,
};
use windows_sys::Win32::Storage::FileSystem::{
    CREATE_NEW, DELETE, FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_DELETE_ON_CLOSE, OPEN_ALWAYS,
};

use super::win32::{self, Descriptor};
use crate::fs::{Existing, Space};
use crate::log_once;

/// The errors of a file system that lacks an operation.
const UNSUPPORTED: [u32; 3] = [
    ERROR_INVALID_FUNCTION,
    ERROR_INVALID_PARAMETER,
    ERROR_NOT_SUPPORTED,
];
const MIN_LINKED_BYTES: u64 = 1 << 20;
const RENAME_RETRIES: usize = 40;
const RENAME_PAUSE: Duration = Duration::from_millis(50);

/// Reads and writes at an offset, as on Unix, except that they move the file's position.
pub trait FileExt {
    /// Fills the buffer.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all bytes.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while let Some(rest @ [_, ..]) = buffer.get_mut(done..) {
            match self.seek_read(rest, offset + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while let Some(rest @ [_, ..]) = bytes.get(done..) {
            match self.seek_write(rest, offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }
}

fn is_among(error: &io::Error, codes: &[u32]) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    match options.open(path)?.sync_all() {
        // As on a network share.
        Err(error) if is_among(&error, &UNSUPPORTED) => {
            log_once!(warn, directory = %path.display(), %error, "this file system cannot sync directories, so a power failure may lose new files; use a local NTFS volume");
            Ok(())
        }
        synced => synced,
    }
}

/// A rename fails while a virus scanner or an indexer has one of the files open.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    for _ in 0..RENAME_RETRIES {
        match fs::rename(from, to) {
            Err(error) if is_among(&error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION]) => {
                std::thread::sleep(RENAME_PAUSE);
            }
            renamed => return renamed,
        }
    }
    fs::rename(from, to)
}

/// `inheritance` has the flags of each entry, in the security descriptor definition language.
fn private(inheritance: &str) -> io::Result<Descriptor> {
    let user = win32::user_sid()?;
    let entries = [user.as_str(), "SY", "BA"].map(|sid| format!("(A;{inheritance};FA;;;{sid})"));
    Descriptor::parse(&format!("D:P{}", entries.concat()))
}

pub(crate) fn open_private(path: &Path, existing: Existing) -> io::Result<File> {
    let disposition = match existing {
        Existing::Refuse => CREATE_NEW,
        Existing::Truncate | Existing::Keep => OPEN_ALWAYS,
    };
    let file = private("")?.create_file(path, disposition)?;
    if existing == Existing::Truncate {
        file.set_len(0)?;
    }
    Ok(file)
}

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    match private("OICI")?.create_directory(path) {
        Err(_) if path.is_dir() => Ok(()),
        created => created,
    }
}

pub(crate) fn make_dir_private(path: &Path) -> io::Result<()> {
    private("OICI")?.apply(path)
}

pub(crate) fn is_public(path: &Path) -> bool {
    match Descriptor::of(path) {
        Ok(descriptor) => descriptor.lets_all_users_read(),
        Err(error) => is_among(&error, &UNSUPPORTED),
    }
}

pub(crate) fn copy_permissions(old: &Path, _new: &File, new_path: &Path) -> io::Result<()> {
    match Descriptor::of(old).and_then(|it| it.apply(new_path)) {
        // The file system has no permissions.
        Err(error) if is_among(&error, &UNSUPPORTED) => Ok(()),
        copied => copied,
    }
}

/// Locks are mandatory, so this one covers a byte far beyond the contents. [`File::try_lock_shared`] covers that byte too.
pub(crate) fn lock_readable(file: &File) -> io::Result<()> {
    win32::lock_distant_byte(file)
}

/// A symbolic link needs a privilege, and RocksDB would read the link's own size.
pub(crate) fn link_for_reading(original: &Path, link: &Path) -> io::Result<()> {
    // A link would keep a backup from replacing a small file, as each one does. A link to a read-only file could not be deleted.
    let metadata = fs::metadata(original)?;
    let may_link = metadata.len() >= MIN_LINKED_BYTES && !metadata.permissions().readonly();
    if may_link && fs::hard_link(original, link).is_ok() {
        delete_at_exit(link);
        return Ok(());
    }
    // Never write through an existing link.
    let mut copy = File::create_new(link)?;
    delete_at_exit(link);
    io::copy(&mut File::open(original)?, &mut copy).map(drop)
}

/// Windows closes the handle however the process ends. If the file cannot be opened, only the caller's own cleanup removes it.
fn delete_at_exit(path: &Path) {
    let mut options = File::options();
    options
        .access_mode(DELETE)
        .custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    std::mem::forget(options.open(path));
}

/// Some file systems keep a deleted link until its file is closed under every name. The directory therefore first moves below
/// `NAME.old`, which frees its own name at once.
pub(crate) fn remove_links(directory: &Path) -> io::Result<()> {
    let old = directory.with_extension("old");
    if directory.exists() {
        create_private_dir(&old)?;
        let mut number = 0_u64;
        while old.join(number.to_string()).exists() {
            number += 1;
        }
        rename(directory, &old.join(number.to_string()))?;
    }
    for entry in fs::read_dir(&old)? {
        let moved = entry?.path();
        match fs::remove_dir_all(&moved) {
            // Its links are deleted, and keep no file beyond its last use. A later call removes the empty directory.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
            // The caller must see that links remain.
            Err(error) => return rename(&moved, directory).and(Err(error)),
            Ok(()) => {}
        }
    }
    match fs::remove_dir(&old) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

pub(crate) fn create_unnamed(_directory: &Path) -> Option<File> {
    None
}

pub(crate) fn give_name(_file: &File, _path: &Path) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(crate) fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub(crate) fn space(directory: &Path) -> io::Result<Space> {
    // The name of a network share must end with a separator.
    win32::disk_space(&directory.join(""))
}

pub(crate) fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.len()
}

pub(crate) fn device(path: &Path) -> Option<u64> {
    let mut options = File::options();
    options
        .access_mode(0)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    win32::volume_serial(&options.open(path).ok()?).map(u64::from)
}
