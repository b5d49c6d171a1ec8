//! Rate-limits the dials of a standalone node that has just lost, or has yet to reach, many peers.
//!
//! **The rule.** The node dials a few of the missing peers at once. It dials the others a second later, or two seconds later if their ids
//! are smaller than its own, and retries less often. The delay gives peers that are also starting time to dial this node, and gives a new
//! subscriber's peers time to learn of its admission.

use super::dialer::Dialer;
use crate::moment::Moment;

const FEW_PEERS: usize = 4;
const DELAY: Moment = Moment::from_secs(1);
const SLOW_RETRY: Moment = Moment::from_secs(3);

pub(super) struct DialPace {
    missing: usize,
    /// The missing peers whose rounds of dials have begun.
    dialling: usize,
}

impl DialPace {
    pub(super) fn of<'a>(missing: impl Iterator<Item = &'a Dialer> + Clone) -> Self {
        Self {
            missing: missing.clone().count(),
            dialling: missing.filter(|it| it.is_active()).count(),
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.missing > FEW_PEERS
    }

    pub(super) fn first_retry(&self, usual: Moment) -> Moment {
        if self.is_slow() { SLOW_RETRY } else { usual }
    }

    /// Counts a new round, and returns the time until its first dial.
    pub(super) fn delay(&mut self, has_larger_id: bool) -> Moment {
        self.dialling += 1;
        if self.is_slow() && self.dialling > FEW_PEERS {
            DELAY * (1 + u32::from(has_larger_id))
        } else {
            Moment::ZERO
        }
    }
}
