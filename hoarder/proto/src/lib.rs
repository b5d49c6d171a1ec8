//! The fleet protocol without I/O: state machines and wire formats that take inputs, time and
//! randomness as arguments. The `hoarder` crate drives them on a node, and the simulator drives
//! them under virtual time. Applications use `hoarder`.

#![deny(missing_docs)]

pub mod agreement;
pub mod barrier;
pub mod claims;
pub mod controller;
mod ids;
mod interface;
pub mod join;
pub mod limits;
mod links;
pub mod member;
pub mod membership;
pub mod names;
pub mod placement;
pub mod read;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod replay;
pub mod replicas;
pub mod routing;
pub mod wire;

/// What the other crates of this workspace need. No part of the API: any release may change it.
#[doc(hidden)]
pub mod internal {
    pub use crate::wire::selection::{decode_keys, encode_keys};
}

#[cfg(test)]
mod testing;

pub use barrier::{Durability, Outcome, UnconfirmedReason};
pub use controller::Controller;
pub use ids::{Epoch, Moment, StoreId};
pub use interface::{Input, Output};
pub use kvdb_proto::PeerId;
pub use registry::DatabaseSettings;
pub use wire::Refusal;
