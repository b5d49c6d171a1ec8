//! Keeps every pair of a large group from comparing rosters after each change.
//!
//! **The rule.** A node sends its own changes, and all restrictions and revocations, to every peer at once. It forwards other changes
//! to a few peers at a time, starting with the peer that sent them. Each response names the subscribers that have that roster
//! already, and those are skipped.
//!
//! For example, A gets a new address and tells its 39 peers. Each of them then asks A, learns that all the others have the new roster, and
//! makes no further calls.

use std::collections::{BTreeMap, BTreeSet};

use kvdb_proto::PeerId;

use super::Roster;
use super::exchange::RosterExchange;
use super::roster::Digest;
use kvdb_proto::replication::Moment;

/// A node with at most this many peers forwards every change at once.
pub(crate) const FEW_PEERS: usize = 4;
/// The time before the first batch of calls. By then, a newcomer has reached all its peers.
const FIRST_PAUSE: Moment = Moment::from_secs(4);
/// The time between batches.
const PAUSE: Moment = Moment::from_secs(2);

/// The nodes whose parts of `ours` a peer with the roster `theirs` must get at once.
pub(crate) fn urgent_parts(me: PeerId, ours: &Roster, theirs: &Roster) -> BTreeSet<PeerId> {
    let changes = ours
        .changes
        .difference(&theirs.changes)
        .filter(|change| change.by == me || change.is_restriction());
    let revocations = ours
        .extension
        .revocations
        .all
        .difference(&theirs.extension.revocations.all);
    let is_current = ours.presences.get(&me) == theirs.presences.get(&me)
        && ours.extension.declarations.get(&me) == theirs.extension.declarations.get(&me);
    changes
        .map(|it| it.peer)
        .chain(revocations.map(|it| it.by))
        .chain((!is_current).then_some(me))
        .collect()
}

/// The schedule of the calls that forward non-urgent changes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Forwarding {
    /// The peer whose roster last changed this node's. Cleared once a batch has included that peer.
    pub(crate) source: Option<PeerId>,
    /// The last batch began with `source`. The next batch does not, so that constant changes cannot starve the other peers.
    has_asked_source: bool,
    due: Option<Moment>,
    /// The digest of the roster for which `batches` is counted.
    digest: Digest,
    batches: u32,
}

impl Forwarding {
    /// Releases the next batch if it is due, and returns whether any call was waiting.
    pub(crate) fn step(
        &mut self,
        exchanges: &mut BTreeMap<PeerId, RosterExchange>,
        digest: Digest,
        now: Moment,
    ) -> bool {
        if !exchanges.values().any(|it| it.is_waiting(digest)) {
            self.due = None;
            self.has_asked_source = false;
            return false;
        }
        if std::mem::replace(&mut self.digest, digest) != digest {
            self.batches = 0;
        }
        if *self.due.get_or_insert(now + FIRST_PAUSE) <= now {
            let source = self.source.take_if(|_| !self.has_asked_source);
            self.has_asked_source = source.is_some();
            let mut waiting: Vec<_> = exchanges
                .iter_mut()
                .filter(|(peer, exchange)| {
                    exchange.is_waiting(digest) || (Some(**peer) == source && exchange.has(digest))
                })
                .collect();
            waiting.sort_by_key(|(peer, it)| (Some(**peer) != source, it.released_at));
            // Batches of 1, 1, 4, 16 and 64 let a hub whose peers cannot reach each other finish in five steps.
            for (_, exchange) in waiting
                .into_iter()
                .take(4_usize.saturating_pow(self.batches.saturating_sub(1)))
            {
                exchange.release(now);
            }
            self.due = Some(now + PAUSE);
            self.batches = self.batches.saturating_add(1);
        }
        true
    }
}
