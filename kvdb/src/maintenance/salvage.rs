//! Tracks the salvage files that wait for a user.
//!
//! A file is *pending* while it is in `salvage/`, is named `DATABASE-MILLIS.ndjson`, is not empty, and has no marker `….dismissed`
//! beside it. A writer gives a file that name only once it is complete.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crdt::DatabaseName;
use kvdb_platform::fs::{rename, sync_directory};
use kvdb_platform::paths::is_file_name;
use kvdb_platform::terminal::quote;
use kvdb_proto::health::{Findings, Reason, Subject};
use parking_lot::Mutex;

const FINISHED: &str = "ndjson";
const DRAFT: &str = "part";
const DISMISSED: &str = "dismissed";
/// Precedes a name that Windows would take for a device, as that of the database `nul.1`.
const ESCAPE: char = '+';

/// A file with the values that a repair or a rollback has removed from a database. `kvdb import` reads it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct SalvagedWrites {
    /// The file's name, by which it is dismissed.
    pub name: String,
    /// The file's absolute path.
    pub path: PathBuf,
    /// The database that had the values.
    pub database: String,
    /// The file's size.
    pub bytes: u64,
}

impl SalvagedWrites {
    /// `None` unless `path` has the name of a finished salvage file.
    fn named(path: PathBuf) -> Option<Self> {
        let name = path.file_name()?.to_str()?.to_owned();
        let stem = name.strip_suffix(FINISHED)?.strip_suffix('.')?;
        let (copy, millis) = stem.trim_start_matches(ESCAPE).rsplit_once('-')?;
        millis.parse::<u64>().ok()?;
        let database = DatabaseName::parse(copy).ok()?.base_name().to_string();
        Some(Self {
            name,
            path,
            database,
            bytes: 0,
        })
    }

    fn advice(&self) -> String {
        let Self { name, database, .. } = self;
        let path = quote(&self.path.to_string_lossy(), true);
        let name = quote(name, true);
        format!(
            "a repair or a rollback has saved the previous values of {database}, which may still have them or newer ones; to write \
             them again, run `kvdb import {path} --db {database}` on a node that may write, which skips and names the keys that have \
             another value now; then, or to do without them, run `kvdb salvage --dismiss {name}` here"
        )
    }
}

/// A node's directory `salvage`. All public methods block on disk I/O.
#[derive(Debug)]
pub struct SalvageIndex {
    directory: PathBuf,
    /// The result of the last scan, so that a health sample never waits for the disk.
    pending: Mutex<Vec<SalvagedWrites>>,
    /// Keeps an earlier scan from overwriting the result of a later one.
    scanning: Mutex<()>,
}

impl SalvageIndex {
    /// Removes the drafts that a crash has left. Their values are still in the database, which changes only after the file is finished.
    pub(crate) fn open(home: &Path) -> Self {
        let directory = home.join("salvage");
        let index = Self {
            directory: std::path::absolute(&directory).unwrap_or(directory),
            pending: Mutex::default(),
            scanning: Mutex::default(),
        };
        for path in index.entries().unwrap_or_default() {
            if path.extension().is_some_and(|it| it == DRAFT) {
                drop(fs::remove_file(path));
            }
        }
        if let Err(error) = index.scan() {
            tracing::warn!(directory = %index.directory.display(), %error, "cannot list the salvage files");
        }
        index
    }

    /// The path for a new file, which the caller first writes at [`Self::draft_of`] that path.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn new_path(&self, database: &DatabaseName) -> io::Result<PathBuf> {
        fs::create_dir_all(&self.directory)?;
        let mut millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        loop {
            let mut name = format!("{database}-{millis}.{FINISHED}");
            if !is_file_name(&name) {
                name.insert(0, ESCAPE);
            }
            let path = self.directory.join(name);
            let kinds = [FINISHED, DRAFT, DISMISSED];
            if !kinds.iter().any(|kind| path.with_extension(kind).exists()) {
                return Ok(path);
            }
            millis += 1;
        }
    }

    /// Where the file `path` is until it is finished.
    pub fn draft_of(path: &Path) -> PathBuf {
        path.with_extension(DRAFT)
    }

    /// Durably renames a synced draft to `path`.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn publish(&self, path: &Path) -> io::Result<()> {
        rename(&Self::draft_of(path), path)?;
        // The directory itself may be new.
        for directory in self.directory.ancestors().take(2) {
            sync_directory(directory)?;
        }
        self.scan().map(drop)
    }

    /// Reads the pending files from the disk, in order of name.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn scan(&self) -> io::Result<Vec<SalvagedWrites>> {
        let _scanning = self.scanning.lock();
        let mut files = self.finished()?;
        files.retain(|file| file.bytes > 0 && !file.path.with_extension(DISMISSED).exists());
        let mut pending = self.pending.lock();
        if *pending != files {
            pending.clone_from(&files);
            crate::idle::note_activity();
        }
        Ok(files)
    }

    /// Durably dismisses the file with this name or path, and keeps it. Returns the files that are still pending.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such file, and those of the file system.
    pub fn dismiss(&self, file: &str) -> io::Result<Vec<SalvagedWrites>> {
        let name = Path::new(file).file_name();
        let files = self.finished()?;
        let Some(found) = files.iter().find(|it| it.path.file_name() == name) else {
            let cause =
                format!("this node has no salvage file {file:?}; `kvdb salvage` lists them");
            return Err(io::Error::new(ErrorKind::NotFound, cause));
        };
        File::create(found.path.with_extension(DISMISSED))?.sync_all()?;
        sync_directory(&self.directory)?;
        self.scan()
    }

    /// Adds a finding for each file that was pending at the last scan, and returns whether there is one.
    pub(crate) fn observe(&self, findings: &mut Findings) -> bool {
        let pending = self.pending.lock();
        for file in pending.iter() {
            findings.add(Reason::WritesSalvaged, || {
                let mut subject = Subject::location(&file.path.display());
                subject.database = Some(file.database.clone());
                (subject, file.advice())
            });
        }
        !pending.is_empty()
    }

    fn finished(&self) -> io::Result<Vec<SalvagedWrites>> {
        let mut files = Vec::new();
        for mut file in self
            .entries()?
            .into_iter()
            .filter_map(SalvagedWrites::named)
        {
            match fs::metadata(&file.path) {
                Ok(metadata) if metadata.is_file() => {
                    file.bytes = metadata.len();
                    files.push(file);
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        files.sort();
        Ok(files)
    }

    fn entries(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.path())).collect(),
        }
    }
}
