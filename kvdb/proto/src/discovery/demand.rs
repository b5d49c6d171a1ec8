//! Dials on demand.
//!
//! **The rule.** A local write, or a caller that waits for other nodes, ends the backoff of what is missing: the next attempt begins once
//! the current one has ended, but no sooner than [`DEMAND_GAP`] after that began. The node cannot see when an outage beyond its router ends.

use crate::moment::Moment;

/// The shortest time between the starts of two attempts.
pub(crate) const DEMAND_GAP: Moment = Moment::from_secs(5);
/// The gap grows with the number of missing peers, so that steady writes dial only this many of them per [`DEMAND_GAP`].
const PEERS_PER_GAP: usize = 4;

/// The gap for each peer of a node that misses this many.
pub(super) fn gap(missing: usize) -> Moment {
    let turns = u32::try_from(missing.div_ceil(PEERS_PER_GAP)).unwrap_or(u32::MAX);
    DEMAND_GAP.saturating_mul(turns.max(1))
}

/// The demand for one peer, address or name.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// When the latest attempt began.
    began: Moment,
    is_raised: bool,
}

impl Demand {
    /// Asks for another attempt; returns whether that is new.
    pub(crate) fn raise(&mut self) -> bool {
        !std::mem::replace(&mut self.is_raised, true)
    }

    /// Records the start of an attempt, which meets the demand.
    pub(crate) fn met(&mut self, now: Moment) {
        self.began = now;
        self.is_raised = false;
    }

    /// When to make the attempt that the backoff has scheduled for `regular`.
    pub(crate) fn advance(&self, regular: Moment, gap: Moment) -> Moment {
        if self.is_raised {
            regular.min(self.began + gap)
        } else {
            regular
        }
    }
}
