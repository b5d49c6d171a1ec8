//! Group commit: each turn combines queued work into one atomic batch and at most one sync. Uses no threads, clocks or
//! sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdt::internal::mirror::preserve;
use crdt::internal::{Buffers, QueuedWrite, Site, Write, drain, emptied};
use crdt::limits::MAX_JOIN_ROWS;
use crdt::mutation::{Mutation, active};
use crdt::snapshot::{Purpose, SnapshotJoin};
use crdt::{
    Author, BlockHash, Committed, DatabaseId, Dot, Durability, Input, PendingLimits, Replica,
    ReplicaId, Step, Store, Token, VersionVector, View,
};

use super::internal::{Task, Unsynced, UnsyncedBlock};
use super::job::{Incoming, Indexed, Job, ReplySlots, Truncation, set};
use super::mirror::{MAX_IN_PLACE_BYTES, Pass};
use super::sync_ledger::{SyncLedger, by_database};
use super::turn::Few;
pub use super::turn::{Advance, Entries, Reply, TurnEnv, TurnOutcome, Work};
use super::types::WriteError;
use crate::limits::MAX_WRITERS_KEPT;

/// All open databases of one store, and the only writer to it.
#[derive(Debug)]
pub struct Engine<S> {
    pub(super) store: S,
    pub(super) open: BTreeMap<DatabaseId, Replica>,
    /// The writer id and last `seq` of each closed database, reused when it is opened again. A fleet closes and opens databases often, and
    /// each new writer id would add an entry to every version vector.
    pub(super) writers: BTreeMap<DatabaseId, (Author, u64)>,
    /// The databases with a fully staged snapshot, each with its join once that has begun.
    pub(super) joins: BTreeMap<DatabaseId, Option<SnapshotJoin>>,
    /// The databases whose mirrors must be preserved: from the start of a pass until its join ends.
    pub(super) passes: BTreeMap<DatabaseId, Pass>,
    pub(super) max_in_place_bytes: u64,
    /// Databases that reject writes and blocks because of a `Work::Freeze`.
    pub(crate) frozen: BTreeSet<DatabaseId>,
    /// The joins of rebases that are complete except for the switch to the new rows. These databases accept writes meanwhile.
    pub(crate) built: BTreeMap<DatabaseId, SnapshotJoin>,
    /// Databases that reject writes and blocks because they were opened with a fully staged snapshot that will replace them.
    pub(super) replacing: BTreeSet<DatabaseId>,
    pub(super) ledger: SyncLedger,
    commits: u64,
    /// The number of the latest commit with a request id.
    awaited_commit: u64,
    poison: Option<String>,
    /// Databases for which turns report the changed keys.
    pub(super) watched: BTreeSet<DatabaseId>,
    /// The number of snapshot rows to join in one turn.
    pub(super) join_rows: usize,
    pub(super) removes_all_duplicates: bool,
    pub(crate) site: Option<Site>,
    pub(crate) rebase_bytes: Vec<RebaseSpace>,
    pub(crate) omitted: BTreeMap<DatabaseId, crdt::internal::Omitted>,
    /// The writer ids that local writes must not continue.
    pub(crate) ended_writers: Arc<BTreeSet<ReplicaId>>,
    pub(super) spare: Spare,
}

/// The space that an evicted copy needs for its rebase.
#[derive(Debug)]
pub(crate) struct RebaseSpace {
    pub(crate) database: DatabaseId,
    pub(crate) bytes: u64,
}

/// Empty collections whose allocations the next turn reuses.
#[derive(Debug, Default)]
pub(super) struct Spare {
    pub(super) tasks: Vec<Task>,
    jobs: BTreeMap<DatabaseId, Job>,
    replies: Vec<Option<Reply>>,
    outcome: TurnOutcome,
    replica: Buffers,
}

impl Spare {
    pub(super) fn reuse(&mut self, mut outcome: TurnOutcome) {
        if let Some(advance) = outcome.advanced.pop() {
            self.replica.vv = emptied(advance.vv);
        }
        self.outcome.advanced = emptied(outcome.advanced);
        self.outcome.replies = emptied(outcome.replies);
    }
}

