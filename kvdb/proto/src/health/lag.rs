//! Measures replication lag from sampled version vectors, without comparing clocks.
//!
//! Under continuous writes two replicas are never equal. So a checkpoint records the union of
//! their blocks, and once both have those, they count as in sync as of the checkpoint's time.

use std::time::Duration;

use crdt::VersionVector;

use super::ReplicaPair;
use crate::limits::SYNC_STALL_PROBE;
use crate::moment::Moment;

/// The lag of one database with one peer.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// Both replicas have every block that either had at this time.
    pub(super) synced_at: Option<Moment>,
    checkpoint: Option<Checkpoint>,
}

#[derive(Debug)]
struct Checkpoint {
    taken_at: Moment,
    blocks: VersionVector,
    /// The peer was connected and had reported its blocks.
    complete: bool,
    missing: u64,
    progressed_at: Moment,
    probed: bool,
}

impl Lag {
    pub(super) fn update(&mut self, pair: &ReplicaPair, connected: bool, now: Moment) {
        let missing_of = |blocks: &VersionVector| match &pair.theirs {
            Some(theirs) => {
                blocks_beyond(blocks, &pair.ours).saturating_add(blocks_beyond(blocks, theirs))
            }
            None => u64::MAX,
        };
        let mut blocks = pair.ours.clone();
        if let Some(theirs) = &pair.theirs {
            blocks.merge(theirs);
            // Drop a checkpoint with blocks that a rebase or a restore has discarded, because neither side will ever get them.
            self.checkpoint
                .take_if(|checkpoint| connected && !blocks.dominates(&checkpoint.blocks));
        }
        if let Some(checkpoint) = &mut self.checkpoint {
            let missing = missing_of(&checkpoint.blocks);
            if missing < checkpoint.missing || !connected {
                checkpoint.progressed_at = now;
                checkpoint.probed = false;
            }
            checkpoint.missing = missing;
            if missing > 0 {
                return;
            }
            if checkpoint.complete {
                self.synced_at = Some(checkpoint.taken_at);
            }
        }

        let missing = missing_of(&blocks);
        if missing == 0 && connected {
            self.synced_at = Some(now);
        }
        self.checkpoint = (missing > 0).then_some(Checkpoint {
            taken_at: now,
            blocks,
            complete: connected && pair.theirs.is_some(),
            missing,
            progressed_at: now,
            probed: false,
        });
    }

    /// Records that data is flowing on the link, which counts as progress even if no block is complete yet.
    pub(super) fn link_moved(&mut self, now: Moment) {
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.progressed_at = now;
            checkpoint.probed = false;
        }
    }

    /// How long the checkpoint has been outstanding.
    pub(super) fn age(&self, now: Moment) -> Duration {
        now.saturating_sub(self.checkpoint.as_ref().map_or(now, |at| at.taken_at))
    }

    /// How long the connected replicas have made no progress toward the checkpoint.
    pub(super) fn stalled_for(&self, now: Moment) -> Duration {
        now.saturating_sub(self.checkpoint.as_ref().map_or(now, |at| at.progressed_at))
    }

    /// Whether to ask the peer for its version vector; true once per stall. A peer does not
    /// acknowledge its own buffered writes, so it may only seem to lack them.
    pub(super) fn take_probe(&mut self, now: Moment) -> bool {
        self.stalled_for(now) >= SYNC_STALL_PROBE
            && self
                .checkpoint
                .as_mut()
                .is_some_and(|at| !std::mem::replace(&mut at.probed, true))
    }
}

/// The number of blocks in `all` that `have` lacks. Saturates, since peers supply the numbers.
pub(crate) fn blocks_beyond(all: &VersionVector, have: &VersionVector) -> u64 {
    all.beyond(have)
        .iter()
        .map(|(replica, seq)| seq - have.get(&replica))
        .fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discarded_blocks_are_no_lag() {
        let at = |seq| VersionVector::from_iter([(crdt::ReplicaId([1; 16]), seq)]);
        let mut lag = Lag::default();
        let now = Moment::from_secs(9);
        for (ours, time) in [(at(5), Moment::ZERO), (at(2), now)] {
            let pair = ReplicaPair {
                ours,
                theirs: Some(at(2)),
                ..ReplicaPair::default()
            };
            lag.update(&pair, true, time);
        }
        assert_eq!((lag.synced_at, lag.age(now)), (Some(now), Duration::ZERO));
    }
}
