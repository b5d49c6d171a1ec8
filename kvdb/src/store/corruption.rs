//! Remembers the databases in which the store has found corruption.
//!
//! A finding belongs to one value number, so it is cleared when a repair replaces the copy or the copy is removed. Findings are also saved in
//! a file, because corruption survives a restart and is copied into backups.
//!
//! A failed compaction names no database. Its finding is *unlocated* until a scan of all copies has replaced it with theirs.
//!
//! Corruption in a table is also a finding about that table, which lasts until a compaction, a removal or a
//! [rebuild](super::rebuild) has deleted it.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crdt::DatabaseId;
use kvdb_proto::format::layout::{Family, number_range};
use parking_lot::Mutex;
use rocksdb::LiveFile;

use super::reclaim::key_range;
use super::removal::{FAMILIES, number_of};
use super::{RocksStore, StoreError};

/// The file has one line per finding: the value number or `*`, a space and the cause. It does not exist in a store without findings.
pub(crate) const CORRUPTION_FILE: &str = "kvdb.corrupt";

/// Where corruption was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Unlocated,
    /// The table with this file number. It is saved like an unlocated finding, whose cause names the table.
    Table(u64),
    /// The copy with this value number.
    Copy(u32),
}

#[derive(Debug, Default)]
pub(super) struct Corruption {
    /// The first cause found in each place.
    causes: Mutex<BTreeMap<Place, String>>,
    /// `None` in a read-only store. Locked while the file is written, so that readers of `causes` do not wait for the disk.
    directory: Mutex<Option<PathBuf>>,
    /// Whether background compactions are off, for each of `Family::ALL`.
    pub(super) paused: Mutex<[bool; Family::ALL.len()]>,
}

