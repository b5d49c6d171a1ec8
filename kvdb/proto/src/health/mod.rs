//! Decides whether a node replicates as it should, and if not, why.
//!
//! A driver passes a [`Sample`] to the [`Monitor`] about once a second, so requests and
//! replication do no work for monitoring.

mod breaks;
mod conditions;
mod generations;
mod idle;
mod impairment;
mod lag;
mod monitor;
mod reason;
mod sample;
pub(crate) mod subscriptions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use libp2p_identity::PeerId;

pub use conditions::{Condition, Findings, Subject};
pub(crate) use lag::blocks_beyond;
pub use monitor::{Monitor, sample_interval};
pub use reason::{Reason, Severity};
pub use sample::{
    Fault, FleetSample, MemberSample, NetworkSample, PeerSample, ReplicaPair, Sample,
};

/// Internals that kvdb's other crates use. They are not part of the public API, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use super::generations::{GenerationCheck, NamedGeneration, nearby_generations};
    pub use super::impairment::{Impact, Impairment};
    pub use super::sample::is_shut_out;
}

/// A node's health at the last sample.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Health {
    /// What needs attention, critical conditions first. Lists at most
    /// [`MAX_LISTED_CONDITIONS`](crate::limits::MAX_LISTED_CONDITIONS) per reason.
    pub conditions: Vec<Condition>,
    /// The number of conditions per active reason, including unlisted ones.
    pub counts: BTreeMap<Reason, usize>,
    /// The connected peers, and those that should be connected.
    pub peers: Vec<PeerHealth>,
}

impl Health {
    /// The severity of the worst condition; `None` if the node is healthy.
    pub fn severity(&self) -> Option<Severity> {
        self.counts.keys().map(|reason| reason.severity()).max()
    }

    /// The number of conditions with this reason.
    pub fn count(&self, reason: Reason) -> usize {
        self.counts.get(&reason).copied().unwrap_or(0)
    }
}

/// Replication with one peer, over the open databases that both nodes have.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerHealth {
    /// The peer.
    pub peer: PeerId,
    /// Its name in the fleet.
    pub name: Option<String>,
    /// Whether the sync stream is established.
    pub connected: bool,
    /// The number of shared databases.
    pub databases: usize,
    /// Blocks that the peer reported and this node lacks.
    pub behind_blocks: u64,
    /// Local blocks that the peer has not acknowledged.
    pub ahead_blocks: u64,
    /// How long ago this node first sampled a block that either node still lacks.
    pub lag: Duration,
    /// The age of the newest state that both nodes are known to have; `None` if they have not been
    /// in sync since this node started.
    pub last_sync: Option<Duration>,
}
