//! Finds the blocks of an edge replica's rebase in a sender's queue, so that they share a frame.
//!
//! **The rule.** A rebase travels like one block: in one frame, which the receiver merges in one commit. Its blocks are then adjacent in
//! that node's log too, so the rule holds for every further link.
//!
//! A rebase reissues only the values that are still live, and deletes last, so no part of it is a state that the replica ever had. For
//! example, one batch puts `/a` and `/b`, and the next puts `/b` and deletes `/c`. The rebase has one block each for `/a`, `/b` and `/c`.
//!
//! A rebase that exceeds a frame goes in parts. So does one whose frame was cut twice, as a large block would; see `catch_up::pieces`.

use std::collections::VecDeque;

use bytes::Bytes;
use crdt::internal::Manifest;
use crdt::limits::MAX_BLOCK_BYTES;
use crdt::{Block, Dot};

use crate::limits::replication::MAX_FRAME_BLOCKS;

/// An encoded block that waits to be sent.
#[derive(Debug)]
pub(super) struct QueuedBlock {
    pub(super) dot: Dot,
    pub(super) bytes: Bytes,
}

impl QueuedBlock {
    /// The public key of the replica, if this is the first block of a writer that its rebase has started.
    pub(super) fn rebasing_replica(&self) -> Option<[u8; 32]> {
        if self.dot.seq != 1 {
            return None;
        }
        let block = Block::from_store(self.bytes.clone()).ok()?;
        (block.stamp() == Manifest::STAMP).then(|| block.author().public_key)
    }
}

/// How many blocks at the start of a queue are one rebase; `None` if there are none, or more than fit into a frame.
pub(super) fn leading_rebase(queue: &VecDeque<QueuedBlock>) -> Option<usize> {
    let mut previous = queue.front()?;
    let replica = previous.rebasing_replica()?;
    let mut blocks = 0;
    let mut bytes = 0;
    for block in queue {
        let has_same_writer = block.dot.replica == previous.dot.replica;
        if !has_same_writer && block.rebasing_replica() != Some(replica) {
            break;
        }
        blocks += 1;
        bytes += block.bytes.len();
        previous = block;
    }
    (blocks <= MAX_FRAME_BLOCKS && bytes <= MAX_BLOCK_BYTES).then_some(blocks)
}
