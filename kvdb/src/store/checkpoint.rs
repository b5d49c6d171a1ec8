//! Point-in-time checkpoints for backups.
//!
//! RocksDB's checkpoint needs hard links. Without them, the store copies its manifest and logs between two writes, which gives the image
//! that a crash would leave. Its tables and blob files stay in place, and RocksDB deletes no file until the checkpoint is dropped.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use kvdb_platform::paths::plain;
use kvdb_proto::format::wal::Flushed;

use super::directory::{Stage, write_format};
use super::error::{StoreError, StoreOpenError};
use super::{RocksStore, files, watermark};

/// How often, and how far apart, a manifest is read while a background job may be appending a record.
const MANIFEST_TRIES: u32 = 10;
const MANIFEST_PAUSE: Duration = Duration::from_millis(2);

/// Keeps the files of a checkpoint that are not in its directory.
#[derive(Default)]
pub(crate) struct Checkpoint {
    /// The files that belong to the checkpoint, but are in the store's directory.
    pub(crate) in_place: Vec<PathBuf>,
    /// The store whose deletions are disabled.
    pinned: Option<RocksStore>,
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        if let Some(store) = &self.pinned
            && let Err(error) = store.0.inner.rocks().enable_file_deletions()
        {
            tracing::warn!(%error, "cannot resume the deletion of obsolete files; restart the node");
        }
    }
}

/// A file that changes while the store is open.
struct CapturedFile {
    name: String,
    bytes: Vec<u8>,
}

impl RocksStore {
    /// Captures the store's current files in a new directory on the same file system. The checkpoint contains all earlier commits.
    /// Writes continue, and the files occupy their space until the directory is removed and the result is dropped.
    ///
    /// # Errors
    /// The store cannot flush its memtables or write the directory.
    pub(crate) fn checkpoint(&self, to: &Path) -> Result<Checkpoint, StoreError> {
        let checkpoint = if files::has_hard_links(self.path()) {
            rocksdb::checkpoint::Checkpoint::new(self.0.inner.rocks())?
                .create_checkpoint(plain(to))?;
            Checkpoint::default()
        } else {
            self.checkpoint_in_place(plain(to))?
        };
        self.copy_corruption(to).map_err(StoreError::directory)?;
        Ok(checkpoint)
    }

    pub(super) fn checkpoint_in_place(&self, to: &Path) -> Result<Checkpoint, StoreError> {
        // This keeps the logs short.
        self.0.flush()?;
        self.0.inner.rocks().disable_file_deletions()?;
        let mut checkpoint = Checkpoint {
            in_place: Vec::new(),
            pinned: Some(self.clone()),
        };
        let copy = || {
            let captured = self.0.inner.without_writes(|| capture(self.path()))?;
            fs::create_dir(to)?;
            captured
                .iter()
                .try_for_each(|file| fs::write(to.join(&file.name), &file.bytes))
        };
        copy().map_err(StoreError::directory)?;
        // The running instance may already have other files than the copied manifest names.
        let live = files::live(&files::open_to_list(to)?)?;
        let names = live.keys().filter_map(|path| path.file_name());
        checkpoint.in_place = names.map(|name| self.path().join(name)).collect();
        Ok(checkpoint)
    }

    /// Marks a directory with the copied files of a checkpoint as a store of the given format. The store gets a new id when it is opened.
    pub(crate) fn mark_restored(path: &Path, format: u32) -> Result<(), StoreOpenError> {
        write_format(path, format, Stage::Restored)
    }
}

/// Reads the manifest first, so that the logs have every write that it knows of.
fn capture(directory: &Path) -> io::Result<Vec<CapturedFile>> {
    let (number, mut file) = watermark::open_manifest(directory)?;
    let mut bytes = Vec::new();
    let mut flushed = Flushed::default();
    // A manifest that stays torn is corrupt, which the backup's check reports.
    for _ in 0..MANIFEST_TRIES {
        file.read_to_end(&mut bytes)?;
        flushed = Flushed::read(bytes.as_slice())?;
        if flushed.manifest_bytes == bytes.len() as u64 {
            break;
        }
        thread::sleep(MANIFEST_PAUSE);
    }
    let name = format!("MANIFEST-{number:06}");
    let current = CapturedFile {
        name: "CURRENT".to_owned(),
        bytes: format!("{name}\n").into_bytes(),
    };
    let mut captured = vec![current, CapturedFile { name, bytes }];
    for (number, path) in files::on_disk(directory, "log")?.split_off(&flushed.first_log) {
        captured.push(CapturedFile {
            name: format!("{number:06}.log"),
            bytes: fs::read(path)?,
        });
    }
    Ok(captured)
}
