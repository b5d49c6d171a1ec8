//! What the subscriptions of a standalone node need from it.

use std::collections::BTreeMap;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::ReadError;
use kvdb_proto::internal::{GroupRules, set_group_rules};
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::internal::{session_progress, standing_offers};
use libp2p::PeerId;

use super::node::Node;

/// A node's replication, as seen by its subscriptions. Without a network, it has no peers.
#[derive(Debug, Clone, Copy)]
pub struct Sharing<'a>(pub &'a Node);

impl Sharing<'_> {
    /// Puts rules in force, and accepts connections if the node was waiting for them.
    pub async fn set_rules(self, rules: GroupRules) {
        let node = self.0.inner();
        let Some(net) = node.net() else {
            let mut policy = Policy::default();
            set_group_rules(&mut policy.rules, rules);
            return node.gate.set_policy(policy.into());
        };
        net.change_access(|policy| set_group_rules(&mut policy.rules, rules))
            .await;
        net.gate.set_paused(false);
    }

    /// What each peer that syncs the database now has on disk, and whether this node has caught up with it.
    pub async fn sessions(self, database: DatabaseId) -> BTreeMap<PeerId, (VersionVector, bool)> {
        let Some(net) = self.0.inner().net() else {
            return BTreeMap::new();
        };
        let sessions = net.call(move |machine| session_progress(machine, &database));
        sessions.await.unwrap_or_default()
    }

    /// See [`standing_offers`].
    pub async fn offers(self, database: DatabaseId) -> Vec<PeerId> {
        let Some(net) = self.0.inner().net() else {
            return Vec::new();
        };
        let offers = net.call(move |machine| standing_offers(machine, &database));
        offers.await.unwrap_or_default()
    }

    /// What each known peer had on disk when it last said so.
    pub async fn holders(self, database: DatabaseId) -> BTreeMap<PeerId, VersionVector> {
        match self.0.inner().net() {
            Some(net) => net.holders(database).await,
            None => BTreeMap::new(),
        }
    }

    /// Tells the peers that offer a database that this node has no copy, so that they keep nothing for it.
    pub async fn report_removed(self, database: DatabaseId) {
        if let Some(net) = self.0.inner().net() {
            net.dropped(vec![database]).await;
        }
    }

    /// Removes one of the [local records](Node::local_records). Blocks until that is on disk.
    ///
    /// # Errors
    /// As [`Node::put_local_record`].
    pub fn remove_record(self, name: &str) -> Result<(), ReadError> {
        self.0.home()?.read(|store| store.remove_local_record(name))
    }
}
