//! Tracks whether a subscriber has had a first copy since it was admitted, or returned.
//!
//! **The rule.** It has had one once its number of other nodes' blocks has changed, and is not 0. Until then, it wants no block if it lacked
//! some of its admitter's, and otherwise only those that were written after it joined, both by its own clock and by its admitter's.

use kvdb_proto::PeerId;
use kvdb_proto::internal::WantedBlocks;

use super::LocalCopy;

/// A subscriber's state at its last admission or return.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Entrance {
    /// The number of other nodes' blocks that it had.
    pub(crate) blocks: u64,
    /// What it wants until its first copy.
    pub(crate) wanted: WantedBlocks,
}

impl Entrance {
    /// A node that has no copy, and must get rows.
    pub(crate) const EMPTY: Self = Self {
        blocks: 0,
        wanted: WantedBlocks::None,
    };

    pub(crate) fn new(me: &PeerId, copy: Option<&LocalCopy>, wanted: WantedBlocks) -> Self {
        Self {
            blocks: others_blocks(me, copy),
            wanted,
        }
    }

    /// What the node wants with this copy.
    pub(crate) fn wanted_with(&self, me: &PeerId, copy: Option<&LocalCopy>) -> WantedBlocks {
        if [0, self.blocks].contains(&others_blocks(me, copy)) {
            self.wanted
        } else {
            WantedBlocks::All
        }
    }
}

fn others_blocks(me: &PeerId, copy: Option<&LocalCopy>) -> u64 {
    let Some(copy) = copy else {
        return 0;
    };
    let writers = copy.merged.iter();
    let others = writers.filter(|(id, _)| copy.authors.get(id) != Some(me));
    others.map(|(_, seq)| seq).fold(0, u64::saturating_add)
}
