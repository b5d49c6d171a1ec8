//! Keeps the monitor from reporting what a standalone node's subscriptions intend.

use super::{Monitor, Sample};
use crate::replication::access::groups::group_rules;
use crate::replication::access::{Access, Policy};

/// Call it before each [`Monitor::update`].
///
/// No peer is awaited for a paused database, nor for that of a group that has removed this node. A database should be at a
/// connected peer only if some peer may sync it without a ticket; otherwise it is private, or its roster says who has it.
pub fn apply_subscriptions(monitor: &mut Monitor, sample: &mut Sample, policy: &Policy) {
    let Some(network) = &mut sample.network else {
        return;
    };
    let rules = group_rules(&policy.rules);
    network.peers.retain(|id, peer| {
        peer.databases.retain(|it, _| !rules.paused.contains(it));
        peer.connected
            || *policy.of(id) != Access::Subscriber
            || rules.shared.keys().any(|it| policy.may_read(id, it))
    });
    let connected = || network.peers.iter().filter(|it| it.1.connected);
    let databases = sample.databases.keys().copied();
    monitor.exempt = databases
        .filter(|it| !connected().any(|(peer, _)| policy.may_gossip(peer, it)))
        .collect();
}
