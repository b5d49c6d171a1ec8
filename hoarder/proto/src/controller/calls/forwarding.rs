//! Forwarding calls to holders, probing the members that calls depend on, and failover.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use crate::barrier::left;
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::limits::{MAX_REROUTED_BYTES, WAY_BACK};
use crate::membership::Action;
use crate::registry::VOTERS_LEVEL;
use crate::routing::{Calls, NOTHING};
use crate::wire::{Frame, Operation};
use crate::{Moment, legacy};

/// The forwarding order: live holders, the latest responder first, then the other ready
/// claimants, since a node that just started has seen no heartbeats.
pub(crate) fn forwarding_order(
    view: View<'_>,
    calls: &Calls,
    database: &DatabaseId,
) -> Vec<PeerId> {
    let mut order = calls.order(database, view.serving(database), view.cx.last);
    let mut silent = view.ready_holders(database);
    silent.retain(|peer| !order.contains(peer));
    order.extend(silent);
    order.sort_by_key(|peer| !view.cx.links.is_responsive(peer));
    order
}

/// A borrowed view of the controller that forwards calls while one input is handled.
pub(super) struct Forwarder<'a> {
    pub(super) calls: &'a Calls,
    pub(super) databases: &'a Databases,
    pub(super) cx: &'a mut Context,
}

impl Forwarder<'_> {
    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    pub(super) fn forward(&mut self, number: u64, peer: PeerId, now: Moment) {
        let Some(call) = self.calls.get(number) else {
            return;
        };
        // Leave time for the holder's response, which is more informative than a timeout.
        let way_back = WAY_BACK.min(call.deadline.saturating_sub(now) / 4);
        let deadline = call.deadline.saturating_sub(way_back);
        let level = self
            .cx
            .registry
            .protocol(&peer)
            .min(Some(self.cx.local.level));
        let not_after = self
            .cx
            .clock
            .shared(deadline)
            .filter(|_| level >= Some(VOTERS_LEVEL));
        let frame = Frame::Call {
            call: number,
            epoch: self.cx.epoch,
            deadline_ms: left(deadline, now),
            request: call.request.0,
            database: call.database,
            body: call.operation.encode_bounded(not_after),
        };
        self.cx.out.send(peer, frame);
    }

    /// Probes the members that calls depend on, and returns the calls that must move to another holder.
    pub(crate) fn monitor(&mut self, now: Moment) -> Vec<u64> {
        for peer in self.cx.links.expire(now) {
            if self.cx.membership.live().contains(&peer) {
                tracing::warn!(%peer, timeout = ?self.cx.links.timeout(&peer), "member does not respond; routing around it");
            }
        }
        let mut needed = BTreeSet::new();
        for database in self.calls.databases() {
            needed.extend(
                self.cx
                    .registry
                    .claims(&database)
                    .keys()
                    .filter(|peer| self.cx.membership.live().contains(peer)),
            );
        }
        for target in needed {
            self.cx.probe_link(target, now);
            // Probe indirectly through every member: placement may choose any of them as the next holder, and the probe shows it that this
            // link is cut.
            if self.cx.links.take_relay(target, now) {
                for via in self
                    .cx
                    .membership
                    .others()
                    .filter(|peer| self.cx.is_reachable(peer))
                    .collect::<Vec<_>>()
                {
                    self.cx.probe(Action::ProbeFor { via, target }, now);
                }
            }
        }
        for peer in self.cx.links.awaited().collect::<Vec<_>>() {
            self.cx.probe_link(peer, now);
        }
        let stuck = |(call, to): &(u64, PeerId)| {
            !self.cx.links.is_responsive(to) && self.may_reroute(*call, to)
        };
        self.calls
            .forwarded()
            .filter(stuck)
            .map(|(call, _)| call)
            .collect()
    }

    /// Withdraws a write from the holders that never responded to it, by repeating the call without a body.
    ///
    /// The withdrawal follows on the same stream, and normally arrives while that attempt waits for its quorum check. Members of
    /// protocol level 1 refuse it as malformed, which is harmless.
    pub(crate) fn withdraw(&mut self, number: u64) {
        let Some(call) = self.calls.get(number).filter(|call| call.is_write()) else {
            return;
        };
        let epoch = self.cx.epoch;
        let request = call.request.0;
        let database = call.database;
        for peer in call.abandoned() {
            self.cx.out.send(
                peer,
                Frame::Call {
                    call: number,
                    epoch,
                    deadline_ms: 0,
                    request,
                    database,
                    body: NOTHING,
                },
            );
        }
    }

    /// Whether a call may move away from the holder `from`. A write that is sent to a second holder may be applied twice, so it moves only
    /// if it can succeed elsewhere.
    fn may_reroute(&self, call: u64, from: &PeerId) -> bool {
        let Some(call) = self.calls.get(call) else {
            return false;
        };
        let needed = match &call.operation {
            Operation::Read { .. } => 1,
            // The probe may only be queued behind a large write.
            Operation::Write { payload, .. }
                if legacy::applies(self.cx, call) || payload.len() > MAX_REROUTED_BYTES =>
            {
                return !self.cx.membership.live().contains(from);
            }
            Operation::Write { durability, .. } => {
                self.view().durability(&call.database, *durability).needed()
            }
        };
        self.view().reachable_holders(&call.database) >= usize::from(needed)
    }
}
