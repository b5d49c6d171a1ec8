//! The stored part of a group. `codec` has its encoding.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::{DatabaseName, VersionVector};
use kvdb_proto::internal::admission::InvitationId;
use kvdb_proto::{Multiaddr, PeerId};

use super::codec::RECORD_VERSION;
use super::declaration::CopyReview;
use super::dispute::Disputes;
use super::first_copy::Entrance;
use super::issuer::StoredTicket;
use super::{GroupId, Right, Roster};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Subscribed,
    /// The copy is gone, and no subscriber has heard of that yet.
    Leaving,
    Left,
}

/// The stored part of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) version: u8,
    pub(crate) id: GroupId,
    pub(crate) name: DatabaseName,
    pub(crate) generation: u64,
    pub(crate) phase: Phase,
    /// Blocks that the group is known to have, and that this node must fetch. Cleared once this node has them.
    pub(crate) target: VersionVector,
    pub(crate) entrance: Entrance,
    pub(crate) tickets: Vec<StoredTicket>,
    pub(crate) roster: Roster,
    pub(crate) review: CopyReview,
    pub(crate) disputes: Disputes,
    /// The group's blocks when this node arrived, if its copy had others. The group's earlier purges cannot concern those others.
    pub(crate) arrival: Option<Arc<VersionVector>>,
    /// The relays of the group from which this node has founded this one. It publishes them as its own until another subscriber has a relay.
    pub(crate) inherited_relays: Vec<Multiaddr>,
    /// The addresses that a user gave when this node admitted these nodes. A node need not know the address at which others reach it.
    pub(crate) given_addresses: BTreeMap<PeerId, Multiaddr>,
    /// The last ticket that a writer has accepted from this node, or refused.
    pub(crate) used_ticket: Option<InvitationId>,
}

impl Record {
    /// The record of a node that has just subscribed.
    pub(crate) fn new(id: GroupId, name: DatabaseName, generation: u64, roster: Roster) -> Self {
        Self {
            version: RECORD_VERSION,
            id,
            name,
            generation,
            phase: Phase::Subscribed,
            target: VersionVector::default(),
            entrance: Entrance::default(),
            tickets: Vec::new(),
            roster,
            review: CopyReview::default(),
            disputes: Disputes::default(),
            arrival: None,
            inherited_relays: Vec::new(),
            given_addresses: BTreeMap::new(),
            used_ticket: None,
        }
    }

    /// Applies a change to the roster. A new restriction voids all tickets, since the restricted node may have one.
    pub(crate) fn change_roster(&mut self, change: impl FnOnce(&GroupId, &mut Roster)) {
        let before = self.roster.restrictions().count();
        change(&self.id, &mut self.roster);
        if self.roster.restrictions().count() != before {
            self.tickets.clear();
            self.given_addresses
                .retain(|peer, _| self.roster.right(peer) != Some(Right::Removed));
        }
    }
}
