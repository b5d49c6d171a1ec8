//! Keeps the monitor from reporting states that a standalone node's subscriptions make intentional.
//!
//! **The rule.** A subscriber that is offline is no fault, and does not make this node isolated. It becomes a warning after
//! [`LONG_ABSENCE`], or if this node has never reached any subscriber of a group that the two share.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{DatabaseId, DatabaseName};
use libp2p_identity::PeerId;

use super::{Monitor, NetworkSample, PeerSample, Reason, Sample};
use crate::access::{Access, Policy};
use crate::moment::Moment;

const DAY: Duration = Duration::from_hours(24);
/// Longer than a weekend.
const LONG_ABSENCE: Duration = DAY.saturating_mul(3);

/// What the monitor knows of the subscribers that are not connected.
#[derive(Debug, Default)]
pub(super) struct Absences {
    /// The peers that only a ticket admits, each with the first sample that showed it offline.
    offline: BTreeMap<PeerId, Moment>,
    /// The message for each absence that needs attention. It replaces the advice meant for a peer on the allow list.
    pub(super) warnings: BTreeMap<PeerId, String>,
    /// This node is in a group, and admits no peer without a ticket.
    pub(super) has_only_subscribers: bool,
}

impl Absences {
    pub(super) fn is_offline_subscriber(&self, peer: &PeerId) -> bool {
        self.offline.contains_key(peer)
    }

    pub(super) fn is_normal(&self, peer: &PeerId) -> bool {
        self.is_offline_subscriber(peer) && !self.warnings.contains_key(peer)
    }
}

/// Why an absence needs attention.
enum Concern {
    NeverReached,
    Long(Duration),
    /// A network key or the allow list admits the peer, so it is expected to run.
    Listed,
}

impl Concern {
    fn message(&self, id: &PeerId, peer: &PeerSample, label: &str, name: &DatabaseName) -> String {
        let cause = peer.fault.as_ref().map(|it| format!(": {}", it.cause));
        let cause = cause.unwrap_or_default();
        let state = match self {
            Self::NeverReached => {
                return format!(
                    "this node has never reached peer {label}, or another subscriber of {name}{cause}; start that peer or, if it is on \
                     another network, give both a relay (--relay)"
                );
            }
            Self::Long(time) => format!(
                "has not been connected for {} days",
                time.as_secs() / DAY.as_secs()
            ),
            Self::Listed => "is not connected".to_owned(),
        };
        format!(
            "peer {label} {state}{cause}. This node keeps history and expired values of {name} for it; start it or, if it is gone for \
             good, run `kvdb subscribers {name} --remove {id}` on the group's owner"
        )
    }
}

impl Monitor {
    /// Adjusts the sample and the monitor to the node's subscriptions. Call it before each [`Self::update`]. `last_seen` has the time
    /// since each subscriber was last connected, also in an earlier run.
    ///
    /// No peer is expected for a paused database, nor for a database whose group has removed this node. A connected peer is expected to
    /// have a database only if some peer may sync it without a ticket. Otherwise the database is private, or its list of subscribers says
    /// which peers have it.
    #[doc(hidden, alias = "internal")]
    pub fn apply_subscriptions(
        &mut self,
        sample: &mut Sample,
        policy: &Policy,
        last_seen: &BTreeMap<PeerId, Duration>,
        now: Moment,
    ) {
        let Some(network) = &mut sample.network else {
            return;
        };
        let rules = &policy.rules.groups;
        let reached = reached_groups(network, policy, last_seen);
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

        let earlier = std::mem::take(&mut self.absences).offline;
        self.absences.has_only_subscribers =
            policy.allow.is_empty() && rules.shared.keys().any(|it| rules.is_subscribed(it));
        for (id, peer) in network.peers.iter().filter(|(_, peer)| !peer.connected) {
            let is_listed = *policy.of(id) != Access::Subscriber;
            let noticed = earlier.get(id).copied().unwrap_or(now);
            if !is_listed {
                self.absences.offline.insert(*id, noticed);
            }
            let absence = last_seen.get(id).copied();
            let absence = absence.unwrap_or(now.saturating_sub(noticed));
            let concern = |database| {
                if is_listed {
                    Some(Concern::Listed)
                } else if reached.contains(database) {
                    (absence >= LONG_ABSENCE).then_some(Concern::Long(absence))
                } else {
                    Some(Concern::NeverReached)
                }
            };
            let mut shared = rules.shared.keys().filter(|it| policy.may_read(id, it));
            if let Some((concern, name)) =
                shared.find_map(|database| concern(database).zip(sample.databases.get(database)))
            {
                let label = rules.names.get(id).cloned();
                let label = label.unwrap_or_else(|| id.to_string());
                let message = concern.message(id, peer, &label, name);
                self.absences.warnings.insert(*id, message);
            }
        }
    }
}

/// The shared databases with a subscriber that is or was connected. Release 0.6.0 stored no times, but it did store the peers' progress.
fn reached_groups(
    network: &NetworkSample,
    policy: &Policy,
    last_seen: &BTreeMap<PeerId, Duration>,
) -> BTreeSet<DatabaseId> {
    let rules = &policy.rules.groups;
    let was_reached = |id: &PeerId| {
        let has_synced = |peer: &PeerSample| peer.connected || !peer.databases.is_empty();
        last_seen.contains_key(id) || network.peers.get(id).is_some_and(has_synced)
    };
    let databases = rules.shared.keys().copied();
    databases
        .filter(|database| rules.subscribers(database).any(was_reached))
        .collect()
}
