//! The engine's work queue and per-turn limits.

use std::collections::VecDeque;

use bytes::Bytes;
use crdt::{Change, Dot, Key, LocalOp, SnapshotWrite};

use super::internal::Task;
use super::machine::Engine;
use super::turn::{Few, Work};
use crate::limits::{
    MAX_INBOX_BYTES, MAX_RECEIVED_INBOX_BYTES, MAX_TURN_BYTES, MAX_TURN_RECEIVED_BYTES,
    MAX_TURN_WORKS, WORK_OVERHEAD_BYTES,
};

/// Separate FIFO queues for local and received work, each item with its reply context. Local work has priority, but every
/// turn takes some received work. Neither starves, and a flood of blocks delays a local write by one short turn.
#[derive(Debug)]
pub struct WorkQueue<T> {
    own: VecDeque<Queued<T>>,
    received: VecDeque<Queued<T>>,
}

#[derive(Debug)]
struct Queued<T> {
    work: Task,
    size: usize,
    sender: T,
}

impl<T> Default for WorkQueue<T> {
    fn default() -> Self {
        Self {
            own: VecDeque::new(),
            received: VecDeque::new(),
        }
    }
}

impl<T> WorkQueue<T> {
    /// Enqueues work of the given size; see [`work_bytes`].
    pub fn push(&mut self, work: Work, bytes: usize, sender: T) {
        self.push_task(work.into(), bytes, sender);
    }

    /// As [`Self::push`]. Such a queue must be emptied with [`Self::take_for`].
    #[doc(hidden, alias = "internal")]
    pub fn push_task(&mut self, work: Task, bytes: usize, sender: T) {
        let queue = if work.is_received() {
            &mut self.received
        } else {
            &mut self.own
        };
        queue.push_back(Queued {
            work,
            size: bytes,
            sender,
        });
    }

    /// Whether both queues are empty.
    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && self.received.is_empty()
    }

    /// Drops all queued work.
    pub fn clear(&mut self) {
        self.own.clear();
        self.received.clear();
    }

    /// The next turn's work, within the limits of a turn.
    pub fn take(&mut self) -> (Vec<Work>, Vec<T>) {
        let (tasks, senders) = self.take_tasks(Vec::new());
        let work = |(task, sender)| match task {
            Task::Work(work) => Some((work, sender)),
            Task::Write(..) | Task::Mirror(_) => None,
        };
        tasks.into_iter().zip(senders).filter_map(work).unzip()
    }

    pub(super) fn take_tasks(&mut self, mut works: Vec<Task>) -> (Vec<Task>, Few<T>) {
        let room = (self.own.len() + self.received.len()).min(MAX_TURN_WORKS);
        works.reserve(room);
        let mut senders = Few::with_capacity(room);
        for (queue, limit) in [
            (&mut self.own, MAX_TURN_BYTES),
            (&mut self.received, MAX_TURN_RECEIVED_BYTES),
        ] {
            let mut bytes = 0;
            let mut count = 0;
            while count < MAX_TURN_WORKS / 2 && bytes < limit {
                let Some(Queued { work, size, sender }) = queue.pop_front() else {
                    break;
                };
                bytes += size;
                count += 1;
                // A turn runs opens first and closes last, so work queued after a close must go into the next turn.
                let last = matches!(work, Task::Work(Work::Close(_)));
                works.push(work);
                senders.push(sender);
                if last {
                    return (works, senders);
                }
            }
        }
        (works, senders)
    }

    /// As [`Self::take`].
    #[doc(hidden, alias = "internal")]
    pub fn take_for<S>(&mut self, engine: &mut Engine<S>) -> (Vec<Task>, Few<T>) {
        self.take_tasks(std::mem::take(&mut engine.spare.tasks))
    }
}

/// Whether the work came from a peer.
pub fn is_received(work: &Work) -> bool {
    matches!(work, Work::Blocks { .. } | Work::Stage { .. })
}

pub(super) fn has_request_id(work: &Work) -> bool {
    match work {
        Work::Write { request, .. } => request.is_some(),
        Work::Blocks { blocks, .. } => {
            // Ballots are stored under a reserved key, which sorts first, so only the first op needs checking.
            let is_ballot =
                |block: &crdt::Block| block.ops().first().is_some_and(|op| op.key.is_reserved());
            blocks
                .iter()
                .any(|block| !block.answers().is_empty() || is_ballot(block))
        }
        _ => false,
    }
}

