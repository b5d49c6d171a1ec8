//! Reads a replica's heads, its recent blocks, and a key's changes from the retained blocks.

use std::collections::BTreeSet;

use crdt::{Block, BlockHash, Change, Dot, Key, Stamp, View};

use crate::PeerId;
use crate::error::ReadError;
use crate::error::read_error;
use crate::identity::peer_of;

/// Log entries that one step of a history scan reads. Blocks are decoded one at a time.
const STEP_ENTRIES: u16 = 256;
/// Block bytes after which [`recent_blocks`] stops reading.
const RECENT_BYTES: usize = 16 << 20;

/// The identity and origin of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockInfo {
    /// The block's dot.
    pub dot: Dot,
    /// The block's hash; see [`BlockHash::cid`].
    pub hash: BlockHash,
    /// The writer's clock.
    pub stamp: Stamp,
    /// The node that signed the block, if known.
    pub author: Option<PeerId>,
}

impl BlockInfo {
    fn of(block: &Block) -> Self {
        Self {
            dot: block.dot(),
            hash: block.hash(),
            stamp: block.stamp(),
            author: peer_of(&block.author().public_key),
        }
    }
}

/// A block's place in the DAG, without its keys and values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DagNode {
    /// The block.
    pub block: BlockInfo,
    /// The blocks that it links to.
    pub parents: Vec<Dot>,
    /// No merged block builds on it.
    pub head: bool,
    /// The number of puts and deletes.
    pub ops: usize,
    /// The encoded size.
    pub bytes: usize,
}

/// An item of a key's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryItem {
    /// A value of this length was written.
    Put(BlockInfo, usize),
    /// Values were deleted, by a client or after they expired.
    Delete(BlockInfo),
    /// Changes may be missing here, because blocks were compacted or replaced by a snapshot.
    Gap,
}

/// The replica's heads, latest stamp first.
///
/// # Errors
/// If the store cannot be read.
pub fn heads(view: &impl View) -> Result<Vec<BlockInfo>, ReadError> {
    let state = view.state().map_err(|error| read_error(&error))?;
    let heads = state.heads.iter().map(|(dot, head)| BlockInfo {
        dot: *dot,
        hash: head.hash,
        stamp: head.stamp,
        author: state
            .vv
            .get(&dot.replica)
            .and_then(|entry| peer_of(&entry.author.public_key)),
    });
    let mut heads: Vec<_> = heads.collect();
    heads.sort_by_key(|head| std::cmp::Reverse(head.stamp));
    Ok(heads)
}

/// Up to `limit` retained blocks, most recently merged first, so that children precede their parents. Returns
/// fewer once it has read 16 MiB.
///
/// # Errors
/// If the store cannot be read or a block is corrupt.
pub fn recent_blocks(view: &impl View, limit: u8) -> Result<Vec<DagNode>, ReadError> {
    let state = view.state().map_err(|error| read_error(&error))?;
    let heads: BTreeSet<_> = state.heads.iter().map(|(dot, _)| *dot).collect();
    let first = state.meta.revision.saturating_sub(limit.into()) + 1;
    let entries: Result<Vec<_>, _> = view.log(first).take(limit.into()).collect();
    let mut nodes = Vec::new();
    let mut bytes_read = 0;
    for entry in entries.map_err(|error| read_error(&error))?.iter().rev() {
        let Some(stored) = view.block(&entry.dot).map_err(|error| read_error(&error))? else {
            continue;
        };
        let block = Block::from_store(stored.bytes).map_err(|error| read_error(&error))?;
        nodes.push(DagNode {
            block: BlockInfo::of(&block),
            parents: block.parents().iter().map(|parent| parent.dot).collect(),
            head: heads.contains(&entry.dot),
            ops: block.ops().len(),
            bytes: block.bytes().len(),
        });
        bytes_read += block.bytes().len();
        if bytes_read >= RECENT_BYTES {
            break;
        }
    }
    Ok(nodes)
}

/// Scans part of the log backwards from revision `last`. Returns the key's changes and the revision to continue from,
/// which is zero at the end. Each step may use a newer view.
///
/// # Errors
/// If the store cannot be read or a block is corrupt.
pub fn history_step(
    view: &impl View,
    key: &Key,
    last: u64,
) -> Result<(Vec<HistoryItem>, u64), ReadError> {
    let mut next = last.saturating_sub(STEP_ENTRIES.into());
    let entries: Result<Vec<_>, _> = view.log(next + 1).take(STEP_ENTRIES.into()).collect();
    let mut entries = entries.map_err(|error| read_error(&error))?;
    entries.retain(|entry| entry.revision <= last);
    let mut items = Vec::new();
    for entry in entries.iter().rev() {
        let Some(stored) = view.block(&entry.dot).map_err(|error| read_error(&error))? else {
            items.push(HistoryItem::Gap);
            continue;
        };
        let block = Block::from_store(stored.bytes).map_err(|error| read_error(&error))?;
        if let Some(op) = block
            .ops()
            .iter()
            .find(|op| op.key == *key && op.touch().is_none())
        {
            let info = BlockInfo::of(&block);
            items.push(match &op.change {
                Change::Put { value, .. } => HistoryItem::Put(info, value.len()),
                Change::Tombstone => HistoryItem::Delete(info),
            });
        }
    }
    // Revisions are consecutive, so missing entries mean that the scan has reached the log's floor.
    if (entries.len() as u64) < last - next {
        items.push(HistoryItem::Gap);
        next = 0;
    }
    items.dedup();
    Ok((items, next))
}
