//! The replication protocol: gossip, sync and peer management, combined in [`machine::NetMachine`].

pub mod access;
pub mod backend;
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

pub use peers::peer_in;

/// Time elapsed since the driver started.
pub type Moment = std::time::Duration;

/// Removes and returns the earliest timer, if it is due.
fn pop_due<T: Ord>(timers: &mut BTreeSet<(Moment, T)>, now: Moment) -> Option<(Moment, T)> {
    timers.first().filter(|(at, _)| *at <= now)?;
    timers.pop_first()
}
