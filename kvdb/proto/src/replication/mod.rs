//! The replication protocol: gossip, sync and peer management, combined in [`machine::NetMachine`].

pub mod access;
pub mod backend;
mod barrier;
mod budget;
mod catch_up;
pub mod gossip;
#[doc(hidden)]
pub mod internal;
pub mod lanes;
pub mod limits;
pub mod local;
pub mod machine;
mod peers;
pub mod ranges;
pub mod status;
pub mod sync;
#[doc(hidden)]
pub mod testing;
pub mod wire;

use std::collections::BTreeSet;

use internal::PeerReplica;

pub use peers::peer_in;

/// Time elapsed since the driver started.
pub type Moment = std::time::Duration;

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
