//! No dot ever names two blocks of honest writers, whatever was lost, copied or restored.

use std::collections::BTreeMap;

use crdt::{BlockHash, DatabaseId, Dot};

use super::{Check, Merging, Model, Verdict};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct UniqueDots {
    made: BTreeMap<(DatabaseId, Dot), BlockHash>,
}

impl Check for UniqueDots {
    fn name(&self) -> &'static str {
        "one block per name"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let (dot, hash) = (merging.block.dot(), merging.block.hash());
        let known = *self
            .made
            .entry((merging.block.database(), dot))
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