/// Queue capacity in bytes for local or received work.
pub fn inbox_room(received: bool) -> usize {
    if received {
        MAX_RECEIVED_INBOX_BYTES
    } else {
        MAX_INBOX_BYTES
    }
}

/// The bytes of a piece of work.
pub fn work_bytes(work: &Work) -> usize {
    match work {
        Work::Write { ops, .. } => ops.iter().map(local_op_bytes).sum(),
        Work::Blocks { blocks, .. } => blocks.iter().map(|block| block.bytes().len()).sum(),
        Work::Stage {
            write: SnapshotWrite::Chunk { bytes, .. },
            ..
        } => bytes.len(),
        Work::Stage { .. }
        | Work::Truncate { .. }
        | Work::Forget { .. }
        | Work::Freeze { .. }
        | Work::Sync
        | Work::Open(_)
        | Work::Close(_) => 0,
    }
}

/// Bytes of [`inbox_room`] that work of this size occupies until it completes.
pub fn inbox_cost(bytes: usize) -> usize {
    // Cap the cost at the queue's capacity, or oversized work could never be admitted.
    (bytes + WORK_OVERHEAD_BYTES).min(MAX_RECEIVED_INBOX_BYTES)
}

fn local_op_bytes(op: &LocalOp) -> usize {
    let value = match &op.change {
        Change::Put { value, .. } => Some(value),
        Change::Tombstone => None,
    };
    let seen = op.terms.as_ref().and_then(|terms| terms.seen.as_deref());
    op_bytes(&op.key, value, seen)
}

pub(super) fn op_bytes(key: &Key, value: Option<&Bytes>, seen: Option<&[Dot]>) -> usize {
    key.as_bytes().len() + value.map_or(0, Bytes::len) + seen.map_or(0, size_of_val) + 64
}

#[cfg(test)]
mod tests {
    use crdt::{DatabaseId, Durability, Source};

    use super::*;

    const DATABASE: DatabaseId = DatabaseId([1; 32]);

    fn write() -> Work {
        Work::Write {
            database: DATABASE,
            ops: Vec::new(),
            request: None,
            durability: Durability::Sync,
        }
    }

    fn blocks() -> Work {
        Work::Blocks {
            database: DATABASE,
            blocks: Vec::new(),
            source: Source(1),
        }
    }

    #[test]
    fn own_work_goes_first_and_a_turn_takes_little_of_what_peers_sent() {
        let mut queue = WorkQueue::default();
        for n in 0..100 {
            queue.push(blocks(), MAX_TURN_RECEIVED_BYTES / 2, n);
        }
        for n in 100..1_100 {
            queue.push(write(), 10, n);
        }
        let (works, senders) = queue.take();
        let expected: Vec<usize> = (100..100 + MAX_TURN_WORKS / 2).chain(0..2).collect();
        assert_eq!((works.len(), senders), (expected.len(), expected));
        // Nobody waits for ever, however much there is of the other.
        assert_eq!(queue.take().1.last(), Some(&3));
        assert_eq!(queue.take().1, [4, 5]);
    }

    #[test]
    fn a_turn_takes_so_many_bytes_of_own_work_and_the_next_work_waits() {
        let mut queue = WorkQueue::default();
        // With a byte less than the limit there is room for one more, however large it is.
        for (n, bytes) in [MAX_TURN_BYTES - 1, 1, MAX_TURN_BYTES - 1, MAX_TURN_BYTES, 1]
            .into_iter()
            .enumerate()
        {
            queue.push(write(), bytes, n);
        }
        assert_eq!(queue.take().1, [0, 1]);
        assert_eq!(queue.take().1, [2, 3]);
        assert_eq!(queue.take().1, [4]);
    }

    #[test]
    fn what_comes_after_a_close_belongs_to_the_next_turn() {
        let mut queue = WorkQueue::default();
        for (n, work) in [write(), Work::Close(DATABASE), write(), blocks()]
            .into_iter()
            .enumerate()
        {
            queue.push(work, 1, n);
        }
        assert_eq!(queue.take().1, [0, 1]);
        assert_eq!(queue.take().1, [2, 3]);
        assert!(queue.is_empty());
    }
}