/// The number of the last table file that a text names.
pub(super) fn table_number(text: &str) -> Option<u64> {
    let (before, _) = text.rsplit_once(".sst")?;
    let digits = before.rsplit(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

/// The table that a cause shows to be corrupt. A failed read may succeed later, so it does not count.
fn table_in(cause: &str) -> Option<u64> {
    let signs = ["Corruption", "checksum mismatch", "layout is unknown"];
    table_number(cause).filter(|_| signs.iter().any(|sign| cause.contains(sign)))
}

impl Corruption {
    pub(super) fn record(&self, place: Place, cause: &impl ToString) {
        let cause = cause.to_string().replace('\n', " ");
        let table = table_in(&cause).map(Place::Table);
        self.update(|causes| {
            for place in std::iter::once(place).chain(table) {
                causes.entry(place).or_insert_with(|| cause.clone());
            }
        });
    }

    pub(super) fn clear(&self, place: Place) {
        self.update(|causes| drop(causes.remove(&place)));
    }

    /// Either adds or removes findings, and saves any change.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<Place, String>)) {
        let mut causes = self.causes.lock();
        let before = causes.len();
        change(&mut causes);
        if causes.len() != before {
            drop(causes);
            self.save();
        }
    }

    fn save(&self) {
        if let Some(directory) = &*self.directory.lock()
            && let Err(error) = self.write(directory)
        {
            tracing::warn!(%error, "cannot update {CORRUPTION_FILE}; run `kvdb verify` after the next start");
        }
    }

    fn has(&self, place: Place) -> bool {
        self.causes.lock().contains_key(&place)
    }

    fn text(&self) -> String {
        let line = |(place, cause): (&Place, &String)| match place {
            Place::Unlocated | Place::Table(_) => format!("* {cause}\n"),
            Place::Copy(values) => format!("{values} {cause}\n"),
        };
        self.causes.lock().iter().map(line).collect()
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        let text = self.text();
        let path = directory.join(CORRUPTION_FILE);
        if !text.is_empty() {
            crate::fs::write_synced(directory, &path, text.as_bytes())
        } else if path.exists() {
            std::fs::remove_file(path)
        } else {
            Ok(())
        }
    }
}

impl RocksStore {
    /// Adopts the findings of earlier runs, and saves all further ones. Skips malformed lines, since reads find corruption again.
    pub(super) fn load_corruption(&self) -> io::Result<()> {
        let corruption = &self.0.inner.corruption;
        let bytes = match std::fs::read(self.path().join(CORRUPTION_FILE)) {
            Ok(bytes) => {
                // `Tuning` has seen the file too.
                corruption.paused.lock().fill(true);
                bytes
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let message = format!(
                    "cannot read {CORRUPTION_FILE}: {error}; make it readable, or remove it and run `kvdb verify` after the start"
                );
                return Err(io::Error::new(error.kind(), message));
            }
        };
        let text = String::from_utf8_lossy(&bytes);
        let findings = text.lines().filter_map(|line| {
            let (number, cause) = line.split_once(' ')?;
            let place = match number {
                "*" => Place::Unlocated,
                _ => Place::Copy(number.parse().ok()?),
            };
            Some((place, cause))
        });
        for (place, cause) in findings {
            corruption.record(place, &cause);
        }
        *corruption.directory.lock() = Some(self.path().to_owned());
        self.forget_replaced_copies();
        corruption.save();
        Ok(())
    }

    /// Adds the findings to a checkpoint.
    pub(super) fn copy_corruption(&self, checkpoint: &Path) -> io::Result<()> {
        self.forget_replaced_copies();
        self.0.inner.corruption.write(checkpoint)
    }

    /// Whether there is any finding. A compaction that meets corruption stops all writes, including those of a repair.
    pub(super) fn has_corruption(&self) -> bool {
        self.forget_replaced_copies();
        !self.0.inner.corruption.causes.lock().is_empty()
    }

    /// A replaced copy keeps its finding until its records are removed, since a compaction could still meet them.
    fn forget_replaced_copies(&self) {
        if self.has_replaced_rows() {
            return;
        }
        let all = self.0.numbers.read();
        let mut causes = self.0.inner.corruption.causes.lock();
        causes.retain(|place, _| match place {
            Place::Unlocated | Place::Table(_) => true,
            Place::Copy(values) => all.values().any(|it| it.values == *values),
        });
    }

    /// Reads all large values to detect corruption before a compaction does, since that would stop all writes to the store.
    pub(super) fn check_values(&self) -> Result<(), StoreError> {
        let read = self.read_all(Family::Values, key_range(0..u32::MAX));
        if let Err(error) = &read
            && error.is_corruption()
        {
            self.0.inner.corruption.record(Place::Unlocated, error);
            self.locate_corruption()?;
        }
        read
    }

    /// If there is an unlocated finding, replaces it with one for each copy that cannot be read in full. Blocks the thread.
    pub(crate) fn locate_corruption(&self) -> Result<(), StoreError> {
        let corruption = &self.0.inner.corruption;
        if !corruption.has(Place::Unlocated) {
            return Ok(());
        }
        let mut copies: Vec<_> = self.0.numbers.read().values().cloned().collect();
        copies.retain(|numbers| !corruption.has(Place::Copy(numbers.values)));
        for numbers in copies {
            let read = |family| self.read_all(family, number_range(number_of(family, *numbers)));
            match FAMILIES.into_iter().try_for_each(read) {
                Err(error) if error.is_corruption() => {
                    corruption.record(Place::Copy(numbers.values), &error);
                }
                read => read?,
            }
        }
        corruption.clear(Place::Unlocated);
        Ok(())
    }

    /// Finds the copies that a suspect file affects. Returns all findings, as the contents of [`CORRUPTION_FILE`]. Blocks the thread.
    pub(crate) fn find_corrupt_copies(&self, cause: &str) -> Result<String, StoreError> {
        let corruption = &self.0.inner.corruption;
        corruption.record(Place::Unlocated, &cause);
        self.locate_corruption()?;
        self.forget_replaced_copies();
        self.corrupt_tables()?;
        Ok(corruption.text())
    }

    /// Gets rid of a corrupt blob file that no copy is affected by, such as one that a repaired copy shared with others. Blocks the thread.
    pub(crate) fn replace_blob_files(&self) -> Result<(), StoreError> {
        self.remove_dropped()?;
        let _one = self.0.reclaiming.lock();
        self.check_values()?;
        self.rewrite_blobs()
    }

    pub(super) fn read_all(&self, family: Family, range: Range<Vec<u8>>) -> Result<(), StoreError> {
        for record in self.0.inner.scan(family, range, |_, _| Ok(())) {
            record?;
            if self.is_stopping() {
                return Err(StoreError::interrupted());
            }
        }
        Ok(())
    }

    /// The cause that names a corrupt table, if there is one. Performs no I/O.
    pub(crate) fn corrupt_table(&self) -> Option<String> {
        let causes = self.0.inner.corruption.causes.lock();
        let mut tables = causes.range(Place::Table(0)..=Place::Table(u64::MAX));
        tables.next().map(|(_, cause)| cause.clone())
    }

    /// The corrupt tables. Forgets those that the store no longer has.
    pub(super) fn corrupt_tables(&self) -> Result<Vec<LiveFile>, StoreError> {
        if self.corrupt_table().is_none() {
            return Ok(Vec::new());
        }
        let corruption = &self.0.inner.corruption;
        let mut tables = self.0.inner.rocks().live_files()?;
        let is_live = |number: u64| {
            tables
                .iter()
                .any(|it| table_number(&it.name) == Some(number))
        };
        corruption.update(|causes| {
            causes.retain(|place, cause| {
                matches!(place, Place::Copy(_)) || table_in(cause).is_none_or(is_live)
            });
        });
        tables.retain(|table| {
            table_number(&table.name).is_some_and(|number| corruption.has(Place::Table(number)))
        });
        Ok(tables)
    }

    /// The databases that are known to be corrupt, each with the cause. Never blocks: the result is empty while a snapshot is being
    /// committed.
    pub(crate) fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        let causes = self.0.inner.corruption.causes.lock();
        if causes.is_empty() {
            return BTreeMap::new();
        }
        let all = self.0.numbers.try_read();
        let all = all.iter().flat_map(|it| it.iter());
        let cause = |values| causes.get(&Place::Copy(values)).cloned();
        all.filter_map(|(id, numbers)| Some((*id, cause(numbers.values)?)))
            .collect()
    }
}
