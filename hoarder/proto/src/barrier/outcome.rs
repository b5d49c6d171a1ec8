//! How a write's wait at the barrier ends.

use crdt::Dot;
use kvdb_proto::PeerId;
use thiserror::Error;

/// Why a write is not confirmed. The write is committed on this node, and will be replicated unless the database is paused or private.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Error)]
#[non_exhaustive]
pub enum UnconfirmedReason {
    /// Too few holders had it on disk at the deadline.
    #[error("too few holders had it on disk at the deadline")]
    Deadline,
    /// The database was dropped while the write was waiting.
    #[error("the database was dropped while the write was waiting")]
    Dropped,
    /// The holders disagree on the decider for conditional writes.
    #[error("the holders disagree on the decider for conditional writes")]
    Views,
    /// A standalone peer has paused the database.
    #[error(
        "the database is paused, so the write stays on this node until `kvdb subscribe` resumes it"
    )]
    Paused,
    /// A standalone peer has not shared the database.
    #[error(
        "the database is private, so the write stays on this node until `kvdb share` gives it a subscriber"
    )]
    Private,
    /// A standalone peer is the only subscriber that may write.
    #[error(
        "this node is the only writer, and read-only subscribers confirm nothing; the write stays on this node, and `kvdb share` admits another writer"
    )]
    OnlyWriter,
    /// An absent member may have another attempt that would replace the key's value. Only a member of release 0.7.0 reports this.
    #[error(
        "an absent member may have another attempt of this request, which could still replace the key's value; a retry succeeds once that member is back or forgotten (see `kvdb members`), or the key has been put or deleted again"
    )]
    OtherAttempt,
}

/// The result of waiting at the barrier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The write's dot; `None` if the write was a no-op.
    pub dot: Option<Dot>,
    /// The holders known to have the write on disk or, for a no-op, the state that it observed.
    pub holders: Vec<PeerId>,
    /// `None` if the write is confirmed or its durability needs no confirmation.
    pub unconfirmed: Option<UnconfirmedReason>,
    /// The deadline passed with fewer acknowledgements than requested, which the durability allows.
    pub short: bool,
}
