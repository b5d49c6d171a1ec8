//! Admission by free disk space.
//!
//! Local puts are refused once free space falls to the reserve. Values that another node has already accepted may use half of the reserve,
//! so that the copies stay equal. The other half is for operations that free space: deletes, drops, compaction and a restart.
//!
//! Whether a catch-up frees space is known only after a complete comparison with the sender (a mirror *pass*). A full standalone node
//! therefore stages a pass until only a quarter of the reserve is free. With less than half of the reserve free, it applies the pass only
//! if that removes at least as much data as it adds.

use std::collections::BTreeSet;
use std::time::Duration;

use crdt::internal::Write;
use crdt::internal::mirror::Goal;
use crdt::snapshot::{Purpose, SnapshotHead};
use crdt::{Block, Change, DatabaseId, Dot, Replica, SnapshotWrite, Source, Store, View as _};

use super::internal::{MirrorTask, Task};
use super::job::Indexed;
use super::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};
use super::mirror::MirrorStep;
use super::oversized::Oversized;
use super::types::WriteError;
use crate::access::Policy;
use crate::ids::source;

const MIN_RESERVE_BYTES: u64 = 32 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;
const STEPS_PER_RESERVE: u64 = 16;
/// The [step](Space::step) on a disk of 8 GiB or more.
pub const MAX_STEP_BYTES: u64 = MAX_RESERVE_BYTES / STEPS_PER_RESERVE;

/// The disk space that a pass needs to stage one added or removed key, including the store's log and compactions.
const STAGED_KEY_BYTES: u64 = 256;

/// The history kept on a full disk, so that watches that are slightly behind can continue.
const MIN_HISTORY_BYTES: u64 = 64 << 10;
/// How long a full disk keeps history for a lagging peer. Without it the peer needs a snapshot, for which an equally full disk has no
/// space.
const LAGGING_PEER_GRACE: Duration = Duration::from_secs(30);

/// A history limit for a disk that is short of space, stricter than the configured one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimit {
    /// The newest blocks are kept up to this size.
    pub bytes: u64,
    /// Blocks that a known peer lacks are kept too.
    pub waits_for_peers: bool,
    /// The disk is within half a reserve of refusing puts.
    pub is_nearly_full: bool,
    /// The disk refuses puts.
    pub is_full: bool,
}

/// How short of space a disk is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// At least twice the reserve is free.
    #[default]
    Ample,
    /// The node warns, and reclaims space early.
    Low,
    /// The node refuses new values.
    Full,
    /// The node also refuses replicated values.
    Exhausted,
}

/// A disk at its last measurement. The default is a disk of unknown size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Free bytes.
    pub free: u64,
    /// Bytes that new values must leave free; 0 if the size is unknown.
    pub reserve: u64,
    /// The level that follows from `free` and `reserve`.
    pub level: Level,
    /// The reserve to which the open store has scaled its files, and which it needs even if the disk shrinks.
    store_reserve: u64,
    /// The reserve that follows from the disk's size alone.
    disk_reserve: u64,
}

