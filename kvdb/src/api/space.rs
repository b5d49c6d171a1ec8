//! Disk space and disk health, for the crates built on this one.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use crdt::DatabaseName;
use kvdb_proto::ReadError;
use kvdb_proto::engine::internal::{Level, MAX_STEP_BYTES};
use kvdb_proto::health::internal::Impairment;

use super::node::Node;
use crate::store::{RocksStore, StoreId};

/// A view of a node's disks.
#[derive(Debug, Clone, Copy)]
pub struct Disks<'a>(pub &'a Node);

impl Disks<'_> {
    /// Adds an empty data directory, unless the node already uses it. `record` runs before any database can be placed there. Blocks the
    /// thread.
    ///
    /// # Errors
    /// The directory cannot be opened, or has databases.
    pub fn add(
        self,
        directory: &Path,
        record: &dyn Fn(StoreId) -> std::io::Result<()>,
    ) -> Result<(), String> {
        let node = self.0.inner();
        node.shards.add(directory, record).map_err(|error| {
            format!(
                "cannot add the data directory {}: {error}",
                directory.display()
            )
        })?;
        if let Some(net) = node.net() {
            node.shards.use_policy_of(net);
        }
        Ok(())
    }

    /// The id of each open store. A store gets a new one when it is restored, or opened despite lost writes.
    pub fn store_ids(self) -> Vec<[u8; 16]> {
        let shards = self.0.inner().shards.all().iter();
        shards.map(|shard| shard.id.0).collect()
    }

    /// A counter that changes with every write to a store; `None` while a store is being reopened.
    #[must_use]
    pub fn write_count(self) -> Option<u64> {
        let shards = self.0.inner().shards.all().iter();
        shards
            .map(|it| it.store.try_read(RocksStore::sequence_number))
            .sum()
    }

    /// Reports these errors of [`Self::add`] as a `disk_fault` condition, replacing the errors reported earlier.
    pub fn report_not_added(self, errors: &[String]) {
        let advice = "fix or remove it and reload; a new ReadWritePaths in systemd needs a restart";
        let message = (!errors.is_empty()).then(|| format!("{}; {advice}", errors.join("; ")));
        *self.0.inner().shards.not_added.lock() = message;
    }

    /// The disks' current problems. Never waits for a disk.
    pub fn impairments(self) -> Vec<Impairment> {
        self.0.inner().shards.impairments()
    }

    /// The median duration of recent syncs on the slowest disk; `None` if all disks are idle. Never waits for a disk.
    pub fn sync_time(self) -> Option<std::time::Duration> {
        let shards = self.0.inner().shards.all().iter();
        shards
            .filter_map(|it| it.store.try_read(RocksStore::sync_time)?)
            .max()
    }

    /// [`Node::disk_use`], and each database's part of it.
    ///
    /// # Errors
    /// As [`Node::disk_use`].
    pub fn usage(self) -> Result<crate::store::Usage, ReadError> {
        self.0.inner().shards.usage()
    }

    /// A cheap counter that rises when a disk fills up or has space again.
    pub fn changes(self) -> u64 {
        let shards = self.0.inner().shards.all().iter();
        shards.map(|shard| shard.engine.gauge().changes()).sum()
    }

    /// The least free space of any disk that reports its size, as last measured. Never waits for a disk.
    pub fn least_free_bytes(self) -> Option<u64> {
        let shards = self.0.inner().shards.all().iter();
        let disks = shards.map(|shard| shard.engine.gauge().space());
        disks.filter(|it| it.reserve > 0).map(|it| it.free).min()
    }

    /// The reserve of each disk, in the order of [`Node::disk_stats`].
    pub fn reserves(self) -> Vec<u64> {
        let shards = self.0.inner().shards.all().iter();
        shards
            .map(|shard| shard.engine.gauge().space().reserve)
            .collect()
    }

    /// The size of store files on the smallest disk, if that disk is too small for the default size.
    pub fn reduced_step(self) -> Option<u64> {
        let shards = self.0.inner().shards.all().iter();
        shards
            .map(|shard| shard.engine.gauge().space().step())
            .min()
            .filter(|it| *it < MAX_STEP_BYTES)
    }

    /// Fails if writing `bytes` more to the home directory would use up part of its reserve. Blocks the thread.
    ///
    /// # Errors
    /// `StorageFull`, with the sizes.
    pub fn check_home(self, bytes: u64) -> std::io::Result<()> {
        let shards = &self.0.inner().shards;
        let home = shards
            .all()
            .first()
            .map(|shard| shard.engine.gauge().space());
        crate::fs::check_space(
            shards.home(),
            bytes,
            home.unwrap_or_default().kept_by_copies(),
        )
    }

    /// Reports `disk_low` whenever fewer than `bytes` are free, in addition to the default threshold.
    pub fn warn_below(self, bytes: u64) {
        self.0.inner().shards.warn_below.store(bytes, Relaxed);
    }

    /// The bytes that new values of a database can take before its disk refuses puts. Blocks the thread.
    ///
    /// # Errors
    /// As [`Node::free_bytes`].
    pub fn spare_bytes(self, name: &DatabaseName) -> Result<u64, ReadError> {
        let space = self.0.inner().shards.space_for(name)?;
        Ok(match space.reserve {
            // The disk does not report its size.
            0 => u64::MAX,
            _ => space.free.saturating_sub(space.needed()),
        })
    }

    /// As [`Node::free_bytes`], but 0 if the disk refuses puts.
    ///
    /// # Errors
    /// As [`Node::free_bytes`].
    pub fn usable_bytes(self, name: &DatabaseName) -> Result<u64, ReadError> {
        let space = self.0.inner().shards.space_for(name)?;
        Ok(if space.level >= Level::Full {
            0
        } else {
            space.free
        })
    }
}
