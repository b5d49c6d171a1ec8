//! Lets two nodes that have both left and returned find each other.
//!
//! **The rule.** A subscriber that may have left before calls each node that has left: at its return, at each start, and every five minutes.
//!
//! For example, A leaves. B hears of that, and later leaves too, which A hears from C just after its own return. C then dies, and B
//! returns. Each believes that the other has left, so without the rule neither would call. A repeats its call, because B may be unable
//! to dial A.

use std::collections::BTreeSet;

use kvdb_proto::PeerId;

use super::revocation::valid_from;
use super::{Roster, SubscriptionState};

/// The time between two rounds of calls.
pub(crate) const ROUND_INTERVAL_MS: u64 = 300_000;
/// How long a round tries to reach its nodes. Most nodes that have left are gone for good.
const ROUND_TIMEOUT_MS: u64 = 15_000;

/// A subscriber's search for nodes that may have returned. It is not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Search {
    /// When the last round began, in Unix ms.
    began_ms: Option<u64>,
    /// The nodes that the current round has yet to reach.
    targets: BTreeSet<PeerId>,
}

impl Search {
    pub(crate) fn targets(&self) -> &BTreeSet<PeerId> {
        &self.targets
    }

    /// Begins or ends a round if that is due.
    pub(crate) fn step(&mut self, roster: &Roster, me: &PeerId, now_ms: u64) {
        let candidates = candidates(roster, me);
        let elapsed_ms = self.began_ms.map_or(u64::MAX, |it| it.abs_diff(now_ms));
        if elapsed_ms >= ROUND_INTERVAL_MS && !candidates.is_empty() {
            self.began_ms = Some(now_ms);
            self.targets = candidates;
        } else if elapsed_ms >= ROUND_TIMEOUT_MS {
            self.targets.clear();
        } else {
            self.targets.retain(|it| candidates.contains(it));
        }
    }

    /// Records that a target has compared rosters with this node.
    pub(crate) fn reached(&mut self, peer: &PeerId) {
        self.targets.remove(peer);
    }
}

/// The nodes that have left, if they may believe the same of `me`.
fn candidates(roster: &Roster, me: &PeerId) -> BTreeSet<PeerId> {
    let has_left =
        |peer: &PeerId| peer != me && roster.state(peer) == Some(SubscriptionState::Left);
    let mut left: BTreeSet<PeerId> = roster.presences.keys().copied().filter(has_left).collect();
    if !left.is_empty() && has_never_left(roster, me) {
        left.clear();
    }
    left
}

/// Whether the roster proves that a node has never left. A writer revokes its tickets when it leaves, or when a restore may have made
/// it forget that. A node that may issue no tickets leaves no such trace.
fn has_never_left(roster: &Roster, peer: &PeerId) -> bool {
    roster.charter.lets_govern(peer) && roster.term(peer) == 0 && valid_from(roster, peer) == 0
}
