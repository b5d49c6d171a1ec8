//! Filters the blocks that a read-only subscriber carries.
//!
//! **The rule.** A block is accepted if it counts by the roster, or if an accepted block builds on it. Dependencies arrive first, so
//! one in an earlier frame has been dropped by then, and the next round sends it again. No block waits in memory.

use crdt::mutation::Defect;
use crdt::{Block, VersionVector};

use super::round::raise_bounded;
use crate::replication::access::Policy;
use crate::replication::local::Local;

/// The filter of one session.
#[derive(Debug, Default)]
pub(super) struct CarriedBlocks {
    /// The blocks on which accepted blocks build.
    needed: VersionVector,
    has_dropped: bool,
}

impl CarriedBlocks {
    /// Drops the blocks that do not count. Returns whether some that were dropped earlier may count now.
    pub(super) fn filter(
        &mut self,
        blocks: &mut Vec<Block>,
        policy: &Policy,
        local: &Local,
    ) -> bool {
        let (received, mut needs_more) = (blocks.len(), false);
        blocks.reverse();
        blocks.retain(|block| {
            let counts = policy.counts(block) || self.needed.covers(&block.dot());
            for dot in block.builds_on().filter(|it| counts && !local.covers(it)) {
                needs_more |= !self.needed.covers(&dot)
                    && raise_bounded(&mut self.needed, dot.replica, dot.seq, local);
            }
            counts || Defect::ReaderRelaysAll.is_active()
        });
        blocks.reverse();
        let needs_round = needs_more && std::mem::take(&mut self.has_dropped);
        self.has_dropped |= blocks.len() < received;
        needs_round
    }
}
