//! Ordered block delivery to the engine. Each session has one delivery in flight; later blocks are queued in batches small
//! enough to keep local write latency low.

use std::collections::{BTreeMap, VecDeque};

use crdt::{Block, DatabaseId, Source};

use super::limits::DELIVERY_BYTES;
use super::sync::SessionId;
use crate::engine::types::{Delivery, WriteError};

/// One session's blocks for the engine. `R` is a memory reservation held until they are merged.
#[derive(Debug)]
pub struct Load<R> {
    /// Echoed in the response.
    pub session: SessionId,
    /// The database.
    pub database: DatabaseId,
    /// The sender's number.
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
pub(super) struct Lanes<R>(BTreeMap<SessionId, VecDeque<Load<R>>>);

impl<R> Default for Lanes<R> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<R> Lanes<R> {
    /// Returns the load if it can be delivered now. Otherwise queues it, coalescing loads up to a
    /// size that does not stall the engine.
    pub(super) fn push(&mut self, load: Load<R>) -> Option<Load<R>> {
        let Some(lane) = self.0.get_mut(&load.session) else {
            self.0.insert(load.session, VecDeque::new());
            return Some(load);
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
        let lane = self.0.get_mut(&session)?;
        let next = lane.pop_front();
        if next.is_none() {
            self.0.remove(&session);
        }
        next
    }
}

/// Converts the engine's result to a session outcome; `None` if an immediate retry would also fail.
#[must_use]
pub fn outcome(answer: Result<Delivery, WriteError>, blocks: usize) -> Option<Delivery> {
    match answer {
        Ok(delivery) => Some(delivery),
        // Closed meanwhile, which ends the session by itself.
        Err(WriteError::Closed) => Some(Delivery::default()),
        // Treat overload like a full pending pool: sync resends the blocks.
        Err(WriteError::QueueFull { .. }) => Some(Delivery {
            dropped: blocks,
            ..Delivery::default()
        }),
        Err(_) => None,
    }
}
