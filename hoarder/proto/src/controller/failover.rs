//! Probing the members that calls depend on, and moving calls away from those that fail.

use std::collections::BTreeSet;

use kvdb_proto::PeerId;

use super::database::Database;
use super::{Controller, Output};
use crate::Moment;
use crate::limits::MAX_REROUTED_BYTES;
use crate::membership::Action;
use crate::routing::NOTHING;
use crate::wire::{Frame, Operation};

impl Controller {
    /// Whether a member is live and responds on its direct link.
    #[must_use]
    pub fn is_reachable(&self, peer: &PeerId) -> bool {
        self.membership.live().contains(peer) && self.links.is_responsive(peer)
    }

    pub(super) fn probe_link(&mut self, peer: PeerId, now: Moment) {
        if peer != self.me
            && self.membership.is_member(&peer)
            && self.links.is_probe_due(&peer, now)
        {
            self.probe(Action::Probe(peer), now);
        }
    }

    /// Lets an idle link recover before the next call needs it.
    pub(super) fn probe_unresponsive(&mut self, now: Moment) {
        for peer in self.membership.live().clone() {
            if !self.links.is_responsive(&peer) {
                self.probe_link(peer, now);
            }
        }
    }

    pub(super) fn disconnected(&mut self, peer: PeerId, now: Moment) {
        if self.membership.is_member(&peer) {
            tracing::info!(%peer, "connection to member closed");
            // A full check finds the member's unconfirmed writes before their retries commit.
            self.read_leases.release_all();
            self.links.closed(peer);
            self.membership
                .disconnected(&peer, self.links.timeout(&peer), now);
        }
        for call in self.calls.lost(&peer) {
            self.route(call, now);
        }
    }

    /// The part of a tick that calls wait for.
    pub(super) fn fail_over(&mut self, now: Moment) {
        for peer in self.links.expire(now) {
            if self.membership.live().contains(&peer) {
                tracing::warn!(%peer, timeout = ?self.links.timeout(&peer), "member does not respond; routing around it");
            }
        }
        let mut needed = BTreeSet::new();
        for database in self.calls.databases() {
            needed.extend(
                self.registry
                    .claims(&database)
                    .keys()
                    .filter(|peer| self.membership.live().contains(peer)),
            );
            if self.databases.is(&database, Database::blocks_calls) {
                self.reconcile.want(database);
            }
        }
        for target in needed {
            self.probe_link(target, now);
            // Any member may be the next in the placement, and learns from these probes that the link is cut.
            if self.links.take_relay(target, now) {
                for via in self
                    .membership
                    .others()
                    .filter(|peer| self.is_reachable(peer))
                    .collect::<Vec<_>>()
                {
                    self.probe(Action::ProbeFor { via, target }, now);
                }
            }
        }
        for peer in self.links.awaited().collect::<Vec<_>>() {
            self.probe_link(peer, now);
        }
        let stuck = self
            .calls
            .forwarded()
            .filter(|(call, to)| !self.links.is_responsive(to) && self.may_reroute(*call, to));
        for (call, _) in stuck.collect::<Vec<_>>() {
            self.calls.abandon(call);
            self.route(call, now);
        }
    }

    /// Withdraws a write from the holders that never responded to it, by repeating the call without a body.
    ///
    /// A delete that found nothing leaves no record of its request, so its delayed first attempt would remove a later put. The
    /// withdrawal follows on the same stream, and normally arrives while that attempt waits for its quorum check. Members of
    /// protocol level 1 refuse it as malformed, which is harmless.
    pub(super) fn withdraw(&mut self, number: u64) {
        let Some(call) = self.calls.get(number).filter(|call| call.is_write()) else {
            return;
        };
        let (epoch, request, database) = (self.epoch, call.request.0, call.database);
        for peer in call.abandoned() {
            self.out.push(Output::Send(
                peer,
                Frame::Call {
                    call: number,
                    epoch,
                    deadline_ms: 0,
                    request,
                    database,
                    body: NOTHING,
                },
            ));
        }
    }

    /// A write that is sent to a second holder may be applied twice, so a call moves only if it can succeed elsewhere.
    fn may_reroute(&self, call: u64, from: &PeerId) -> bool {
        let Some(call) = self.calls.get(call) else {
            return false;
        };
        let needed = match &call.operation {
            Operation::Read { .. } => 1,
            // The probe may only be queued behind a large write.
            Operation::Write {
                conditional,
                payload,
                ..
            } if *conditional || payload.len() > MAX_REROUTED_BYTES => {
                return !self.membership.live().contains(from);
            }
            Operation::Write { durability, .. } => {
                self.durability(&call.database, *durability).needed()
            }
        };
        self.reachable_holders(&call.database) >= usize::from(needed)
    }
}