impl<S: Store> Engine<S> {
    /// An engine over a store, with no database open.
    pub fn new(store: S) -> Self {
        Self {
            store,
            open: BTreeMap::new(),
            writers: BTreeMap::new(),
            joins: BTreeMap::new(),
            passes: BTreeMap::new(),
            max_in_place_bytes: MAX_IN_PLACE_BYTES,
            built: BTreeMap::new(),
            frozen: BTreeSet::new(),
            replacing: BTreeSet::new(),
            ledger: SyncLedger::default(),
            commits: 0,
            awaited_commit: 0,
            poison: None,
            watched: BTreeSet::new(),
            join_rows: MAX_JOIN_ROWS,
            removes_all_duplicates: false,
            site: None,
            rebase_bytes: Vec::new(),
            omitted: BTreeMap::new(),
            ended_writers: Arc::default(),
            spare: Spare::default(),
        }
    }

    /// Applies [`Replica::remove_all_duplicates`] to every database.
    pub fn remove_all_duplicates(&mut self, all: bool) {
        self.removes_all_duplicates = all;
    }

    /// Overrides [`MAX_JOIN_ROWS`], so that tests with small stores can apply a snapshot over several turns.
    pub fn set_join_rows(&mut self, rows: usize) {
        self.join_rows = rows;
    }

    /// The store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Mutable access for disk management. Only a turn may change the store's contents.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// Returns the store as a process exit would leave it.
    pub fn into_store(self) -> S {
        self.store
    }

    /// Databases that reject writes and blocks because of a `Work::Freeze`.
    pub fn frozen(&self) -> &BTreeSet<DatabaseId> {
        &self.frozen
    }

    /// An open database's replica.
    pub fn replica(&self, database: &DatabaseId) -> Option<&Replica> {
        self.open.get(database)
    }

    /// Forgets one block of an open database's quarantine, or all.
    pub fn forget_quarantined(
        &mut self,
        database: &DatabaseId,
        which: Option<BlockHash>,
    ) -> Option<usize> {
        self.open
            .get_mut(database)
            .map(|replica| replica.forget_quarantined(which))
    }

    /// Sets the databases for which later turns report changed winners.
    pub fn set_watched(&mut self, watched: BTreeSet<DatabaseId>) {
        self.watched = watched;
    }

    /// Why writes are refused, if they are.
    pub fn poison(&self) -> Option<&str> {
        self.poison.as_deref()
    }

    /// Refuses writes from now on: a commit or sync failed, so what is on disk is unknown.
    pub fn set_poison(&mut self, cause: String) {
        if !active(Mutation::PoisonForgotten) {
            self.poison.get_or_insert(cause);
        }
    }

    /// The entries that a sync started now will cover. They remain pending until [`Engine::synced`].
    pub fn unsynced(&mut self) -> Entries {
        by_database(self.ledger.begin_sync())
    }

    /// Records a successful sync and returns the covered entries that still apply.
    pub fn synced(&mut self, covered: Entries) -> Entries {
        let dots = covered.into_iter().flat_map(|(database, entries)| {
            entries
                .into_iter()
                .map(move |(replica, seq)| UnsyncedBlock {
                    database,
                    dot: Dot { replica, seq },
                })
        });
        by_database(self.end_sync(dots.collect()))
    }

    /// As [`Self::synced`].
    #[doc(hidden, alias = "internal")]
    pub fn end_sync(&mut self, covered: Unsynced) -> Unsynced {
        self.ledger.end_sync(covered, &self.open)
    }

    /// Number of commits.
    pub fn commits(&self) -> u64 {
        self.commits
    }

    /// Whether there were commits after the first `commits`, none with a request id. Only their syncs are rate-limited: every
    /// fleet write has a request id, and its client waits for the sync.
    pub fn has_only_background_commits(&self, commits: u64) -> bool {
        (self.awaited_commit..self.commits).contains(&commits)
    }

    /// An open database's durable version vector entries: those present at opening or synced since. Empty after a failed
    /// commit or sync, because the on-disk state is then unknown.
    pub fn durable(&self, database: &DatabaseId) -> Vec<(ReplicaId, u64)> {
        if self.poison.is_some() {
            return Vec::new();
        }

        let vv = whole_vv(self, database);
        vv.iter()
            .filter(|(replica, _)| self.ledger.is_synced(*database, *replica))
            .collect()
    }

    /// Runs all work in one commit. With no work, applies part of any staged snapshot.
    pub fn turn(&mut self, works: Vec<Work>, env: &mut TurnEnv<'_>) -> TurnOutcome {
        self.run(works.into_iter().map(Task::Work).collect(), env)
    }

