//! Edge replicas: nodes that sync named databases without being members.
//!
//! The registry stores each replica's [`ReplicaGrant`], from which every member derives its access rules. A replica cannot read
//! the registry, so its [`Follower`] polls members for the part that concerns it.

mod codec;
pub(crate) mod edge;
mod evictions;
mod follower;
mod health;
pub(crate) mod hold;
pub(crate) mod machine;
mod poller;
mod rebaser;
pub(crate) mod sample;
pub(crate) mod terms;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::{Multiaddr, PeerId};

#[cfg(any(test, feature = "fuzzing"))]
pub use codec::read_any;
pub use follower::Follower;

pub use crate::limits::{MAX_REPLICA_DATABASES, MAX_REPLICAS};
pub use crate::registry::ReplicaGrant;

type Roster = BTreeMap<PeerId, Vec<Multiaddr>>;

/// The protocol's name. Each stream carries one [`Poll`] and one [`Standing`].
pub const PROTOCOL: &str = "/kvdb/access/1";
/// Maximum size of an encoded [`Poll`].
pub const MAX_POLL_BYTES: u64 = 80 << 10;
/// Maximum size of an encoded [`Standing`].
pub const MAX_STANDING_BYTES: u64 = 4 << 20;
/// Time between polls.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for one poll.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// A request for the sender's [`Standing`], with the version vector hash of each of its databases. A holder reopens an idle
/// database whose hash differs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Poll(pub BTreeMap<DatabaseId, [u8; 32]>);

/// A node's relation to the fleet, according to one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// The member does not know the node as a replica, or has not synced its registry.
    Unknown,
    /// The node was a member or a replica, and is permanently removed.
    Removed,
    /// The node is a replica.
    Replica(Assignment),
}

/// The part of the registry that a replica needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The number of registry blocks that the member has merged, for choosing the most recent response.
    pub version: u64,
    /// Whether the replica's grant is read-only.
    pub read_only: bool,
    /// The members and their known addresses.
    pub members: BTreeMap<PeerId, Vec<Multiaddr>>,
    /// The granted databases.
    pub databases: BTreeMap<DatabaseName, Granted>,
}

/// The state of one database name in a replica's grant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Granted {
    /// The current generation. All lower generations have been dropped.
    pub generation: u64,
    /// Whether this generation has been created.
    pub exists: bool,
    /// The members that claim the database.
    pub holders: BTreeSet<PeerId>,
}
