//! This node's reservations at relays, through which peers that cannot dial it reach it.
//!
//! Every node makes reservations, since it cannot tell which peers can reach it. An unused reservation costs no traffic.

use std::collections::{BTreeMap, BTreeSet};

use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::address::circuit;
use super::limits::MAX_RELAYS;
use super::reach::is_public;
use super::relays::RelayAddress;
use super::{Action, Replication, Timer};
use crate::moment::Moment;

/// Bounds the reservations at public subscribers, of which each group needs one.
const MAX_PUBLIC_RELAYS: usize = 16;
const RESERVE_AGAIN: Moment = Moment::from_secs(5);
/// The delay before renewing a lost reservation. It is short because a reservation also ends with its connection, and the relay may still
/// have another connection to this node.
const RESERVE_LOST: Moment = Moment::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RelaySlot {
    /// A reservation may be requested from this time on.
    Offered(Moment),
    Reserved {
        is_public: bool,
        is_confirmed: bool,
    },
}

/// A connected peer, at which this node may make a reservation if the peer offers to relay.
#[derive(Debug)]
pub(super) struct RelayCandidate<'a> {
    pub(super) id: PeerId,
    pub(super) connected_at: Moment,
    /// Where others can reach the peer.
    pub(super) location: Option<&'a Multiaddr>,
    /// The peer's address, if it is a dedicated relay.
    pub(super) dedicated: Option<&'a RelayAddress>,
}

/// How a reservation has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReservationEnd {
    /// The relay had granted it.
    Lost,
    /// The relay did not grant it.
    Refused,
}

/// The connected peers that offer to relay, and the state of the reservation at each.
#[derive(Debug, Default)]
pub(super) struct RelayReservations(BTreeMap<PeerId, RelaySlot>);

impl RelayReservations {
    /// Records that a connected peer offers to relay, unless that is known.
    pub(super) fn offered(&mut self, relay: PeerId, now: Moment) {
        self.0.entry(relay).or_insert(RelaySlot::Offered(now));
    }

    pub(super) fn forget(&mut self, relay: &PeerId) {
        self.0.remove(relay);
    }

    /// Whether a reservation has been requested or granted.
    pub(super) fn is_reserved(&self, relay: &PeerId) -> bool {
        matches!(self.0.get(relay), Some(RelaySlot::Reserved { .. }))
    }

    /// Whether the relay has granted a reservation.
    pub(super) fn is_confirmed(&self, relay: &PeerId) -> bool {
        matches!(
            self.0.get(relay),
            Some(RelaySlot::Reserved {
                is_confirmed: true,
                ..
            })
        )
    }

    pub(super) fn confirm(&mut self, relay: &PeerId) {
        if let Some(RelaySlot::Reserved { is_confirmed, .. }) = self.0.get_mut(relay) {
            *is_confirmed = true;
        }
    }

    /// Schedules the next request; `None` if there was no reservation. With `retry_soon`, a refusal is retried as quickly as a loss.
    pub(super) fn ended(
        &mut self,
        relay: &PeerId,
        retry_soon: bool,
        now: Moment,
    ) -> Option<ReservationEnd> {
        let slot = self.0.get_mut(relay)?;
        let RelaySlot::Reserved { is_confirmed, .. } = *slot else {
            return None;
        };
        let pause = if is_confirmed || retry_soon {
            RESERVE_LOST
        } else {
            RESERVE_AGAIN
        };
        *slot = RelaySlot::Offered(now + pause);
        Some(if is_confirmed {
            ReservationEnd::Lost
        } else {
            ReservationEnd::Refused
        })
    }

    /// Requests the reservations that are needed and due.
    pub(super) fn request(
        &mut self,
        mut candidates: Vec<RelayCandidate<'_>>,
        node: &dyn Replication,
        timer: &mut Timer,
        out: &mut Vec<Action>,
    ) {
        // Count the existing reservations first. Then prefer the oldest connections, which usually lead to seeds that all nodes can reach.
        candidates
            .sort_by_key(|candidate| (!self.is_reserved(&candidate.id), candidate.connected_at));
        let mut reserved = 0;
        let mut public = 0;
        let mut served = BTreeSet::new();
        for RelayCandidate {
            id,
            location,
            dedicated,
            ..
        } in candidates
        {
            let Some(slot) = self.0.get_mut(&id) else {
                continue;
            };
            if let RelaySlot::Offered(at) = *slot
                && let Some(address) = dedicated
                    .map(RelayAddress::with_secret)
                    .or(location.map(|it| circuit(id, it)))
            {
                // Neighbours on a LAN must not displace the one subscriber that is reachable from outside.
                let is_public = is_public(&address);
                let is_needed = if is_public && node.is_subscriber(&id) {
                    public < MAX_RELAYS
                        || (public < MAX_PUBLIC_RELAYS
                            && node.groups_of(&id).iter().any(|it| !served.contains(it)))
                } else {
                    reserved < MAX_RELAYS
                };
                if (dedicated.is_some() || is_needed) && timer.is_due(at) {
                    out.push(Action::Reserve(id, address));
                    *slot = RelaySlot::Reserved {
                        is_public,
                        is_confirmed: false,
                    };
                }
            }
            if let (RelaySlot::Reserved { is_public, .. }, None) = (*slot, dedicated) {
                reserved += 1;
                if is_public {
                    public += 1;
                    served.extend(node.groups_of(&id));
                }
            }
        }
    }
}
