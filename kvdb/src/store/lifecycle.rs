//! Opens, flushes and closes a store.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvdb_platform::paths::plain;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::format::layout::{Family, Malformed};
use kvdb_proto::limits::FLUSH_TRIES;
use parking_lot::{Mutex, RwLock};
use rocksdb::FlushOptions;
use tokio::sync::watch;

use super::conflicts::Conflicts;
use super::directory::{Directory, Stage, unusable};
use super::error::Locate as _;
use super::migrate::{self, MIGRATIONS, Migration};
use super::rebuild::{self, Rebuild};
use super::recovery::Recovery;
use super::rocks::Inner;
use super::{
    RocksStore, Shared, StoreError, StoreId, StoreOpenError, StoreOptions, catalog, files, moving,
    staging,
};

/// How long a stop looks for tables that the next start could not open.
const LAST_CHECK: Duration = Duration::from_secs(1);

impl RocksStore {
    /// Opens or creates a store in a dedicated directory. A new store is private to its user. If the store has a corrupt table that no
    /// database needs, this first copies its records into new files.
    ///
    /// # Errors
    /// The store is locked, corrupt or in a newer format, or the directory is unusable or holds unrelated files.
    ///
    /// # Durability
    /// Torn writes after the last sync are discarded. A loss of synced writes is an error unless
    /// [`StoreOptions::accept_loss`] names it; [`RocksStore::accepted_loss`] then reports it.
    pub fn open(path: &Path, options: &StoreOptions) -> Result<Self, StoreOpenError> {
        let rebuilt = match Self::reopen(path, options) {
            Ok(store) if !store.needs_rebuild(options) => return Ok(store),
            Ok(store) => {
                drop(store);
                let rebuilt = Rebuild::prepare(plain(path), options).and_then(Rebuild::run);
                rebuilt.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot rebuild the store, so its corrupt files remain");
                    None
                })
            }
            Err(error) => rebuild::after_failure(plain(path), options, error)?,
        };
        Self::open_after(rebuilt, path, options, MIGRATIONS)
    }

    /// As [`RocksStore::open`], but never rebuilds the store, which takes long and may change its id.
    pub(crate) fn reopen(path: &Path, options: &StoreOptions) -> Result<Self, StoreOpenError> {
        Self::open_with(path, options, MIGRATIONS)
    }

    /// Opens an existing store without creating or changing any file. Writes fail.
    ///
    /// # Errors
    /// As [`RocksStore::open`], except that no loss is accepted and no format is migrated.
    pub fn open_read_only(path: &Path, options: &StoreOptions) -> Result<Self, StoreOpenError> {
        let path = plain(path);
        let (directory, stage, format) = Directory::lock_shared(path)?;
        rebuild::swap::check_finished(path).map_err(unusable(path))?;
        // No migration changes a record, so none has to run.
        migrate::steps(path, format, MIGRATIONS)?;
        let inner = Recovery {
            path,
            options,
            stage,
            format,
        }
        .open_read_only()?;
        let id = stored_id(&inner).map_err(damaged(path))?;
        Self::new(inner, directory, id, None).map_err(damaged(path))
    }

    pub(super) fn open_with(
        path: &Path,
        options: &StoreOptions,
        migrations: &'static [Migration],
    ) -> Result<Self, StoreOpenError> {
        Self::open_after(None, path, options, migrations)
    }

    /// `lost_in_rebuild` is the loss that a rebuild has just accepted.
    fn open_after(
        lost_in_rebuild: Option<String>,
        path: &Path,
        options: &StoreOptions,
        migrations: &'static [Migration],
    ) -> Result<Self, StoreOpenError> {
        let path = plain(path);
        let (directory, stage, format) = Directory::lock(path)?;
        rebuild::swap::finish(path).map_err(unusable(path))?;
        let steps = migrate::steps(path, format, migrations)?;
        // Remove leftover snapshot files before RocksDB writes anything, since they may have filled the disk.
        staging::remove_files(path, "");
        let (inner, lost) = Recovery {
            path,
            options,
            stage,
            format,
        }
        .open()?;
        let lost = lost.or(lost_in_rebuild);
        // Recovery has moved the log's contents into tables.
        let recovered = inner.rocks().latest_sequence_number();
        inner
            .watermark()
            .create(path, recovered)
            .map_err(unusable(path))?;
        let stage = if lost.is_some() {
            Stage::Restored
        } else {
            stage
        };
        migrate::migrate(&inner, &directory, &steps, stage)?;
        let id = match stage {
            Stage::Ready => stored_id(&inner),
            Stage::Creating => {
                catalog::store_id(&inner).map(|id| id.unwrap_or(StoreId(rand::random())))
            }
            // Peers must not rely on what this store confirmed before a loss or after its backup.
            Stage::Restored => Ok(StoreId(rand::random())),
        };
        let id = id.map_err(damaged(path))?;
        inner
            .staging_area()
            .recover(&inner)
            .map_err(damaged(path))?;
        moving::clean(&inner).map_err(damaged(path))?;
        let store = Self::new(inner, directory, id, lost).map_err(damaged(path))?;
        store.load_corruption().map_err(unusable(path))?;
        if let Err(error) = store.pause_compactions() {
            tracing::debug!(%error, "cannot resume compactions; will retry");
        }
        store.load_conflicts();
        if stage == Stage::Restored {
            store.note_restored_trash().map_err(damaged(path))?;
        }
        if stage != Stage::Ready {
            store.0.flush().map_err(damaged(path))?;
            store.0.directory.set_stage(Stage::Ready)?;
        }
        if let Err(error) = store.merge_small_tables() {
            tracing::debug!(%error, "cannot merge the store's small tables");
        }
        Ok(store)
    }

    pub(super) fn new(
        inner: Inner,
        directory: Directory,
        id: StoreId,
        lost: Option<String>,
    ) -> Result<Self, StoreError> {
        let numbers = catalog::all(&inner)
            .map(|record| {
                record.map(|record| {
                    (
                        record.id,
                        Arc::new(catalog::CopyNumbers::of(&inner, &record)),
                    )
                })
            })
            .collect::<Result<_, _>>()?;
        let (free, total) = crate::fs::capacity(directory.path()).unwrap_or_default();
        let space = Space::default().measured(free, total);
        Ok(Self(Arc::new(Shared {
            reserve: space.reserve,
            trash: super::trash::TrashState::load(&inner, space)?,
            inner,
            numbers: RwLock::new(numbers),
            departures: super::departures::Departures::default(),
            buffers: parking_lot::FairMutex::default(),
            creating: Mutex::new(()),
            reclaiming: Mutex::new(()),
            usage: Mutex::default(),
            collects_blobs: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            recall: watch::Sender::new(()),
            conflicts: Conflicts::default(),
            id,
            lost,
            directory: Arc::new(directory),
        })))
    }

    /// Empties the log and cancels manual compactions, without waiting for readers. The engine must have stopped.
    pub(crate) fn shut_down(&self) {
        if !self.0.stopping.swap(true, Ordering::AcqRel) {
            if let Err(error) = self.rescue_tables(&[], LAST_CHECK) {
                tracing::warn!(%error, "cannot check the store's tables");
            }
            // Flush first, because cancelling background work also disables flushes.
            self.0.close();
            if self.0.reclaiming.is_locked() {
                self.0.inner.rocks().cancel_all_background_work(false);
            }
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.0.stopping.load(Ordering::Acquire)
    }
}

