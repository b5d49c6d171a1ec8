//! Tracks whether a subscriber has had a first copy since it was admitted, or returned.
//!
//! **The rule.** It has had one once it has gained another node's block, and has all the blocks that its admitter had, its *target*. Until
//! then, it wants no block that may have been written before it joined:
//!
//! | Its copy | It wants |
//! | --- | --- |
//! | Lacks some of the target, and has gained nothing | No block |
//! | Lacks some of the target, but has gained rows, such as another newcomer's | The blocks that were written after that gain |
//! | Had the whole target when it joined | The blocks that were written later, both by its own clock and by its admitter's |

use crdt::{VersionVector, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::internal::WantedBlocks;

use super::{Host, LocalCopy};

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

    /// Applies the rule to the node's copy, and returns what it wants now. `target` is empty once the node has had all of it.
    pub(crate) fn review(
        &mut self,
        me: &PeerId,
        target: &VersionVector,
        host: &Host<'_>,
    ) -> WantedBlocks {
        if [0, self.blocks].contains(&others_blocks(me, host.copy)) {
            return self.wanted;
        }
        if host.copy.is_some_and(|copy| copy.merged.dominates(target)) {
            return WantedBlocks::All;
        }
        if self.wanted == WantedBlocks::None {
            self.wanted = WantedBlocks::Since(WallTime(host.now_ms));
        }
        self.wanted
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
