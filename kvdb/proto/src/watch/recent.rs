//! A bounded buffer of one database's recently changed keys.

use std::collections::VecDeque;

use crdt::{Changes, Key};

use super::{Position, VvSum};
use crate::limits::{MAX_RECENT_BYTES, RECENT_TURN_BYTES};

/// Keys changed by recent turns, up to [`MAX_RECENT_BYTES`]. Watchers that are further behind read the log.
#[derive(Debug, Default)]
pub struct Recent {
    /// The latest revision, whether or not its changes are buffered.
    latest: u64,
    /// The version vector checksum at `latest`.
    sum: VvSum,
    /// All changes after this revision, up to `end`, are buffered.
    base: u64,
    end: Position,
    /// Only the turns that changed a key, so that renewals evict nothing from the buffer.
    turns: VecDeque<Changes>,
    bytes: usize,
    /// The number of times that the log was reset.
    resets: u64,
    /// The number of turns that shortened a lifetime, or added or removed a losing sibling.
    minor_changes: u64,
}

impl Recent {
    /// Creates an empty buffer at this revision and version vector checksum.
    #[must_use]
    pub fn new(revision: u64, sum: VvSum) -> Self {
        Self {
            latest: revision,
            sum,
            base: revision,
            end: Position {
                revision,
                dot: None,
                sum,
            },
            ..Self::default()
        }
    }

    /// Records a completed turn. `changes` is absent if the database was not watched.
    pub fn advance(&mut self, revision: u64, sum: VvSum, changes: Option<Changes>) {
        self.latest = self.latest.max(revision);
        self.sum = sum;
        let Some(mut changes) = changes else { return };
        if changes.from != self.end.revision {
            // The turns since `end` were not watched, so the buffer has a gap.
            self.forget(changes.from);
        }
        self.end = Position {
            revision: changes.to,
            dot: Some(changes.dot),
            sum,
        };
        if changes.keys.first().is_some_and(Key::is_reserved) {
            changes.keys.remove(0);
            self.minor_changes += 1;
        }
        if changes.keys.is_empty() {
            return;
        }
        self.bytes += cost(&changes);
        self.turns.push_back(changes);
        while self.bytes > MAX_RECENT_BYTES {
            let Some(oldest) = self.turns.pop_front() else {
                break;
            };
            self.bytes -= cost(&oldest);
            self.base = oldest.to;
        }
    }

    /// Records that a snapshot, restore or repair replaced the state, so watchers must list again. The revision must exceed
    /// all earlier ones, because revisions are never reused.
    pub fn reset(&mut self, revision: u64, sum: VvSum) {
        self.latest = revision;
        self.sum = sum;
        self.resets += 1;
        self.forget(revision);
    }

    /// Frees the buffer after the last watcher closes.
    pub fn clear(&mut self) {
        self.forget(self.latest);
        self.turns.shrink_to_fit();
    }

    fn forget(&mut self, revision: u64) {
        self.turns.clear();
        self.bytes = 0;
        self.base = revision;
        self.end = Position {
            revision,
            dot: None,
            sum: self.sum,
        };
    }

    /// The latest log position, with its dot if buffered.
    #[must_use]
    pub fn latest(&self) -> Position {
        let unnamed = Position {
            revision: self.latest,
            dot: None,
            sum: self.sum,
        };
        if self.end.revision == self.latest {
            self.end
        } else {
            unnamed
        }
    }

    /// The number of times that the log was reset.
    #[must_use]
    pub fn resets(&self) -> u64 {
        self.resets
    }

    pub(super) fn minor_changes(&self) -> u64 {
        self.minor_changes
    }

    /// The keys changed after a revision. `None` if the buffer does not reach back that far, or if the revision lies inside a turn: a key
    /// that one turn put and deleted is not among its keys, but a watcher positioned between the two writes has seen the put.
    pub(super) fn since(&self, revision: u64) -> Option<impl Iterator<Item = &Key>> {
        let first = self
            .turns
            .iter()
            .rev()
            .take_while(|turn| turn.to > revision)
            .last();
        let between = first.is_none_or(|turn| turn.from >= revision);
        let whole = revision >= self.base && self.end.revision == self.latest && between;
        whole.then(|| {
            self.turns
                .iter()
                .rev()
                .take_while(move |turn| turn.to > revision)
                .flat_map(|turn| &turn.keys)
        })
    }

    /// Approximate size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

fn cost(turn: &Changes) -> usize {
    let keys: usize = turn
        .keys
        .iter()
        .map(|key| key.as_bytes().len() + size_of::<Key>())
        .sum();
    RECENT_TURN_BYTES + keys
}
