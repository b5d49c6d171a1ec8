//! Diagnoses replication from a sequence of samples.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::breaks::Breaks;
use super::conditions::Conditions;
use super::lag::{Lag, blocks_beyond};
use super::subscriptions::Absences;
use super::{
    Fault, Findings, Health, NetworkSample, PeerHealth, PeerSample, Reason, ReplicaPair, Sample,
    Subject,
};
use crate::discovery::failure::LOOKUP_FAILED;
use crate::limits::{HEALTH_INTERVAL, MAX_HEALTH_INTERVAL, SYNC_STALL_TIMEOUT};
use crate::moment::Moment;

/// The findings that can explain why a node is isolated.
const ISOLATION_CAUSES: &[Reason] = &[
    Reason::Removed,
    Reason::PeersNotAdmitted,
    Reason::GenerationConflict,
    Reason::Refused,
    Reason::HandshakeFailed,
    Reason::SeedUnreachable,
    Reason::MemberDown,
    Reason::PeerUnreachable,
    Reason::PeerBanned,
    Reason::SyncSuspended,
    Reason::DatabaseUnshared,
];

/// The pause after a sample that visited this many replicas, which keeps its share of CPU small.
pub fn sample_interval(replicas: usize) -> Duration {
    const MILLIS_PER_REPLICA: u64 = 5;
    Duration::from_millis(MILLIS_PER_REPLICA * replicas as u64)
        .clamp(HEALTH_INTERVAL, MAX_HEALTH_INTERVAL)
}

/// The health state machine of one node.
#[derive(Debug, Default)]
pub struct Monitor {
    pub(super) conditions: Conditions,
    peers: BTreeMap<PeerId, PeerHistory>,
    /// The databases that no connected peer needs to have.
    pub(super) exempt: BTreeSet<DatabaseId>,
    pub(super) absences: Absences,
    /// The names of subscribers.
    pub(super) names: Arc<BTreeMap<PeerId, String>>,
    /// See [`Self::set_moving_links`].
    moving: BTreeSet<PeerId>,
    /// See [`Self::set_streams`].
    streams: BTreeMap<PeerId, u64>,
    steady: BTreeSet<PeerId>,
}

#[derive(Debug, Default)]
struct PeerHistory {
    lags: BTreeMap<DatabaseId, Lag>,
    synced_at: Option<Moment>,
    was_connected: bool,
    breaks: Breaks,
}

impl Monitor {
    /// Evaluates a sample, and logs the conditions that were raised or cleared.
    pub fn update(&mut self, mut sample: Sample, now: Moment) -> Health {
        let mut findings = std::mem::take(&mut sample.findings);
        let mut peers = Vec::new();
        let moving = std::mem::take(&mut self.moving);
        if let Some(mut network) = sample.network.take() {
            if let Some(members) = &sample.members {
                // It is normal for edge replicas and former members to be disconnected, so do not report them.
                network
                    .peers
                    .retain(|id, peer| peer.connected || members.contains_key(id));
                for id in members.keys() {
                    network.peers.entry(*id).or_default().wanted = true;
                }
            }
            self.peers.retain(|id, _| network.peers.contains_key(id));
            let alone = !network.peers.values().any(|peer| peer.connected);
            for (id, peer) in &network.peers {
                let history = self.peers.entry(*id).or_default();
                let mut health = history.update(*id, peer, &sample, now);
                health.name = health.name.or_else(|| self.names.get(id).cloned());
                // An edge replica exchanges blocks with only one member, so traffic on any link counts as progress with all of them.
                let is_moving = moving.contains(id) || (network.edge_replica && !moving.is_empty());
                if is_moving {
                    history.lags.values_mut().for_each(|it| it.link_moved(now));
                }
                let stream = self.streams.get(id).copied();
                if history
                    .breaks
                    .update(peer, stream, self.steady.contains(id), now)
                {
                    report_breaks(&health, &mut findings);
                }
                // Discovery bounds connections, so a known peer may be disconnected on purpose.
                let may_be_away = network.edge_replica || self.absences.is_normal(id);
                if (alone || peer.wanted || peer.fault.is_some())
                    && !(may_be_away && is_away(peer))
                    && !has_other_key(peer)
                {
                    check_link(&health, peer, &sample, &mut findings);
                }
                for (database, pair) in peer.databases.iter().filter(|_| peer.connected) {
                    if let Some((lag, name)) = history
                        .lags
                        .get(database)
                        .zip(sample.databases.get(database))
                        && let Some((reason, problem)) = check_pair(pair, lag, now)
                        && !(is_moving && reason == Reason::AwaitingSnapshot)
                        && !findings.is_corrupt_at(id, database)
                    {
                        findings.add(reason, || {
                            let subject = Subject {
                                peer: Some(*id),
                                ..Subject::database(name)
                            };
                            (
                                subject,
                                format!("database {name}, peer {}: {problem}", label(&health)),
                            )
                        });
                    }
                }
                if peer.connected || is_expected(peer) {
                    peers.push(health);
                }
            }
            for (peer, message) in std::mem::take(&mut self.absences.warnings) {
                findings.reword(Reason::PeerUnreachable, Subject::peer(peer), message);
            }
            report_former_peers(&network.former_peers, &mut findings);
            check_node(
                &network,
                &sample,
                &self.exempt,
                &self.absences,
                &mut findings,
            );
        }
        Health {
            peers,
            ..self.conditions.update(&findings, now)
        }
    }

