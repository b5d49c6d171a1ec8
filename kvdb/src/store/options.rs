//! Store options.

use std::path::Path;
use std::sync::OnceLock;
use std::thread;

use kvdb_proto::engine::internal::{MAX_STEP_BYTES, Space};
use kvdb_proto::format::layout::Family;
use kvdb_proto::limits::{
    MAX_INLINE_VALUE_BYTES, MAX_STORE_OPEN_FILES, MIN_STORE_OPEN_FILES, ROW_MEMTABLES,
};
use rocksdb::{BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, Options};

use super::CORRUPTION_FILE;

const MIB: usize = 1 << 20;

/// Settings of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// Cache for data blocks, indexes and filters, shared by all databases. Default 64 MiB.
    pub block_cache_bytes: usize,
    /// Memtable budget shared by all databases. Default 128 MiB; a lower value produces more, smaller files.
    pub write_buffer_bytes: usize,
    /// Write-ahead log size that triggers a flush, which bounds replay after a crash. Default 64 MiB.
    pub max_wal_bytes: u64,
    /// Maximum open files per store. Default: the lower of 512 and half the process limit.
    pub max_open_files: i32,
    /// Opens the store despite the loss with this number, from
    /// [`StoreOpenError::DamagedLog`](super::StoreOpenError::DamagedLog) or the condition `database_corrupt`. The missing writes return only if peers
    /// have them. Any other loss is still an error.
    pub accept_loss: Option<u32>,
}

/// Half of the process's open file limit. The other half is left for connections.
fn open_files(allowed: Option<u64>) -> i32 {
    let half = allowed.map_or(i32::MAX, |allowed| {
        i32::try_from(allowed / 2).unwrap_or(i32::MAX)
    });
    half.clamp(MIN_STORE_OPEN_FILES, MAX_STORE_OPEN_FILES)
}

/// The process's limit on open files, if it has one.
pub(crate) fn allowed_files() -> Option<u64> {
    kvdb_platform::process::file_limit()
}

impl StoreOptions {
    /// The settings for each of `stores` stores that share the memory and file limits equally.
    #[must_use]
    pub(crate) fn share(self, stores: usize) -> Self {
        let part = |bytes: usize| (bytes / stores.max(1)).max(MIB);
        let files = self.max_open_files / i32::try_from(stores.max(1)).unwrap_or(i32::MAX);
        Self {
            block_cache_bytes: part(self.block_cache_bytes),
            write_buffer_bytes: part(self.write_buffer_bytes),
            max_open_files: files.max(MIN_STORE_OPEN_FILES),
            ..self
        }
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 * MIB,
            write_buffer_bytes: 128 * MIB,
            max_wal_bytes: 64 << 20,
            max_open_files: open_files(allowed_files()),
            accept_loss: None,
        }
    }
}

/// Whether RocksDB may create the store's files, or must find them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Files {
    Create,
    Expect,
}

/// Whether RocksDB verifies the lengths of synced write-ahead logs against its manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Logs {
    Tracked,
    AsTheyAre,
}

/// Options for the SST files of rows that RocksDB ingests. They match the filter and compression of RocksDB's own tables.
pub(super) fn row_files() -> &'static Options {
    static OPTIONS: OnceLock<Options> = OnceLock::new();
    OPTIONS.get_or_init(|| {
        let mut table = BlockBasedOptions::default();
        table.set_bloom_filter(10.0, false);
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_compression_type(DBCompressionType::Lz4);
        options
    })
}

/// Options that are scaled to a disk, so that a flush, a compaction or a recovery fits in its reserve.
pub(super) struct Tuning {
    store: StoreOptions,
    step: u64,
    /// Compactions would otherwise start before the store knows which families have a corrupt table.
    has_findings: bool,
}

impl Tuning {
    pub(super) fn new(mut store: StoreOptions, directory: &Path) -> Self {
        let (free, total) = crate::fs::capacity(directory).unwrap_or_default();
        let step = Space::default().measured(free, total).step();
        if step < MAX_STEP_BYTES {
            store.max_wal_bytes = store.max_wal_bytes.min(step);
            store.write_buffer_bytes = store
                .write_buffer_bytes
                .min(usize::try_from(2 * step).unwrap_or(usize::MAX));
        }
        Self {
            store,
            step,
            has_findings: directory.join(CORRUPTION_FILE).exists(),
        }
    }

