//! The monitor's input: a node's state at one moment.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, DatabaseName, VersionVector};
use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::{Findings, Reason};
use crate::access::Policy;
use crate::discovery::{DialFailure, REJECTED};

/// A node's state.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Problems that storage and the fleet have found.
    pub findings: Findings,
    /// The open databases.
    pub databases: BTreeMap<DatabaseId, DatabaseName>,
    /// `None` if the node has no working network.
    pub network: Option<NetworkSample>,
    /// The other members, if this node is a fleet member.
    pub members: Option<BTreeMap<PeerId, MemberSample>>,
}

/// The part of a [`Sample`] that a fleet member or an edge replica supplies.
#[derive(Debug, Clone, Default)]
pub struct FleetSample {
    /// Problems with membership and quorums.
    pub findings: Findings,
    /// The other members; `None` on an edge replica.
    pub members: Option<BTreeMap<PeerId, MemberSample>>,
}

/// Another member of the fleet.
#[derive(Debug, Clone)]
pub struct MemberSample {
    /// Its name.
    pub name: Option<String>,
    /// Whether the member is live and responds to this node.
    pub reachable: bool,
}

/// The state of replication.
#[derive(Debug, Clone, Default)]
pub struct NetworkSample {
    /// The node should have peers even if it knows of none.
    pub expects_peers: bool,
    /// Whether this node is an edge replica.
    pub edge_replica: bool,
    /// Peers that are connected, recently failed, or known to have an open database.
    pub peers: BTreeMap<PeerId, PeerSample>,
    /// The peers that synced without a ticket in an earlier run, if the node has neither a network key nor an allow list now.
    pub former_peers: BTreeSet<PeerId>,
    /// The bootstrap addresses that cannot be reached.
    pub seeds: BTreeMap<Multiaddr, Fault>,
}

impl NetworkSample {
    /// Attributes a failed dial to its seed address or its peer.
    pub fn add_failure(&mut self, failure: DialFailure) {
        // Dialing this node's own address is not a fault, because all nodes may share one list of seeds.
        if failure.ourself {
            return;
        }
        let refused = failure.cause.contains(REJECTED);
        let fault = |reason| match (refused, failure.handshake) {
            (true, _) => Fault::refused(),
            (_, true) => Fault {
                reason: Reason::HandshakeFailed,
                cause: failure.cause.clone(),
            },
            _ => Fault {
                reason,
                cause: match &failure.address {
                    Some(address) if !failure.seed => {
                        format!("{} (tried {address})", failure.cause)
                    }
                    _ => failure.cause.clone(),
                },
            },
        };
        if let Some(id) = failure.peer {
            let peer = self.peers.entry(id).or_default();
            if peer.connected {
                return;
            }
            peer.wanted |= failure.seed || failure.kept;
            peer.fault.get_or_insert(fault(Reason::PeerUnreachable));
            if refused {
                return;
            }
        }
        let fault = fault(Reason::SeedUnreachable);
        if let Some(address) = failure.address.filter(|_| failure.seed) {
            self.seeds.insert(address, fault);
        }
    }
}

/// Whether a standalone node's failed dial is intended: the node refuses that peer, and syncs with others. A removed peer can still be a
/// seed, because seeds change only at a restart.
pub fn is_shut_out(failure: &DialFailure, sample: &NetworkSample, policy: &Policy) -> bool {
    failure
        .peer
        .is_some_and(|peer| !policy.of(&peer).replicates())
        && sample.peers.values().any(|it| it.connected)
}

/// The state of replication with one peer.
#[derive(Debug, Clone, Default)]
pub struct PeerSample {
    /// Whether the sync stream is established.
    pub connected: bool,
    /// Whether this node seeks a connection to the peer.
    pub wanted: bool,
    /// Why the sync stream is not established, if known.
    pub fault: Option<Fault>,
    /// The shared databases, as last known if the peer is not connected.
    pub databases: BTreeMap<DatabaseId, ReplicaPair>,
}

/// Why a peer or an address is not connected.
#[derive(Debug, Clone)]
pub struct Fault {
    /// The kind of failure.
    pub reason: Reason,
    /// The cause, for people to read.
    pub cause: String,
}

impl Fault {
    pub(crate) fn refused() -> Self {
        let cause = "it refuses this node; add this node to its p2p.allow or, if this node was removed or never invited, join with an invitation from `kvdb invite`";
        Self {
            reason: Reason::Refused,
            cause: cause.to_owned(),
        }
    }

    /// A refusal that is only inferred from a connection without a sync stream.
    pub(crate) fn unanswered() -> Self {
        let mut fault = Self::refused();
        fault.cause.insert_str(0, "it is overloaded, or ");
        fault
    }
}

/// This node's and a peer's replica of one database.
#[derive(Debug, Clone, Default)]
pub struct ReplicaPair {
    /// The blocks merged here.
    pub ours: VersionVector,
    /// The blocks that the peer is known to have; `None` until the first anti-entropy round.
    pub theirs: Option<VersionVector>,
    /// Either node needs history that the other has compacted.
    pub needs_snapshot: bool,
    /// The replicas have diverged.
    pub diverged: bool,
}
