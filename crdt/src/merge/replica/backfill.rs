//! Backfill: adds the blocks that a first copy's snapshot covers to the history, so that the copy can forward them.
//!
//! **The rule.** The snapshot of a relay's first copy leaves one unused revision for each block that it covers. Blocks then enter the log
//! from its front, newest first, and each lowers its writer's floor by one. No row changes. Any truncation or further snapshot ends the
//! backfill for good, so it cannot bring back what a purge has discarded. So does a restart, since the state is not stored.

use super::Replica;
use crate::data::block::Block;
use crate::interface::step::Step;
use crate::transfer::snapshot::Joined;

/// Keeps a sender's version vector from exhausting the revisions.
const MAX_RESERVED_REVISIONS: u64 = 1 << 32;

/// Whether blocks may enter the front of the log.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backfill {
    #[default]
    Closed,
    /// The next snapshot reserves revisions, if the log is still empty then.
    Expected,
    Open,
}

impl Replica {
    /// Prepares an empty copy for a backfill after its first snapshot.
    #[doc(hidden, alias = "internal")]
    pub fn expect_backfill(&mut self) {
        if self.meta.revision == 0 {
            self.backfill = Backfill::Expected;
        }
    }

    /// Runs before a switch. Returns the state for after it.
    pub(crate) fn reserve_revisions(&mut self, joined: &Joined) -> Backfill {
        if self.backfill != Backfill::Expected || self.meta.revision > 0 || joined.replaces {
            return Backfill::Closed;
        }
        let seqs = joined.vv.values().map(|it| it.seq);
        let blocks = seqs.fold(0, u64::saturating_add);
        self.meta.revision = blocks.min(MAX_RESERVED_REVISIONS);
        self.meta.log_floor = self.meta.revision;
        Backfill::Open
    }

    /// Adds verified blocks, newest first, up to the first that does not fit. Returns whether all are in the history afterwards.
    ///
    /// Commit the step before the next turn, because a truncation finds its blocks in the store.
    #[doc(hidden, alias = "internal")]
    pub fn backfill(&mut self, blocks: Vec<Block>) -> (Step, bool) {
        let mut turn = self.begin();
        let mut is_complete = true;
        for block in blocks {
            let dot = block.dot();
            if self.covers(&dot) && !self.floors.covers(&dot) {
                continue;
            }
            if !self.fits_before_log(&block) {
                is_complete = false;
                break;
            }
            self.floors.lower(dot.replica, dot.seq - 1);
            turn.floors.insert(dot.replica, dot.seq - 1);
            self.meta.history_bytes += block.bytes().len() as u64;
            turn.blocks.push((self.meta.log_floor, block));
            self.meta.log_floor -= 1;
        }
        turn.blocks.reverse();
        (self.finish(turn), is_complete)
    }

    /// The log stays in causal order only if the block builds on nothing in it.
    fn fits_before_log(&self, block: &Block) -> bool {
        let dot = block.dot();
        self.backfill == Backfill::Open
            && self.meta.log_floor > 0
            && block.database() == self.database
            && self.floors.get(&dot.replica) == dot.seq
            && block.builds_on().all(|it| self.floors.covers(&it))
    }
}