impl Shared {
    /// Writes the store id and moves all earlier writes into tables, which makes their logs obsolete.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let logs = files::on_disk(self.directory.path(), "log").map_err(StoreError::directory)?;
        let families = Family::ALL.map(|family| self.inner.family(family));
        // A concurrent background flush can leave its family referring to an old log.
        for _ in 0..FLUSH_TRIES {
            // Write a record first: RocksDB releases old logs only when it starts a new one, and it starts none if the current log is
            // empty.
            catalog::write_store(&self.inner, self.id)?;
            self.inner
                .rocks()
                .flush_cfs_opt(&families, &FlushOptions::default())
                .map_err(|error| self.inner.fail(error))?;
            let first = self
                .inner
                .property(Family::Catalog, "rocksdb.min-log-number-to-keep")?;
            if logs.keys().all(|log| *log < first) {
                break;
            }
        }
        Ok(())
    }

    fn close(&self) {
        if !self.inner.watermark().is_open() || self.inner.poison().is_some() {
            return;
        }
        let path = self.directory.path();
        let close = || {
            self.save_conflicts()?;
            if self.inner.was_written() {
                self.flush()?;
            }
            self.inner
                .watermark()
                .close(path)
                .map_err(StoreError::directory)
        };
        if let Err(error) = close() {
            tracing::warn!(store = %path.display(), %error, "cannot flush the store; the next start needs its write-ahead log");
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.close();
    }
}

fn stored_id(inner: &Inner) -> Result<StoreId, StoreError> {
    catalog::store_id(inner)?
        .ok_or_else(|| Malformed("the store's own record is missing").at(Family::Catalog, &[]))
}

pub(super) fn damaged(path: &Path) -> impl FnOnce(StoreError) -> StoreOpenError {
    move |source| StoreOpenError::Damaged {
        path: path.to_owned(),
        source,
    }
}
