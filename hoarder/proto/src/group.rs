//! A database that standalone peers share by tickets. Each subscriber keeps a [`Group`], whose roster is a set of signed changes.
//!
//! **The rule.** Any writer can admit a node, remove it, or make it read-only. A node accepts a change, of the roster or of the
//! data, only if its sender or its author is a writer; so what a former writer did counts if a remaining writer received it before
//! hearing of the restriction, and a reader discards the rest.
//!
//! `tests.rs` is the model, and `docs/design/groups.md` has the reasons.

mod codec;
mod error;
mod machine;
mod roster;
#[cfg(test)]
mod tests;
mod ticket;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use codec::read_any;
pub use codec::{PROTOCOL, Request, Response};
pub use error::{GroupError, TicketRefusal};
pub use machine::{Group, Host, Rollback, missing, union, unsent, unsent_on_leaving};
pub use roster::{GroupId, Presence, Right, Roster, SubscriptionState};
pub use ticket::Ticket;

/// Most nodes with a copy of one database. Replication remembers the progress of that many absent peers.
pub const MAX_SUBSCRIBERS: usize = kvdb_proto::replication::limits::MAX_KNOWN_HOLDERS;
/// Most changes of a roster. Only half may be admissions, so that a full group can still remove its nodes.
pub const MAX_CHANGES: usize = 2_048;
/// Longest request or response. Unauthenticated peers can send a request.
pub const MAX_MESSAGE_BYTES: u64 = 2 << 20;
