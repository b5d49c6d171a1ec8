//! Writes a download so that its path has either the old file or the whole new one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::new_request;

/// How the bytes get to their path.
enum Route {
    /// A device or pipe is written in place.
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
        // A symbolic link stays, and its target is replaced.
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let temporary = path.with_file_name(format!(".kvdb-{}.part", new_request()));
        let is_special = old.as_ref().is_some_and(|old| !old.is_file());
        let (file, route) = if is_special {
            (File::options().write(true).open(&path)?, Route::Direct)
        } else {
            create_hidden(&temporary)?
        };
        let destination = Self {
            file,
            route,
            path,
            temporary,
        };
        if let Some(old) = old.filter(fs::Metadata::is_file) {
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
