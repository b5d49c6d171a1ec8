//! Samples the data directories for the health monitor and for metrics.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use crdt::DatabaseId;
use kvdb_proto::engine::growth::Pressure;
use kvdb_proto::engine::history::HistoryOptions;
use kvdb_proto::engine::internal::Level;
use kvdb_proto::health::internal::NamedGeneration;
use kvdb_proto::health::{Findings, Reason, Sample, Subject};
use kvdb_proto::histogram::Histogram;
use kvdb_proto::limits::{DISK_STALL_TIMEOUT, HEAL_PROBE_BYTES, MAX_OPEN_DATABASES};

use super::Shards;
use crate::store::RocksStore;

/// A flush creates up to this many files.
const MIN_INODES: u64 = 16;
const LOW_INODES: u64 = 1_000;

/// The capacity and latency of a data directory's disk.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DiskStats {
    /// The directory.
    pub directory: PathBuf,
    /// Bytes available to this process, if the file system reports them.
    pub free_bytes: Option<u64>,
    /// The size of the file system.
    pub total_bytes: Option<u64>,
    /// The durations of synced commits and log syncs since the store was opened.
    pub fsync: Histogram,
}

impl Shards {
    pub(crate) fn disk_stats(&self) -> Vec<DiskStats> {
        let stats = self.open.iter().map(|shard| {
            let disk = crate::fs::capacity(&shard.directory).ok();
            DiskStats {
                directory: shard.directory.clone(),
                free_bytes: disk.map(|(free, _)| free),
                total_bytes: disk.map(|(_, total)| total),
                fsync: shard
                    .read(|store| Ok(store.fsync_times()))
                    .unwrap_or_default(),
            }
        });
        stats.collect()
    }

    fn observe_space(&self, findings: &mut Findings) {
        for shard in self.all() {
            let space = shard.engine.gauge().space();
            let mut report = |reason, effect: String| {
                let directory = shard.directory.display();
                let free = space.free >> 20;
                let message =
                    format!("the disk of {directory} has only {free} MiB left, and {effect}");
                findings.add(reason, || (Subject::location(&directory), message));
            };
            if space.reserve == 0 {
                continue;
            }
            let policy = shard.engine.gauge().policy().unwrap_or_default();
            let advice = policy.space_advice(None, space.level).to_owned()
                + &shard.engine.gauge().retained.lock();
            let needed = space.needed().div_ceil(1 << 20);
            let least = self.warn_below.load(Relaxed);
            // Report this before a write fails: a node may go a long time without one.
            if space.free < HEAL_PROBE_BYTES as u64 && shard.engine.poison().is_none() {
                report(
                    Reason::DiskFault,
                    "deletes may fail too; free or add space".into(),
                );
            }
            let oversized = shard
                .oversized()
                .find_map(|id| shard.engine.shared(&id)?.name.get().cloned());
            if let Some(name) = oversized {
                report(
                    Reason::DiskFull,
                    format!(
                        "database {name} has too little space to catch up by snapshot, which takes three times the missing values and can take a second copy; {advice}"
                    ),
                );
            } else if space.level >= Level::Full {
                report(
                    Reason::DiskFull,
                    format!("this node refuses puts until {needed} MiB are free; {advice}"),
                );
            } else if space.level >= Level::Low {
                report(Reason::DiskLow, format!("puts need {needed} MiB; {advice}"));
            } else if space.free < least {
                let least = least >> 20;
                report(
                    Reason::DiskLow,
                    format!(
                        "this member takes no further databases below {least} MiB; add space, or lower fleet.reserve_mib"
                    ),
                );
            }
        }
    }

    /// Returns the directories that are out of inodes, which explains their failed writes.
    fn observe_inodes(&self, findings: &mut Findings) -> Vec<&Path> {
        let mut exhausted = Vec::new();
        for shard in self.all() {
            let (free, reason) = match shard.engine.gauge().free_inodes() {
                Some(free @ ..MIN_INODES) => {
                    exhausted.push(shard.directory.as_path());
                    (free, Reason::DiskFault)
                }
                Some(free @ ..LOW_INODES) => (free, Reason::DiskLow),
                _ => continue,
            };
            let directory = shard.directory.display();
            let message = format!(
                "the file system of {directory} has only {free} inodes left, and writes fail without them; delete other files there (see `df -i`)"
            );
            findings.add(reason, || (Subject::location(&directory), message));
        }
        exhausted
    }

