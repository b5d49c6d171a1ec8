//! Heads, recent blocks and key history. None includes values, so deleted data stays unreadable.

use crdt::{Block, Change, Op};
use kvdb::internal::Dag;
use kvdb::{BlockInfo, DagNode, Database, HistoryItem, Key, ReadError};
use kvdb_client::api::{self, internal};

use super::budget::Resource;
use super::grant::Target;
use super::read::{Read, ReadResult};

/// The keys that describe a block.
const BLOCK_KEYS: usize = 3;

impl Read<'_> {
    pub(crate) async fn heads(&self) -> ReadResult<api::Heads> {
        let (service, reader) = self.open().await?;
        service.require_plain(&self.database)?;
        let heads = self.served(service, reader.heads().await)?;
        Ok(heads.map(|heads| api::Heads {
            heads: heads.iter().map(describe).collect(),
        }))
    }

    pub(crate) async fn recent_blocks(
        &self,
        limit: u8,
        with_keys: bool,
    ) -> ReadResult<internal::RecentBlocks> {
        let (service, reader) = self.open().await?;
        service.require_plain(&self.database)?;
        let _slot = self.caller.slot(Resource::Listings).await?;
        let mut nodes = self.served(service, reader.recent_blocks(limit).await)?;
        // A forwarded read carries no keys, so they come from the local copy.
        let copy = if with_keys {
            let copy = service.database(&self.database).served().await;
            copy.map_err(|it| service.problem(&self.database, it))?
        } else {
            None
        };
        let found = std::mem::take(&mut nodes.value);
        let blocks = self.caller.compute(move || {
            let blocks = found.iter().map(|node| dag_node(node, copy.as_ref()));
            Ok(blocks.collect::<Result<Vec<_>, _>>()?)
        });
        let blocks = blocks.await?;
        Ok(nodes.map(|_| internal::RecentBlocks { blocks }))
    }

    pub(crate) async fn history(&self, key: &Key, limit: usize) -> ReadResult<api::KeyHistory> {
        let (service, reader) = self.open_for(Target::Key(key)).await?;
        let _slot = self.caller.slot(Resource::Listings).await?;
        let items = self.served(service, reader.history(key, limit).await)?;
        Ok(items.map(|items| api::KeyHistory {
            changes: items.iter().filter_map(change).collect(),
            compacted: items.contains(&HistoryItem::Gap),
            more: items.len() == limit,
        }))
    }
}

fn dag_node(node: &DagNode, copy: Option<&Database>) -> Result<internal::DagNode, ReadError> {
    let block = copy.map_or(Ok(None), |copy| Dag::block_at(copy, &node.block.dot))?;
    Ok(internal::DagNode {
        block: describe(&node.block),
        bytes: node.bytes,
        head: node.head,
        keys: block.as_ref().map(block_keys),
        ops: node.ops,
        parents: node.parents.iter().map(ToString::to_string).collect(),
    })
}

fn block_keys(block: &Block) -> Vec<internal::BlockKey> {
    let ops = block.ops().iter().filter(|op| !op.key.is_reserved());
    let changes = ops.clone().filter(|op| op.touch().is_none());
    let ops = changes.chain(ops.filter(|op| op.touch().is_some()));
    ops.take(BLOCK_KEYS).map(block_key).collect()
}

fn block_key(op: &Op) -> internal::BlockKey {
    let kind = match op.change {
        Change::Put { .. } => "put",
        Change::Tombstone if op.touch().is_some() => "touch",
        Change::Tombstone => "delete",
    };
    internal::BlockKey {
        key: op.key.to_string(),
        op: kind.to_owned(),
    }
}

fn change(item: &HistoryItem) -> Option<api::KeyChange> {
    let (op, block, length) = match item {
        HistoryItem::Put(block, length) => ("put", block, Some(*length as u64)),
        HistoryItem::Delete(block) => ("delete", block, None),
        HistoryItem::Gap => return None,
    };
    Some(api::KeyChange {
        block: describe(block),
        length,
        op: op.to_owned(),
    })
}

fn describe(block: &BlockInfo) -> api::BlockInfo {
    api::BlockInfo {
        author: block.author.map(|peer| peer.to_string()),
        cid: block.hash.cid().to_string(),
        dot: block.dot.to_string(),
        stamp: block.stamp.to_string(),
    }
}
