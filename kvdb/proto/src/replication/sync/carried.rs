//! Filters the blocks that a read-only subscriber forwards, so that it cannot introduce writes that their author had no right to make.
//!
//! **The rule.** A block is accepted if the group's roster allows its author to write it (`Policy::counts`), or if an accepted block builds
//! on it. No block waits in memory. For example, if accepted block B builds on a removed writer's block A, and A arrived in an earlier
//! frame, A has already been dropped. The filter then records A as needed, and the next round sends it again.

use crdt::mutation::Defect;
use crdt::{Block, VersionVector};

use super::round::raise_bounded;
use crate::access::Policy;
use crate::replication::local::Local;

/// The filter of one session.
#[derive(Debug, Default)]
pub(super) struct CarriedBlocks {
    /// The blocks on which accepted blocks build.
    needed: VersionVector,
    has_dropped: bool,
}

impl CarriedBlocks {
    /// Drops the unacceptable blocks. Returns whether a new round is needed, because blocks that were dropped earlier may be needed now.
    pub(super) fn filter(
        &mut self,
        blocks: &mut Vec<Block>,
        policy: &Policy,
        local: &Local,
    ) -> bool {
        let received = blocks.len();
        let mut needs_more = false;
        blocks.reverse();
        blocks.retain(|block| {
            let counts = policy.counts(block) || self.needed.covers(&block.dot());
            for dot in block.builds_on().filter(|dot| counts && !local.covers(dot)) {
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
