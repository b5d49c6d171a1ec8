//! Measures a store's free space for [admission](kvdb_proto::engine::internal::Space).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crdt::{DatabaseId, Store};
use kvdb_proto::engine::internal::{Level, Oversized, Screened, Space, Task};
use kvdb_proto::engine::machine::{Engine, TurnOutcome};
use kvdb_proto::engine::queue::inbox_cost;
use kvdb_proto::engine::types::SnapshotOutcome;
use kvdb_proto::replication::access::Policy;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Bytes of work between two measurements.
const MEASURE_BYTES: u64 = 128 << 10;

type CurrentPolicy = Box<dyn Fn() -> Arc<Policy> + Send + Sync>;

/// A store's free-space monitor. It admits all work until `watch` gives it a directory to measure.
#[derive(Default)]
pub(crate) struct Gauge {
    directory: OnceLock<PathBuf>,
    policy: OnceLock<CurrentPolicy>,
    state: Mutex<State>,
    oversized: Mutex<Oversized>,
    started: OnceLock<Instant>,
    work_bytes: AtomicU64,
    changes: AtomicU64,
    /// Notified each time another `Space::step` bytes of work are admitted while the disk is short of space.
    pub(crate) filling: Notify,
    /// Why the space of dead values cannot be reclaimed, as clauses to append to a message. Updated only while the disk is short of space.
    pub(crate) retained: Mutex<String>,
}

#[derive(Default)]
struct State {
    space: Space,
    free_inodes: Option<u64>,
    behind: BTreeSet<DatabaseId>,
}

impl Gauge {
    /// Sets the directory to measure and the store's reserve. Call it each time the store is opened.
    pub(crate) fn watch(&self, directory: PathBuf, reserve: u64) {
        self.directory.get_or_init(|| directory);
        let mut state = self.state.lock();
        state.space = state.space.of_store(reserve);
        drop(state);
        self.measure();
    }

    pub(crate) fn use_policy(&self, policy: CurrentPolicy) {
        self.policy.get_or_init(|| policy);
    }

    pub(crate) fn policy(&self) -> Option<Arc<Policy>> {
        self.policy.get().map(|it| it())
    }

    /// The last measurement.
    pub(crate) fn space(&self) -> Space {
        self.state.lock().space
    }

    /// Measures the number of free inodes. May block on the disk.
    pub(crate) fn measure_inodes(&self) {
        let free = self
            .directory
            .get()
            .and_then(|it| crate::fs::free_inodes(it));
        self.state.lock().free_inodes = free;
    }

    /// The free inodes at the last measurement, if the file system limits them.
    pub(crate) fn free_inodes(&self) -> Option<u64> {
        self.state.lock().free_inodes
    }

    /// The databases whose replicated values were refused since the disk became exhausted.
    pub(crate) fn behind(&self) -> BTreeSet<DatabaseId> {
        self.state.lock().behind.clone()
    }

    /// See [`Oversized::waiting`].
    pub(crate) fn oversized(&self) -> Vec<(DatabaseId, Option<crdt::Dot>)> {
        self.oversized.lock().waiting(self.uptime())
    }

    fn uptime(&self) -> Duration {
        self.started.get_or_init(crate::clock::now).elapsed()
    }

    /// Runs after each turn. A database whose snapshot was applied no longer waits for space.
    pub(super) fn observe(&self, outcome: &TurnOutcome) {
        for (database, result) in &outcome.snapshots {
            if *result == SnapshotOutcome::Joined {
                self.oversized.lock().retain(|it| it != database);
            }
        }
    }

    /// A counter that increases when the space level or [`Self::behind`] changes.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Relaxed)
    }

    /// Measures the free space. May block on the disk.
    pub(crate) fn measure(&self) -> Space {
        let disk = self
            .directory
            .get()
            .and_then(|directory| crate::fs::capacity(directory).ok());
        let mut state = self.state.lock();
        if let Some((free, total)) = disk {
            let before = state.space;
            state.space = before.measured(free, total);
            if state.space.level != before.level {
                state.behind.clear();
                self.changes.fetch_add(1, Relaxed);
            }
        }
        state.space
    }

    /// Refuses the tasks for which the disk has no space. This runs before each turn, not when work is queued, because the queue can hold
    /// more than a small disk's reserve.
    pub(super) fn screen<S: Store>(&self, tasks: &mut Vec<Task>, engine: &Engine<S>) -> Screened {
        let bytes = |tasks: &[Task]| {
            tasks
                .iter()
                .map(|task| inbox_cost(task.bytes()) as u64)
                .sum()
        };
        let before: u64 = self.work_bytes.load(Relaxed);
        let mut added: u64 = bytes(tasks);
        let mut space = self.space();
        let mut screened = Screened::default();
        let is_staging = tasks.iter().any(Task::is_staging);
        if space.refuses_puts(engine)
            || is_staging
            || engine.joining()
            || before % MEASURE_BYTES + added >= MEASURE_BYTES
        {
            space = self.measure();
        }
        if space.refuses_puts(engine) || is_staging {
            let policy = self.policy().unwrap_or_default();
            // Work on a clone, so that readers of this lock do not wait while screening reads the disk.
            let mut oversized = self.oversized.lock().clone();
            screened = space.screen(tasks, engine, &policy, &mut oversized, self.uptime());
            *self.oversized.lock() = oversized;
            screened.explain(&self.retained.lock());
            if let Some(database) = screened.abandoned {
                tracing::warn!(%database, "no space to apply a snapshot; will retry");
            }
            added = bytes(tasks);
            let mut state = self.state.lock();
            if state.space.level == space.level && !screened.behind.is_subset(&state.behind) {
                state.behind.append(&mut screened.behind);
                self.changes.fetch_add(1, Relaxed);
            }
        }
        self.work_bytes.store(before + added, Relaxed);
        if space.level > Level::Ample && before % space.step() + added >= space.step() {
            self.filling.notify_one();
        }
        screened
    }
}
