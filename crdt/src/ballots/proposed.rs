//! Finds the blocks that a sequence of blocks has proposed, but does not contain yet.

use bytes::Bytes;

use super::{Kind, Record, take_block};
use crate::data::Block;
use crate::data::limits::MAX_BLOCK_BYTES;

/// The remaining blocks of the latest proposal in a sequence of blocks.
///
/// Both ends of a sync session compute this from the same sequence, so the rules are part of the sync protocol. The bytes are not
/// validated, and are arbitrary if the sequence lacks a part of the proposal.
#[derive(Debug, Default)]
pub struct ProposedBlocks {
    /// The payloads of the parts whose proposal has yet to follow. At most [`MAX_BLOCK_BYTES`].
    parts: Vec<u8>,
    /// The proposal's payload, without the blocks that have followed it.
    rest: Bytes,
}

impl ProposedBlocks {
    /// The first proposed block that has not followed its proposal.
    pub fn first(&self) -> Option<Bytes> {
        take_block(&mut self.rest.clone())
    }

    /// Takes note of the next block of the sequence.
    pub fn observe(&mut self, block: &Block) {
        if self.first().as_ref() == Some(block.bytes()) {
            take_block(&mut self.rest);
            return;
        }
        let Some(Record { kind, payload, .. }) = Record::stored_by(block) else {
            return;
        };
        let mut parts = std::mem::take(&mut self.parts);
        match kind {
            Kind::Part if parts.len() + payload.len() <= MAX_BLOCK_BYTES => {
                parts.extend_from_slice(&payload);
                self.parts = parts;
            }
            Kind::Part | Kind::Promise => {}
            Kind::Proposal if parts.is_empty() => self.rest = payload,
            Kind::Proposal => self.rest = [&parts[..], &payload[..]].concat().into(),
        }
    }
}
