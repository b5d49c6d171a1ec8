//! Heads and key history.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The identity and origin of a block.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BlockInfo {
    /// The peer id of the node that signed the block.
    pub author: Option<String>,
    pub cid: String,
    pub dot: String,
    pub stamp: String,
}

/// The blocks that no other block builds on, latest first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Heads {
    pub heads: Vec<BlockInfo>,
}

/// The retained changes of a key, most recently merged first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyHistory {
    pub changes: Vec<KeyChange>,
    /// The scan met history that this replica does not have, so changes may be missing.
    pub compacted: bool,
    /// The scan stopped at the limit, so there may be older changes.
    pub more: bool,
}

/// One write to a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyChange {
    pub block: BlockInfo,
    /// The length of a put's value.
    pub length: Option<u64>,
    /// `put` or `delete`.
    pub op: String,
}
