//! Health conditions and replication lag.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Whether a node replicates as it should, and why not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// `ok`, `warning` or `critical`.
    pub state: String,
    /// Critical conditions first, and at most 16 per reason.
    pub conditions: Vec<HealthCondition>,
    /// The number of conditions per active reason, including unlisted ones.
    pub counts: BTreeMap<String, usize>,
    /// The connected peers, and those that should be connected.
    pub peers: Vec<PeerHealth>,
}

/// A problem that needs attention.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HealthCondition {
    /// A stable name, such as `isolated`.
    pub reason: String,
    /// `warning` or `critical`.
    pub severity: String,
    /// The cause and the next step.
    pub message: String,
    pub peer_id: Option<String>,
    pub database: Option<String>,
    /// How long the problem has lasted.
    pub seconds: u64,
}

/// Replication with one peer, over the open databases that both nodes have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerHealth {
    pub peer_id: String,
    pub name: Option<String>,
    pub connected: bool,
    pub databases: usize,
    /// Blocks that the peer reported and this node lacks.
    pub behind_blocks: u64,
    /// Local blocks that the peer has not acknowledged.
    pub ahead_blocks: u64,
    /// How long blocks have been outstanding in either direction.
    pub lag_seconds: f64,
    /// Null if the nodes have not been in sync since this one started.
    pub last_sync_seconds: Option<f64>,
}
