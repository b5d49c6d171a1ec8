//! Writes a download so that its path has either the old file or the whole new one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::new_request;

/// How the bytes get to their path.
enum Route {
    /// A device, a pipe or an open descriptor is written in place.
    Direct,
    /// The file has no name yet, so even a killed process leaves nothing behind.
    #[cfg(target_os = "linux")]
    Unnamed,
    /// The file has the temporary name.
    Temporary,
}

pub(super) struct Destination {
    pub(super) file: File,
    route: Route,
    path: PathBuf,
    temporary: PathBuf,
}

impl Destination {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let old = fs::metadata(path).ok();
        let is_regular = old.as_ref().is_some_and(fs::Metadata::is_file);
        let is_direct = old.is_some() && (!is_regular || is_descriptor(path));
        // A symbolic link stays, and its target is replaced.
        let target = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let temporary = target.with_file_name(format!(".kvdb-{}.part", new_request()));
        let (file, route) = if is_direct {
            let file = File::options().write(true).append(is_regular).open(path)?;
            (file, Route::Direct)
        } else {
            create_hidden(&temporary)?
        };
        let destination = Self {
            file,
            route,
            path: target,
            temporary,
        };
        if let Some(old) = old.filter(|_| !is_direct) {
            destination.file.set_permissions(old.permissions())?;
        }
        Ok(destination)
    }

    pub(super) fn finish(self) -> io::Result<()> {
        match self.route {
            Route::Direct => return Ok(()),
            #[cfg(target_os = "linux")]
            Route::Unnamed => {
                use rustix::fs::{AtFlags, CWD, linkat};
                use std::os::fd::AsRawFd as _;

                self.file.sync_all()?;
                let open = format!("/proc/self/fd/{}", self.file.as_raw_fd());
                linkat(CWD, open, CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
            }
            Route::Temporary => self.file.sync_all()?,
        }
        fs::rename(&self.temporary, &self.path)?;
        // Not every system can open a directory.
        match self.path.parent().map(File::open) {
            Some(Ok(directory)) => directory.sync_all(),
            _ => Ok(()),
        }
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.temporary));
    }
}

/// Whether the path names a file that is already open, like `/dev/stdout`. Paths such as `/dev/shm/a` name ordinary files.
fn is_descriptor(path: &Path) -> bool {
    let directory = path.parent().unwrap_or(path);
    let is_of_process = directory.starts_with("/proc") && directory.ends_with("fd");
    directory == Path::new("/dev") || directory == Path::new("/dev/fd") || is_of_process
}

fn create_hidden(temporary: &Path) -> io::Result<(File, Route)> {
    #[cfg(target_os = "linux")]
    if let Some(directory) = temporary.parent()
        && Path::new("/proc/self/fd").exists()
    {
        use rustix::fs::{Mode, OFlags, open};

        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        // Some file systems do not support this.
        if let Ok(file) = open(directory, flags, Mode::from_raw_mode(0o666)) {
            return Ok((file.into(), Route::Unnamed));
        }
    }
    Ok((File::create_new(temporary)?, Route::Temporary))
}
