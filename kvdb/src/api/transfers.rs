//! The progress of the copies that catch up by rows.

use kvdb_proto::replication::internal::Transfer;

use super::node::Node;
use crate::transport::NetHandle;

/// The copies that this node is receiving or waiting for. Gaps that blocks fill are not listed.
pub fn transfers(node: &Node) -> Vec<Transfer> {
    let net = node.inner().net();
    net.map(NetHandle::transfers).unwrap_or_default()
}

/// Whether a copy cannot catch up, because what it lacks does not fit on its disk.
pub fn lacks_space(node: &Node, database: &crdt::DatabaseId) -> bool {
    let shard = node.inner().shards.of(database);
    shard.is_some_and(|it| it.oversized().any(|id| id == *database))
}
