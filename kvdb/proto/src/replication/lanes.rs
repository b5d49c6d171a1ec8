//! Ordered block delivery to the engine. Each session has one delivery in flight; later blocks are queued in batches small
//! enough to keep local write latency low.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crdt::{Block, DatabaseId, Source};

use super::sync::SessionId;
use crate::engine::types::{Delivery, WriteError};
use crate::limits::replication::{DELIVERY_BYTES, MAX_REPLICA_DELIVERIES};

/// One session's blocks for the engine. `R` is a memory reservation held until they are merged.
#[derive(Debug)]
pub struct Load<R> {
    /// Echoed in the response.
    pub session: SessionId,
    /// The database.
    pub database: DatabaseId,
    /// The engine's id for the sending peer.
    pub source: Source,
    /// The blocks, in the order in which they came.
    pub blocks: Vec<Block>,
    /// Total size of those blocks in bytes.
    pub bytes: u64,
    /// Reservations released after delivery.
    pub room: Vec<R>,
}

/// The sessions with a delivery in flight, each with its queued deliveries.
#[derive(Debug)]
pub(super) struct Lanes<R> {
    queues: BTreeMap<SessionId, VecDeque<Load<R>>>,
    /// The sessions of edge replicas that have a delivery in the engine; at most `MAX_REPLICA_DELIVERIES`.
    replicas: BTreeSet<SessionId>,
    /// The next deliveries of the edge replicas that wait for a slot in `replicas`, served round robin.
    waiting: VecDeque<Load<R>>,
}

impl<R> Default for Lanes<R> {
    fn default() -> Self {
        Self {
            queues: BTreeMap::new(),
            replicas: BTreeSet::new(),
            waiting: VecDeque::new(),
        }
    }
}

impl<R> Lanes<R> {
    /// Returns the load if it can be delivered now. Otherwise queues it, coalescing loads up to a
    /// size that does not stall the engine.
    pub(super) fn push(&mut self, load: Load<R>, is_replica: bool) -> Option<Load<R>> {
        let Some(lane) = self.queues.get_mut(&load.session) else {
            self.queues.insert(load.session, VecDeque::new());
            return if is_replica {
                self.take_turns(Some(load))
            } else {
                Some(load)
            };
        };
        match lane
            .back_mut()
            .filter(|waiting| waiting.bytes + load.bytes <= DELIVERY_BYTES)
        {
            Some(waiting) => {
                waiting.blocks.extend(load.blocks);
                waiting.bytes += load.bytes;
                waiting.room.extend(load.room);
            }
            None => lane.push_back(load),
        }
        None
    }

    /// Completes a delivery and returns the next queued one.
    pub(super) fn done(&mut self, session: SessionId) -> Option<Load<R>> {
        let lane = self.queues.get_mut(&session)?;
        let next = lane.pop_front();
        if next.is_none() {
            self.queues.remove(&session);
        }
        if self.replicas.remove(&session) {
            self.take_turns(next)
        } else {
            next
        }
    }

    fn take_turns(&mut self, load: Option<Load<R>>) -> Option<Load<R>> {
        self.waiting.extend(load);
        if self.replicas.len() >= MAX_REPLICA_DELIVERIES {
            return None;
        }
        let next = self.waiting.pop_front()?;
        self.replicas.insert(next.session);
        Some(next)
    }
}

/// Converts the engine's result to a session outcome; `None` if an immediate retry would also fail.
#[must_use]
pub fn outcome(answer: Result<Delivery, WriteError>, blocks: usize) -> Option<Delivery> {
    match answer {
        Ok(delivery) => Some(delivery),
        // The database was closed meanwhile, which ends the session anyway.
        Err(WriteError::Closed) => Some(Delivery::default()),
        // Treat overload like a full pending pool: sync resends the blocks.
        Err(WriteError::QueueFull { .. }) => Some(Delivery {
            dropped: blocks,
            ..Delivery::default()
        }),
        Err(_) => None,
    }
}
