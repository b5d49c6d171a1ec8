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
use crate::store::{DatabaseRecord, RocksStore};

pub(crate) struct Move {
    pub(crate) record: DatabaseRecord,
    pub(crate) from: Arc<Shard>,
    pub(crate) to: Arc<Shard>,
    /// The position of `from` among the open shards.
    source: usize,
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

    fn accepts_data(&self) -> bool {
        self.read(|_| Ok(())).is_ok()
            && self.engine.poison().is_none()
            && self.engine.gauge().space().level < Level::Full
    }
}

impl Shards {
    /// All partitions, including those in unreadable directories.
    pub(crate) fn partitions(&self) -> BTreeSet<DatabaseName> {
        let lost = self
            .lost
            .iter()
            .flat_map(|it| &it.places)
            .filter(|(_, place)| place.live);
        let mut names: Vec<_> = lost.map(|(name, _)| name.clone()).collect();
        for shard in &self.open {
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
            ends.and_then(|((mut most, from, source), (fewest, to, _))| {
                let record = most.pop().filter(|_| most.len() > fewest.len())?;
                Some(Move {
                    record,
                    from: Arc::clone(from),
                    to: Arc::clone(to),
                    source,
                })
            }),
        )
    }

    /// As [`super::move_database`], for a closed database of a running node. The caller holds the lifecycle lock.
    pub(crate) fn relocate(
        &self,
        Move {
            record,
            from,
            to,
            source,
        }: &Move,
    ) -> Result<(), ReadError> {
        let copied = {
            let (source, target) = (
                from.read(|it| Ok(it.clone()))?,
                to.read(|it| Ok(it.clone()))?,
            );
            let mut proceed = |_| {
                if to.accepts_data() {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            };
            target.copy_from(&source, record, &mut proceed)
        };
        let Ok(Some(copied)) = copied else {
            to.read(RocksStore::abandon_arrivals)?;
            let cause = copied.err().map_or_else(
                || "the directory accepts no more data".to_owned(),
                |it| it.to_string(),
            );
            return Err(ReadError::Store { cause });
        };
        // Even a failed arrival may be durable, and the next start would then discard the source with any later writes.
        let old = (*source, record.name.clone());
        self.shadowed.lock().insert(old.clone());
        let arrived = to.read(|store| store.arrive(&copied))?;
        if let Some(file) = self.notes.lock().as_mut() {
            let mut index = index_of_shards(&self.open, &self.lost)?;
            index
                .places
                .entry(record.name.clone())
                .and_modify(|place| place.store = to.id);
            *file = IndexFile::write(&self.home, &index).map_err(|error| read_error(&error))?;
        }
        from.read(|store| store.give_up(&arrived))?;
        self.shadowed.lock().remove(&old);
        to.read(|store| store.end_arrival(&arrived))
    }
}
