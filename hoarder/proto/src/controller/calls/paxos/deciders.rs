//! Chooses the decider to which conditional writes are routed. This affects only speed: any holder can take over at any time.
//!
//! Members follow the highest ballot that they have seen. A member whose call times out at the decider reports that to the next holder,
//! which then takes over.
//!
//! The timeout follows the link's round trip and recent latency, and doubles after each expiry. A member that has only lost its
//! link prefers another holder to itself, because the old decider could not follow it. A preempted holder sends its calls to its
//! successor, even those that were refused there before; otherwise the two would keep taking over.
//!
//! A member also leaves a decider that is over three times as far from it as every holder of some quorum. Since quorums intersect, those
//! holders are then nearer to each other than the decider is to any quorum, so no member has a reason to move back. One slow link or disk
//! can defeat that argument, so the member again asks a holder other than itself to take over, and backs off before the next move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::DatabaseId;
use crdt::ballots::Ballot;
use kvdb_proto::PeerId;

use crate::Moment;
use crate::agreement::DeciderBallot;
use crate::controller::holdings::View;
use crate::limits::{
    DECIDER_MARGIN, DECIDER_MOVE_BACKOFF, DISTANT_DECIDER, FORWARD_PATIENCE, MAX_REROUTED_BYTES,
    MIN_LINK_TIMEOUT,
};
use crate::routing::{Call, Calls};
use crate::wire::Operation;

#[derive(Debug, Default)]
struct Decider {
    peer: Option<PeerId>,
    ballot: Option<Ballot>,
    suspected: bool,
    /// A decaying maximum of the calls' latency, so that slow disks do not cause one takeover after another.
    latency: Duration,
    /// Before this moment, this node does not replace the decider merely for being distant.
    kept_until: Moment,
}

/// The decider that a call was sent to, and when.
#[derive(Debug, Clone, Copy)]
struct DeciderAttempt {
    peer: PeerId,
    since: Moment,
}

/// The decider of each database, as far as this node knows.
#[derive(Debug, Default)]
pub(crate) struct Deciders {
    known: BTreeMap<DatabaseId, Decider>,
    /// The latest attempt of each call of a local client.
    attempts: BTreeMap<u64, DeciderAttempt>,
}

impl Deciders {
    pub(crate) fn get(&self, database: &DatabaseId) -> Option<PeerId> {
        self.known.get(database)?.peer
    }

    pub(super) fn ballot(&self, database: &DatabaseId) -> Option<Ballot> {
        self.known.get(database)?.ballot
    }

    /// Follows the decider of a ballot, unless a higher ballot is known. Calls that this decider refused earlier may be sent to it again;
    /// otherwise they would make this node take over in turn.
    pub(super) fn learn(&mut self, calls: &mut Calls, database: DatabaseId, seen: DeciderBallot) {
        let DeciderBallot { ballot, decider } = seen;
        let known = self.known.entry(database).or_default();
        if Some(ballot) > known.ballot {
            known.ballot = Some(ballot);
            known.peer = Some(decider);
            known.suspected = false;
            calls.forget_attempts(&database, &decider);
        }
    }

    /// Follows a member that has taken over, or that another holder has named.
    pub(crate) fn follow(&mut self, database: DatabaseId, peer: PeerId) {
        let known = self.known.entry(database).or_default();
        known.suspected &= known.peer == Some(peer);
        known.peer = Some(peer);
    }

    pub(super) fn suspect(&mut self, database: DatabaseId, peer: PeerId) {
        let known = self.known.entry(database).or_default();
        known.suspected |= *known.peer.get_or_insert(peer) == peer;
    }

    pub(super) fn remove(&mut self, database: &DatabaseId) {
        self.known.remove(database);
    }

    /// The holder that should decide a call. `able` says whether this node could decide it.
    pub(crate) fn choose(&self, view: View<'_>, call: &Call, able: bool) -> Option<PeerId> {
        let me = view.cx.me;
        let known = self.known.get(&call.database);
        let decider = known.and_then(|known| known.peer);
        let is_candidate = |peer: &PeerId| {
            let is_other = *peer != me && view.cx.is_reachable(peer) && !call.has_tried(peer);
            is_other || (*peer == me && able)
        };
        if let Some(peer) = decider.filter(is_candidate)
            && known.is_some_and(|known| !known.suspected)
            && view.each_ready_holder(&call.database).any(|it| it == peer)
        {
            return Some(peer);
        }
        if !call.may_forward() {
            return able.then_some(me);
        }
        // Prefer another holder to this node. If only the link between this node and the old decider is cut, the old decider could not
        // forward calls here, and both would keep taking over.
        let is_live = decider
            .is_some_and(|decider| decider != me && view.cx.membership.live().contains(&decider));
        let holders = view
            .serving(&call.database)
            .into_iter()
            .filter(is_candidate);
        holders.min_by_key(|peer| (Some(*peer) == decider, is_live && *peer == me))
    }

