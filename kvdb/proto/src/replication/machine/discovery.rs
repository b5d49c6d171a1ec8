//! The interface between replication and discovery.

use crdt::DatabaseId;
use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::{Moment, NetMachine, Output};
use crate::access::{Access, Allow, Tier};
use crate::discovery::{DialFailure, Discovery, Replication};

impl<R> NetMachine<R> {
    /// Dials a disconnected peer at its last known addresses.
    pub fn connect(&self, peer: PeerId) -> Vec<Output<R>> {
        if self.is_connected(&peer) {
            return Vec::new();
        }
        let known = self.book.last_addresses(&peer);
        Vec::from_iter(known.map(|addresses| Output::Redial(peer, addresses)))
    }

    /// Dials a peer's seeds and mDNS addresses without waiting for their backoff.
    fn retry(&mut self, peer: PeerId, now: Moment) {
        self.book.retry(peer, now);
    }

    /// Replaces the addresses that the DNS seeds resolve to.
    pub fn set_seed_records(&mut self, records: &[Multiaddr], now: Moment) {
        self.book.set_records(records, now);
    }

    /// The last error of each address that is being redialled.
    pub fn dial_failures(&self) -> impl Iterator<Item = DialFailure> {
        self.book.failures()
    }

    /// Dials all seeds without waiting for their backoff, because the host's network has changed.
    #[doc(hidden, alias = "internal")]
    pub fn redial_seeds(&mut self, now: Moment) {
        self.book.retry_all(now);
    }

    /// Shortens the backoff of the missing seeds, after a write or for a caller that waits.
    #[doc(hidden, alias = "internal")]
    pub fn demand_seeds(&mut self) {
        self.book.demand();
    }

    /// Whether replication should dial a node that mDNS has found. A standalone node dials only peers with full access: discovery dials its
    /// subscribers, and other nodes on the LAN are not dialled at all.
    #[doc(hidden, alias = "internal")]
    pub fn dials_neighbour(&self, peer: &PeerId, is_standalone: bool) -> bool {
        !is_standalone || self.access().of(peer).tier() == Some(Tier::Full)
    }

    /// Dials the peers that are on the allow list now, and that `before` did not admit.
    #[doc(hidden, alias = "internal")]
    pub fn dial_added_peers(&mut self, discovery: &mut Discovery, before: &Allow, now: Moment) {
        let listed = self.access().allow.listed();
        let added: Vec<PeerId> = listed.filter(|it| !before.contains(it)).collect();
        for peer in added {
            self.retry(peer, now);
            discovery.retry(peer, now);
        }
    }
}

impl<R> Replication for NetMachine<R> {
    fn databases(&self) -> Vec<DatabaseId> {
        self.topics.values().copied().collect()
    }

    fn shared_with(&self, peer: &PeerId) -> Vec<DatabaseId> {
        let sessions = self.sync.sessions(peer);
        sessions.map(|(database, _)| database).collect()
    }

    fn is_full_peer(&self, peer: &PeerId) -> bool {
        matches!(
            self.access().of(peer),
            Access::Member | Access::Peer | Access::Subscriber
        )
    }

    fn is_subscriber(&self, peer: &PeerId) -> bool {
        *self.access().of(peer) == Access::Subscriber
    }

    fn groups_of(&self, peer: &PeerId) -> Vec<DatabaseId> {
        let groups = self.access().rules.groups.shared.iter();
        let shared = groups.filter(|(_, it)| it.peers.contains(peer));
        shared.map(|(database, _)| *database).collect()
    }

    fn may_sync(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.access().may_read(peer, database)
    }

    fn group_relays(&self, peer: Option<&PeerId>) -> Vec<Multiaddr> {
        let relays = self.access().rules.groups.relays.iter();
        let shared = relays.filter(|(_, peers)| peer.is_none_or(|it| peers.contains(it)));
        shared.map(|(relay, _)| relay.with_secret()).collect()
    }

    fn is_dialling(&self, address: &Multiaddr) -> bool {
        self.book.is_dialling(address)
    }

    fn is_standalone_link(&self, peer: &PeerId) -> bool {
        self.access().is_standalone_link(peer)
    }
}