    /// The sessions that need an anti-entropy round to confirm or end an apparent stall.
    pub fn take_probes(&mut self, now: Moment) -> Vec<(PeerId, DatabaseId)> {
        let mut probes = Vec::new();
        for (peer, history) in &mut self.peers {
            for (database, lag) in &mut history.lags {
                probes.extend(lag.take_probe(now).then_some((*peer, *database)));
            }
        }
        probes
    }

    /// Names the peers whose links are moving data, which counts as progress at the next [`Self::update`].
    #[doc(hidden, alias = "internal")]
    pub fn set_moving_links(&mut self, peers: BTreeSet<PeerId>) {
        self.moving = peers;
    }

    /// Names each peer's current sync stream, so that the monitor notices connections that break between two samples. `steady` has the
    /// peers whose links carry data all the same.
    #[doc(hidden, alias = "internal")]
    pub fn set_streams(&mut self, streams: BTreeMap<PeerId, u64>, steady: BTreeSet<PeerId>) {
        self.steady = steady;
        self.streams = streams;
    }
}

impl PeerHistory {
    fn update(
        &mut self,
        id: PeerId,
        peer: &PeerSample,
        sample: &Sample,
        now: Moment,
    ) -> PeerHealth {
        let member = sample.members.as_ref().and_then(|members| members.get(&id));
        let mut health = PeerHealth {
            peer: id,
            name: member.and_then(|member| member.name.clone()),
            connected: peer.connected,
            databases: 0,
            behind_blocks: 0,
            ahead_blocks: 0,
            lag: Duration::ZERO,
            last_sync: None,
        };
        // A frozen member keeps its connections for a while, so being connected is not enough.
        let responsive = peer.connected && member.is_none_or(|member| member.reachable);
        self.was_connected |= peer.connected;
        self.lags
            .retain(|database, _| peer.databases.contains_key(database));
        for (database, pair) in &peer.databases {
            // A disconnected member's saved progress also lists databases that it has handed off. Skip those not tracked while it was
            // connected.
            if member.is_some()
                && self.was_connected
                && !peer.connected
                && !self.lags.contains_key(database)
            {
                continue;
            }
            let lag = self.lags.entry(*database).or_default();
            lag.update(pair, responsive, now);
            health.databases += 1;
            health.lag = health.lag.max(lag.age(now));
            if let Some(theirs) = &pair.theirs {
                let behind = blocks_beyond(theirs, &pair.ours);
                let ahead = blocks_beyond(&pair.ours, theirs);
                health.behind_blocks = health.behind_blocks.saturating_add(behind);
                health.ahead_blocks = health.ahead_blocks.saturating_add(ahead);
            }
        }
        let oldest = self.lags.values().map(|lag| lag.synced_at).min();
        self.synced_at = self.synced_at.max(oldest.flatten());
        health.last_sync = self.synced_at.map(|at| now.saturating_sub(at));
        health
    }
}

