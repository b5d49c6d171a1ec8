//! Heads, recent blocks and key history. None includes values, so deleted data stays unreadable.

use kvdb::{BlockInfo, DagNode, HistoryItem, Key};
use kvdb_client::api;

use super::budget::Resource;
use super::grant::Target;
use super::read::{Read, ReadResult};

impl Read<'_> {
    pub(crate) async fn heads(&self) -> ReadResult<api::Heads> {
        let (service, reader) = self.open().await?;
        service.require_plain(&self.database)?;
        let heads = self.served(service, reader.heads().await)?;
        Ok(heads.map(|heads| api::Heads {
            heads: heads.iter().map(describe).collect(),
        }))
    }

    pub(crate) async fn recent_blocks(&self, limit: u8) -> ReadResult<api::RecentBlocks> {
        let (service, reader) = self.open().await?;
        service.require_plain(&self.database)?;
        let _slot = self.caller.slot(Resource::Listings).await?;
        let nodes = self.served(service, reader.recent_blocks(limit).await)?;
        Ok(nodes.map(|nodes| api::RecentBlocks {
            blocks: nodes.iter().map(dag_node).collect(),
        }))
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

fn dag_node(node: &DagNode) -> api::DagNode {
    api::DagNode {
        block: describe(&node.block),
        bytes: node.bytes,
        head: node.head,
        ops: node.ops,
        parents: node.parents.iter().map(ToString::to_string).collect(),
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
