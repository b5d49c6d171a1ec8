//! Keeps compactions away from corrupt tables, and saves the tables that only the running store can still read.
//!
//! A compaction that reads a corrupt block makes the store refuse writes, so the table's family has no compactions until a
//! [rebuild](super::rebuild) has replaced it.
//!
//! RocksDB reads a table's footer, properties and index when it opens the table. If they become corrupt afterwards, or a
//! data block that is in the cache, the running store still has all records, but the next start would not. **The store therefore compacts such a table when a backup or a verification finds it, and looks
//! for such tables before it stops.**

use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::format::layout::{Family, number_range};
use kvdb_proto::internal::checksums::{Blocks, FileFault};
use rocksdb::{BottommostLevelCompaction, CompactOptions, ReadOptions};

use super::corruption::{Place, table_number};
use super::files::{self, Table};
use super::removal::number_of;
use super::{RocksStore, StoreError};

impl RocksStore {
    /// Turns background compactions off in the families that have a corrupt table, and on in the others.
    pub(crate) fn pause_compactions(&self) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let mut paused = inner.corruption.paused.lock();
        for (family, is_paused) in Family::ALL.into_iter().zip(paused.iter_mut()) {
            let is_corrupt = self.has_corrupt_table(family)?;
            if is_corrupt != *is_paused {
                let value = is_corrupt.to_string();
                let option = [("disable_auto_compactions", value.as_str())];
                inner
                    .rocks()
                    .set_options_cf(inner.family(family), &option)?;
                *is_paused = is_corrupt;
            }
        }
        Ok(())
    }

    pub(super) fn has_corrupt_table(&self, family: Family) -> Result<bool, StoreError> {
        let tables = self.corrupt_tables()?;
        Ok(tables
            .iter()
            .any(|it| it.column_family_name == family.name()))
    }

    /// Rewrites the corrupt tables that can still be read, and returns whether it has replaced any. Checks the data blocks only of
    /// `suspects` and of the tables with a finding. Checks the newest tables first, and no more after `limit`. Blocks the thread.
    pub(crate) fn rescue_tables(
        &self,
        suspects: &[&str],
        limit: Duration,
    ) -> Result<bool, StoreError> {
        self.rescue_among(files::tables(&self.0.inner)?, suspects, limit)
    }

    /// As [`Self::rescue_tables`], for the tables that may have records of one database.
    pub(crate) fn rescue_tables_of(&self, database: &DatabaseId) -> Result<bool, StoreError> {
        let numbers = *self.numbers(database)?;
        let mut tables = files::tables(&self.0.inner)?;
        tables.retain(|table| {
            let own = number_range(number_of(table.family, numbers));
            table.family == Family::Catalog
                || (table.keys.start < own.end && own.start < table.keys.end)
        });
        self.rescue_among(tables, &[], Duration::MAX)
    }

    fn rescue_among(
        &self,
        mut tables: Vec<Table>,
        suspects: &[&str],
        limit: Duration,
    ) -> Result<bool, StoreError> {
        let known = self.corrupt_tables()?;
        let inner = &self.0.inner;
        let began = crate::clock::now();
        tables.sort_by_key(|table| table.level);
        let mut faulty = Vec::new();
        for table in tables.into_iter().take_while(|_| began.elapsed() < limit) {
            let is_suspect = suspects.contains(&table.name.as_str())
                || known.iter().any(|it| it.name.ends_with(&table.name));
            let blocks = if is_suspect {
                Blocks::All
            } else {
                Blocks::Metadata
            };
            match files::check_table(&self.path().join(&table.name), blocks) {
                // A compaction may have deleted it.
                Ok(()) | Err(FileFault::Unreadable(_)) => {}
                Err(fault) => {
                    if let Some(number) = table_number(&table.name) {
                        let cause = format!("{}: {fault}", table.name);
                        inner.corruption.record(Place::Table(number), &cause);
                    }
                    faulty.push(table);
                }
            }
        }
        let mut has_replaced = false;
        for table in &faulty {
            let file = self.path().join(&table.name);
            match self.rewrite_table(table) {
                Ok(()) => {
                    tracing::warn!(file = %file.display(), "replaced a corrupt table without losing a record; check the disk");
                    has_replaced = true;
                }
                Err(error) => {
                    tracing::warn!(file = %file.display(), %error, "cannot replace a corrupt table; see `kvdb status`");
                }
            }
        }
        // This also forgets the findings of the replaced tables.
        self.corrupt_tables()?;
        Ok(has_replaced)
    }

    fn rewrite_table(&self, table: &Table) -> Result<(), Box<dyn std::error::Error>> {
        let inner = &self.0.inner;
        let is_live = || files::tables(inner).map(|all| all.iter().any(|it| it.name == table.name));
        if !is_live()? {
            return Ok(());
        }
        crate::fs::check_space(self.path(), self.reserve() / 2, 0)?;
        let family = inner.family(table.family);
        // Read what the compaction will read, because its failure would stop all writes.
        let mut read = ReadOptions::default();
        read.set_iterate_range(table.keys.clone());
        #[expect(deprecated, reason = "a compaction also reads deleted ranges")]
        read.set_ignore_range_deletions(true);
        let mut cursor = inner.rocks().raw_iterator_cf_opt(family, read);
        cursor.seek_to_first();
        while cursor.valid() {
            cursor.next();
        }
        cursor.status()?;
        drop(cursor);
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        let keys = &table.keys;
        inner
            .rocks()
            .compact_range_cf_opt(family, Some(&keys.start), Some(&keys.end), &options);
        if is_live()? {
            return Err("the compaction failed".into());
        }
        Ok(())
    }
}
