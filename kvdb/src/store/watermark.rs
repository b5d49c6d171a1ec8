//! Maintains `kvdb.synced`, against which the next start checks the other files.
//!
//! The file is overwritten after each fsync of the log, without an fsync of its own. After a power failure the watermark may lag behind the
//! data, which weakens the check, but it is never ahead.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use kvdb_platform::fs::{FileExt as _, open_to_sync};
use kvdb_proto::format::wal::Flushed;
use kvdb_proto::format::watermark::Watermark;
use parking_lot::Mutex;

pub(super) const FILE: &str = "kvdb.synced";

/// The watermark of an open store. Does nothing before [`WatermarkFile::create`], and so in a read-only store.
#[derive(Debug, Default)]
pub(super) struct WatermarkFile(Mutex<Option<OpenWatermark>>);

/// The open file, and its current content.
#[derive(Debug)]
struct OpenWatermark {
    file: File,
    watermark: Watermark,
}

/// Reads the watermark. Backups and stores of version 0.1.0 have none.
pub(super) fn read(directory: &Path) -> io::Result<Option<Watermark>> {
    let path = directory.join(FILE);
    let watermark = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => Watermark::decode(&bytes?),
    };
    if watermark.is_none() {
        tracing::warn!(file = %path.display(), "ignoring a corrupt watermark; this start cannot detect a truncated log");
    }
    Ok(watermark)
}

/// Opens RocksDB's current manifest and returns its number.
pub(super) fn open_manifest(directory: &Path) -> io::Result<(u64, File)> {
    open_manifest_with(directory, |path| File::open(path))
}

fn open_manifest_with(
    directory: &Path,
    open: fn(&Path) -> io::Result<File>,
) -> io::Result<(u64, File)> {
    let failed = |name: &str, error: io::Error| {
        io::Error::new(error.kind(), format!("cannot read {name}: {error}"))
    };
    let current =
        fs::read_to_string(directory.join("CURRENT")).map_err(|error| failed("CURRENT", error))?;
    let name = current.trim_end();
    let number = name
        .strip_prefix("MANIFEST-")
        .and_then(|number| number.parse().ok());
    let number = number.ok_or_else(|| io::Error::other("CURRENT names no manifest"))?;
    Ok((
        number,
        open(&directory.join(name)).map_err(|error| failed(name, error))?,
    ))
}

/// The manifest's number and durable length.
fn sync_manifest(directory: &Path) -> io::Result<(u64, u64)> {
    let (number, file) = open_manifest_with(directory, open_to_sync)?;
    let bytes = Flushed::read(&file)?.manifest_bytes;
    // A background job may have appended a record that it has not synced yet.
    file.sync_data()?;
    Ok((number, bytes))
}

impl WatermarkFile {
    /// Durably replaces the previous run's watermark.
    pub(super) fn create(&self, directory: &Path, sequence: u64) -> io::Result<()> {
        let (manifest, manifest_bytes) = sync_manifest(directory)?;
        let watermark = Watermark {
            sequence,
            manifest,
            manifest_bytes,
            closed: false,
        };
        let path = directory.join(FILE);
        crate::fs::write_synced(directory, &path, &watermark.encode())?;
        let file = File::options().write(true).open(path)?;
        *self.0.lock() = Some(OpenWatermark { file, watermark });
        Ok(())
    }

    /// Whether the store is writable and has not been closed since its last sync.
    pub(super) fn is_open(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|it| !it.watermark.closed)
    }

    /// Records that the writes up to `sequence` are durable.
    pub(super) fn advance(&self, sequence: u64) {
        let written = self.update(|watermark| {
            watermark.closed &= sequence <= watermark.sequence;
            watermark.sequence = watermark.sequence.max(sequence);
        });
        if let Err(error) = written {
            // The commit itself succeeded, and the old watermark is still a lower bound.
            tracing::warn!(%error, "cannot update {FILE}");
        }
    }

    /// Records the manifest's length.
    pub(super) fn cover_manifest(&self, directory: &Path) -> io::Result<()> {
        let manifest = sync_manifest(directory)?;
        self.update(|watermark| (watermark.manifest, watermark.manifest_bytes) = manifest)
    }

    /// Records the current manifest if RocksDB has rolled over to a new one.
    pub(super) fn follow_manifest(&self, directory: &Path) -> io::Result<()> {
        let known = self.0.lock().as_ref().map(|it| it.watermark.manifest);
        if known == Some(open_manifest(directory)?.0) {
            return Ok(());
        }
        self.cover_manifest(directory)
    }

    /// Durably records that the log is no longer needed.
    pub(super) fn close(&self, directory: &Path) -> io::Result<()> {
        self.cover_manifest(directory)?;
        self.update(|watermark| watermark.closed = true)?;
        self.0
            .lock()
            .as_ref()
            .map_or(Ok(()), |it| it.file.sync_data())
    }

    fn update(&self, change: impl FnOnce(&mut Watermark)) -> io::Result<()> {
        if let Some(OpenWatermark { file, watermark }) = &mut *self.0.lock() {
            let before = *watermark;
            change(watermark);
            if *watermark != before {
                file.write_all_at(&watermark.bytes(), 0)?;
            }
        }
        Ok(())
    }
}
