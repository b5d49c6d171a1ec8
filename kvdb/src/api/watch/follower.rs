//! A polled watch, for callers with their own event loop that need every change up to the present.

use crdt::Prefix;
use kvdb_proto::error::ReadError;
use kvdb_proto::watch::{WatchChange, WatchError, Watcher};
use tokio::sync::OwnedSemaphorePermit;

use super::stream::Watching;
use crate::api::database::Database;

/// A polled watch that returns the changes since the previous poll. It has no event queue.
#[derive(Debug)]
pub struct Follower {
    database: Database,
    watcher: Watcher,
    _watching: Watching,
    _place: OwnedSemaphorePermit,
}

impl Database {
    /// Tracks future changes under a prefix. List the existing keys after this call.
    ///
    /// # Errors
    /// As [`Database::watch`].
    pub fn follow(&self, prefix: Prefix) -> Result<Follower, WatchError> {
        let (watching, place) = self.begin_watching()?;
        let now = self.watch_time();
        let mut watcher = self
            .shared()
            .recent(|recent| Watcher::new(prefix, false, recent.latest(), recent))
            .expiring_after(now);
        // Finds the first deadline. Nothing has changed or expired yet, so there are no events.
        self.with_view(|view| watcher.read(view, now))?;
        Ok(Follower {
            database: self.clone(),
            watcher,
            _watching: watching,
            _place: place,
        })
    }
}

impl Follower {
    /// Whether changes or expirations may be pending. Performs no I/O.
    pub fn has_changes(&mut self) -> bool {
        let watcher = &mut self.watcher;
        self.database.look(watcher) || watcher.is_due(self.database.watch_time())
    }

    /// Returns the current state of each key changed before the call, or [`WatchChange::Reset`] if the caller must list
    /// again. May block on disk I/O.
    ///
    /// # Errors
    /// The database is closed or unreadable. Changes consumed by a failed call are not returned again.
    pub fn changes(&mut self) -> Result<Vec<WatchChange>, ReadError> {
        let mut changes = Vec::new();
        while self.has_changes() {
            let watcher = &mut self.watcher;
            let now = self.database.watch_time();
            let events = self.database.with_view(|view| watcher.read(view, now))?;
            changes.extend(events.into_iter().map(|event| event.change));
        }
        Ok(changes)
    }
}
