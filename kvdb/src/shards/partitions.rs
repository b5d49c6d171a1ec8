//! Keeps the number of a database's partitions even across the data directories.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crdt::DatabaseName;
use crdt::internal::partition::MAX_PARTITIONS;
use kvdb_proto::engine::internal::Level;
use kvdb_proto::error::{ReadError, read_error};

use super::index::{self, IndexFile};
use super::{ShadowedCopy, Shard, Shards};
use crate::store::{Copied, DatabaseRecord, RocksStore};

/// The name of the local record that marks a data directory as having received its share of the partitions.
pub(crate) const BALANCED: &str = "partitions.balanced";

pub(crate) struct Move {
    pub(crate) record: DatabaseRecord,
    pub(crate) from: Arc<Shard>,
    pub(crate) to: Arc<Shard>,
    /// The positions of `from` and `to` among the open shards.
    source: usize,
    target: usize,
}

pub(crate) enum Plan {
    Move(Arc<Move>),
    /// This directory cannot take its share yet.
    Wait(Arc<Shard>),
    Done,
}

impl Move {
    /// Copies the partition while the source keeps serving it. `None` if the move must start over.
    pub(crate) fn copy(&self) -> Result<Option<Copied>, ReadError> {
        let source = self.from.read(|store| Ok(store.clone()))?;
        let target = self.to.read(|store| Ok(store.clone()))?;
        let gauge = self.to.engine.gauge();
        self.to.read(|store| store.adapt_to(gauge.measure()))?;
        let mut proceed = |_| {
            // The size was an estimate. Stop well before clients' writes are refused.
            let space = gauge.measure();
            if self.to.accepts_data() && space.free >= space.reserve * 3 / 2 {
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
        let range = name.base_name().partition_range();
        let mut records =
            self.read(|store| store.databases_after(Some(&range.start), MAX_PARTITIONS.into()))?;
        records.retain(|it| range.contains(&it.name));
        Ok(records)
    }

    /// Whether the disk can take `bytes` more without becoming low on space.
    fn fits(&self, bytes: u64) -> bool {
        let space = self.engine.gauge().space();
        self.accepts_data()
            && (space.reserve == 0 || space.free.saturating_sub(bytes) >= 2 * space.reserve)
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
        names
            .into_iter()
            .filter(DatabaseName::is_partition)
            .collect()
    }

    /// The next move. Once none is left, marks the new directories, so that a later `db move` is not undone.
    pub(crate) fn plan(&self) -> Result<Plan, ReadError> {
        let bases: BTreeSet<_> = self
            .partitions()
            .iter()
            .map(DatabaseName::base_name)
            .collect();
        let mut new = Vec::new();
        let mut plan = Plan::Done;
        for shard in self.all() {
            if !bases.is_empty()
                && !shard
                    .read(RocksStore::local_records)?
                    .contains_key(BALANCED)
            {
                new.push(shard);
            }
        }
        if new.is_empty() {
            return Ok(plan);
        }
        for base in &bases {
            match self.next_move(base, &new)? {
                step @ Plan::Move(_) => return Ok(step),
                wait @ Plan::Wait(_) => plan = wait,
                Plan::Done => {}
            }
        }
        if matches!(plan, Plan::Done) {
            for shard in new {
                shard.read(|store| store.put_local_record(BALANCED, &[], &[]))?;
            }
        }
        Ok(plan)
    }

    /// Finds a partition of `base` to move into a `new` directory. The partition must fit, and the target must have at least two partitions
    /// fewer than the source. The target with the fewest partitions is filled first.
    fn next_move(&self, base: &DatabaseName, new: &[&Arc<Shard>]) -> Result<Plan, ReadError> {
        if !self.lost.is_empty() || !self.shadowed.lock().is_empty() {
            let cause = "a data directory is unavailable, or has a duplicate database".to_owned();
            return Err(ReadError::Store { cause });
        }
        let held = self
            .open
            .iter()
            .enumerate()
            .map(|(at, shard)| Ok((shard.partitions_of(base)?, shard, at)));
        let mut held = held.collect::<Result<Vec<_>, ReadError>>()?;
        held.sort_by_key(|(records, ..)| records.len());
        let mut plan = Plan::Done;
        for &(ref few, to, target) in &held {
            if !new.iter().any(|it| Arc::ptr_eq(it, to)) {
                continue;
            }
            for &(ref many, from, source) in held
                .iter()
                .rev()
                .filter(|(records, ..)| records.len() > few.len() + 1)
            {
                for record in many.iter().rev() {
                    if to.fits(
                        from.read(|store| Ok(store.bytes_of(&record.id)))?
                            .unwrap_or(0),
                    ) {
                        return Ok(Plan::Move(Arc::new(Move {
                            record: record.clone(),
                            from: Arc::clone(from),
                            to: Arc::clone(to),
                            source,
                            target,
                        })));
                    }
                }
                plan = Plan::Wait(Arc::clone(to));
            }
        }
        Ok(plan)
    }

    /// Makes the copy the served one, by the steps of [`super::move_database`]. `false` if that is not possible now. The caller
    /// holds the lifecycle lock.
    pub(crate) fn switch(&self, step: &Move, copied: &Copied) -> Result<bool, ReadError> {
        let Move {
            record, from, to, ..
        } = step;
        let mut notes = self.notes.lock();
        let _unseen = self.switching.write();
        let mut index = index::of_shards(&self.open, &self.lost)?;
        index
            .places
            .entry(record.name.clone())
            .and_modify(|place| place.store = to.id);
        // Stage the index first, so that a full disk fails the move while the source can still serve.
        IndexFile::stage(&self.home, &index).map_err(|error| read_error(&error))?;
        let mut switch = || {
            if !matches!(copied.catch_up(), Ok(true)) {
                return Ok(false);
            }
            // A write that reports failure may still be durable. So neither copy is served until the switch completes, which keeps them
            // identical for a backup and for the next start.
            let both =
                [step.source, step.target].map(|at| ShadowedCopy::new(at, record.name.clone()));
            self.shadowed.lock().extend(both.clone());
            notes.iter_mut().for_each(IndexFile::invalidate);
            let arrived = to.read(|store| store.arrive(copied))?;
            *notes =
                Some(IndexFile::install(&self.home, &index).map_err(|error| read_error(&error))?);
            from.read(|store| store.give_up(&arrived))?;
            self.shadowed.lock().retain(|it| !both.contains(it));
            // The next start repeats this if it fails.
            drop(to.read(|store| store.end_arrival(&arrived)));
            Ok(true)
        };
        from.engine
            .hand_over(record.id, &to.engine, step.target, || {
                switch().inspect_err(|error| {
                    from.damaged.lock().insert(
                        record.id,
                        format!("its move has failed: {error}; restart the node"),
                    );
                })
            })
    }
}