    pub(super) fn run(&mut self, works: Vec<Task>, env: &mut TurnEnv<'_>) -> TurnOutcome {
        let mut outcome = std::mem::take(&mut self.spare.outcome);
        if works.is_empty() {
            self.join_piece(env, &mut outcome);
            outcome.owes_sync = self.ledger.owes_sync;
            return outcome;
        }
        if works.iter().any(Task::has_request_id) {
            self.awaited_commit = self.commits + 1;
        }
        let mut replies = std::mem::take(&mut self.spare.replies);
        replies.resize_with(works.len(), || None);
        let Agenda {
            mut jobs,
            syncs,
            closing,
        } = self.sort(works, &mut outcome, &mut replies);
        let mut wants_sync = !syncs.is_empty();
        let mut worked = WorkedJobs::default();
        for (database, job) in drain(&mut jobs) {
            wants_sync |= job.sync;
            self.step(database, job, env, &mut worked, &mut replies);
        }
        self.spare.jobs = jobs;
        let durability = if wants_sync {
            Durability::Sync
        } else {
            Durability::Buffered
        };
        let WorkedJobs { steps, awaiting } = worked;
        let committed = self.commit(steps, durability);
        if !self.passes.is_empty() {
            self.tidy_mirrors(committed.is_ok());
        }
        match committed {
            Ok(committed) => {
                for (slots, step) in awaiting.into_iter().zip(committed) {
                    self.release(slots, step, &mut outcome, &mut replies);
                }
                if wants_sync || active(Mutation::DurableBeforeSync) {
                    outcome.durable = self.all_synced();
                }
                for index in syncs {
                    set(&mut replies, index, Reply::Done(Ok(())));
                }
            }
            Err(error) => {
                for slots in awaiting {
                    slots.fail(&error, &mut replies);
                }
                for index in syncs {
                    set(&mut replies, index, Reply::Done(Err(error.clone())));
                }
            }
        }
        for Indexed {
            index,
            item: database,
        } in closing
        {
            let built = self.built.remove(&database);
            let join = self.joins.remove(&database).flatten().or(built);
            if join.is_some_and(|it| !it.is_in_place()) {
                self.forget_built(database);
            }
            self.passes.remove(&database);
            self.frozen.remove(&database);
            self.replacing.remove(&database);
            if let Some(replica) = self.open.remove(&database) {
                let writer = replica.writer().filter(|_| self.poison.is_none());
                if self.writers.len() >= MAX_WRITERS_KEPT {
                    self.writers.pop_first();
                }
                self.writers.extend(writer.map(|writer| (database, writer)));
                outcome.closed.push(database);
            }
            set(&mut replies, index, Reply::Done(Ok(())));
        }
        outcome.owes_sync = self.ledger.owes_sync;
        // A work item without a reply would be a bug in the code above.
        debug_assert!(replies.iter().all(Option::is_some));
        outcome.replies.extend(
            replies
                .drain(..)
                .map(|reply| reply.unwrap_or(Reply::Done(Err(WriteError::Closed)))),
        );
        self.spare.replies = emptied(replies);
        outcome
    }

    /// Groups work by database. Opens and freezes take effect immediately.
    fn sort(
        &mut self,
        mut works: Vec<Task>,
        outcome: &mut TurnOutcome,
        replies: &mut [Option<Reply>],
    ) -> Agenda {
        let mut jobs = std::mem::take(&mut self.spare.jobs);
        let mut syncs = Vec::new();
        let mut closing = Vec::new();
        for (index, task) in works.drain(..).enumerate() {
            let token = Token(index as u64);
            let mut add = |database, write, durability| {
                let job = jobs.entry(database).or_default();
                job.sync |= durability == Durability::Sync;
                job.writes.push(QueuedWrite { token, write });
            };
            let work = match task {
                Task::Work(work) => work,
                Task::Write(database, write, durability) => {
                    add(database, write, durability);
                    continue;
                }
                Task::Mirror(task) => {
                    set(replies, index, Reply::Done(self.mirror_step(task)));
                    continue;
                }
            };
            match work {
                Work::Write {
                    database,
                    ops,
                    request,
                    durability,
                } => add(database, Write::from_local(ops, request), durability),
                Work::Blocks {
                    database,
                    blocks,
                    source,
                } => {
                    jobs.entry(database).or_default().deliveries.push(Incoming {
                        index,
                        blocks,
                        source,
                    });
                }
                Work::Truncate {
                    database,
                    through,
                    limit,
                } => {
                    let truncation = Truncation {
                        token,
                        through,
                        limit,
                    };
                    jobs.entry(database)
                        .or_default()
                        .truncations
                        .push(truncation);
                }
                Work::Stage { database, write } => jobs
                    .entry(database)
                    .or_default()
                    .stages
                    .push(Indexed { index, item: write }),
                Work::Forget {
                    database,
                    before,
                    keep,
                    limit,
                } => {
                    let input = Input::Forget {
                        token,
                        before,
                        keep,
                        limit,
                    };
                    jobs.entry(database)
                        .or_default()
                        .forgets
                        .push(Indexed { index, item: input });
                }
                Work::Freeze { database, frozen } => {
                    let known = self.open.contains_key(&database);
                    if known && frozen {
                        self.frozen.insert(database)
                    } else {
                        self.frozen.remove(&database)
                    };
                    let result = known.then_some(()).ok_or(WriteError::Closed);
                    set(replies, index, Reply::Done(result));
                }
                Work::Sync => syncs.push(index),
                Work::Open(database) => {
                    set(replies, index, Reply::Done(self.open(database, outcome)));
                }
                Work::Close(item) => closing.push(Indexed { index, item }),
            }
        }
        self.spare.tasks = emptied(works);
        Agenda {
            jobs,
            syncs,
            closing,
        }
    }

