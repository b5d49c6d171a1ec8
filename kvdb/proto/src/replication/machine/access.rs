//! Applies the access policy to running replication.

use std::sync::Arc;

use crdt::{DatabaseId, VersionVector};

use super::{Moment, NetMachine, Output, gossip};
use crate::replication::access::{Access, Policy};

impl<R> NetMachine<R> {
    /// The policy in force.
    #[must_use]
    pub fn access(&self) -> &Policy {
        self.sync.access()
    }

    /// The durable version vectors of a database's known peers: those that count as copies, and the others.
    #[must_use]
    pub fn copies_and_replicas(&self, database: &DatabaseId) -> [Vec<VersionVector>; 2] {
        let (mut copies, mut replicas) = (Vec::new(), Vec::new());
        let holders = self.holders(database);
        // Only some absent peers are remembered, and any other replica may need all the history.
        let mut granted = self.access().replicas_of(*database);
        replicas.extend(
            granted
                .any(|it| !holders.contains_key(&it))
                .then(VersionVector::default),
        );
        for (peer, durable) in holders {
            if self.access().counts_as_copy(&peer) {
                copies.push(durable);
            } else {
                replicas.push(durable);
            }
        }
        [copies, replicas]
    }

    /// Replaces the policy, and starts or ends the sessions and subscriptions that it affects.
    pub fn set_access(&mut self, policy: Arc<Policy>, now: Moment) -> Vec<Output<R>> {
        self.now = self.now.max(now);
        self.gossip.is_in_fleet = policy.rules.peers.values().any(|it| *it == Access::Member);
        let mut changes = Vec::new();
        for (peer, topics) in &self.subscriptions {
            for database in topics.iter().filter_map(|topic| self.topics.get(topic)) {
                match [self.access(), &policy].map(|policy| policy.may_gossip(peer, database)) {
                    [false, true] => changes.push(gossip::Input::Subscribed(*peer, *database)),
                    [true, false] => changes.push(gossip::Input::Unsubscribed(*peer, *database)),
                    _ => {}
                }
            }
        }
        for output in self.sync.set_access(policy, self.now) {
            self.sync_output(output);
        }
        for change in changes {
            self.gossip(change);
        }
        std::mem::take(&mut self.out)
    }
}
