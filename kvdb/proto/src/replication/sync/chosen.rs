//! Sends an agreed write to an edge replica once, although the log has it twice: in its proposal, and as the chosen block.
//!
//! **The rule.** Both ends of a session keep the [blocks of the latest proposal](ProposedBlocks) that the member has sent in it. When the
//! next of those blocks is due, the member sends only its dot, and the replica takes the block from the proposal. The replica verifies
//! it like any other block, and flow control counts its full size. No block waits for another.

use std::collections::VecDeque;

use bytes::Bytes;
use crdt::internal::ProposedBlocks;
use crdt::{DatabaseId, Dot};

use super::{Frame, Misbehaviour, PeerId, SessionId, SyncMachine};
use crate::wire::catch_up::{AnyFrame, CatchUpFrame};

/// A smaller block is sent whole if it can share a frame with the block before it, because splitting that frame would save little.
pub(super) const MIN_SPLIT_BYTES: usize = 512;

#[derive(Debug)]
struct Reference {
    dot: Dot,
    block: Bytes,
}

/// The blocks in [`super::Output::Send`] that go to a peer as dots, in the order of those outputs. They cannot be catch-up actions,
/// which the driver would send after later blocks.
#[derive(Debug, Default)]
pub(super) struct References(VecDeque<Reference>);

impl References {
    pub(super) fn push(&mut self, dot: Dot, block: Bytes) {
        self.0.push_back(Reference { dot, block });
    }

    /// The frame to send instead of this one, if its block goes as a dot.
    pub(super) fn replace(&mut self, frame: &Frame) -> Option<AnyFrame> {
        let Frame::Blocks { database, blocks } = frame else {
            return None;
        };
        let [block] = blocks.as_slice() else {
            return None;
        };
        let at = self.0.iter().position(|it| it.block == *block)?;
        let reference = self.0.drain(..=at).next_back()?;
        let chosen = CatchUpFrame::Chosen(reference.dot);
        Some(AnyFrame::CatchUp(*database, chosen))
    }
}

impl SyncMachine {
    /// Delivers the block that a member has sent as a dot.
    pub(super) fn chosen(&mut self, id: SessionId, peer: PeerId, database: DatabaseId, dot: Dot) {
        let proposed = self.sessions.get(&id).and_then(|it| it.proposed.as_ref());
        let verify = self.catch_up.options.unwrap_or_default().verify;
        let problem = match proposed.and_then(ProposedBlocks::first).map(verify) {
            Some(Ok(block)) if block.dot() == dot => {
                return self.blocks(peer, database, vec![block]);
            }
            Some(Err(error)) => error.to_string(),
            _ => format!("block {dot} is not the next block of the latest proposal"),
        };
        self.misbehaved(peer, Misbehaviour::Garbage(problem));
    }
}
