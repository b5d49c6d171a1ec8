//! Fleets of kvdb nodes: database placement, quorum reads and writes, and failover.
//!
//! Each database has N holders and a write quorum W, set by its default [`Durability`]. A write is confirmed once W holders have
//! it on disk. Before serving a default call, a holder catches up with a read quorum, normally N − W + 1 holders including
//! itself. The quorums intersect, so the call observes every write confirmed before it began, through any member. Stale reads and
//! writes acknowledged by fewer than W holders are outside this guarantee.
//!
//! Applications use [`Fleet`]. It drives [`controller::Controller`], an I/O-free state machine that takes inputs, time and
//! randomness as arguments.

#![deny(missing_docs)]

pub mod barrier;
pub mod claims;
pub mod controller;
mod driver;
pub mod fleet;
mod ids;
pub mod limits;
mod links;
pub mod membership;
pub mod placement;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod replay;
pub mod routing;
pub mod wire;

#[cfg(test)]
mod testing;

pub use barrier::{Durability, Outcome, UnconfirmedReason};
pub use controller::{Controller, Input, Output};
pub use driver::new_request;
pub use fleet::{
    DatabaseSettings, Fleet, FleetError, Placement, ReadDone, ReadOptions, Reading, Serving,
    Unconfirmed, WriteDone, WriteOptions,
};
pub use ids::{Epoch, Moment, StoreId};
pub use kvdb::PeerId;
pub use wire::Refusal;
