//! Applies the access policy to running replication.

use std::sync::Arc;

use crdt::internal::Flaw;
use crdt::{DatabaseId, VersionVector};

use super::{Moment, NetMachine, Output, PeerId, gossip};
use crate::access::{Access, Policy};
use crate::engine::internal::HistoryLimit;

impl<R> NetMachine<R> {
    /// The policy in force.
    #[must_use]
    pub fn access(&self) -> &Policy {
        self.sync.access()
    }

    /// The durable version vectors of a database's known peers, in two lists: the peers that count as copies, and the edge replicas or
    /// removed nodes.
    #[must_use]
    pub fn copies_and_replicas(&self, database: &DatabaseId) -> [Vec<VersionVector>; 2] {
        let mut copies = Vec::new();
        let mut replicas = Vec::new();
        let holders = self.holders(database);
        // Only a limited number of offline peers are remembered. A replica without a record may need all history, so it counts as empty.
        // So does a subscriber that a reader has never met, because the reader can forward only blocks.
        let groups = &self.access().rules.groups;
        let is_reader =
            groups.read_only.contains_key(database) && !Flaw::HubForgetsUnmet.is_active();
        let subscribers = groups.subscribers(database).filter(|_| is_reader).copied();
        let mut granted = self.access().replicas_of(*database).chain(subscribers);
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
        for output in self.sync.set_access(policy, self.now) {
            self.sync_output(output);
        }
        for database in self
            .access()
            .rules
            .groups
            .shared
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            self.topics.remove(&gossip::topic(&database));
            self.gossip(gossip::Input::Closed(database));
        }
        for peer in self.subscriptions.keys().copied().collect::<Vec<_>>() {
            self.review_subscriptions(peer);
        }
        std::mem::take(&mut self.out)
    }

    /// Starts or stops gossipsub with a peer whose rights or features may have changed.
    pub(super) fn review_subscriptions(&mut self, peer: PeerId) {
        let topics = self.subscriptions.get(&peer).into_iter().flatten();
        let databases: Vec<_> = topics
            .filter_map(|topic| self.topics.get(topic).copied())
            .collect();
        for database in databases {
            match (
                self.gossip.is_subscribed(&peer, &database),
                self.sync.uses_gossipsub(&peer, &database),
            ) {
                (false, true) => self.gossip(gossip::Input::Subscribed(peer, database)),
                (true, false) => self.gossip(gossip::Input::Unsubscribed(peer, database)),
                _ => {}
            }
        }
    }

    /// A standalone node with a nearly full disk keeps history only for its connected peers, even if no other node has the blocks, because
    /// its rows contain every write. A read-only subscriber does so only once its disk is full, because no node accepts its rows. Returns
    /// the version vectors of those peers, or `None` if the usual rules apply.
    #[doc(hidden, alias = "internal")]
    pub fn remaining_peers(
        &self,
        limit: HistoryLimit,
        database: &DatabaseId,
    ) -> Option<Vec<VersionVector>> {
        let is_reader = self.access().rules.groups.read_only.contains_key(database);
        let is_short = if is_reader {
            limit.is_full
        } else {
            limit.is_nearly_full
        };
        (is_short && self.access().is_standalone()).then(|| {
            let mut peers = self.holders(database);
            peers.retain(|peer, _| self.durable_of(peer, database).is_some());
            peers.into_values().collect()
        })
    }
}
