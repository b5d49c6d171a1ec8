//! Opens RocksDB, unless its files have lost committed writes.
//!
//! The logs and the manifest are checked first, because opening deletes the files that they no longer account for.
//!
//! A clean stop flushes the WAL into tables and marks the watermark closed. The lengths of table and blob files are checked after
//! opening.
//!
//! | Finding | Outcome |
//! | --- | --- |
//! | Zeros at the end of a WAL, and no write is missing before the next WAL | Padding |
//! | Corrupt or missing records above the watermark | Torn write: discarded with everything after it, and logged |
//! | A blob file that the manifest does not name | Unfinished flush or compaction: deleted |
//! | Records end below the watermark | Loss |
//! | No watermark, as in a backup, and intact writes follow a corrupt one | Loss |
//! | No WAL, and no clean stop | Loss |
//! | Manifest shorter than recorded; table or blob file missing or short | Loss |
//!
//! An accepted loss truncates the WAL at the gap; reading further would leave version vectors claiming blocks that no peer would
//! resend. It changes the store id.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use kvdb_proto::format::wal::{Flushed, Gap, Replay};
use kvdb_proto::format::watermark::Watermark;
use rocksdb::{DBRecoveryMode, ErrorKind};

use super::directory::{Stage, write_format};
use super::options::{Files, Logs, Tuning};
use super::rocks::{Inner, Rocks};
use super::{StoreError, StoreOpenError, StoreOptions, files, watermark};

/// What the files of a closed store contain.
#[derive(Debug, Default)]
struct StoreFiles {
    manifest: u64,
    flushed: Flushed,
    logs: BTreeMap<u64, PathBuf>,
    replay: Replay,
    watermark: Option<Watermark>,
}

impl StoreFiles {
    fn read(path: &Path, stage: Stage) -> io::Result<Self> {
        if stage == Stage::Creating {
            return Ok(Self::default());
        }
        let (manifest, file) = watermark::open_manifest(path)?;
        let flushed = Flushed::read(file)?;
        let logs = files::on_disk(path, "log")?.split_off(&flushed.first_log);
        let mut replay = Replay::after(flushed.sequence);
        for (number, log) in &logs {
            replay.read(*number, File::open(log)?)?;
        }
        let watermark = watermark::read(path)?.filter(|_| stage == Stage::Ready);
        Ok(Self {
            manifest,
            flushed,
            logs,
            replay,
            watermark,
        })
    }

    /// Describes the lost writes. File numbers are never reused, so a later loss has a different description.
    fn loss(&self, stage: Stage) -> Option<String> {
        let manifest = format!("MANIFEST-{:06}", self.manifest);
        let recovered = self.replay.sequence;
        let synced = self.watermark.map_or(0, |watermark| watermark.sequence);
        // If the manifest differs, a release without watermarks may have used the store since. Only the watermark's sequence number is
        // still valid then.
        let current = self
            .watermark
            .filter(|watermark| watermark.manifest == self.manifest);
        let intact = self.flushed.manifest_bytes;
        if current.is_some_and(|watermark| intact < watermark.manifest_bytes) {
            return Some(format!(
                "{manifest} is truncated or corrupt at byte {intact}"
            ));
        }
        // Unsynced pages reach the disk in any order, so intact writes can follow a torn one.
        if let Some(Gap {
            log,
            offset,
            followed: true,
            missing,
        }) = self.replay.gap
            && (recovered < synced || current.is_none() || log < self.flushed.first_unsynced_log)
        {
            return Some(if missing {
                format!(
                    "writes before byte {offset} of {log:06}.log are missing from the earlier logs and {manifest}"
                )
            } else {
                format!("in {log:06}.log at byte {offset} a corrupt record precedes intact ones")
            });
        }
        let needs_log = stage == Stage::Ready && !current.is_some_and(|watermark| watermark.closed);
        match self.logs.keys().next_back() {
            None if needs_log || recovered < synced => Some(format!(
                "the write-ahead log (*.log) that follows {manifest} is missing"
            )),
            Some(log) if recovered < synced => Some(format!(
                "{manifest} and the logs up to {log:06}.log end at sequence number {recovered}, but {synced} was synced"
            )),
            _ => None,
        }
    }

