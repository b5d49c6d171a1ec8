//! What keeps a node from serving its copies, in a form that it can report to other nodes.

use std::collections::BTreeSet;

use crdt::DatabaseId;

/// Members recognize a corrupt copy by this cause, so it is part of their protocol.
const CORRUPT: &str = "the copy is corrupt";

/// How a problem limits a copy. Each variant includes the effects of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Calls may have to wait, or go to another holder.
    Delayed,
    /// The disk has no space for new values.
    Full,
    /// The disk has no space for replicated values either, so the copy cannot acknowledge later writes.
    Behind,
    /// The store refuses all writes until the disk has space.
    NoSpace,
    /// The store refuses all writes for another reason.
    Failed,
    /// The copy cannot be opened.
    Unreadable,
}

/// One problem of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Impairment {
    /// Its effect.
    pub impact: Impact,
    /// The affected databases; `None` for all.
    pub databases: Option<BTreeSet<DatabaseId>>,
    /// Its cause, for people to read.
    pub cause: String,
}

impl Impairment {
    /// Copies that open, but in which the store has found corruption. They may still store writes and read their other keys, so no call
    /// is refused for them.
    #[must_use]
    pub fn corrupt(databases: BTreeSet<DatabaseId>) -> Self {
        Self {
            impact: Impact::Delayed,
            databases: Some(databases),
            cause: CORRUPT.to_owned(),
        }
    }

    /// The databases, if this comes from [`Self::corrupt`].
    #[must_use]
    pub fn corrupt_copies(&self) -> Option<&BTreeSet<DatabaseId>> {
        self.databases.as_ref().filter(|_| self.cause == CORRUPT)
    }
}
