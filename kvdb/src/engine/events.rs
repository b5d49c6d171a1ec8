//! The channel that carries engine events to replication. Sending never blocks, because unread events are coalesced.

use std::sync::Arc;

use kvdb_proto::engine::events::EventBuffer;
use kvdb_proto::engine::types::EngineEvent;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The engine's end of the channel.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventSender(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    more: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Whether there is a receiver. A node without a network buffers nothing.
    read: bool,
    ended: bool,
    buffer: EventBuffer,
}

/// The single consumer of engine events.
#[derive(Debug)]
pub struct EventReceiver(Arc<Shared>);

impl EventSender {
    /// Creates the receiver and starts buffering. The caller must send `Opened` events for the databases that are already open.
    pub(crate) fn feed(&self) -> EventReceiver {
        self.0.waiting.lock().read = true;
        EventReceiver(Arc::clone(&self.0))
    }

    /// Closes the channel.
    pub(crate) fn end(&self) {
        self.0.waiting.lock().ended = true;
        self.0.more.notify_one();
    }

    /// Buffers events if there is a receiver. Call [`Self::notify`] afterwards.
    pub(crate) fn put(&self, gather: impl FnOnce(&mut EventBuffer)) {
        let mut waiting = self.0.waiting.lock();
        if waiting.read {
            gather(&mut waiting.buffer);
        }
    }

    /// Wakes the receiver if there are unread events.
    pub(crate) fn notify(&self) {
        let unread = !self.0.waiting.lock().buffer.is_empty();
        if unread {
            self.0.more.notify_one();
        }
    }
}

impl EventReceiver {
    /// Waits for events; `None` once the engine has stopped.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<Vec<EngineEvent>> {
        loop {
            {
                let mut waiting = self.0.waiting.lock();
                if !waiting.buffer.is_empty() {
                    return Some(waiting.buffer.take());
                }
                if waiting.ended {
                    return None;
                }
            }
            self.0.more.notified().await;
        }
    }
}
