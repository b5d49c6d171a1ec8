//! Listing, creating, changing and dropping databases.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A page of databases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Databases {
    pub databases: Vec<DatabaseSummary>,
    /// Pass this as `after` to get the next page.
    pub next: Option<String>,
}

/// A database. `digest`, `keys` and `revision` are null on a fleet member that has no copy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseSummary {
    pub digest: Option<String>,
    /// Standalone only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Fleet only: the default durability in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
    pub generation: u64,
    /// Fleet only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<u8>,
    pub id: String,
    pub keys: Option<u64>,
    pub name: String,
    pub open: bool,
    pub revision: Option<u64>,
    /// Standalone only: why the database cannot be opened, or null.
    #[serde(default, deserialize_with = "super::nullable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub unavailable: Option<Option<String>>,
}

/// The state of one replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseStats {
    pub ahead_author: Option<String>,
    /// Blocks stamped far ahead of this node's clock.
    pub ahead_blocks: u64,
    pub clock: String,
    /// Quarantined blocks that contradict merged blocks.
    pub contradictions: usize,
    pub digest: String,
    pub disk_bytes: u64,
    pub heads: usize,
    pub history_bytes: u64,
    pub id: String,
    pub keys: u64,
    pub log_floor: u64,
    pub name: String,
    pub pending_blocks: usize,
    pub pending_bytes: usize,
    pub replicas: usize,
    pub revision: u64,
    /// Under-replicated history.
    pub unsafe_bytes: u64,
    /// Hash of the version vector.
    pub vv_hash: String,
}

/// The settings of a fleet database to create or change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DatabaseSettings {
    /// `require(k)`, `prefer(k)` or `local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<u8>,
}

/// A database that was created or already existed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseCreated {
    /// Fleet only: the default durability in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<u8>,
    pub id: String,
    pub name: String,
}

/// The new holder count, or the new durability if only that changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseChanged {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<u8>,
    pub name: String,
}

/// A dropped database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseDropped {
    pub dropped: bool,
    pub name: String,
}
