//! The engine's interface for the `kvdb` crate. No part of the API: any release may change it.

use crdt::internal::{Write, WriteOp};
use crdt::{DatabaseId, Durability};

use super::machine::Work;
use super::queue::{self, WorkQueue};
pub use super::space::{HistoryLimit, Level, MAX_STEP_BYTES, Screened, Space};

/// [`Work`], with writes in the form that has every kind of op.
#[derive(Debug)]
pub enum Task {
    /// Gets the reply of [`Work::Write`].
    Write(DatabaseId, Write, Durability),
    /// Anything else.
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
        matches!(self, Self::Work(work) if queue::is_received(work))
    }

    /// As [`queue::work_bytes`].
    pub fn bytes(&self) -> usize {
        let of_op = |op: &WriteOp| queue::op_bytes(&op.key, op.action.value(), op.seen.as_deref());
        match self {
            Self::Write(_, write, _) => write.ops.iter().map(of_op).sum(),
            Self::Work(work) => queue::work_bytes(work),
        }
    }

    pub(super) fn has_request_id(&self) -> bool {
        match self {
            Self::Write(_, write, _) => write.request.is_some(),
            Self::Work(work) => queue::has_request_id(work),
        }
    }
}

/// As [`WorkQueue::push`]. Such a queue must be emptied with [`take`].
pub fn push<T>(queue: &mut WorkQueue<T>, task: Task, bytes: usize, sender: T) {
    queue.push_task(task, bytes, sender);
}

/// As [`WorkQueue::take`].
pub fn take<T>(queue: &mut WorkQueue<T>) -> (Vec<Task>, Vec<T>) {
    queue.take_tasks()
}