    /// The holder that should take over from a distant decider, if any.
    pub(crate) fn nearer(&self, view: View<'_>, database: &DatabaseId) -> Option<PeerId> {
        let cx = view.cx;
        let known = self.known.get(database)?;
        let decider = known
            .peer
            .filter(|_| !known.suspected && cx.last >= known.kept_until)?;
        let radius = cx
            .links
            .round_trip(&decider)?
            .checked_sub(DISTANT_DECIDER)?
            / 3;
        let is_near = |peer: &PeerId| {
            let is_within =
                *peer == cx.me || cx.links.round_trip(peer).is_some_and(|it| it <= radius);
            is_within && cx.is_reachable(peer) && cx.accepts_writes(database, peer)
        };
        if !view.has_quorum(database, is_near) {
            return None;
        }
        let mut holders = view.serving(database).into_iter();
        holders.find(|holder| *holder != cx.me && is_near(holder))
    }

    /// As [`Self::nearer`], for the one call that starts the move. The other calls follow the new ballot.
    pub(crate) fn start_move(&mut self, view: View<'_>, call: &Call) -> Option<PeerId> {
        let nearer = self.nearer(view, &call.database);
        let peer = nearer.filter(|holder| call.may_forward() && !call.has_tried(holder))?;
        self.known.get_mut(&call.database)?.kept_until = view.cx.last + DECIDER_MOVE_BACKOFF;
        Some(peer)
    }

    pub(crate) fn attempt(&mut self, call: u64, peer: PeerId, now: Moment) {
        if self.attempts.get(&call).is_none_or(|it| it.peer != peer) {
            self.attempts
                .insert(call, DeciderAttempt { peer, since: now });
        }
    }

    /// Ends a call. `decider` is the holder that decided it, if any did.
    pub(crate) fn finish(
        &mut self,
        call: u64,
        database: DatabaseId,
        decider: Option<PeerId>,
        now: Moment,
    ) {
        if let Some((DeciderAttempt { peer, since }, known)) = self
            .attempts
            .remove(&call)
            .zip(self.known.get_mut(&database))
            && decider == Some(peer)
        {
            known.latency = now.saturating_sub(since).max(known.latency * 7 / 8);
            known.suspected &= known.peer != decider;
        }
    }

    /// The calls that have timed out, each with the holder that it waits for. The other small calls at that holder are included, because
    /// they would otherwise wait out the doubled timeout that is meant for its successor.
    pub(super) fn overdue<'a>(
        &self,
        view: View<'_>,
        call: impl Fn(u64) -> Option<&'a Call>,
    ) -> Vec<(u64, DatabaseId, PeerId)> {
        let mut overdue = Vec::new();
        let mut others = Vec::new();
        for (&number, &DeciderAttempt { peer, since }) in &self.attempts {
            let Some(call) = call(number) else { continue };
            let is_large = matches!(&call.operation, Operation::Write { payload, .. } if payload.len() > MAX_REROUTED_BYTES);
            let timeout = if is_large {
                FORWARD_PATIENCE
            } else {
                self.timeout(view, &call.database, &peer)
            };
            if view.cx.last >= since + timeout {
                overdue.push((number, call.database, peer));
            } else if !is_large {
                others.push((number, call.database, peer));
            }
        }
        let late: BTreeSet<_> = overdue
            .iter()
            .map(|&(_, database, peer)| (database, peer))
            .collect();
        overdue.extend(
            others
                .into_iter()
                .filter(|&(_, database, peer)| late.contains(&(database, peer))),
        );
        overdue
    }

    /// Suspects a decider after a timeout, and gives the next one twice as long, however distant it is.
    pub(super) fn timed_out(&mut self, view: View<'_>, database: DatabaseId, peer: PeerId) {
        let timeout = self.timeout(view, &database, &peer);
        let known = self.known.entry(database).or_default();
        if !known.suspected && *known.peer.get_or_insert(peer) == peer {
            known.suspected = true;
            known.latency = timeout * 2 / 3;
            known.kept_until = view.cx.last + DECIDER_MOVE_BACKOFF;
        }
    }

    fn timeout(&self, view: View<'_>, database: &DatabaseId, peer: &PeerId) -> Duration {
        // If this node is the decider, it waits for its nearest other holder. Otherwise the link to the decider counts.
        let claims = view.cx.registry.claims(database).keys();
        let others = claims
            .filter(|holder| **holder != view.cx.me && (*peer == view.cx.me || *holder == peer));
        let link = others
            .map(|it| view.cx.links.timeout(it))
            .min()
            .unwrap_or(FORWARD_PATIENCE);
        let latency = self
            .known
            .get(database)
            .map_or(Duration::ZERO, |it| it.latency);
        // The first call of a term needs twice as many round trips as a probe's timeout allows for.
        let first_call = link + link.saturating_sub(MIN_LINK_TIMEOUT);
        (first_call + DECIDER_MARGIN).max((latency * 3).min(FORWARD_PATIENCE * 2))
    }
}
