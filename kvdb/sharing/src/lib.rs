//! Sharing: the state machines of a database that standalone peers share by tickets, without I/O. Each subscriber keeps a [`Group`], whose roster is a set of signed changes.
//!
//! **The rule.** The group's owner can admit a node, or *restrict* it: remove it or make it read-only. A restriction holds until a new
//! admission lifts it explicitly. A restricted node's blocks count if a remaining writer received them before hearing of the restriction;
//! the other nodes undo the rest. Two nodes exchange rosters before blocks, so each learns of the other's restrictions before it accepts
//! any data. A group that release 0.8.0 or earlier founded may have no owner. Every writer then admits and restricts, and a restricted
//! node's roster changes count as its blocks do; see [`Charter`].
//!
//! `tests.rs` is the model, and `docs/design/groups.md` has the reasons. The `kvdb` crate and the simulator drive this code. It is not part
//! of the API, and any release may change it; `hoarder::group` has the types that applications need.

#![deny(missing_docs)]

mod abridged;
mod addresses;
mod charter;
mod clash;
mod codec;
mod declaration;
mod departure;
mod dispute;
mod error;
mod exchange;
mod first_copy;
mod forwarding;
mod issuer;
mod machine;
mod membership;
mod moving;
mod names;
mod obstacle;
mod reach;
mod record;
mod redemption;
#[cfg(any(test, feature = "testing"))]
mod released;
mod revocation;
mod rollback;
mod roster;
mod search;
mod slots;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod ticket;
mod uses;
mod view;
mod voucher;

use crdt::{ReplicaId, VersionVector};
use kvdb_proto::replication::Moment;

pub use charter::{Charter, Founding};
pub use clash::{ClashResolution, NameClash};
#[cfg(any(test, feature = "fuzzing"))]
pub use codec::read_any;
pub use codec::{GroupProtocol, Request, Response};
pub use declaration::LocalCopy;
pub use departure::{Departure, DepartureStep};
pub use error::{GroupError, TicketRefusal};
pub use exchange::RosterCall;
pub use issuer::{IssuedTicket, TicketIssuer, TicketTerms};
pub use machine::{Group, Host};
pub use moving::ExtraBlocks;
pub use names::distinct_names;
pub use obstacle::Obstacle;
pub use reach::TicketReach;
pub use redemption::{REDEEM_TIMEOUT, Redemption, RedemptionStep};
pub use rollback::Rollback;
pub use roster::{GroupId, Presence, Right, Roster, SubscriptionState};
pub use slots::{MAX_SERVED, Slots};
pub use ticket::{Redeemer, Ticket};
pub use view::SubscriptionView;
pub use voucher::{TicketAdmission, Voucher};

/// Most nodes with a copy of one database. Replication remembers the progress of that many absent peers.
pub const MAX_SUBSCRIBERS: usize = kvdb_proto::replication::limits::MAX_KNOWN_HOLDERS;
/// Most changes of a roster. Only half may be admissions, so that a full group can still remove its nodes.
pub const MAX_CHANGES: usize = 2_048;
/// Longest request or response. Unauthenticated peers can send a request.
pub const MAX_MESSAGE_BYTES: u64 = 2 << 20;
/// Most entries of a version vector in a message or a record.
const MAX_VECTOR_ENTRIES: usize = 16_384;
/// Most cutoffs that one node declares. A cutoff is the last block that counts under one writer id of a restricted node. Beyond this limit,
/// the blocks of further writer ids are accepted only from a writer, or as ancestors of a block that counts.
const MAX_CUTOFFS: usize = 4_096;
/// Most cutoffs of a roster, so that it fits into a message.
const MAX_ROSTER_CUTOFFS: usize = 8 * MAX_CUTOFFS;
/// How long a command waits for a response from peers.
pub const PEER_TIMEOUT: Moment = Moment::from_secs(10);
/// How long an `Obstacle` must last before it ends a wait. Most obstacles disappear if a writer connects just after a reader.
pub const OBSTACLE_GRACE: Moment = Moment::from_secs(2);

/// The number of blocks in `wanted` that `present` lacks.
pub fn missing(wanted: &VersionVector, present: &VersionVector) -> u64 {
    let gap = |(replica, seq): (ReplicaId, u64)| seq.saturating_sub(present.get(&replica));
    wanted.iter().map(gap).fold(0, u64::saturating_add)
}

/// The union of version vectors: the blocks that at least one of them includes.
pub fn union<'a>(vectors: impl Iterator<Item = &'a VersionVector>) -> VersionVector {
    let mut all = VersionVector::default();
    vectors.for_each(|it| all.merge(it));
    all
}

fn bounded(blocks: &VersionVector) -> VersionVector {
    blocks.iter().take(MAX_VECTOR_ENTRIES).collect()
}