    pub(super) fn database(&self, files: Files, logs: Logs) -> Options {
        // Each log would otherwise reserve 64 MiB, and a flush keeps two logs. The bindings have no setter for this option.
        let mut options = Options::default()
            .get_options_from_string("allow_fallocate=false")
            .unwrap_or_default();
        options.create_if_missing(files == Files::Create);
        options.create_missing_column_families(files == Files::Create);
        options.set_db_write_buffer_size(self.store.write_buffer_bytes);
        options.set_max_total_wal_size(self.store.max_wal_bytes);
        options.set_max_open_files(self.store.max_open_files);
        let cores = thread::available_parallelism().map_or(2, usize::from);
        options.set_max_background_jobs(i32::try_from(cores.clamp(2, 8)).unwrap_or(2));
        // Spread write-back over time instead of one stall at the end of a file.
        options.set_bytes_per_sync(MIB as u64);
        options.set_wal_bytes_per_sync(MIB as u64);
        options.set_track_and_verify_wals_in_manifest(logs == Logs::Tracked);
        // The info log rotates only at opening. Rotation by size crashes RocksDB if it cannot create
        // the next file, as on a full or read-only disk.
        options.set_log_level(rocksdb::LogLevel::Warn);
        options.set_keep_log_file_num(4);
        if let Ok(step) = usize::try_from(self.step)
            && self.step < MAX_STEP_BYTES
        {
            options.set_max_manifest_file_size(step);
        }
        options
    }

    pub(super) fn families(&self) -> Vec<ColumnFamilyDescriptor> {
        // The LRU cache has shards of 512 KiB, too small for the filter of a large file. Every get would read that filter again, which
        // measured 30 times slower.
        let cache = Cache::new_hyper_clock_cache(self.store.block_cache_bytes, 0);
        let default = ColumnFamilyDescriptor::new(
            rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
            self.family(None, &cache),
        );
        let families = Family::ALL.map(|family| {
            ColumnFamilyDescriptor::new(family.name(), self.family(Some(family), &cache))
        });
        std::iter::once(default).chain(families).collect()
    }

    fn family(&self, family: Option<Family>, cache: &Cache) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(cache);
        // Memory stays within the cache's bound, whatever the number of files.
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        if matches!(
            family,
            Some(Family::Rows | Family::Values | Family::Blocks | Family::Requests)
        ) {
            table.set_bloom_filter(10.0, false);
        }
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size((self.store.write_buffer_bytes / 2).min(64 * MIB));
        options.set_target_file_size_base(self.step);
        options.set_max_bytes_for_level_base(4 * self.step);
        options.set_max_compaction_bytes(6 * self.step);
        options.set_disable_auto_compactions(self.has_findings && family.is_some());
        // Compact a run of tombstones promptly, so that scans do not step through it. The threshold is lower for `Ages`, because each
        // eviction of request records scans that family from the start.
        let stretch = if family == Some(Family::Ages) {
            512
        } else {
            64 * 1024
        };
        options.add_compact_on_deletion_collector_factory(2 * stretch, stretch, 0.5);
        if matches!(family, Some(Family::Rows | Family::Requests)) {
            // These keys arrive in random order, and the memtable search takes a third of a put's time. Small memtables make the search
            // cheaper; merging several of them per flush keeps the files at their usual size.
            let memtables = usize::try_from(ROW_MEMTABLES).unwrap_or(1);
            options.set_write_buffer_size(
                (self.store.write_buffer_bytes / 2).min(64 * MIB) / memtables,
            );
            options.set_min_write_buffer_number_to_merge(ROW_MEMTABLES);
            options.set_max_write_buffer_number(2 * ROW_MEMTABLES);
            // Each put first looks up its row and its request id, which usually do not exist. A Bloom filter avoids searching each memtable
            // for them.
            options.set_memtable_prefix_bloom_ratio(0.05);
            options.set_memtable_whole_key_filtering(true);
        }
        if family == Some(Family::Values) {
            options.set_enable_blob_files(true);
            options.set_min_blob_size(MAX_INLINE_VALUE_BYTES as u64);
            options.set_blob_compression_type(DBCompressionType::Lz4);
            options.set_blob_file_size(self.step);
            options.set_enable_blob_gc(true);
            // Raised while the disk has space; see `blobs`.
            options.set_blob_gc_age_cutoff(0.0);
            // Force garbage collection of the oldest blob files once half of their bytes are garbage, regardless of the newer files.
            options.set_blob_gc_force_threshold(0.5);
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s08_a_store_leaves_half_of_the_files_to_connections() {
        let cases = [
            (None, 512),
            (Some(1 << 20), 512),
            (Some(1_024), 512),
            (Some(256), 128),
            (Some(40), MIN_STORE_OPEN_FILES),
        ];
        for (allowed, files) in cases {
            assert_eq!(open_files(allowed), files, "{allowed:?}");
        }
        let options = StoreOptions {
            max_open_files: 128,
            ..StoreOptions::default()
        };
        assert_eq!(
            (
                options.share(1).max_open_files,
                options.share(2).max_open_files
            ),
            (128, 64)
        );
        assert_eq!(options.share(16).max_open_files, MIN_STORE_OPEN_FILES);
    }
}
