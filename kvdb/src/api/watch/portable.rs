//! Issues and translates [`WatchCursor`]s on an open database.

use std::time::Duration;

use crdt::Dot;
use kvdb_proto::limits::WATCH_CURSOR_WINDOW;
use kvdb_proto::watch::{Recent, RecentWriters, WatchCursor, WatchError, WatchToken, Watcher};

use crate::api::database::Database;
use crate::maintenance::blocking;

/// How often a watch waits for replication at one log position. Without a limit, a position with many batches of events would cost one
/// round trip per batch.
const MAX_WAITS_PER_POSITION: u32 = 2;

/// Turns the successive tokens of one watch into cursors.
#[derive(Debug)]
pub struct WatchCursors {
    database: Database,
    writers: RecentWriters,
    last: Option<WatchCursor>,
    replication_timeout: Duration,
    replication: Replication,
    /// The number of cursors issued for the revision of `last`.
    issued: u32,
}

/// Whether waiting for peers is worthwhile.
#[derive(Debug, Clone, Copy)]
enum Replication {
    Unknown,
    /// Do not wait until a peer has acknowledged this block, since there may be no peer at all.
    Awaiting(Dot),
    Working,
}

impl WatchCursors {
    /// Creates the converter for one watch of this database. Another replica cannot resume from a position that covers blocks which only
    /// this replica has, so [`Self::of`] waits up to `replication_timeout` for a peer to acknowledge them. It skips the wait while the
    /// watch is far behind. It also skips the wait at the start and after a timeout, until a peer has acknowledged the block in question.
    #[must_use]
    pub fn new(database: Database, replication_timeout: Duration) -> Self {
        Self {
            database,
            writers: RecentWriters::default(),
            last: None,
            replication_timeout,
            replication: Replication::Unknown,
            issued: 0,
        }
    }

    /// The cursor for a token. If the log cannot be read this is the bare token, and the watch itself reports the error.
    pub async fn of(&mut self, token: WatchToken) -> WatchCursor {
        if let Some(last) = self.last.as_ref().filter(|last| last.token() == token) {
            return last.clone();
        }
        let Some(cursor) = self.cursor(token).await else {
            return token.into();
        };
        let same_position = self
            .last
            .as_ref()
            .is_some_and(|last| last.token().revision() == token.revision());
        self.issued = if same_position {
            self.issued.saturating_add(1)
        } else {
            1
        };
        let far_behind = token
            .seen
            .is_some_and(|(seen, _)| seen.saturating_sub(token.revision()) > WATCH_CURSOR_WINDOW);
        if !self.replication_timeout.is_zero()
            && !far_behind
            && self.issued <= MAX_WAITS_PER_POSITION
        {
            self.replication = self.replicate(&cursor).await;
        }
        self.last.insert(cursor).clone()
    }

    /// Reads the log only if necessary, because the switch to a blocking thread and back delays the event.
    async fn cursor(&mut self, token: WatchToken) -> Option<WatchCursor> {
        if let Some(cursor) = self.writers.next_cursor(token) {
            return Some(cursor);
        }
        let database = self.database.clone();
        let mut writers = std::mem::take(&mut self.writers);
        let read = crate::task::spawn_blocking(move || {
            (
                database.with_view(|view| writers.cursor(token, view)),
                writers,
            )
        });
        let Ok((Ok(cursor), writers)) = read.await else {
            return None;
        };
        self.writers = writers;
        Some(cursor)
    }

    async fn replicate(&self, cursor: &WatchCursor) -> Replication {
        let (Some(net), id) = (self.database.node().net(), self.database.id()) else {
            return Replication::Unknown;
        };
        match self.replication {
            Replication::Unknown => {
                return cursor
                    .dots()
                    .next()
                    .map_or(Replication::Unknown, Replication::Awaiting);
            }
            Replication::Awaiting(dot) => {
                let mut held = false;
                let mut look_once = |peers: Vec<_>| {
                    held = !peers.is_empty();
                    true
                };
                net.until_held(id, dot, &mut look_once).await;
                if !held {
                    return self.replication;
                }
            }
            Replication::Working => {}
        }
        let is_new = |dot: &Dot| {
            self.last
                .as_ref()
                .is_none_or(|last| last.dots().all(|known| known != *dot))
        };
        let deadline = tokio::time::sleep(self.replication_timeout).deadline();
        for dot in cursor.dots().filter(is_new).collect::<Vec<_>>() {
            let mut any = |peers: Vec<_>| !peers.is_empty();
            let held = net.until_held(id, dot, &mut any);
            if tokio::time::timeout_at(deadline, held).await.is_err() {
                return Replication::Awaiting(dot);
            }
        }
        Replication::Working
    }
}

impl Database {
    /// Translates a cursor from any replica into a token that resumes the watch on this replica. The resumed watch misses no change, but
    /// may repeat some. Waits up to `timeout` for blocks that the other replica had.
    ///
    /// # Errors
    /// [`WatchError::TooOld`] if this replica still lacks such blocks, or its log does not reach back to the cursor.
    pub async fn translate(
        &self,
        cursor: &WatchCursor,
        timeout: Duration,
    ) -> Result<WatchToken, WatchError> {
        // The translation below reports a block that did not arrive.
        futures::future::join_all(cursor.dots().map(|dot| self.wait_for(dot, timeout))).await;
        let database = self.clone();
        let token = cursor.token();
        let cursor = cursor.clone();
        let translated = blocking(move || {
            let latest = database.shared().recent(Recent::latest);
            database.with_view(|view| {
                if Watcher::can_resume(&token, latest, view)? {
                    Ok(Some(token))
                } else {
                    cursor.translate(latest, view)
                }
            })
        });
        translated.await?.ok_or(WatchError::TooOld { token })
    }
}
