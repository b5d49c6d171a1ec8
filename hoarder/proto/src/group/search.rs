//! Lets two nodes that have both left and returned find each other.
//!
//! **The rule.** After its return, and after each start, a node calls every node that has left, until that node itself has confirmed it.
//! A writer that has never left skips this, because a node that returns calls it anyway.
//!
//! For example, A leaves. B hears of that, and later leaves too, which A hears from C just after its own return. C then dies, and B
//! returns. Each believes that the other has left, so without the rule neither would call.

use std::collections::BTreeSet;

use kvdb_proto::PeerId;

use super::revocation::valid_from;
use super::{Roster, SubscriptionState};

/// A subscriber's search for nodes that may have returned. It is not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Search {
    /// The nodes that have confirmed that they are still away. If one of them returns, it searches for this node.
    confirmed: BTreeSet<PeerId>,
}

impl Search {
    /// The nodes that `me` has yet to call.
    pub(super) fn targets(&self, roster: &Roster, me: &PeerId) -> Vec<PeerId> {
        let mut targets: Vec<PeerId> = roster.presences.keys().copied().collect();
        targets.retain(|peer| {
            peer != me
                && !self.confirmed.contains(peer)
                && roster.state(peer) == Some(SubscriptionState::Left)
        });
        if !targets.is_empty() && has_never_left(roster, me) {
            targets.clear();
        }
        targets
    }

    /// Records that a target has compared rosters with this node, and has not returned.
    pub(super) fn confirm(&mut self, peer: PeerId) {
        self.confirmed.insert(peer);
    }
}

/// Whether the roster proves that a node has never left. A writer revokes its tickets when it leaves, or when a restore may have made
/// it forget that. A reader leaves no such trace.
fn has_never_left(roster: &Roster, peer: &PeerId) -> bool {
    roster.term(peer) == 0 && valid_from(roster, peer) == 0
}