    /// Opens these databases after the store was reopened, and restores the frozen set. An unreadable database is reported as closed.
    pub fn reopen(
        &mut self,
        databases: Vec<DatabaseId>,
        frozen: BTreeSet<DatabaseId>,
    ) -> TurnOutcome {
        let mut outcome = TurnOutcome::default();
        self.frozen = frozen;
        for database in databases {
            match self.open(database, &mut TurnOutcome::default()) {
                Ok(()) => outcome.renewed.push(database),
                Err(error) => {
                    tracing::error!(%database, %error, "closed a database that is unreadable after reopening the store");
                    outcome.closed.push(database);
                }
            }
        }
        outcome
    }

    fn open(&mut self, database: DatabaseId, outcome: &mut TurnOutcome) -> Result<(), WriteError> {
        if self.open.contains_key(&database) {
            return Ok(());
        }
        let mut replica = self.resume(database)?;
        if let Some(writer) = self.writers.remove(&database) {
            replica.go_on(writer);
        }
        let staged = self
            .store
            .view(&database)
            .and_then(|view| view.staged())
            .map_err(|error| read_error(&error))?;
        if let Some(staged) = staged.filter(crdt::Staged::is_complete) {
            // The snapshot was fully staged but not yet applied when the database was last closed.
            self.joins.insert(database, None);
            if !crdt::internal::is_rebase(&staged.head)
                && Purpose::unwrap(staged.head).is_ok_and(|(purpose, _)| purpose.replaces())
            {
                self.replacing.insert(database);
            }
        }
        self.open.insert(database, replica);
        outcome.opened.push(database);
        Ok(())
    }

    /// Records a sync that covered every commit. Returns the newly durable entries that still apply.
    pub(super) fn all_synced(&mut self) -> Entries {
        self.ledger.all_synced(&self.open)
    }

    pub(super) fn resume(&self, database: DatabaseId) -> Result<Replica, WriteError> {
        let state = self
            .store
            .view(&database)
            .and_then(|view| view.state())
            .map_err(|error| read_error(&error))?;
        Ok(Replica::resume(database, state, PendingLimits::default()))
    }

    /// Runs one database's work on its replica, without committing.
    fn step(
        &mut self,
        database: DatabaseId,
        mut job: Job,
        env: &mut TurnEnv<'_>,
        worked: &mut WorkedJobs,
        replies: &mut [Option<Reply>],
    ) {
        let mut slots = ReplySlots::of(&job);
        if let Some(cause) = self.poison.clone() {
            return slots.fail(&WriteError::Poisoned { cause }, replies);
        }
        if let Some(Some(join)) = self.joins.get(&database) {
            // The join's last step reads the blocks merged since it began. If they were truncated, the join would have to restart.
            let needed = join.needs_after();
            for truncation in &mut job.truncations {
                truncation.through = needed.min(truncation.through);
            }
        }
        let Some(replica) = self.open.get_mut(&database) else {
            return slots.fail(&WriteError::Closed, replies);
        };
        if self.frozen.contains(&database) || self.replacing.contains(&database) {
            slots.refuse(&mut job, replies);
        }
        replica.remove_all_duplicates(self.removes_all_duplicates);
        replica.set_site(self.site.clone());
        replica.set_omitted(self.omitted.get(&database));
        replica.end_writers(&self.ended_writers);
        let mut turn = self.spare.replica.begin(replica);
        if self.watched.contains(&database) {
            turn = turn.watched(env.now);
        }
        let result = self
            .store
            .view(&database)
            .and_then(|view| slots.run(job, replica, env, &view, &mut turn));
        match result {
            Ok(()) => {
                let preserved = (self.passes.get(&database))
                    .map(|pass| preserve(&self.store.view(&database)?, pass.goal, &turn));
                worked.steps.push(self.spare.replica.finish(replica, turn));
                worked.awaiting.push(slots);
                if let Some(preserved) = preserved {
                    self.preserve_mirror(database, preserved);
                }
            }
            Err(error) => {
                // The replica may hold changes that will not be committed, so reload it from the store.
                let error = read_error(&error);
                slots.fail(&error, replies);
                self.read_anew(database);
            }
        }
    }

