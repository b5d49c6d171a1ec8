//! Gets rid of corrupt tables when a store is opened, by copying its readable records into new files.
//!
//! **A rebuild loses a record of a database only if the user has accepted that**, with [`StoreOptions::accept_loss`]. The store then gets
//! a new id, and a copy that is no longer whole is marked, so that it does not open. It could otherwise serve an older value, or make its
//! peers delete a key. A repair saves its values in a salvage file.
//!
//! A rebuild first corrects the blocks in which one bit has flipped, since one such bit in an index makes a whole table unreadable. The old
//! files do not change otherwise until the new ones are durable, so a crash at any step loses nothing.

mod orphans;
mod readable;
mod replay;
mod stand_in;
pub(super) mod swap;

use std::ops::Range;
use std::path::Path;

use kvdb_proto::engine::internal::Space;
use kvdb_proto::format::layout::{Family, INCOMPLETE_COPY, Writer, number_range};
use kvdb_proto::internal::checksums::{Blocks, FileFault};

use super::catalog::{self, CopyNumbers};
use super::corruption::Place;
use super::directory::{Directory, Stage, unusable};
use super::files::{self, Table};
use super::lifecycle::damaged;
use super::recovery::Recovery;
use super::removal::{FAMILIES, number_of};
use super::rocks::Inner;
use super::{RocksStore, StoreError, StoreId, StoreOpenError, StoreOptions};
use readable::{Copier, complete_values};

impl RocksStore {
    /// The value of [`StoreOptions::accept_loss`] with which the next start gives up this store's unreadable records.
    pub(crate) fn loss_number(&self) -> Result<u32, StoreError> {
        loss_number(&self.0.inner)
    }

    /// Whether the user has asked for a rebuild, or one would correct a bit or remove a corrupt table without a loss. May read the whole store.
    pub(super) fn needs_rebuild(&self, options: &StoreOptions) -> bool {
        let check = || {
            if options.accept_loss == Some(self.loss_number()?) {
                return Ok(true);
            }
            let tables = self.corrupt_tables()?;
            let names = tables.iter().map(|it| it.name.trim_start_matches('/'));
            let mut suspects: Vec<_> = names.map(|name| self.path().join(name)).collect();
            // RocksDB does not name a corrupt blob file.
            if suspects.is_empty() && !self.corrupt().is_empty() {
                let blobs = files::on_disk(self.path(), "blob").map_err(StoreError::directory)?;
                suspects.extend(blobs.into_values());
            }
            for file in &suspects {
                if files::has_flipped_bit(file).map_err(StoreError::directory)? {
                    return Ok(true);
                }
            }
            if tables.is_empty() || !self.corrupt().is_empty() {
                return Ok(false);
            }
            let corruption = &self.0.inner.corruption;
            corruption.record(Place::Unlocated, &"a table is corrupt");
            self.locate_corruption()?;
            Ok::<_, StoreError>(self.corrupt().is_empty())
        };
        // A second opening would not report a loss that this one has accepted.
        self.accepted_loss().is_none()
            && check().unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot check whether the store needs a rebuild");
                false
            })
    }
}

/// Each rebuild changes RocksDB's id, so a number that stays in the configuration accepts no later loss.
fn loss_number(inner: &Inner) -> Result<u32, StoreError> {
    Ok(crc32c::crc32c(&inner.rocks().get_db_identity()?))
}

/// Rebuilds a store that corrupt tables have kept from opening, if that loses nothing or the user has accepted the loss. Returns that loss.
pub(super) fn after_failure(
    path: &Path,
    options: &StoreOptions,
    error: StoreOpenError,
) -> Result<Option<String>, StoreOpenError> {
    let is_about_files = matches!(
        error,
        StoreOpenError::RocksDb { .. } | StoreOpenError::Damaged { .. }
    );
    let cause = error.to_string();
    if !is_about_files || !(cause.contains("Corruption") || cause.contains(".sst")) {
        return Err(error);
    }
    match Rebuild::prepare(path, options) {
        Ok(rebuild) if rebuild.is_accepted() => rebuild.run(),
        Ok(rebuild) if !rebuild.faulty.is_empty() => Err(rebuild.refusal()),
        Ok(rebuild) if rebuild.has_corrected => rebuild.run(),
        // The cause is another file, which the first error names.
        Ok(_) | Err(_) => Err(error),
    }
}

struct FaultyTable {
    table: Table,
    fault: FileFault,
    /// Whether RocksDB can read the table's intact data blocks.
    opens: bool,
}

/// Keys among which records may be lost.
struct Gap {
    family: Family,
    keys: Range<Vec<u8>>,
}

impl Gap {
    fn touches(&self, numbers: CopyNumbers) -> bool {
        let own = number_range(number_of(self.family, numbers));
        self.family != Family::Catalog && self.keys.start < own.end && own.start < self.keys.end
    }
}