impl Space {
    /// The state after a measurement. A full disk counts as full until the reserve plus two `step`s are free, because a flush briefly uses
    /// that much.
    #[must_use]
    pub fn measured(self, free: u64, total: u64) -> Self {
        let disk_reserve = (total / 8)
            .clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)
            .min(total / 2);
        let reserve = match total {
            0 => 0,
            _ => disk_reserve.max(self.store_reserve),
        };
        let level = if free < reserve / 2 {
            Level::Exhausted
        } else if free < (Self { reserve, ..self }).needed() {
            Level::Full
        } else if free < 2 * reserve {
            Level::Low
        } else {
            Level::Ample
        };
        Self {
            free,
            reserve,
            level,
            disk_reserve,
            ..self
        }
    }

    /// Sets the reserve for which the store was opened. From the next measurement on, the reserve is at least this large.
    #[must_use]
    pub fn of_store(self, store_reserve: u64) -> Self {
        Self {
            store_reserve,
            ..self
        }
    }

    /// Whether the disk has shrunk and is short of space, so that the store should be reopened with smaller files. A ZFS dataset
    /// shrinks whenever another one grows.
    pub fn needs_smaller_files(self) -> bool {
        self.level >= Level::Low && 4 * self.disk_reserve <= 3 * self.store_reserve
    }

    /// The free bytes required to accept puts.
    pub fn needed(self) -> u64 {
        if self.level >= Level::Full {
            self.kept_by_copies()
        } else {
            self.reserve
        }
    }

    /// The free bytes required to run rebases of this size. A small rebase may use half of the reserve. A large one needs that half for the
    /// compaction of its own files.
    pub fn for_rebases(self, bytes: u64) -> u64 {
        self.reserve / 2 + bytes + bytes.min(self.reserve / 2)
    }

    /// As [`Self::needed`], on an edge replica that has set space aside for rebases.
    pub fn needed_with(self, set_aside: u64) -> u64 {
        match self.reserve {
            0 => 0,
            _ => self.needed().max(self.for_rebases(set_aside)),
        }
    }

    /// The free bytes below which an edge replica evicts. It starts early enough that a steady stream of puts never fails.
    pub fn evicts_below(self, set_aside: u64) -> u64 {
        self.needed_with(set_aside) + self.reserve / 4
    }

    /// Whether local puts fail.
    pub fn refuses_puts<S: Store>(self, engine: &Engine<S>) -> bool {
        self.level >= Level::Full || self.free < self.needed_with(set_aside(engine))
    }

    /// The free bytes that a copy of existing data, such as a backup, must leave so that puts succeed even during a flush.
    pub fn kept_by_copies(self) -> u64 {
        self.reserve + 2 * self.reserve / STEPS_PER_RESERVE
    }

    /// The size of the store's logs and files, and so the unit in which it takes and frees space.
    pub fn step(self) -> u64 {
        match self.reserve {
            0 => MAX_STEP_BYTES,
            reserve => (reserve / STEPS_PER_RESERVE).max(1 << 20),
        }
    }

    /// The bytes that one compaction may write, without bringing the disk to the next level.
    pub fn for_rewrites(self) -> u64 {
        match self.level {
            _ if self.reserve == 0 => u64::MAX,
            Level::Ample | Level::Low => self.free.saturating_sub(self.reserve) / 2,
            Level::Full | Level::Exhausted => self.free.saturating_sub(self.reserve / 2) / 2,
        }
    }

    /// The history limit for each database on a disk that is short of space and has been full for `full_for`.
    pub fn history_limit(self, full_for: Duration) -> HistoryLimit {
        HistoryLimit {
            bytes: if self.level >= Level::Full {
                MIN_HISTORY_BYTES
            } else {
                self.step()
            },
            waits_for_peers: full_for < LAGGING_PEER_GRACE,
            is_nearly_full: self.free < self.reserve + self.reserve / 2,
            is_full: self.level >= Level::Full,
        }
    }

    fn refusal<S: Store>(self, engine: &Engine<S>, policy: &Policy, id: &DatabaseId) -> WriteError {
        WriteError::DiskFull {
            free: self.free,
            needed: self.needed_with(set_aside(engine)),
            advice: policy.space_advice(Some(id), self.level),
            retained: String::new(),
        }
    }

    /// Whether the difference to a sender with this many keys can fit into a quarter of the reserve.
    fn can_stage(self, copy: Option<&Replica>, keys: u64) -> bool {
        copy.is_some_and(|copy| {
            copy.meta().keys.abs_diff(keys) <= self.reserve / 4 / STAGED_KEY_BYTES
        })
    }

    fn ends_download(self, oversized: &Oversized, database: &DatabaseId) -> bool {
        self.level == Level::Exhausted
            && (self.free < self.reserve / 4 || !oversized.may_free_space(database))
    }

    /// The reply to a put for which the disk has no space.
    fn refuse_put<S: Store>(
        self,
        task: &Task,
        engine: &Engine<S>,
        policy: &Policy,
    ) -> Option<Reply> {
        let Task::Write(database, write, _) = task else {
            return None;
        };
        let is_refused = self.refuses_puts(engine)
            && !policy.rules.reserved.contains(database)
            && write.ops.iter().any(|op| op.action.value().is_some())
            && !is_retry(engine.store(), database, write);
        is_refused.then(|| Reply::Written(Err(self.refusal(engine, policy, database))))
    }

    /// Removes from a turn the work for which the disk has no space.
    pub fn screen<S: Store>(
        self,
        tasks: &mut Vec<Task>,
        engine: &Engine<S>,
        policy: &Policy,
        oversized: &mut Oversized,
        now: Duration,
    ) -> Screened {
        let mut screened = Screened::default();
        let mut admitted = BTreeSet::new();
        let is_full = self.level >= Level::Full;
        let error = |database: &DatabaseId| self.refusal(engine, policy, database);
        // Reserved databases are exempt, because dropping a database is a put in the fleet's registry.
        let is_limited = |database: &DatabaseId| !policy.rules.reserved.contains(database);
        let is_exhausted = self.level == Level::Exhausted;
        for (index, mut task) in std::mem::take(tasks).into_iter().enumerate() {
            if let Some(item) = self.refuse_put(&task, engine, policy) {
                screened.removed.push(Indexed { index, item });
                continue;
            }
            match &mut task {
                Task::Work(Work::Blocks {
                    database,
                    blocks,
                    source,
                }) if self.refuses_puts(engine) && is_limited(database) => {
                    let is_edge = is_full && is_edge_replica(policy, *source);
                    if (is_exhausted || is_edge || awaits_rebase(policy, database))
                        && let Some(replica) = engine.replica(database)
                        && let Some(first) = first_refused(blocks, replica, is_edge, &mut admitted)
                    {
                        // Keep the blocks before the first refused one: their deletes may free space.
                        blocks.truncate(first);
                        screened.failed.push(Indexed {
                            index: tasks.len(),
                            item: Reply::Delivered(Err(error(database))),
                        });
                        screened.behind.extend((!is_edge).then_some(*database));
                    }
                }
                Task::Mirror(MirrorTask {
                    database,
                    step: MirrorStep::Finish(_, in_place_bytes),
                    ..
                }) if self.reserve > 0 => {
                    // An in-place commit is written twice, to the log and then to a table, and cannot be stopped halfway.
                    *in_place_bytes = (self.free / 3).min(*in_place_bytes);
                    let frees = oversized.may_free_space(database)
                        && engine.pass_frees_space(database) == Some(true);
                    oversized.set_may_free_space(database, frees);
                }
                _ => {}
            }
            match Download::of(&task) {
                Some((database, Download::Part))
                    if self.ends_download(oversized, &database) && is_limited(&database) =>
                {
                    // The parts staged so far cannot be applied, so free their space.
                    let write = SnapshotWrite::Discard;
                    task = Work::Stage { database, write }.into();
                    screened.failed.push(Indexed {
                        index: tasks.len(),
                        item: Reply::Done(Err(error(&database))),
                    });
                    screened.behind.insert(database);
                    oversized.failed(database, now);
                }
                Some((database, Download::Part)) => oversized.progressed(&database, now),
                Some((database, Download::Join { keys, witness })) => {
                    oversized.retain(|database| engine.replica(database).is_some());
                    for joining in engine.joins.keys() {
                        oversized.progressed(joining, now);
                    }
                    if !oversized.admit(database, witness, keys, self.free, now) {
                        screened.removed.push(Indexed {
                            index,
                            item: Reply::Done(Err(error(&database))),
                        });
                        continue;
                    }
                    let is_pass = matches!(task, Task::Mirror(_));
                    oversized.set_may_free_space(
                        &database,
                        is_full
                            && is_pass
                            && policy.is_standalone()
                            && self.can_stage(engine.replica(&database), keys),
                    );
                }
                None => {}
            }
            tasks.push(task);
        }
        // A turn without tasks would copy a piece of the first staged snapshot.
        if tasks.is_empty() {
            let first = engine.joins.keys().next().copied().filter(is_limited);
            screened.abandoned = first.filter(|it| self.ends_download(oversized, it));
            if let Some(database) = screened.abandoned {
                screened.behind.insert(database);
                oversized.failed(database, now);
            }
        }
        screened
    }
}

