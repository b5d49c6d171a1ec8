//! Writes a download so that its path has either the old file or the whole new one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kvdb_platform::fs::{
    copy_permissions, create_unnamed, give_name, rename, sync_directory, sync_file,
};
use kvdb_platform::paths::{check_file_name, is_stream};

use crate::new_request;

/// How the bytes get to their path.
enum Route {
    /// A device, a pipe or an open descriptor is written in place.
    Direct,
    /// The file has no name yet, so even a killed process leaves nothing behind.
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
        let is_direct = old.is_some() && !is_regular || is_stream(path);
        // A symbolic link stays, and its target is replaced.
        let target = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let temporary = target.with_file_name(format!(".kvdb-{}.part", new_request()));
        let (file, route) = if is_direct {
            let file = File::options().write(true).append(is_regular).open(path)?;
            (file, Route::Direct)
        } else {
            check_file_name(path)?;
            create_hidden(&temporary)?
        };
        let destination = Self {
            file,
            route,
            path: target,
            temporary,
        };
        if is_regular && !is_direct {
            copy_permissions(path, &destination.file, &destination.temporary)?;
        }
        Ok(destination)
    }

    pub(super) fn finish(self) -> io::Result<()> {
        match self.route {
            Route::Direct => return Ok(()),
            Route::Unnamed => {
                sync_file(&self.file)?;
                give_name(&self.file, &self.temporary)?;
            }
            Route::Temporary => sync_file(&self.file)?,
        }
        rename(&self.temporary, &self.path)?;
        match self.path.parent().map_or(Ok(()), sync_directory) {
            // A user may be allowed to create files in a directory, but not to open it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        }
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.temporary));
    }
}

fn create_hidden(temporary: &Path) -> io::Result<(File, Route)> {
    if let Some(file) = temporary.parent().and_then(create_unnamed) {
        return Ok((file, Route::Unnamed));
    }
    Ok((File::create_new(temporary)?, Route::Temporary))
}
