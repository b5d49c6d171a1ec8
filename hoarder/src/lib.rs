//! The hoarder: a fleet of nodes that decides who holds which database, and confirms a write only once enough holders have it
//! on disk.
//!
//! Everything that decides is a state machine: inputs, the time and random numbers go in, outputs come out.
//! [`controller::Controller`] is the one door; [`Fleet`] runs it on a node.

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
    DatabaseSettings, Fleet, FleetError, Placement, ReadDone, ReadOptions, Reading, Serving, Unconfirmed, WriteDone, WriteOptions,
};
pub use ids::{Epoch, Moment, StoreId};
pub use kvdb::PeerId;
pub use wire::Refusal;
