//! The engine's interface for the `kvdb` crate. Not part of the public API: any release may change it.

use crdt::internal::{Write, WriteOp};
use crdt::{DatabaseId, Dot, Durability, Store};

pub use super::advice::{advice, compaction_advice, expired_values_advice};
use super::events::EventBuffer;
use super::machine::{Engine, TurnEnv, TurnOutcome, Work};
pub use super::mirror::{MirrorStep, MirrorTask, Received, Taken};
pub use super::oversized::Oversized;
use super::queue::{self, WorkQueue};
pub use super::space::{HistoryLimit, Level, MAX_STEP_BYTES, Screened, Space, is_retry};
use super::turn::Few;
use crate::format::watermark::Watermark;

/// A superset of [`Work`]: it adds mirror steps, and writes with every kind of op.
#[derive(Debug)]
pub enum Task {
    /// A local write. It gets the same reply as [`Work::Write`].
    Write(DatabaseId, Write, Durability),
    /// A step of a mirror pass. It gets [`super::machine::Reply::Done`].
    Mirror(MirrorTask),
    /// Any other work.
    Work(Work),
}

impl From<Work> for Task {
    fn from(work: Work) -> Self {
        Self::Work(work)
    }
}

impl Task {
    /// As [`queue::is_received`].
    pub fn is_received(&self) -> bool {
        self.is_staging() || matches!(self, Self::Work(work) if queue::is_received(work))
    }

    /// Whether the task belongs to an incoming snapshot or mirror.
    pub fn is_staging(&self) -> bool {
        matches!(self, Self::Mirror(_) | Self::Work(Work::Stage { .. }))
    }

    /// As [`queue::work_bytes`].
    pub fn bytes(&self) -> usize {
        let of_op = |op: &WriteOp| queue::op_bytes(&op.key, op.action.value(), op.seen.as_deref());
        match self {
            Self::Write(_, write, _) => write.ops.iter().map(of_op).sum(),
            Self::Mirror(task) => task.bytes(),
            Self::Work(work) => queue::work_bytes(work),
        }
    }

    pub(super) fn has_request_id(&self) -> bool {
        match self {
            Self::Write(_, write, _) => write.request.is_some(),
            Self::Mirror(_) => false,
            Self::Work(work) => queue::has_request_id(work),
        }
    }
}

/// As [`WorkQueue::push`]. Such a queue must be emptied with [`take`].
pub fn push<T>(queue: &mut WorkQueue<T>, task: Task, bytes: usize, sender: T) {
    queue.push_task(task, bytes, sender);
}

/// As [`WorkQueue::take`].
pub fn take<T, S>(queue: &mut WorkQueue<T>, engine: &mut Engine<S>) -> (Vec<Task>, Few<T>) {
    queue.take_tasks(std::mem::take(&mut engine.spare.tasks))
}

/// Lowers the size up to which a mirror is applied in place, so that tests with small stores also exercise building new rows.
pub fn limit_in_place<S>(engine: &mut Engine<S>, bytes: u64) {
    engine.max_in_place_bytes = bytes;
}

/// Replaces a copy with the one that its rebase has built, without the rest of a [`Switch`](crate::internal::Switch).
pub fn switch_to_built<S: Store>(
    engine: &mut Engine<S>,
    database: DatabaseId,
    env: &mut TurnEnv<'_>,
) -> TurnOutcome {
    engine.switch_to_built(database, env)
}

/// Recycles an outcome's allocations for the next turn.
pub fn reuse<S>(engine: &mut Engine<S>, outcome: TurnOutcome) {
    engine.spare.reuse(outcome);
}

/// The last block of one writer that a sync covers.
#[derive(Debug, Clone, Copy)]
pub struct UnsyncedBlock {
    pub(super) database: DatabaseId,
    pub(super) dot: Dot,
}

/// The last block of each writer that a sync covers, by database.
pub type Unsynced = smallvec::SmallVec<[UnsyncedBlock; 4]>;

/// As [`Engine::unsynced`].
pub fn begin_sync<S: Store>(engine: &mut Engine<S>) -> Unsynced {
    engine.ledger.begin_sync()
}

/// As [`Engine::synced`].
pub fn end_sync<S: Store>(engine: &mut Engine<S>, covered: Unsynced) -> Unsynced {
    engine.end_sync(covered)
}

/// As [`EventBuffer::synced`].
pub fn report_sync(events: &mut EventBuffer, covered: &Unsynced) {
    for run in covered.chunk_by(|a, b| a.database == b.database) {
        if let Some(first) = run.first() {
            events.durable(
                first.database,
                run.iter()
                    .map(|entry| (entry.dot.replica, entry.dot.seq))
                    .collect(),
            );
        }
    }
}

/// As [`Watermark::encode`], without an allocation.
pub fn watermark_bytes(watermark: &Watermark) -> smallvec::SmallVec<[u8; 32]> {
    watermark.bytes()
}