/// The space set aside for the rebases of evicted copies. Later writes need none, because their reissues replace their history.
fn set_aside<S: Store>(engine: &Engine<S>) -> u64 {
    let open =
        (engine.rebase_bytes.iter()).filter(|rebase| engine.replica(&rebase.database).is_some());
    open.map(|it| it.bytes).sum()
}

/// Whether the copy must rebase or send its own writes first. It needs the reserve for that, so replicated values may not use it.
fn awaits_rebase(policy: &Policy, database: &DatabaseId) -> bool {
    policy.is_evicted(database) || policy.rules.edge.sends_first.contains(database)
}

/// A step of a snapshot or a pass that needs space.
enum Download {
    /// The start of a join or a rebase. A repair requested by an operator is not screened at its start.
    Join {
        keys: u64,
        witness: Option<Dot>,
    },
    Part,
}

impl Download {
    fn of(task: &Task) -> Option<(DatabaseId, Self)> {
        Some(match task {
            Task::Mirror(MirrorTask { database, step, .. }) => match *step {
                // This rebase downloads no new keys, so it may fit even though a full download did not.
                MirrorStep::Start {
                    goal: Goal::RebaseInPlace(omit),
                    ..
                } if omit.new_keys => (
                    *database,
                    Self::Join {
                        keys: 0,
                        witness: None,
                    },
                ),
                MirrorStep::Start {
                    goal: Goal::Join | Goal::Rebase | Goal::RebaseInPlace(_),
                    keys,
                    witness,
                    ..
                } => (*database, Self::Join { keys, witness }),
                MirrorStep::Take(_) => (*database, Self::Part),
                _ => return None,
            },
            Task::Work(Work::Stage { database, write }) => match write {
                SnapshotWrite::Begin { head } => {
                    let (purpose, head) = Purpose::unwrap(head.clone()).ok()?;
                    let keys = SnapshotHead::decode(head).ok()?.keys;
                    (purpose == Purpose::Join).then_some((
                        *database,
                        Self::Join {
                            keys,
                            witness: None,
                        },
                    ))?
                }
                SnapshotWrite::Chunk { .. } => (*database, Self::Part),
                _ => return None,
            },
            _ => return None,
        })
    }
}

