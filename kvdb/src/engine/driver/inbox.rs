//! The engine's work queue, bounded in bytes. Local work and received blocks have separate capacities.

use std::sync::Arc;

use crdt::{Block, Env, Source};
use kvdb_proto::engine::machine::{Engine, Reply};
use kvdb_proto::engine::queue::{WorkQueue, inbox_cost, inbox_room};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::limits::INBOX_WAIT;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub(super) struct Inbox<S> {
    queue: Mutex<Queue<S>>,
    arrived: Condvar,
    room: Arc<Semaphore>,
    received_room: Arc<Semaphore>,
}

pub(super) struct Queue<S> {
    pub(super) works: WorkQueue<Caller<S>>,
    pub(super) closed: bool,
}

/// The delivery that a plan has created.
#[derive(Debug)]
pub struct PlannedDelivery {
    /// The blocks to merge.
    pub blocks: Vec<Block>,
    /// Where the blocks come from.
    pub source: Source,
}

/// Creates the blocks of a delivery from the engine's state just before the delivery's turn.
pub(crate) type Plan<S> =
    Box<dyn FnOnce(&Engine<S>, &mut Env<'_>) -> Option<PlannedDelivery> + Send>;

pub(super) struct Caller<S> {
    pub(super) plan: Option<Plan<S>>,
    pub(super) reply: oneshot::Sender<Reply>,
    /// The work's share of the queue's capacity, released when the work is done.
    _room: OwnedSemaphorePermit,
}

impl<S> Caller<S> {
    pub(super) fn new(room: OwnedSemaphorePermit) -> (Self, oneshot::Receiver<Reply>) {
        let (reply, answer) = oneshot::channel();
        (
            Self {
                plan: None,
                reply,
                _room: room,
            },
            answer,
        )
    }
}

/// Fails all queued work when the engine's thread ends, also by a panic.
pub(super) struct QueueEnd<'a, S>(pub(super) &'a Inbox<S>);

impl<S> Drop for QueueEnd<'_, S> {
    fn drop(&mut self) {
        // Dropping a sender tells its caller that the engine is gone.
        let mut queue = self.0.lock();
        queue.closed = true;
        queue.works.clear();
    }
}

impl<S> Default for Inbox<S> {
    fn default() -> Self {
        let [room, received_room] =
            [false, true].map(|received| Arc::new(Semaphore::new(inbox_room(received))));
        Self {
            queue: Mutex::new(Queue {
                works: WorkQueue::default(),
                closed: false,
            }),
            arrived: Condvar::new(),
            room,
            received_room,
        }
    }
}

impl<S> Inbox<S> {
    /// Locks the queue. Call [`Self::notify`] after adding to it.
    pub(super) fn lock(&self) -> MutexGuard<'_, Queue<S>> {
        self.queue.lock()
    }

    pub(super) fn notify(&self) {
        self.arrived.notify_one();
    }

    /// Waits for work, unless `is_busy`. Returns `false` once the queue is closed and empty.
    pub(super) fn wait(&self, is_busy: bool) -> bool {
        let mut queue = self.queue.lock();
        while queue.works.is_empty() && !queue.closed && !is_busy {
            self.arrived.wait(&mut queue);
        }
        !(queue.works.is_empty() && queue.closed)
    }

    /// Refuses later work. Queued work stays.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.room.close();
        self.received_room.close();
        self.arrived.notify_all();
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        let used = |received| {
            inbox_room(received).saturating_sub(self.rooms(received).available_permits())
        };
        used(false) + used(true)
    }

    fn rooms(&self, received: bool) -> &Arc<Semaphore> {
        if received {
            &self.received_room
        } else {
            &self.room
        }
    }

    pub(super) fn room_now(&self, bytes: usize, received: bool) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.rooms(received))
            .try_acquire_many_owned(room_of(bytes))
            .ok()
    }

    pub(super) async fn room(
        &self,
        bytes: usize,
        received: bool,
    ) -> Result<OwnedSemaphorePermit, WriteError> {
        if let Some(room) = self.room_now(bytes, received) {
            return Ok(room);
        }
        let room = Arc::clone(self.rooms(received)).acquire_many_owned(room_of(bytes));
        match tokio::time::timeout(INBOX_WAIT, room).await {
            Ok(Ok(room)) => Ok(room),
            Ok(Err(_)) => Err(WriteError::Closed),
            Err(_) => Err(WriteError::QueueFull {
                limit: inbox_room(received),
                waited: INBOX_WAIT,
            }),
        }
    }
}

fn room_of(bytes: usize) -> u32 {
    u32::try_from(inbox_cost(bytes)).unwrap_or(u32::MAX)
}
