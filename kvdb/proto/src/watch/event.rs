//! Watch options and events.

use std::fmt;

use bytes::Bytes;
use crdt::{Dot, Key, Prefix, Stamp};

use super::WatchToken;

/// Where a watch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WatchFrom {
    /// With the first change after the call.
    #[default]
    Now,
    /// Lists a snapshot, emits [`WatchChange::Listed`], then streams later changes without gaps or duplicates.
    List,
    /// Resumes after the token, with the current state of each key changed since.
    Token(WatchToken),
}

/// Watch options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOptions {
    /// Only keys below this prefix, by the same rule as a listing.
    pub prefix: Prefix,
    /// Where to begin.
    pub from: WatchFrom,
    /// Omits values.
    pub keys_only: bool,
}

impl WatchOptions {
    /// Everything below the prefix from now on, with values.
    pub fn new(prefix: Prefix) -> Self {
        Self {
            prefix,
            from: WatchFrom::Now,
            keys_only: false,
        }
    }

    /// Sets the start position.
    #[must_use]
    pub fn from(mut self, from: WatchFrom) -> Self {
        self.from = from;
        self
    }

    /// Omits values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }
}

/// One event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    /// What happened.
    pub change: WatchChange,
    /// The position from which to resume after handling this event; `None` in the middle of a listing, and after a reset until the next
    /// change.
    pub token: Option<WatchToken>,
}

/// The payload of a watch event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchChange {
    /// The key has this winner now.
    Put(WatchPut),
    /// `get` finds nothing at the key now.
    Deleted(Key),
    /// The initial listing is complete; what follows are changes.
    Listed,
    /// Changes were missed: discard cached state and list again. Later events are new changes.
    Reset,
}

/// A key's winner, as `get` returns it.
#[derive(Clone, PartialEq, Eq)]
pub struct WatchPut {
    /// The key.
    pub key: Key,
    /// The block that put it.
    pub dot: Dot,
    /// That block's stamp.
    pub stamp: Stamp,
    /// Number of live values at the key.
    pub siblings: usize,
    /// Length of the value in bytes.
    pub len: u32,
    /// The value; `None` in a keys-only watch or above [`crate::limits::MAX_WATCH_VALUE_BYTES`]. Fetch it with `get`.
    pub value: Option<Bytes>,
}

impl fmt::Debug for WatchPut {
    // Values never appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "WatchPut({}, {} bytes, {})",
            self.key, self.len, self.dot
        )
    }
}