/// Returns whether any bit of a table or blob file was corrected.
fn correct(file: &Path) -> bool {
    match files::correct_file(file) {
        Ok(0) => false,
        Ok(bits) => {
            tracing::warn!(file = %file.display(), bits, "corrected flipped bits; check the disk and the memory");
            true
        }
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "cannot check a file for flipped bits");
            false
        }
    }
}

/// A closed and locked store whose tables were checked.
pub(super) struct Rebuild<'a> {
    recovery: Recovery<'a>,
    directory: Directory,
    faulty: Vec<FaultyTable>,
    has_corrected: bool,
    loss_number: u32,
    /// An upper bound of the space that the new files need.
    bytes: u64,
}

impl<'a> Rebuild<'a> {
    pub(super) fn prepare(
        path: &'a Path,
        options: &'a StoreOptions,
    ) -> Result<Self, StoreOpenError> {
        let (directory, stage, format) = Directory::lock(path)?;
        let recovery = Recovery {
            path,
            options,
            stage,
            format,
        };
        recovery.check_log()?;
        let listing = files::open_to_list(path).map_err(damaged(path))?;
        let live = files::live(&listing).map_err(damaged(path))?;
        let mut has_corrected = false;
        let mut suspects = Vec::new();
        for file in live.keys() {
            if files::check_file(&file.to_string_lossy(), file).is_err() {
                has_corrected |= correct(file);
                suspects.push(file);
            }
        }
        let check = |table: Table| {
            let file = suspects.iter().find(|file| file.ends_with(&table.name))?;
            let fault = files::check_table(file, Blocks::All).err()?;
            let opens = files::check_table(file, Blocks::Essential).is_ok();
            Some(FaultyTable {
                table,
                fault,
                opens,
            })
        };
        let tables = files::tables(&listing).map_err(damaged(path))?;
        Ok(Self {
            recovery,
            directory,
            faulty: tables.into_iter().filter_map(check).collect(),
            has_corrected,
            loss_number: loss_number(&listing).map_err(damaged(path))?,
            bytes: live.values().sum(),
        })
    }

    fn is_accepted(&self) -> bool {
        self.recovery.options.accept_loss == Some(self.loss_number)
    }

    fn cause(&self) -> String {
        let Some(FaultyTable { table, fault, .. }) = self.faulty.first() else {
            return "some records are unreadable".to_owned();
        };
        match self.faulty.len() - 1 {
            0 => format!(
                "{}, with {} bytes of records, is unreadable ({fault})",
                table.name, table.len
            ),
            more => format!(
                "{} ({fault}) and {more} more tables are unreadable",
                table.name
            ),
        }
    }

    fn refusal(&self) -> StoreOpenError {
        StoreOpenError::DamagedLog {
            path: self.recovery.path.to_owned(),
            cause: self.cause(),
            number: self.loss_number,
        }
    }

    /// Replaces the store's files, and returns the loss that was accepted, if any.
    pub(super) fn run(self) -> Result<Option<String>, StoreOpenError> {
        let path = self.recovery.path;
        if !self.is_accepted() && self.faulty.iter().any(|it| !it.opens) {
            return Err(self.refusal());
        }
        // Keep half of the reserve free, as a restore does.
        let (free, total) = crate::fs::capacity(path).unwrap_or_default();
        let space = Space::default().measured(free, total);
        crate::fs::check_space(path, self.bytes, space.reserve / 2).map_err(unusable(path))?;
        tracing::warn!(store = %path.display(), bytes = self.bytes, "rebuilding the store from its readable records");
        let drafted = self.draft().and_then(|()| {
            if self.is_accepted() {
                // Before the commit, so that the store gets a new id even after a crash.
                self.directory
                    .set_format(self.recovery.format, Stage::Restored)?;
            }
            swap::commit(path).map_err(unusable(path))
        });
        // This installs the new files or, after a failure, removes them.
        let finished = swap::finish(path).map_err(unusable(path));
        drafted.and(finished)?;
        let lost = self.is_accepted().then(|| self.cause());
        if let Some(cause) = &lost {
            tracing::error!(store = %path.display(), damage = cause, "rebuilt the store without its unreadable records, as store.accept_loss permits; run `kvdb status`");
        }
        Ok(lost)
    }

