//! Keeps the number of a database's partitions even across the data directories.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crdt::DatabaseName;
use crdt::internal::partition::{MAX_PARTITIONS, base_name, is_partition, partition_range};
use kvdb_proto::engine::internal::Level;
use kvdb_proto::error::{ReadError, read_error};

use super::index::{self, IndexFile};
use super::{Shard, Shards, index_of_shards};
use crate::store::{Copied, DatabaseRecord, RocksStore};

/// Marks the data directories that have received their share.
pub(crate) const BALANCED: &str = "partitions.balanced";

pub(crate) struct Move {
    pub(crate) record: DatabaseRecord,
    pub(crate) from: Arc<Shard>,
    pub(crate) to: Arc<Shard>,
    /// The positions of `from` and `to` among the open shards.
    source: usize,
    target: usize,
}

impl Move {
    /// Copies the partition while it serves. `None` if the move must start over.
    pub(crate) fn copy(&self) -> Result<Option<Copied>, ReadError> {
        let (source, target) = (
            self.from.read(|it| Ok(it.clone()))?,
            self.to.read(|it| Ok(it.clone()))?,
        );
        let mut proceed = |_| {
            if self.to.accepts_data() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        target
            .copy_from(&source, &self.record, &mut proceed)
            .map_err(|error| read_error(&error))
    }
}

impl Shard {
    /// This directory's partitions with the same base name.
    pub(super) fn partitions_of(
        &self,
        name: &DatabaseName,
    ) -> Result<Vec<DatabaseRecord>, ReadError> {
        let range = partition_range(&base_name(name));
        let mut records =
            self.read(|store| store.databases_after(Some(&range.start), MAX_PARTITIONS.into()))?;
        records.retain(|it| range.contains(&it.name));
        Ok(records)
    }

    pub(crate) fn accepts_data(&self) -> bool {
        self.read(|_| Ok(())).is_ok()
            && self.engine.poison().is_none()
            && self.engine.gauge().space().level < Level::Full
    }
}

impl Shards {
    /// All partitions, including those in unreadable directories.
    pub(crate) fn partitions(&self) -> BTreeSet<DatabaseName> {
        let _stable = self.switching.read();
        let lost = self
            .lost
            .iter()
            .flat_map(|it| &it.places)
            .filter(|(_, place)| place.live);
        let mut names: Vec<_> = lost.map(|(name, _)| name.clone()).collect();
        for shard in self.all() {
            if let Ok(records) = shard.read(RocksStore::databases) {
                names.extend(records.into_iter().map(|it| it.name));
            } else if let Ok(Some(index)) = index::read(&self.home) {
                names.extend(
                    index
                        .of(shard.id)
                        .filter(|(_, place)| place.live)
                        .map(|(name, _)| name.clone()),
                );
            }
        }
        names.into_iter().filter(is_partition).collect()
    }

    /// A move from the directory with the most partitions to the one with the fewest, if they differ by two or more.
    pub(crate) fn next_move(&self, base: &DatabaseName) -> Result<Option<Move>, ReadError> {
        if !self.lost.is_empty() || !self.shadowed.lock().is_empty() {
            let cause = "a data directory is unavailable, or has a duplicate database".to_owned();
            return Err(ReadError::Store { cause });
        }
        let held = self
            .open
            .iter()
            .enumerate()
            .map(|(at, it)| Ok((it.partitions_of(base)?, it, at)));
        let mut held = held.collect::<Result<Vec<_>, ReadError>>()?;
        held.sort_by_key(|(records, ..)| records.len());
        let ends = held
            .pop()
            .zip(held.iter().find(|(_, it, _)| it.accepts_data()));
        Ok(
            ends.and_then(|((mut most, from, source), (fewest, to, target))| {
                let record = most.pop().filter(|_| most.len() > fewest.len())?;
                Some(Move {
                    record,
                    from: Arc::clone(from),
                    to: Arc::clone(to),
                    target: *target,
                    source,
                })
            }),
        )
    }

    /// Makes the copy the served one, by the steps of [`super::move_database`]. `false` if that is not possible now. The caller
    /// holds the lifecycle lock.
    pub(crate) fn switch(&self, step: &Move, copied: &Copied) -> Result<bool, ReadError> {
        let Move {
            record, from, to, ..
        } = step;
        let (mut notes, _unseen) = (self.notes.lock(), self.switching.write());
        let mut index = index_of_shards(&self.open, &self.lost)?;
        index
            .places
            .entry(record.name.clone())
            .and_modify(|place| place.store = to.id);
        let mut switch = || {
            if !matches!(copied.catch_up(), Ok(true)) {
                return Ok(false);
            }
            // Even a failed arrival may be durable, and the next start would then discard the source with any later writes.
            let old = (step.source, record.name.clone());
            self.shadowed.lock().insert(old.clone());
            let arrived = to.read(|store| store.arrive(copied))?;
            *notes =
                Some(IndexFile::write(&self.home, &index).map_err(|error| read_error(&error))?);
            from.read(|store| store.give_up(&arrived))?;
            self.shadowed.lock().remove(&old);
            // The next start repeats this if it fails.
            drop(to.read(|store| store.end_arrival(&arrived)));
            Ok(true)
        };
        from.engine
            .hand_over(record.id, (&to.engine, step.target), || {
                switch().inspect_err(|error| {
                    from.damaged.lock().insert(
                        record.id,
                        format!("its move has failed: {error}; restart the node"),
                    );
                })
            })
    }
}
