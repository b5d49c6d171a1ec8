//! The replication protocol: gossip, sync and peer management, combined in [`machine::NetMachine`].

pub mod backend;
mod barrier;
mod budget;
mod catch_up;
pub mod gossip;
#[doc(hidden)]
pub mod internal;
pub mod lanes;
pub mod local;
pub mod machine;
mod peers;
pub mod ranges;
mod spans;
pub mod status;
pub mod sync;
#[doc(hidden)]
pub mod testing;

use std::collections::BTreeSet;

use crate::ids::PeerReplica;
pub use crate::ids::peer_in;
pub use crate::moment::Moment;

/// Per-peer access control. [`Gatekeeper`](access::Gatekeeper) applies a [`Policy`](access::Policy) to connections and protocols, and the
/// replication state machine applies it to databases.
pub mod access {
    pub use crate::access::{Access, AccessRules, Allow, Gatekeeper, LocalRole, Policy, Tier};
}

/// Replication limits: bounds on the memory, traffic and time that a peer can consume.
pub mod limits {
    pub use crate::limits::replication::*;
}

/// Wire encoding of sync frames and gossip messages.
pub mod wire {
    pub use crate::wire::*;
}

/// A timer for the session, peer or database that `id` names. Ordered by time first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Wakeup<T> {
    at: Moment,
    id: T,
}

/// Removes and returns the earliest timer, if it is due.
fn pop_due<T: Ord>(timers: &mut BTreeSet<Wakeup<T>>, now: Moment) -> Option<Wakeup<T>> {
    timers.first().filter(|it| it.at <= now)?;
    timers.pop_first()
}
