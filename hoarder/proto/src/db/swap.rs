//! The decisions of a compare-and-swap loop.

use std::time::Duration;

use bytes::Bytes;
use crdt::{Backoff, Dot, Key};
use kvdb_proto::Op;

use super::ErrorKind;

/// Attempts of one update, and the longest random pause after each.
const MAX_ATTEMPTS: u32 = 200;
const CONTENTION: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));
/// Retries of an attempt with an unknown outcome.
pub const SWAP_RETRIES: u32 = 2;

/// What a database's `try_update` or `try_resolve` does with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Writes nothing.
    Keep,
    /// Puts this value.
    Put(Bytes),
    /// Deletes the key, with all its siblings.
    Delete,
}

impl Update {
    /// Converts a value to [`Self::Put`].
    pub fn put(value: impl Into<Bytes>) -> Self {
        Self::Put(value.into())
    }
}

/// Changes a key on the condition that its winner is unchanged.
#[derive(Debug)]
pub struct Swap {
    key: Key,
    count: usize,
    attempts: u32,
}

impl Swap {
    /// A put replaces the first `count` siblings.
    pub fn new(key: Key, count: usize) -> Self {
        Self {
            key,
            count,
            attempts: 0,
        }
    }

    /// The op for siblings with these dots, winner first, and the value that it puts. `None` if there is nothing to write.
    pub fn attempt(&mut self, mut old: Vec<Dot>, update: Update) -> Option<(Op, Option<Bytes>)> {
        let key = self.key.clone();
        let (op, value) = match update {
            Update::Put(value) => {
                old.truncate(self.count);
                (Op::put_keeping_expiry(key, value.clone()), Some(value))
            }
            Update::Delete if !old.is_empty() => (Op::delete(key), None),
            Update::Delete | Update::Keep => return None,
        };
        self.attempts += 1;
        let op = match old.first() {
            Some(winner) => op.if_match(*winner).seen(old),
            None => op.if_absent(),
        };
        Some((op, value))
    }

    /// The longest pause after a failed attempt; `None` if the error is final.
    pub fn pause_after(&self, kind: ErrorKind) -> Option<Duration> {
        (kind == ErrorKind::ConditionFailed && self.attempts < MAX_ATTEMPTS)
            .then(|| CONTENTION.after(self.attempts))
    }
}
