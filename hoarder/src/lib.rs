//! Fleets of kvdb nodes: database placement, quorum reads and writes, and failover.
//!
//! Each database has N holders and a write quorum W, set by its default [`Durability`]. A write is confirmed once W holders have
//! it on disk. Before serving a default call, a holder catches up with a read quorum, normally N − W + 1 holders including
//! itself. The quorums intersect, so the call observes every write confirmed before it began, through any member. Stale reads and
//! writes acknowledged by fewer than W holders are outside this guarantee.
//!
//! Start with [`Fleet`]. The protocol's state machines are in the `hoarder-proto` crate.

#![deny(missing_docs)]

mod compat;
mod driver;
mod error;
pub mod fleet;
pub mod join;
pub mod read;
mod replica;
mod types;

#[doc(hidden)]
pub use compat::*;
pub use driver::new_request;
pub use fleet::{
    DatabaseSettings, Fleet, FleetError, Placement, ReadDone, ReadOptions, Reading, Serving,
    Unconfirmed, WriteDone, WriteOptions,
};
pub use hoarder_proto::claims::ClaimOptions;
pub use hoarder_proto::controller::{
    DatabaseView, FleetStats, MemberView, Options, OptionsError, RegistryError,
};
pub use hoarder_proto::membership::{MemberState, MembershipOptions};
pub use hoarder_proto::names::{MemberName, MemberNames, NameError, Zone};
pub use hoarder_proto::replicas::ReplicaGrant;
pub use hoarder_proto::{Durability, PeerId, Refusal, UnconfirmedReason, limits, recovery};
pub use read::DeleteFailure;
pub use replica::{Replica, ReplicaStatus};