    /// Writes the new files durably.
    fn draft(&self) -> Result<(), StoreOpenError> {
        let path = self.recovery.path;
        let draft_path = swap::draft(path);
        let (directory, stage, format) = Directory::lock(&draft_path)?;
        let recovery = Recovery {
            path: &draft_path,
            options: self.recovery.options,
            stage,
            format,
        };
        let (draft, _) = recovery.open()?;
        let mut gaps = self.copy_readable(&draft)?;
        let stored_id = catalog::store_id(&draft).map_err(damaged(path))?;
        let id = stored_id.unwrap_or(StoreId(rand::random()));
        let lost_tables = self.faulty.iter().filter(|it| !it.opens);
        gaps.extend(lost_tables.map(|it| Gap {
            family: it.table.family,
            keys: it.table.keys.clone(),
        }));
        let has_lost_catalog = gaps.iter().any(|gap| gap.family == Family::Catalog);
        if has_lost_catalog {
            if !self.is_accepted() {
                return Err(self.refusal());
            }
            orphans::adopt(&draft, id).map_err(damaged(path))?;
        }
        let store = RocksStore::new(draft, directory, id, None).map_err(damaged(path))?;
        if self.is_accepted() {
            complete_or_mark(&store, &gaps).map_err(damaged(path))?;
        } else {
            let copies = store.0.numbers.read();
            // A corrupt catalogue entry hides the numbers that its copy has.
            let is_affected = |numbers: CopyNumbers| {
                gaps.iter()
                    .any(|gap| numbers.number == 0 || gap.touches(numbers))
            };
            if copies.values().any(|it| is_affected(**it)) {
                return Err(self.refusal());
            }
        }
        store.0.flush().map_err(damaged(path))
    }

    /// Returns the ranges that have unreadable blocks.
    fn copy_readable(&self, draft: &Inner) -> Result<Vec<Gap>, StoreOpenError> {
        let path = self.recovery.path;
        let source = self.open_without(|it| !it.opens)?;
        let mut gaps = Vec::new();
        for family in std::iter::once(Family::Catalog).chain(FAMILIES) {
            // No check could tell whether a staged snapshot is whole. Its catch-up starts again.
            if family == Family::Staging && self.is_accepted() {
                continue;
            }
            let unread = Copier::new(&source, draft, family).copy_all();
            let unread = unread.map_err(damaged(path))?;
            gaps.extend(unread.into_iter().map(|keys| Gap { family, keys }));
        }
        if gaps.is_empty() || !self.is_accepted() {
            return Ok(gaps);
        }
        // A corrupt block fails every scan of its keys, and so hides the records that other tables have there.
        drop(source);
        let source = self.open_without(|it| it.opens)?;
        for Gap { family, keys } in &gaps {
            let copied = Copier::new(&source, draft, *family).copy_around(keys.clone());
            copied.map_err(damaged(path))?;
        }
        // Scans can miss the few values between two corrupt ones.
        let complete = || {
            for record in catalog::all(draft) {
                let numbers = CopyNumbers::of(draft, &record?);
                if gaps
                    .iter()
                    .any(|gap| gap.family == Family::Values && gap.touches(numbers))
                {
                    complete_values(draft, numbers, &source, &[numbers.values])?;
                }
            }
            Ok(())
        };
        complete().map_err(damaged(path))?;
        Ok(gaps)
    }

    /// Opens the old files, after it has replaced some more of the faulty tables with empty ones.
    fn open_without(&self, is_replaced: fn(&FaultyTable) -> bool) -> Result<Inner, StoreOpenError> {
        let path = self.recovery.path;
        for FaultyTable { table, .. } in self.faulty.iter().filter(|it| is_replaced(it)) {
            stand_in::install(&path.join(&table.name), table.len).map_err(unusable(path))?;
        }
        self.recovery.open_with_stand_ins()
    }
}

/// Restores what the history has, and marks the copies that are still not whole.
fn complete_or_mark(store: &RocksStore, gaps: &[Gap]) -> Result<(), StoreError> {
    for record in store.databases()? {
        // A copy with a corrupt catalogue entry does not open anyway.
        let Ok(numbers) = store.numbers(&record.id) else {
            continue;
        };
        let in_rows = gaps
            .iter()
            .filter(|gap| gap.family == Family::Rows && gap.touches(*numbers));
        let in_rows: Vec<_> = in_rows.map(|gap| &gap.keys).collect();
        if !in_rows.is_empty() {
            match replay::restore_rows(store, &record.id, &in_rows) {
                // The verification below finds that too.
                Err(error) if error.is_corruption() => {}
                restored => restored?,
            }
        }
        // A verification cannot tell whether these families lack records.
        let is_unverifiable = |gap: &Gap| {
            matches!(
                gap.family,
                Family::Requests | Family::Ages | Family::Expiries
            ) && gap.touches(*numbers)
        };
        if gaps.iter().any(is_unverifiable) || !store.verify(&record.id)?.is_sound() {
            let inner = &store.0.inner;
            let mut key = Writer::default();
            key.meta_key(numbers.number);
            let state = inner.family(Family::State);
            inner.rocks().put_cf(state, key.bytes(), INCOMPLETE_COPY)?;
        }
    }
    Ok(())
}