    pub(super) fn commit(
        &mut self,
        steps: Few<Step>,
        durability: Durability,
    ) -> Result<Few<Committed>, WriteError> {
        if let Some(cause) = self.poison.clone() {
            return Err(WriteError::Poisoned { cause });
        }
        let databases: Few<DatabaseId> = steps.iter().map(Step::database).collect();
        self.commits += 1;
        self.spare
            .replica
            .commit_all(steps, &mut self.store, durability)
            .map_err(|error| {
                if self.store.goes_on() {
                    for database in databases {
                        self.read_anew(database);
                    }
                    return read_error(&error);
                }
                let cause = error.to_string();
                self.set_poison(cause.clone());
                WriteError::Unknown { cause }
            })
    }

    /// Reloads a replica from the store, after a turn that changed it in memory but was not committed.
    pub(super) fn read_anew(&mut self, database: DatabaseId) {
        match self.resume(database) {
            Ok(_) if active(Mutation::ReplicaKeptAfterFailedRead) => {}
            Ok(replica) => drop(self.open.insert(database, replica)),
            Err(error) => self.set_poison(error.to_string()),
        }
    }

    /// Turns the effects of a committed step into replies and outcome entries.
    fn release(
        &mut self,
        slots: ReplySlots,
        mut step: Committed,
        outcome: &mut TurnOutcome,
        replies: &mut [Option<Reply>],
    ) {
        let completed = slots.complete(&mut step.effects, replies);
        self.ledger.owes_sync |= completed.owes_sync;
        self.spare.replica.effects = emptied(std::mem::take(&mut step.effects));
        for Indexed { index, item } in completed.stages {
            self.staged(step.database, item);
            set(replies, index, Reply::Done(Ok(())));
        }
        if !step.vv.is_empty() {
            self.ledger.note_unsynced(step.database, &step.vv);
        }
        if !step.vv.is_empty() || !step.floors.is_empty() {
            outcome.advanced.push(Advance::of(step, completed.sealed));
        }
    }

    /// Lowers the size up to which a mirror is applied in place, so that tests with small stores also exercise building new rows.
    #[doc(hidden, alias = "internal")]
    pub fn limit_in_place(&mut self, bytes: u64) {
        self.max_in_place_bytes = bytes;
    }

    /// Recycles an outcome's allocations for the next turn.
    #[doc(hidden, alias = "internal")]
    pub fn reuse(&mut self, outcome: TurnOutcome) {
        self.spare.reuse(outcome);
    }

    /// As [`Self::unsynced`].
    #[doc(hidden, alias = "internal")]
    pub fn begin_sync(&mut self) -> Unsynced {
        self.ledger.begin_sync()
    }
}

/// The jobs of a turn that wait for its commit: a step and its reply slots for each.
#[derive(Default)]
struct WorkedJobs {
    steps: Few<Step>,
    awaiting: Few<ReplySlots>,
}

/// A turn's work, with the index of each reply.
struct Agenda {
    jobs: BTreeMap<DatabaseId, Job>,
    syncs: Vec<usize>,
    closing: Vec<Indexed<DatabaseId>>,
}

/// The whole version vector of an open database, for a consumer that starts now.
pub fn whole_vv<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> VersionVector {
    engine.replica(database).map_or_default(Replica::vv)
}

fn read_error<E: std::error::Error>(error: &E) -> WriteError {
    WriteError::Read {
        cause: error.to_string(),
    }
}