fn is_expected(peer: &PeerSample) -> bool {
    let refused = matches!(&peer.fault, Some(fault) if fault.reason == Reason::Refused);
    peer.wanted || refused || !peer.databases.is_empty()
}

/// Whether an unexpected peer fails the handshake. This is not a fault, because mDNS also finds the nodes of other groups.
fn has_other_key(peer: &PeerSample) -> bool {
    !is_expected(peer) && matches!(&peer.fault, Some(it) if it.reason == Reason::HandshakeFailed)
}

/// Whether the peer is merely unreachable. An edge replica reports such peers as one condition, and only if it reaches no member.
fn is_away(peer: &PeerSample) -> bool {
    peer.fault
        .as_ref()
        .is_none_or(|it| it.reason == Reason::PeerUnreachable)
}

fn label(peer: &PeerHealth) -> String {
    peer.name.clone().unwrap_or_else(|| peer.peer.to_string())
}

/// Reports a peer that should be syncing and is not.
fn check_link(health: &PeerHealth, peer: &PeerSample, sample: &Sample, findings: &mut Findings) {
    // The fleet has already reported this member, with a more specific cause.
    if findings.has(Reason::MemberDown, Subject::peer(health.peer)) {
        return;
    }
    let mut report = |reason, problem: &str, advice: &str| {
        findings.add(reason, || {
            let cause = peer
                .fault
                .as_ref()
                .map(|fault| format!(": {}", fault.cause));
            let message = format!(
                "peer {} {problem}{}{advice}",
                label(health),
                cause.unwrap_or_default()
            );
            (Subject::peer(health.peer), message)
        });
    };
    let member = sample
        .members
        .as_ref()
        .and_then(|members| members.get(&health.peer));
    let specific = peer
        .fault
        .as_ref()
        .filter(|fault| fault.reason != Reason::PeerUnreachable);
    if let Some(fault) = specific {
        report(fault.reason, "does not sync with this node", "");
    } else if member.is_some_and(|member| !member.reachable) {
        // Forgetting a member needs a majority of the remaining members. Those include this node but not the lost one, so they number
        // `others().count()`.
        let others = || sample.members.iter().flat_map(BTreeMap::values);
        let up = 1 + others().filter(|it| it.reachable).count();
        let advice = if 2 * up > others().count() {
            "; start it, or run `kvdb members forget PEER` if it is lost"
        } else {
            "; start it, or check the network, since no majority of the members is reachable"
        };
        report(Reason::MemberDown, "does not respond", advice);
    } else if !peer.connected && is_expected(peer) {
        let kept = retention(health, peer, sample).unwrap_or_default();
        let advice = format!("; check that it runs and is reachable{kept}");
        report(Reason::PeerUnreachable, "is not connected", &advice);
    }
}

/// Describes the data that a standalone node keeps for an absent peer, and how to release it.
fn retention(health: &PeerHealth, peer: &PeerSample, sample: &Sample) -> Option<String> {
    let names = peer
        .databases
        .keys()
        .filter_map(|id| sample.databases.get(id));
    let name = names.min().filter(|_| sample.members.is_none())?;
    let (databases, each) = match peer.databases.len() - 1 {
        0 => (format!("database {name}"), ""),
        more => (
            format!("database {name} and {more} more"),
            ", for each database",
        ),
    };
    Some(format!(
        ". Until it returns, this node keeps history for it (blocks that it lacks: {}) and deletes no expired values in {databases}. \
         If it is gone for good, run `kvdb peers --known {name} --forget {}` on every node{each}, or remove it from p2p.allow",
        health.ahead_blocks, health.peer
    ))
}

fn report_breaks(health: &PeerHealth, findings: &mut Findings) {
    findings.add(Reason::SyncStalled, || {
        let message = format!(
            "the connections to peer {} keep breaking before any data arrives; if that node is not restarting, the path may drop \
             large packets, so lower the MTU of the interface",
            label(health)
        );
        (Subject::peer(health.peer), message)
    });
}

