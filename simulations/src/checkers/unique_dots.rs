//! No dot ever names two blocks of honest writers, whatever was lost, copied or restored.

use std::collections::BTreeMap;

use crdt::BlockHash;

use super::{Check, Merging, Model, Verdict};
use crate::ids::BlockId;

#[derive(Debug, Default)]
pub(super) struct UniqueDots {
    hashes: BTreeMap<BlockId, BlockHash>,
}

impl Check for UniqueDots {
    fn name(&self) -> &'static str {
        "unique dots"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let dot = merging.block.dot();
        let hash = merging.block.hash();
        let known = *self
            .hashes
            .entry(BlockId::new(merging.block.database(), dot))
            .or_insert(hash);
        if known == hash {
            Ok(())
        } else {
            Err(format!(
                "n{} merges a second, different block with dot {dot}",
                merging.node
            ))
        }
    }
}
