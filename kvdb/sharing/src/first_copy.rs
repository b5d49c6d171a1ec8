//! Tracks whether a subscriber has had a first copy since it was admitted, or returned.
//!
//! **The rule.** It has had one once it has gained another node's block, and has all the blocks that its admitter had, its *target*. Until
//! then, it wants only the blocks that were written after it joined, both by its own clock and by its admitter's. While it lacks some of the
//! target and has gained nothing, it wants no block at all.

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
    /// When it joined, in Unix ms, if it wants no block at first. After a return, the first review sets this.
    pub(crate) joined_ms: Option<u64>,
}

impl Entrance {
    /// A node that has no copy, and must get rows.
    pub(crate) const EMPTY: Self = Self {
        blocks: 0,
        wanted: WantedBlocks::None,
        joined_ms: None,
    };

    pub(crate) fn new(me: &PeerId, copy: Option<&LocalCopy>, wanted: WantedBlocks) -> Self {
        Self {
            blocks: others_blocks(me, copy),
            wanted,
            joined_ms: None,
        }
    }

    /// Applies the rule to the node's copy, and returns what it wants now. `target` is empty once the node has had all of it.
    pub(crate) fn review(
        &mut self,
        me: &PeerId,
        target: &VersionVector,
        host: &Host<'_>,
    ) -> WantedBlocks {
        let if_partial = match self.wanted {
            WantedBlocks::None => {
                WantedBlocks::Since(WallTime(*self.joined_ms.get_or_insert(host.now_ms)))
            }
            wanted => wanted,
        };
        if [0, self.blocks].contains(&others_blocks(me, host.copy)) {
            self.wanted
        } else if host.copy.is_some_and(|copy| copy.merged.dominates(target)) {
            WantedBlocks::All
        } else {
            if_partial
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
