//! A store's lock and format files, both checked before RocksDB opens the directory.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use kvdb_platform::fs::{create_private_dir, make_dir_private, rename, sync_directory, sync_file};

use super::error::StoreOpenError;

/// The newest format that this program reads and writes.
pub const STORE_FORMAT: u32 = 8;

const LOCK_FILE: &str = "kvdb.lock";
pub(super) const FORMAT_FILE: &str = "kvdb.format";
const FORMAT_DRAFT: &str = "kvdb.format.new";
const MAGIC: &str = "kvdb-store";

/// The state of a store's directory, as recorded in its format file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The store does not exist yet, or a crash interrupted its creation.
    Creating,
    /// The store was fully created, so missing files are an error.
    Ready,
    /// As `Ready`, but from a backup or after an accepted loss, so it needs a new id before it is used.
    Restored,
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Ready => "ready",
            Self::Restored => "restored",
        }
    }
}

/// A store's directory, locked until this value is dropped.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    /// `None` in a read-only copy that has no lock file.
    lock: Option<File>,
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file may not release the lock, because a child process shares the descriptor between fork and exec. If unlocking
        // fails, the lock still ends when the last descriptor is closed.
        let _ = self.lock.as_ref().map(File::unlock);
    }
}

impl Directory {
    /// Locks the directory, creating it if necessary. Also returns the store's stage and format.
    pub(super) fn lock(path: &Path) -> Result<(Self, Stage, u32), StoreOpenError> {
        let unusable = unusable(path);
        create_private_dir(path).map_err(unusable)?;
        // Check before creating the lock file, so that an unrelated directory is left untouched.
        check(path)?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK_FILE))
            .map_err(unusable)?;
        lock.try_lock().map_err(|error| lock_error(path, error))?;
        let directory = Self {
            path: path.to_owned(),
            lock: Some(lock),
        };
        let (format, stage) = match check(path)? {
            Some(found) => found,
            None => {
                // An existing directory may have wider permissions. Failing to change them is not fatal, because a volume that another user
                // owns is still usable.
                if let Err(error) = make_dir_private(path) {
                    tracing::warn!(store = %path.display(), %error, "cannot make the store private to its user");
                }
                directory.set_stage(Stage::Creating)?;
                (STORE_FORMAT, Stage::Creating)
            }
        };
        Ok((directory, stage, format))
    }

    /// As [`Directory::lock`] for an existing store, without creating or changing any file.
    pub(super) fn lock_shared(path: &Path) -> Result<(Self, Stage, u32), StoreOpenError> {
        let unusable = unusable(path);
        let lock = match File::open(path.join(LOCK_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            lock => Some(lock.map_err(unusable)?),
        };
        if let Some(lock) = &lock {
            lock.try_lock_shared()
                .map_err(|error| lock_error(path, error))?;
        }
        let found = check(path)?.filter(|(_, stage)| *stage != Stage::Creating);
        let (format, stage) =
            found.ok_or_else(|| unusable(io::Error::other("it holds no store")))?;
        let path = path.to_owned();
        Ok((Self { path, lock }, stage, format))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Records the stage together with the current format.
    pub(super) fn set_stage(&self, stage: Stage) -> Result<(), StoreOpenError> {
        self.set_format(STORE_FORMAT, stage)
    }

    /// Atomically replaces the format file.
    pub(super) fn set_format(&self, format: u32, stage: Stage) -> Result<(), StoreOpenError> {
        write_format(&self.path, format, stage)
    }
}

pub(super) fn unusable(path: &Path) -> impl Fn(io::Error) -> StoreOpenError + Copy {
    move |source| StoreOpenError::Directory {
        path: path.to_owned(),
        source,
    }
}

fn lock_error(path: &Path, error: TryLockError) -> StoreOpenError {
    let path = path.to_owned();
    match error {
        TryLockError::WouldBlock => StoreOpenError::Locked { path },
        TryLockError::Error(source) => StoreOpenError::Directory { path, source },
    }
}

/// Atomically and durably replaces a directory's format file.
pub(super) fn write_format(path: &Path, format: u32, stage: Stage) -> Result<(), StoreOpenError> {
    let write = || -> io::Result<()> {
        let draft = path.join(FORMAT_DRAFT);
        let mut file = File::create(&draft)?;
        writeln!(file, "{MAGIC} {format} {}", stage.name())?;
        sync_file(&file)?;
        rename(&draft, &path.join(FORMAT_FILE))?;
        sync_directory(path)
    };
    write().map_err(unusable(path))
}

/// Whether a directory contains a fully created store. Changes nothing.
pub(super) fn holds_store(path: &Path) -> Result<bool, StoreOpenError> {
    Ok(path.try_exists().map_err(unusable(path))?
        && check(path)?.is_some_and(|(_, stage)| stage != Stage::Creating))
}

/// Reads the format file; `None` in a directory in which a store can be created.
fn check(path: &Path) -> Result<Option<(u32, Stage)>, StoreOpenError> {
    let unusable = unusable(path);
    let foreign = || StoreOpenError::NotAStore {
        path: path.to_owned(),
    };
    // List the directory before reading the format file. A concurrent creator writes that file first, so its other files cannot be mistaken
    // for unrelated ones.
    let mut empty = true;
    for entry in fs::read_dir(path).map_err(unusable)? {
        let name = entry.map_err(unusable)?.file_name();
        empty &= name == LOCK_FILE || name == FORMAT_DRAFT || name == "lost+found";
    }
    let text = match fs::read(path.join(FORMAT_FILE)) {
        Ok(bytes) => String::from_utf8(bytes).map_err(|_| foreign())?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if empty { Ok(None) } else { Err(foreign()) };
        }
        Err(error) => return Err(unusable(error)),
    };
    let mut words = text.split_ascii_whitespace();
    if words.next() != Some(MAGIC) {
        return Err(foreign());
    }
    let found: u32 = words
        .next()
        .and_then(|word| word.parse().ok())
        .ok_or_else(foreign)?;
    if found > STORE_FORMAT {
        return Err(StoreOpenError::NewerFormat {
            path: path.to_owned(),
            found,
            known: STORE_FORMAT,
        });
    }
    let stage = words.next().ok_or_else(foreign)?;
    let stages = [Stage::Creating, Stage::Ready, Stage::Restored];
    let stage = stages
        .into_iter()
        .find(|known| known.name() == stage)
        .ok_or_else(foreign)?;
    Ok(Some((found, stage)))
}