    /// Discards everything after a gap. Replaying it would leave version vectors that claim lost blocks, which no peer would
    /// resend.
    fn truncate(&self, gap: Gap) -> io::Result<()> {
        for (number, path) in self.logs.range(gap.log..).rev() {
            let file = File::options().write(true).open(path)?;
            file.set_len(if *number == gap.log { gap.offset } else { 0 })?;
            file.sync_all()?;
        }
        Ok(())
    }
}

/// A locked store directory that is about to be opened.
pub(super) struct Recovery<'a> {
    pub(super) path: &'a Path,
    pub(super) options: &'a StoreOptions,
    pub(super) stage: Stage,
    pub(super) format: u32,
}

impl Recovery<'_> {
    /// Opens RocksDB for writing, and returns the loss that was accepted, if any.
    pub(super) fn open(&self) -> Result<(Inner, Option<String>), StoreOpenError> {
        let found = self.read_files()?;
        let cut = found.replay.gap.filter(|gap| gap.followed);
        let mut lost = found.loss(self.stage);
        // Try a read-only open first. If RocksDB would fail anyway, no file is changed and the user is not asked to accept a loss.
        if (lost.is_some() || cut.is_some())
            && let Err(error) = self.read_only()
        {
            let cause = self.lost_log(error, lost.as_deref())?;
            lost.get_or_insert(cause);
        }
        if let Some(cause) = &lost {
            self.accept(cause)?;
        } else if let Some(Gap { log, offset, .. }) = found.replay.gap {
            tracing::warn!(store = %self.path.display(), log, offset, "discarding the torn, unsynced end of the write-ahead log");
        }
        if let Some(gap) = cut {
            found.truncate(gap).map_err(|error| self.failed(error))?;
        }
        let blobs = files::on_disk(self.path, "blob").map_err(|error| self.failed(error))?;
        let rocks = match lost {
            Some(_) => self.writable(Logs::AsTheyAre),
            None => match self.writable(Logs::Tracked) {
                Err(error) => {
                    self.accept(lost.insert(self.lost_log(error, None)?))?;
                    self.writable(Logs::AsTheyAre)
                }
                opened => opened,
            },
        };
        let inner = Inner::new(rocks.map_err(|error| self.failed(error))?);
        if let Some(cause) = lost_file(&inner).map_err(|error| self.failed(error))? {
            self.accept(lost.insert(cause))?;
        }
        remove_unfinished(&inner, blobs.values()).map_err(|error| self.failed(error))?;
        Ok((inner, lost))
    }

    /// Opens RocksDB without changing any file.
    pub(super) fn open_read_only(&self) -> Result<Inner, StoreOpenError> {
        let lost = self.read_files()?.loss(self.stage);
        let inner = match (self.read_only(), lost) {
            (Ok(rocks), None) => Inner::new(rocks),
            (Ok(_), Some(cause)) => return Err(self.refusal(&cause)),
            (Err(error), lost) => {
                let cause = self.lost_log(error, lost.as_deref())?;
                return Err(self.refusal(&lost.unwrap_or(cause)));
            }
        };
        match lost_file(&inner).map_err(|error| self.failed(error))? {
            Some(cause) => Err(self.refusal(&cause)),
            None => Ok(inner),
        }
    }

    /// Fails if the log or the manifest has lost writes.
    pub(super) fn check_log(&self) -> Result<(), StoreOpenError> {
        let lost = self.read_files()?.loss(self.stage);
        lost.map_or(Ok(()), |cause| Err(self.refusal(&cause)))
    }

    /// Opens RocksDB without changing any file, and accepts other tables in the place of those that the manifest names.
    pub(super) fn open_with_stand_ins(&self) -> Result<Inner, StoreOpenError> {
        let mut options = self.rocks_options(Logs::Tracked);
        let options = options.get_options_from_string("verify_sst_unique_id_in_manifest=false");
        let families = self.tuning().families();
        let rocks = options.and_then(|options| {
            Rocks::open_cf_descriptors_read_only(&options, self.path, families, false)
        });
        rocks.map(Inner::new).map_err(|error| self.failed(error))
    }

    fn read_files(&self) -> Result<StoreFiles, StoreOpenError> {
        StoreFiles::read(self.path, self.stage).map_err(|error| self.failed(error))
    }

    fn tuning(&self) -> Tuning {
        Tuning::new(*self.options, self.path)
    }

    fn rocks_options(&self, logs: Logs) -> rocksdb::Options {
        let files = match self.stage {
            Stage::Creating => Files::Create,
            Stage::Ready | Stage::Restored => Files::Expect,
        };
        let mut options = self.tuning().database(files, logs);
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options
    }

    fn writable(&self, logs: Logs) -> Result<Rocks, rocksdb::Error> {
        Rocks::open_cf_descriptors(
            &self.rocks_options(logs),
            self.path,
            self.tuning().families(),
        )
    }

    fn read_only(&self) -> Result<Rocks, rocksdb::Error> {
        // Tracking must stay on: turning it off needs a manifest write.
        let options = self.rocks_options(Logs::Tracked);
        Rocks::open_cf_descriptors_read_only(&options, self.path, self.tuning().families(), false)
    }

    /// The cause, if RocksDB failed only because a closed log is missing or shorter than when it was synced.
    fn lost_log(
        &self,
        error: rocksdb::Error,
        known: Option<&str>,
    ) -> Result<String, StoreOpenError> {
        let corrupt = error.kind() == ErrorKind::Corruption;
        let cause = error.into_string();
        if corrupt && (cause.contains("Missing WAL") || cause.contains("Size mismatch: WAL")) {
            return Ok(cause);
        }
        Err(match known {
            Some(known) => self.failed(format!("{known} ({cause}); restore a backup")),
            None => self.failed(cause),
        })
    }

    fn accept(&self, cause: &str) -> Result<(), StoreOpenError> {
        if self.options.accept_loss != Some(crc32c::crc32c(cause.as_bytes())) {
            return Err(self.refusal(cause));
        }
        tracing::error!(store = %self.path.display(), damage = cause, "opening the store without its lost writes, as store.accept_loss permits; run `kvdb verify`");
        // Opening removes the evidence of the loss, so mark the store first. It then gets a new id even after a crash.
        write_format(self.path, self.format, Stage::Restored)
    }

    fn refusal(&self, cause: &str) -> StoreOpenError {
        StoreOpenError::DamagedLog {
            path: self.path.to_owned(),
            cause: cause.to_owned(),
            number: crc32c::crc32c(cause.as_bytes()),
        }
    }

    fn failed(&self, cause: impl std::fmt::Display) -> StoreOpenError {
        StoreOpenError::RocksDb {
            path: self.path.to_owned(),
            cause: cause.to_string(),
        }
    }
}

