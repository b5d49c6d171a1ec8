//! A node's discovery calls.

use std::collections::BTreeMap;

use kvdb_proto::discovery::{DialFailure, Event};
use libp2p::{Multiaddr, PeerId};

use super::node::Node;
use crate::transport::NetHandle;

impl Node {
    /// Keeps a peer connected until [`Self::release_peer`], without waiting for the connection. The node tries `hints`, asks
    /// its other peers for addresses, and falls back on a relay. Access control still applies.
    pub async fn keep_connected(&self, peer: PeerId, hints: Vec<Multiaddr>) {
        if let Some(net) = self.inner().net() {
            net.discover(Event::Keep(peer, hints)).await;
        }
    }

    /// Undoes [`Self::keep_connected`] without disconnecting.
    pub async fn release_peer(&self, peer: PeerId) {
        if let Some(net) = self.inner().net() {
            net.discover(Event::Release(peer)).await;
        }
    }

    /// The addresses that this node announces, best first and without its peer id: the advertised or listen addresses,
    /// followed by relay circuits.
    pub fn dialable_addresses(&self) -> Vec<Multiaddr> {
        let net = self.inner().net();
        net.map(NetHandle::dialable_addresses).unwrap_or_default()
    }

    /// Where this node last reached its peers; after a restore, at the time of the backup. May block on disk I/O.
    pub fn saved_addresses(&self) -> BTreeMap<PeerId, Vec<Multiaddr>> {
        let saved = crate::maintenance::peer_addresses::saved(&self.inner().shards);
        saved.0.into_iter().collect()
    }

    /// The last error of each seed and each wanted peer that is not connected.
    pub fn dial_failures(&self) -> Vec<DialFailure> {
        let net = self.inner().net();
        net.map(NetHandle::dial_failures).unwrap_or_default()
    }
}
