//! The options and results of calls.

use std::fmt;

use bytes::Bytes;
use crdt::{Dot, Expiry, Key, OpOutcome, Stamp};

/// A key with a value, as reads return it.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value; empty in a listing of keys only.
    pub value: Bytes,
    /// Length of the value in bytes, even if the value is omitted.
    pub len: u32,
    /// The dot of the write that stored the value.
    pub dot: Dot,
    /// That write's stamp.
    pub stamp: Stamp,
    /// When the value stops being visible, if ever.
    pub expiry: Option<Expiry>,
    /// Number of live values at the key. If they differ in their bytes or expiry, they are a conflict that a later write resolves.
    pub siblings: usize,
}

impl fmt::Debug for Entry {
    // Values never appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({}, {} bytes, {})", self.key, self.len, self.dot)
    }
}

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The dot of the write; `None` if there was nothing to write.
    pub dot: Option<Dot>,
    /// One outcome for each op, in the caller's order.
    pub ops: Vec<OpOutcome>,
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The key has this value now.
    Put(Entry),
    /// The key was deleted or has expired.
    Deleted(Key),
    /// All current values have been reported, and changes follow.
    Listed,
    /// Changes were missed. Discard the state built so far; the current values follow again.
    Reset,
}

/// The acknowledgements that a write waits for.
///
/// A database's default durability sets its write quorum W. Reads may miss a write that fewer than W holders acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// Wait until this many holders have the write on disk; report it as unconfirmed at the deadline.
    Require(u8),
    /// Wait until this many holders have the write on disk; at the deadline, succeed if the serving holder has it on disk.
    Prefer(u8),
    /// Wait only for the serving holder's disk.
    Local,
}

impl Durability {
    /// How many holders it waits for.
    #[must_use]
    pub fn needed(self) -> u8 {
        match self {
            Self::Require(k) | Self::Prefer(k) => k,
            Self::Local => 1,
        }
    }
}
