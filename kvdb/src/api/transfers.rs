//! Progress of the copies that catch up by transferring rows instead of blocks.

use kvdb_proto::replication::internal::Transfer;

use super::node::Node;
use crate::transport::NetHandle;

/// The row transfers that this node is receiving or waiting for. Copies that catch up by fetching blocks are not listed.
pub fn transfers(node: &Node) -> Vec<Transfer> {
    let net = node.inner().net();
    net.map(NetHandle::transfers).unwrap_or_default()
}

/// Whether a copy cannot catch up because the missing data does not fit on its disk.
pub fn lacks_space(node: &Node, database: &crdt::DatabaseId) -> bool {
    let shard = node.inner().shards.of(database);
    shard.is_some_and(|shard| shard.oversized().any(|id| id == *database))
}
