//! Per-peer access control on a running node.

use std::sync::Arc;

use crdt::DatabaseId;
use kvdb_proto::replication::access::{Access, AccessRules};
use libp2p::{Multiaddr, PeerId};

use super::node::Node;
use crate::transport::{ConnectionPin, DialError};

impl Node {
    /// A peer's rights on this node.
    pub fn access(&self, peer: &PeerId) -> Access {
        let net = self.inner().net();
        net.map_or(Access::Refused, |net| net.gate.policy().of(peer).clone())
    }

    /// Replaces the rules that override [`NetworkOptions::allow`](crate::NetworkOptions::allow), until the node closes. They
    /// apply to connected peers at once. A fleet or edge replica sets its node's rules itself.
    pub async fn set_access(&self, rules: AccessRules) {
        if rules.role != kvdb_proto::replication::access::LocalRole::Full {
            let clocks = &self.inner().clocks;
            clocks.own.follow_fleet(self.data_dir());
            clocks.role_changed.notify_one();
        }
        if let Some(net) = self.inner().net() {
            net.change_access(|policy| policy.rules.replace(rules))
                .await;
            net.gate.set_paused(false);
        }
    }

    /// Adds a database to [`AccessRules::reserved`], leaving the other rules unchanged.
    pub async fn reserve_database(&self, database: DatabaseId) {
        if let Some(net) = self.inner().net() {
            net.change_access(move |policy| _ = policy.rules.reserved.insert(database))
                .await;
        }
    }

    /// Sets whether peers that are not on the allow list may connect as [guests](Access::Guest).
    pub async fn admit_guests(&self, admit: bool) {
        if let Some(net) = self.inner().net() {
            net.change_access(move |policy| policy.guests = admit).await;
        }
    }

    /// Keeps a guest's connection open during an exchange, for a limited time. Without a pin, the node reconnects a guest as soon as it is
    /// admitted.
    pub fn pin_connection(&self, peer: PeerId) -> ConnectionPin {
        let control = self.inner().net().map(|net| Arc::clone(&net.gate));
        ConnectionPin::new(control.unwrap_or_default(), peer)
    }

    /// Connects to an address once and returns the id of the node there, which may be this one.
    ///
    /// # Errors
    /// The node has no network, or the peer is unreachable or refused.
    pub async fn probe(&self, address: Multiaddr) -> Result<PeerId, DialError> {
        let net = self.inner().net().ok_or(DialError::Closed)?;
        net.probe(address).await
    }
}
