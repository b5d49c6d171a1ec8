//! Keeps the monitor from reporting states that a standalone node's subscriptions make intentional.

use super::{Monitor, Reason, Sample};
use crate::access::{Access, Policy};

impl Monitor {
    /// Adjusts the sample and the monitor to the node's subscriptions. Call it before each [`Self::update`].
    ///
    /// No peer is expected for a paused database, nor for a database whose group has removed this node. A connected peer is expected to
    /// have a database only if some peer may sync it without a ticket. Otherwise the database is private, or its list of subscribers says
    /// which peers have it.
    #[doc(hidden, alias = "internal")]
    pub fn apply_subscriptions(&mut self, sample: &mut Sample, policy: &Policy) {
        let Some(network) = &mut sample.network else {
            return;
        };
        let rules = &policy.rules.groups;
        self.names.clone_from(&rules.names);
        network.peers.retain(|id, peer| {
            peer.databases.retain(|it, _| !rules.paused.contains(it));
            // Refusals between subscribers go through the list of subscribers, so a connection without a sync stream is dead, not refused.
            peer.fault.take_if(|fault| {
                fault.reason == Reason::Refused && *policy.of(id) == Access::Subscriber
            });
            peer.connected
                || *policy.of(id) != Access::Subscriber
                || rules.shared.keys().any(|it| policy.may_read(id, it))
        });
        let connected = || network.peers.iter().filter(|(_, peer)| peer.connected);
        let databases = sample.databases.keys().copied();
        self.exempt = databases
            .filter(|database| !connected().any(|(peer, _)| policy.may_gossip(peer, database)))
            .collect();
        for (id, peer) in network.peers.iter().filter(|(_, peer)| !peer.connected) {
            let mut shared = rules.shared.keys().filter(|it| policy.may_read(id, it));
            if let Some(name) = shared.find_map(|it| sample.databases.get(it)) {
                let cause = peer.fault.as_ref().map(|it| format!(": {}", it.cause));
                let label = rules
                    .names
                    .get(id)
                    .cloned()
                    .unwrap_or_else(|| id.to_string());
                let message = format!(
                    "peer {label} is not connected{}; check that it runs and is reachable. If its address has changed, run \
                 `kvdb peers --dial ADDRESS`; if it is on another network, both peers need a working relay (--relay). \
                 Until it returns, this node keeps history and \
                 expired values of {name} for it. If it is gone for good, run `kvdb subscribers {name} --remove {id}` on a \
                 subscriber that may write, or on the owner. If none is left, run `kvdb share {name} --new-group`",
                    cause.unwrap_or_default()
                );
                self.absences.insert(*id, message);
            }
        }
    }
}
