//! Range-based set reconciliation: a replica fetches only what differs from another's state.
//!
//! A state is an ordered set of [entries](Entry). The receiver keeps a *mirror* of the sender's state, which consists of its own
//! entries and of staged records that add or hide some.
//!
//! **The rule.** A *pass* compares every range of the mirror with one view of one sender, and corrects the ranges that differ.
//! Local commits do not change the mirror meanwhile, because each stages the entries that it
//! changes (see [`preserve`]). After a whole pass, the mirror therefore equals that view, and is
//! [joined](crate::snapshot::SnapshotJoin) like a snapshot.
//!
//! Between passes the staged records are only a cache. They may be stale, partly lost, or from other senders; the next pass then
//! corrects more. `kvdb/proto/src/replication/sync/catch_up/tests/model.rs` is the model.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "no part of the API; each function fails if its view does"
)]

mod entry;
mod header;
mod receiver;
mod sender;
mod slots;
pub(crate) mod source;

pub use entry::{Entry, MAX_POSITION_BYTES, Position, Span};
pub use header::{Goal, Header, Omit, may_hold_values_of};
pub use receiver::{Changes, Preserved, Split, Surveyed, preserve};
pub use sender::{Listed, Listing, Request, Response, Summary, Verdict, Wanted, respond};
pub use slots::{Mirror, MirrorError, RecordWrite};

/// A range with at most this many entries is listed instead of split. It is also the number of parts of a split.
pub const LEAF_ENTRIES: u64 = 8;
/// The number of entries in each of the ranges with which a pass begins.
pub const TOP_ENTRIES: u64 = 4_096;
/// The maximum number of entries that one survey or one comparison reads.
pub const MAX_COMPARED_ENTRIES: u64 = 64 * TOP_ENTRIES;