/// Deletes blob files from an earlier run that RocksDB does not refer to. RocksDB would keep a file without a footer forever, including
/// values that must be purged. New files have higher numbers, so no flush is writing to these.
fn remove_unfinished<'a>(
    inner: &Inner,
    earlier: impl Iterator<Item = &'a PathBuf>,
) -> Result<(), StoreError> {
    let live = files::live(inner)?;
    for path in earlier.filter(|it| !live.contains_key(*it)) {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %path.display(), %error, "cannot delete an unfinished blob file; purges stay blocked until it is gone");
            }
            _ => {}
        }
    }
    Ok(())
}

/// Describes the missing or truncated tables and blob files. RocksDB would notice most of them only when reading.
fn lost_file(inner: &Inner) -> Result<Option<String>, StoreError> {
    let mut lost = files::live(inner)?;
    lost.retain(|path, len| !path.metadata().is_ok_and(|file| file.len() >= *len));
    if !lost.is_empty() {
        // A compaction may have replaced them meanwhile.
        let live = files::live(inner)?;
        lost.retain(|path, _| live.contains_key(path));
    }
    Ok(lost
        .keys()
        .next()
        .and_then(|path| path.file_name())
        .map(|name| match lost.len() - 1 {
            0 => format!("{} is missing or truncated", name.display()),
            more => format!(
                "{} and {more} more files are missing or truncated",
                name.display()
            ),
        }))
}
