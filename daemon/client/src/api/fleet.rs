//! Fleet membership, placement and recovery.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The fleet as one member sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FleetStatus {
    pub calls: usize,
    pub checked: bool,
    /// This member's claims, by state.
    pub claims: BTreeMap<String, usize>,
    pub cut_off: bool,
    pub databases: usize,
    pub draining: bool,
    pub epoch: String,
    /// Fewer than half of the members are live, so no database moves.
    pub frozen: bool,
    pub live: usize,
    pub members: usize,
    /// Only in `/v1/status`: why `/readyz` fails, or null.
    #[serde(default, deserialize_with = "super::nullable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub not_ready: Option<Option<String>>,
    pub serving: usize,
    pub settled: bool,
    /// Another node runs with this member's identity.
    pub twice: bool,
    /// Only in `/v1/status`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Vec<WaitingDatabase>>,
    pub waiting_writes: usize,
}

/// A database that is not served yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WaitingDatabase {
    pub cause: String,
    pub name: String,
}

/// The members of the fleet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    pub fleet: FleetStatus,
    pub members: Vec<Member>,
}

/// A fleet member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    pub capacity: Option<u64>,
    pub draining: bool,
    /// Unique in the fleet; null until the member has published a name.
    pub name: Option<String>,
    pub peer_id: String,
    /// `live`, `suspect`, `dead` or `twice` (duplicate identity).
    pub standing: String,
    /// Whether this member sent the response.
    pub this: bool,
    /// The member's failure domain, if it has one.
    pub zone: Option<String>,
}

/// An added member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberAdded {
    pub added: bool,
    pub peer_id: String,
}

/// A permanently removed member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberForgotten {
    pub forgotten: bool,
    pub peer_id: String,
}

/// Whether a member can stop now without costing a quorum.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CanStop {
    pub can_stop: bool,
    /// The first database or partition whose quorum needs the member.
    pub database: Option<String>,
    pub peer_id: String,
    /// Why the member cannot stop.
    pub reason: Option<String>,
}

/// Starts or stops draining a member. By default, the receiving member starts draining.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draining: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_id: Option<String>,
}

/// Whether a member is draining.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainState {
    pub draining: bool,
    pub peer_id: String,
}

/// A page of placements.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Placements {
    pub databases: Vec<Placement>,
    pub next: Option<String>,
}

/// The settings and holders of a fleet database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Placement {
    /// The database has default settings, so `holders` and `durability` grow with the fleet.
    #[serde(default)]
    pub automatic: bool,
    pub claims: Vec<Claim>,
    pub declined: Vec<String>,
    pub desired: Vec<String>,
    pub durability: String,
    pub generation: u64,
    pub holders: u8,
    pub id: String,
    /// The names of the members listed here, by peer id.
    #[serde(default)]
    pub member_names: BTreeMap<String, String>,
    pub name: String,
    pub ready: Vec<String>,
}

/// The response to `/v1/fleet/placement`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlacementsResponse {
    pub databases: Vec<PlacementResponse>,
    pub next: Option<String>,
}

/// A database's placement, with its voters and fault tolerance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlacementResponse {
    #[serde(flatten)]
    pub placement: Placement,
    /// How many more members can fail before default calls do; null if the database lacks a quorum now. A partitioned database
    /// reports its weakest partition. Absent up to release 0.4.0.
    #[serde(default, deserialize_with = "super::nullable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<usize>)]
    pub survives: Option<Option<usize>>,
    /// One set for each partition, or two while its voters change. Calls then need a quorum of both.
    #[serde(default)]
    pub voters: Vec<Voters>,
}

impl From<Placement> for PlacementResponse {
    fn from(placement: Placement) -> Self {
        Self {
            placement,
            survives: None,
            voters: Vec::new(),
        }
    }
}

/// The holders that count in a database's quorums.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Voters {
    /// The database or partition.
    pub name: String,
    pub peer_ids: Vec<String>,
    pub write_quorum: u8,
}

/// The claims on a page of databases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Claims {
    pub claims: Vec<Claim>,
    pub next: Option<String>,
}

/// A member's claim on a database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Claim {
    pub id: String,
    pub member_name: Option<String>,
    pub name: String,
    pub peer_id: String,
    /// `joining`, `ready` or `leaving`.
    pub state: String,
    pub store: String,
    pub wanted: bool,
    pub was_ready: bool,
}

/// The members that a recovery may forget.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    pub forget: Vec<String>,
}

/// What a recovery would change, or has changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPlan {
    pub state: RecoveryState,
    pub majority_lost: bool,
    pub present: Vec<String>,
    pub forget: Vec<String>,
    pub databases: Vec<DatabaseRecovery>,
}

/// The recovery plan for one database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseRecovery {
    pub name: String,
    pub holders: u8,
    pub durability: String,
    pub trusted: Vec<TrustedCopy>,
    pub lost: Vec<String>,
    pub risk: Risk,
}

/// A copy from which a database is recovered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TrustedCopy {
    pub peer_id: String,
    /// `intact`, `restored` or `unverified`.
    pub kind: String,
    pub blocks: u64,
}

/// Whether a recovery plan was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryState {
    NoChanges,
    Planned,
    Applied,
}

/// What a recovery may lose. A client must not approve a risk that it cannot parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Risk {
    UnconfirmedWrites,
    ConfirmedWrites,
    NoCopy,
}