    /// Measures the disks and returns whether any has a problem. May block on a disk.
    pub(crate) fn has_disk_problem(&self) -> bool {
        for shard in self.all() {
            shard.engine.gauge().measure_inodes();
            shard.engine.gauge().measure();
        }
        let mut findings = Findings::default();
        self.observe_disks(&mut findings);
        findings.count() > 0
    }

    fn observe_disks(&self, findings: &mut Findings) {
        self.observe_space(findings);
        let without_inodes = self.observe_inodes(findings);
        if let Some(cause) = self.not_added.lock().clone() {
            findings.add_node(Reason::DiskFault, cause);
        }
        for status in self.status() {
            if without_inodes.contains(&status.directory.as_path()) {
                continue;
            }
            let is_corrupt = |cause: &String| cause.contains("Corruption");
            let remedy = if status.poisoned.as_ref().is_some_and(is_corrupt) {
                "check the disk, restart, and repair each database that is reported as corrupt; if this recurs, replace the node"
            } else {
                "free disk space, or check the disk and restart"
            };
            let faults = [
                ("open", status.unavailable, "mount it and restart"),
                ("write to", status.poisoned, remedy),
                (
                    "read",
                    status.failing,
                    "check the disk and run `kvdb verify`",
                ),
            ];
            let directory = status.directory.display();
            let message = faults.into_iter().find_map(|(verb, cause, advice)| {
                Some(format!("cannot {verb} {directory}: {}; {advice}", cause?))
            });
            if let Some(message) = message {
                findings.add(Reason::DiskFault, || {
                    (Subject::location(&directory), message)
                });
            }
        }
        for shard in self.all() {
            let busy = shard.store.try_read(RocksStore::busy_for).flatten();
            if busy.is_some() {
                // The write in progress may be the start of a stall, so keep the node from going idle.
                crate::idle::note_activity();
            }
            if let Some(busy) = busy.filter(|busy| *busy >= DISK_STALL_TIMEOUT) {
                let directory = shard.directory.display();
                let seconds = busy.as_secs();
                let message = format!(
                    "a write to {directory} has not returned for {seconds} s; check the disk"
                );
                findings.add(Reason::DiskStalled, || {
                    (Subject::location(&directory), message)
                });
            }
        }
    }

    /// Adds the open databases and the known faults. Never waits for a disk.
    pub(crate) fn observe(&self, history: &HistoryOptions, sample: &mut Sample) {
        self.observe_disks(&mut sample.findings);
        for id in self.open_databases() {
            let replica = self.of(&id).and_then(|shard| shard.engine.shared(&id));
            let Some(replica) = replica else { continue };
            let Some(name) = replica.name.get() else {
                continue;
            };
            sample.databases.insert(id, name.clone());
            let stats = replica.stats();
            if stats.pending_blocks + stats.conflicts > 0 {
                sample.findings.add(Reason::Quarantine, || {
                    let message = format!(
                        "database {name} has {} blocks with missing dependencies and {} that contradict merged blocks; see `kvdb quarantine {name}`",
                        stats.pending_blocks, stats.conflicts
                    );
                    (Subject::database(name), message)
                });
            }
            if replica.history_pressure(history) == Pressure::Full {
                sample.findings.add(Reason::HistoryFull, || {
                    let policy = self.of(&id).and_then(|shard| shard.engine.gauge().policy());
                    let advice = if policy.is_some_and(|it| it.rules.role != crate::LocalRole::Full) {
                        "connect this replica to a member, or raise history.hard_mib".to_owned()
                    } else {
                        format!(
                            "start a peer that `kvdb peers --known {name}` lists, \
                             or run `kvdb peers --known {name} --forget PEER` for each one that is gone for good"
                        )
                    };
                    let message = format!("database {name} rejects puts until its history is replicated; {advice}");
                    (Subject::database(name), message)
                });
            }
        }
    }

