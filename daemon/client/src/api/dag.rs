//! Heads, recent blocks and key history.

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

/// The most recently merged blocks. Children precede their parents.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecentBlocks {
    pub blocks: Vec<DagNode>,
}

/// A block's place in the DAG.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DagNode {
    pub block: BlockInfo,
    /// The encoded size.
    pub bytes: usize,
    /// No merged block builds on it.
    pub head: bool,
    /// The number of puts and deletes.
    pub ops: usize,
    /// The dots of the blocks that it links to.
    pub parents: Vec<String>,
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
