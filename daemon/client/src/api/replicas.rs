//! Edge replicas.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A fleet's edge replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EdgeReplicas {
    pub replicas: Vec<EdgeReplica>,
}

/// An edge replica, as a member sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EdgeReplica {
    /// Whether it is connected to this member. A replica needs only the holders of its databases.
    pub connected: bool,
    pub databases: Vec<String>,
    pub name: Option<String>,
    pub peer_id: String,
    pub read_only: bool,
}

/// The confirmation of a replica's removal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaRemoved {
    pub peer_id: String,
    pub removed: bool,
}

/// An edge replica's own state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaStatus {
    /// The granted names, including those that the fleet has not created.
    pub databases: Vec<String>,
    /// Time since a member responded; null if none has since the start.
    pub last_contact_seconds: Option<u64>,
    /// Why the replica cannot serve its databases. Being offline is not a cause.
    pub not_ready: Option<String>,
    pub read_only: bool,
    pub removed: bool,
}
