//! What replication reports about its peers, and what a node stores of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{DatabaseId, VersionVector};
use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

/// The known peers' durable version vectors, per database.
pub type Holders = BTreeMap<DatabaseId, BTreeMap<PeerId, VersionVector>>;

/// For each database, the peers that had joined before its first block, and have not acknowledged that block yet.
pub type EarlyPeers = BTreeMap<DatabaseId, BTreeSet<PeerId>>;

/// What a node keeps across restarts about its peers' copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// The blocks that each peer has.
    pub holders: Holders,
    /// The peers that may get the whole history.
    pub early: EarlyPeers,
}

/// One connected peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub peer: PeerId,
    /// The peer's dialled or advertised addresses.
    pub addresses: Vec<Multiaddr>,
    /// How long it has been connected.
    pub connected_for: Duration,
    /// Whether this node dialled it.
    pub outgoing: bool,
    /// The software that the peer advertises.
    pub agent: String,
    /// The protocol family that the peer advertises.
    pub protocol: String,
    /// Whether the sync stream is established.
    pub syncing: bool,
    /// The databases that both have open.
    pub databases: Vec<DatabaseStatus>,
    /// The last round-trip time.
    pub round_trip: Option<Duration>,
    /// Number of protocol violations.
    pub misbehaviour: u64,
}

/// Replication status for one database and one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub struct DatabaseStatus {
    /// The database.
    pub database: DatabaseId,
    /// This node had all of the peer's blocks in the last anti-entropy round.
    pub synced: bool,
    /// New blocks are streamed to the peer immediately.
    pub feeding: bool,
    /// Bytes of blocks in flight to the peer.
    pub in_flight: u64,
    /// The peer needs history that this node has compacted, and must catch up by snapshot or from another peer.
    pub needs_snapshot: bool,
    /// This node needs history that the peer has compacted.
    pub below_floor: bool,
    /// Divergence was detected at least once: different heads or digests for the same blocks, or two blocks with one dot.
    pub disagrees: bool,
}
