//! What keeps a node from serving its copies, in a form that it can report to other nodes.

use std::collections::BTreeSet;

use crdt::DatabaseId;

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