fn check_pair(pair: &ReplicaPair, lag: &Lag, now: Moment) -> Option<(Reason, &'static str)> {
    if pair.diverged {
        Some((
            Reason::Diverged,
            "the replicas have diverged; compare them with `kvdb verify --from PEER`",
        ))
    } else if pair.needs_snapshot {
        Some((
            Reason::AwaitingSnapshot,
            "one replica must catch up by snapshot; if this lasts, check both nodes' logs and free disk space",
        ))
    } else if lag.stalled_for(now) < SYNC_STALL_TIMEOUT {
        None
    } else if pair
        .theirs
        .as_ref()
        .is_none_or(|theirs| pair.ours.dominates(theirs))
    {
        Some((
            Reason::SyncStalled,
            "the peer has stopped acknowledging blocks; run `kvdb status` there",
        ))
    } else {
        Some((
            Reason::SyncStalled,
            "the peer's blocks are not being merged here; check this node's disk and `kvdb quarantine NAME`",
        ))
    }
}

/// Prints the setting that would admit the peers with which this node used to sync.
fn report_former_peers(peers: &BTreeSet<PeerId>, findings: &mut Findings) {
    if peers.is_empty() {
        return;
    }
    let ids: Vec<String> = peers.iter().map(|peer| format!("\"{peer}\"")).collect();
    let message = format!(
        "this node no longer admits the peers that it used to sync with. A listed peer can read and write every database that is not \
         shared by tickets, so keep only the ids that you trust, or none, and put this line at the top of kvdb.toml (or below [p2p], \
         without the prefix) and restart the node: p2p.allow = [{}]",
        ids.join(", ")
    );
    findings.add_node(Reason::PeersNotAdmitted, message);
}

/// Reports unreachable seeds, databases without peers, and isolation.
fn check_node(
    network: &NetworkSample,
    sample: &Sample,
    exempt: &BTreeSet<DatabaseId>,
    absences: &Absences,
    findings: &mut Findings,
) {
    for (address, fault) in &network.seeds {
        findings.add(fault.reason, || {
            let message = format!(
                "cannot connect to seed {address}: {}; check that node and p2p.bootstrap",
                fault.cause
            );
            (Subject::location(address), message)
        });
    }
    let connected = || network.peers.values().filter(|peer| peer.connected);
    let isolated = if let Some(members) = &sample.members {
        // Placement decides which members share a database, and the fleet reports missing holders.
        let is_connected = |id| network.peers.get(id).is_some_and(|peer| peer.connected);
        !members.is_empty()
            && !members
                .iter()
                .any(|(id, member)| member.reachable && is_connected(id))
    } else if network.edge_replica {
        // An edge replica's follower reports whether any member responds, but does not know why none does.
        let mut faults = network.peers.values().filter_map(|it| it.fault.as_ref());
        if let Some(Fault { cause, .. }) = faults.find(|it| it.cause.contains(LOOKUP_FAILED)) {
            let message = format!(
                "no member responds, so this replica keeps its writes until one does: {cause}; if that is unexpected, check this host's network and name server"
            );
            findings.reword(Reason::Offline, Subject::default(), message);
        }
        false
    } else if connected().next().is_none() {
        let mut peers = network.peers.iter();
        !absences.has_only_subscribers
            && (network.expects_peers
                || !network.seeds.is_empty()
                || peers.any(|(id, peer)| is_expected(peer) && !absences.is_offline_subscriber(id)))
    } else {
        let expected = || {
            sample
                .databases
                .iter()
                .filter(|&(id, _)| !exempt.contains(id))
        };
        for (id, name) in expected() {
            if !connected().any(|peer| peer.databases.contains_key(id)) {
                findings.add(Reason::DatabaseUnshared, || {
                    let message = format!(
                        "no connected peer has database {name}; create it on a peer or, if it was ever dropped, compare its id in `kvdb databases`"
                    );
                    (Subject::database(name), message)
                });
            }
        }
        expected().next().is_some() && connected().all(|peer| peer.databases.is_empty())
    };
    if isolated {
        let unexplained = if network.peers.values().any(has_other_key) {
            "handshakes fail with the nodes that were found; if they belong to this group, compare the network keys"
        } else {
            "no peer was found; check that the other nodes run and are reachable"
        };
        let cause = findings.first_of(ISOLATION_CAUSES).unwrap_or(unexplained);
        let message = format!("this node is not replicating: {cause}");
        findings.add_node(Reason::Isolated, message);
    }
}
