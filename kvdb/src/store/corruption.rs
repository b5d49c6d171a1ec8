//! Remembers the databases in which a read or a verification has found corruption.
//!
//! A finding belongs to one row number, so it is cleared when a repair replaces the rows or the copy is removed. Findings are also saved in
//! a file, because corruption survives a restart and is copied into backups.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};

use crdt::DatabaseId;
use kvdb_proto::format::layout::{Family, number_range};
use parking_lot::Mutex;

use super::{RocksStore, StoreError};

/// The file has one line per finding: the row number, a space and the cause. It does not exist in a store without findings.
pub(crate) const CORRUPTION_FILE: &str = "kvdb.corrupt";

#[derive(Debug, Default)]
pub(super) struct Corruption {
    /// The first cause found for each row number.
    causes: Mutex<BTreeMap<u32, String>>,
    /// `None` in a read-only store. Locked while the file is written, so that readers of `causes` do not wait for the disk.
    directory: Mutex<Option<PathBuf>>,
}

impl Corruption {
    pub(super) fn record(&self, rows: u32, cause: &impl ToString) {
        let mut causes = self.causes.lock();
        if let Entry::Vacant(entry) = causes.entry(rows) {
            entry.insert(cause.to_string().replace('\n', " "));
            drop(causes);
            self.save();
        }
    }

    pub(super) fn clear(&self, rows: u32) {
        let removed = self.causes.lock().remove(&rows);
        if removed.is_some() {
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

    fn write(&self, directory: &Path) -> io::Result<()> {
        let line = |(rows, cause): (&u32, &String)| format!("{rows} {cause}\n");
        let text: String = self.causes.lock().iter().map(line).collect();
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
        let bytes = match std::fs::read(self.path().join(CORRUPTION_FILE)) {
            Ok(bytes) => bytes,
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
            let (rows, cause) = line.split_once(' ')?;
            Some((rows.parse().ok()?, cause.to_owned()))
        });
        let corruption = &self.0.inner.corruption;
        corruption.causes.lock().extend(findings);
        *corruption.directory.lock() = Some(self.path().to_owned());
        self.forget_replaced_rows();
        corruption.save();
        Ok(())
    }

    /// Adds the findings to a checkpoint.
    pub(super) fn copy_corruption(&self, checkpoint: &Path) -> io::Result<()> {
        self.forget_replaced_rows();
        self.0.inner.corruption.write(checkpoint)
    }

    /// Whether any copy is known to be corrupt. A compaction that meets corruption stops all writes, including those of a repair.
    pub(super) fn has_corruption(&self) -> bool {
        self.forget_replaced_rows();
        !self.0.inner.corruption.causes.lock().is_empty()
    }

    fn forget_replaced_rows(&self) {
        let all = self.0.numbers.read();
        let mut causes = self.0.inner.corruption.causes.lock();
        causes.retain(|rows, _| all.values().any(|it| it.rows == *rows));
    }

    /// Reads all large values to detect corruption before a compaction does, since that would stop all writes to the store.
    pub(super) fn check_values(&self) -> Result<(), StoreError> {
        let all: Vec<_> = self.0.numbers.read().values().map(|it| it.rows).collect();
        let inner = &self.0.inner;
        for rows in all {
            let values = inner.scan(Family::Values, number_range(rows), |_, _| Ok(()));
            if let Some(error) = values
                .take_while(|_| !self.is_stopping())
                .find_map(Result::err)
            {
                if error.is_corruption() {
                    inner.corruption.record(rows, &error);
                }
                return Err(error);
            }
        }
        Ok(())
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
        all.filter_map(|(id, numbers)| Some((*id, causes.get(&numbers.rows)?.clone())))
            .collect()
    }
}