/// Whether a write only returns its recorded outcome, and so needs no space.
pub fn is_retry(store: &impl Store, database: &DatabaseId, write: &Write) -> bool {
    write.request.is_some_and(|request| {
        let view = store.view(database);
        view.is_ok_and(|view| matches!(view.request(&request), Ok(Some(_))))
    })
}

/// The index of the first block that a full disk refuses: a block with new values, or an edge replica's block with a missing dependency. If
/// that replica then rebased, the dependency would never arrive. `admitted` collects the blocks accepted in this turn.
fn first_refused(
    blocks: &[Block],
    replica: &Replica,
    is_edge: bool,
    admitted: &mut BTreeSet<Dot>,
) -> Option<usize> {
    blocks.iter().position(|block| {
        let dot = block.dot();
        let previous = (dot.seq > 1).then(|| Dot {
            seq: dot.seq - 1,
            ..dot
        });
        let is_missing =
            |dependency| !replica.covers(&dependency) && !admitted.contains(&dependency);
        let waits = is_edge && block.builds_on().chain(previous).any(is_missing);
        let is_refused = !replica.covers(&dot) && (has_values(block) || waits);
        admitted.extend((!is_refused).then_some(dot));
        is_refused
    })
}

/// Whether the block has puts. Agreement records under reserved keys do not count, because conditional deletes need them.
fn has_values(block: &Block) -> bool {
    let mut ops = block.ops().iter();
    ops.any(|op| matches!(op.change, Change::Put { .. }) && !op.key.is_reserved())
}

/// Whether the sender is an edge replica. Its values are new to the fleet, so they can wait on the replica until there is space.
fn is_edge_replica(policy: &Policy, sender: Source) -> bool {
    let mut peers = policy.rules.peers.keys();
    peers.any(|peer| !policy.counts_as_copy(peer) && source(peer) == sender)
}

/// The work that [`Space::screen`] has refused.
#[derive(Debug, Default)]
pub struct Screened {
    /// Errors that replace the replies of tasks that still run, by index among the remaining tasks.
    failed: Vec<Indexed<Reply>>,
    /// The replies of removed tasks, by index among the original tasks.
    removed: Vec<Indexed<Reply>>,
    /// The databases that now lack values which other copies have.
    pub behind: BTreeSet<DatabaseId>,
    /// The database whose staged snapshot the disk cannot apply.
    pub abandoned: Option<DatabaseId>,
}

impl Screened {
    /// Adds `text`, which says why deleted or expired values still take space, to the errors of the refused writes.
    pub fn explain(&mut self, text: &str) {
        for Indexed { item: reply, .. } in &mut self.removed {
            if let Reply::Written(Err(WriteError::DiskFull { retained, .. })) = reply {
                text.clone_into(retained);
            }
        }
    }

    /// Runs the turn on the remaining tasks. The outcome has a reply for each original task.
    pub fn turn<S: Store>(
        self,
        engine: &mut Engine<S>,
        tasks: Vec<Task>,
        env: &mut TurnEnv<'_>,
    ) -> TurnOutcome {
        let mut outcome = match self.abandoned {
            Some(database) => engine.abandon_join(database),
            None => engine.run(tasks, env),
        };
        let replies = &mut outcome.replies;
        for Indexed { index, item } in self.failed {
            if let Some(reply) = replies.get_mut(index) {
                *reply = item;
            }
        }
        for Indexed { index, item } in self.removed {
            replies.insert(index.min(replies.len()), item);
        }
        outcome
    }
}