    /// The name and generation of each open database.
    pub(crate) fn open_generations(&self) -> BTreeMap<DatabaseId, NamedGeneration> {
        let describe = |id| {
            let replica = self.of(&id)?.engine.shared(&id)?;
            let name = replica.name.get()?.clone();
            let generation = *replica.generation.get()?;
            Some((id, NamedGeneration { name, generation }))
        };
        self.open_databases()
            .into_iter()
            .filter_map(describe)
            .collect()
    }

    /// Whether [`Self::observe_unusable`] may find anything.
    pub(crate) fn has_unusable(&self, sample: &Sample) -> bool {
        is_at_limit(sample)
            || self.open.iter().any(|shard| {
                !shard.damaged.lock().is_empty()
                    || !shard.corrupt().is_empty()
                    || shard.corrupt_table().is_some()
            })
    }

    /// Adds the corrupt tables, and the databases that are corrupt or cannot be opened. May wait for a disk.
    pub(crate) fn observe_unusable(&self, sample: &mut Sample) {
        let mut closed = 0;
        for shard in self.all() {
            let corrupt = shard.corrupt();
            // While a copy is corrupt, its condition names the next step.
            if corrupt.is_empty()
                && let Some(cause) = shard.corrupt_table()
            {
                sample.findings.add(Reason::DatabaseCorrupt, || {
                    let directory = shard.directory.display();
                    let message = format!("a table file in {directory} is corrupt: {cause}; free as much space as the store takes, and restart this node, which then rebuilds the store; if the file remains, the log says why");
                    (Subject::location(&directory), message)
                });
            }
            for record in shard.read(RocksStore::databases).unwrap_or_default() {
                let name = record.name;
                // A start takes its first sample before it has tried to open any database.
                let is_closed = !sample.databases.contains_key(&record.id);
                let unreadable_state = || {
                    let cause = corrupt.get(&record.id).filter(|_| is_closed)?;
                    shard
                        .read(|store| store.meta(&record.id))
                        .is_err()
                        .then(|| cause.clone())
                };
                if let Some(cause) = shard.damage(&record.id).or_else(unreadable_state) {
                    sample.findings.add(Reason::DatabaseUnavailable, || {
                        let number = shard.read(RocksStore::loss_number).ok();
                        let rebuild = number.filter(|_| cause.contains("Corruption")).map_or_default(|number| {
                            format!("stop the node, copy its data directory, and restart with `--store-accept-loss {number}`, which may recover it; otherwise ")
                        });
                        let message = format!("cannot open database {name}: {cause}; {rebuild}replace it with `kvdb verify --db {name} --from PEER --repair --lose`, and omit `--from PEER` if no peer has it; that erases its trash, if it has one");
                        (Subject::database(&name), message)
                    });
                } else if let Some(cause) = corrupt.get(&record.id) {
                    sample.findings.add(Reason::DatabaseCorrupt, || {
                        let alone = shard.read(RocksStore::loss_number).map_or_default(|number| {
                            format!("; if no peer has all its writes, stop the node, copy its data directory, and restart with `--store-accept-loss {number}` to give up only the unreadable records")
                        });
                        let message = format!("this copy of database {name} is corrupt: {cause}; check the disk, and restart this node, which corrects a flipped bit; if this remains, run `kvdb verify --db {name} --from PEER --repair` on this node{alone}");
                        (Subject::database(&name), message)
                    });
                } else if is_closed {
                    closed += 1;
                }
            }
        }
        if closed > 0 && is_at_limit(sample) {
            let message = format!(
                "{closed} databases are closed and do not replicate, because {MAX_OPEN_DATABASES} are open; drop some, or use a fleet"
            );
            sample.findings.add_node(Reason::DatabaseLimit, message);
        }
    }
}

/// Whether a node outside a fleet has reached the limit on open databases. A fleet member opens databases on demand, so the limit does not
/// stop its replication.
fn is_at_limit(sample: &Sample) -> bool {
    sample.members.is_none() && sample.databases.len() >= MAX_OPEN_DATABASES
}
