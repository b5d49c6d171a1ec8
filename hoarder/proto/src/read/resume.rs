//! Tracks a watch's position, so that it can continue on another holder.

use std::time::Duration;

use crdt::mutation::Defect;
use kvdb_proto::{WatchChange, WatchCursor, WatchFrom, WatchOptions};

use super::reported::Reported;
use super::{FailureKind, Query, ReadFailure, WatchUpdate};
use crate::limits::{MAX_FORWARDS, WATCH_CHECK_INTERVAL};

/// Progress through the changes between the cursor and the present, which a reopened watch reports first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replay {
    /// The next update is the new holder's position.
    Opening,
    Running,
    /// The last update advanced the position, and so ended the replay.
    Ending,
    Over,
}

/// The requester's state of one watch.
#[derive(Debug)]
pub struct WatchResume {
    /// The options with which the watch is opened when there is no position.
    restart: WatchOptions,
    relist: bool,
    /// The position after the last delivered update.
    position: Option<WatchCursor>,
    /// Immediate failures since the position last advanced.
    failures: u32,
    reported: Reported,
    replay: Replay,
}

impl WatchResume {
    /// Starts tracking a watch. `resume` overrides `options.from`. A watch that loses its position repeats its initial listing if that was
    /// unfinished, and with `relist` even if it was finished.
    pub fn new(options: WatchOptions, resume: Option<WatchCursor>, relist: bool) -> Self {
        let (token, restart) = match options.from {
            WatchFrom::Token(token) => (Some(token.into()), options.from(WatchFrom::Now)),
            WatchFrom::Now | WatchFrom::List => (None, options),
        };
        Self {
            restart,
            relist,
            position: resume.or(token),
            failures: 0,
            reported: Reported::default(),
            replay: Replay::Over,
        }
    }

    /// The query that opens the watch at its current position.
    pub fn query(&self) -> Query {
        let mut options = self.restart.clone();
        if let Some(cursor) = &self.position {
            if Defect::WatchResumesFromNow.is_active() {
                return Query::Watch(options.from(WatchFrom::Now), None);
            }
            options.from = WatchFrom::Token(cursor.token());
        }
        Query::Watch(options, self.position.clone())
    }

    /// Whether reopening misses no change. Otherwise the consumer must first receive a reset.
    pub fn is_resumable(&self) -> bool {
        self.position.is_some()
    }

    /// Discards a position from which no holder can resume.
    pub fn restart(&mut self) {
        self.position = None;
    }

    /// Records an update that the consumer has received.
    pub fn delivered(&mut self, update: &WatchUpdate) {
        match update.change {
            Some(WatchChange::Listed) if !self.relist => self.restart.from = WatchFrom::Now,
            Some(WatchChange::Reset) => (self.position, self.reported) = Default::default(),
            _ => {}
        }
        self.replay = match self.replay {
            Replay::Opening => Replay::Running,
            Replay::Running if update.change.is_some() => {
                let revision = |cursor: &WatchCursor| cursor.token().revision();
                if update.cursor.as_ref().map(revision) == self.position.as_ref().map(revision) {
                    Replay::Running
                } else {
                    Replay::Ending
                }
            }
            _ => Replay::Over,
        };
        if let Some(cursor) = &update.cursor
            && let Some(previous) = self.position.replace(cursor.clone())
            && previous.token().revision() < cursor.token().revision()
        {
            self.failures = 0;
        }
    }

    /// Records a failure, and returns whether to reopen the watch. `waited` is how long the watch had waited for an update. An error that
    /// keeps recurring at once, such as a corrupt block, must reach the consumer.
    pub fn interrupted(&mut self, failure: &ReadFailure, waited: Duration) -> bool {
        self.replay = Replay::Opening;
        self.failures = if waited < WATCH_CHECK_INTERVAL {
            self.failures + 1
        } else {
            0
        };
        failure.kind != FailureKind::Dropped && self.failures <= MAX_FORWARDS
    }

    /// Records an event that is meant for the consumer, and returns whether to drop it because it duplicates the key's last event.
    #[doc(hidden, alias = "internal")]
    pub fn is_repeat(&mut self, update: &WatchUpdate) -> bool {
        // Outside a replay, a second deletion is no duplicate: it stands for a put and a delete that were coalesced, and the consumer may have
        // read the put's value.
        let is_deletion = matches!(update.change, Some(WatchChange::Deleted(_)));
        let is_new = is_deletion && update.expiry.is_none() && self.replay == Replay::Over;
        self.reported.repeats(update) && !is_new
    }
}
