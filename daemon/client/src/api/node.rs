//! Node status and peers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{DatabaseStats, FleetStatus, Health};

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    pub caught_up: bool,
    pub databases: Vec<OpenDatabase>,
    pub directories: Vec<Directory>,
    pub disk: DiskUse,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fleet: Option<FleetStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    pub listen: Vec<String>,
    /// Counts of network events, by kind.
    pub network: BTreeMap<String, u64>,
    pub peer_id: String,
    pub peers: Vec<Peer>,
    /// Why the store rejects writes.
    pub poisoned: Option<String>,
    /// Only on an edge replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica: Option<super::ReplicaStatus>,
    pub uptime_seconds: u64,
    pub version: String,
    pub waiting_bytes: usize,
    pub watchers: usize,
}

/// The response to `/v1/status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StatusResponse {
    /// The number of keys with differing siblings in each open database, except those that are still being counted.
    #[serde(default)]
    pub conflicts: BTreeMap<String, u64>,
    /// Each open database's part of `disk`. Closed databases and a fleet's registry use the rest.
    #[serde(default)]
    pub disk_by_database: BTreeMap<String, DiskUse>,
    /// On a standalone peer: its name and those of all subscribers, connected or not, by peer id. A name that several nodes have
    /// chosen is followed by `~` and the end of the id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, String>,
    /// Why this node has no trash, if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_trash: Option<String>,
    /// The databases that this peer shares by tickets or has paused, and that have not caught up, each with the peer ids of its subscribers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_caught_up: BTreeMap<String, Vec<String>>,
    /// The databases that this peer shares by tickets, and whose other subscribers are all offline or paused. That is no fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline: Vec<OfflineGroup>,
    /// The quotas that this node enforces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<Quota>,
    #[serde(flatten)]
    pub status: Status,
    /// The copies that are catching up by rows, with those that wait last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<Transfer>,
    /// Only on a node with a trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<super::TrashStatus>,
    /// Advice on settings that work as configured but are probably unintended. It does not affect the node's health.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A shared database whose other subscribers are all offline or paused.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OfflineGroup {
    pub database: String,
    /// The error, if this node cannot resolve a subscriber's host name. That subscriber may be running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lookup_failure: Option<String>,
    /// Whether any of the other subscribers is connected, but has paused the database.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The other subscribers.
    pub peer_ids: Vec<String>,
    /// The blocks that no other writer has acknowledged or, in a group without one, no reader.
    pub unsent_writes: u64,
}

/// The progress of a copy that is catching up by rows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Transfer {
    pub bytes_per_second: u64,
    /// The name of the database or partition, or else its id.
    pub database: String,
    /// The size of the sender's copy; 0 until it is known.
    pub keys: u64,
    /// The keys still to compare or fetch.
    pub keys_left: u64,
    /// The last attempt did not fit on this node's disk.
    #[serde(default)]
    pub lacks_space: bool,
    /// The sender, or the peer that this node waits for. Null if no connected peer can send the copy.
    pub peer_id: Option<String>,
    /// That peer's name, if it has one.
    pub peer_name: Option<String>,
    /// `waiting`, `receiving` or `applying`.
    pub phase: String,
    /// Since this process began to catch up.
    pub received_bytes: u64,
}

/// The size limit of a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Quota {
    pub database: String,
    pub limit_bytes: u64,
    /// No database has this name.
    pub missing: bool,
    /// The writes that this node has refused since it got this limit.
    pub refusals: u64,
    /// Null unless this node has an open copy and has measured it.
    pub used_bytes: Option<u64>,
}

impl From<Status> for StatusResponse {
    fn from(status: Status) -> Self {
        Self {
            conflicts: BTreeMap::new(),
            disk_by_database: BTreeMap::new(),
            names: BTreeMap::new(),
            no_trash: None,
            not_caught_up: BTreeMap::new(),
            offline: Vec::new(),
            quotas: Vec::new(),
            status,
            transfers: Vec::new(),
            trash: None,
            warnings: Vec::new(),
        }
    }
}

/// A data directory. The nullable strings give the cause of a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Directory {
    pub directory: String,
    pub failing: Option<String>,
    pub free_bytes: Option<u64>,
    pub lost_writes: Option<String>,
    pub open_databases: usize,
    pub poisoned: Option<String>,
    pub store_id: String,
    pub total_bytes: Option<u64>,
    pub unavailable: Option<String>,
}

/// Estimated disk usage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskUse {
    pub engine_bytes: u64,
    pub history_bytes: u64,
    pub live_bytes: u64,
}

/// The connected peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Peers {
    pub peers: Vec<Peer>,
}

/// The connected peers, with the paths to them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PeersResponse {
    pub peers: Vec<ConnectedPeer>,
}

impl FromIterator<ConnectedPeer> for PeersResponse {
    fn from_iter<I: IntoIterator<Item = ConnectedPeer>>(peers: I) -> Self {
        Self {
            peers: peers.into_iter().collect(),
        }
    }
}

/// A peer and the path to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectedPeer {
    #[serde(flatten)]
    pub peer: Peer,
    /// Absent up to release 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PeerPath>,
}

impl ConnectedPeer {
    /// A peer whose connection has this remote multiaddr.
    #[must_use]
    pub fn new(peer: Peer, address: Option<&str>) -> Self {
        let path = address.map(|address| PeerPath {
            address: address.split("/p2p").next().unwrap_or(address).to_owned(),
            kind: if address.contains("/p2p-circuit") {
                "relayed"
            } else {
                "direct"
            }
            .to_owned(),
        });
        Self { peer, path }
    }
}

/// The path of the connection in use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PeerPath {
    /// The multiaddr of the remote end, or of the relay.
    pub address: String,
    /// `direct` or `relayed`.
    pub kind: String,
}

/// A connected peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Peer {
    pub addresses: Vec<String>,
    pub agent: String,
    pub connected_seconds: u64,
    pub databases: Vec<PeerDatabase>,
    pub misbehaviour: u64,
    pub outgoing: bool,
    pub peer_id: String,
    pub protocol: String,
    pub round_trip_ms: Option<f64>,
    pub syncing: bool,
}

/// The replication state of one database with one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerDatabase {
    /// This node needs a snapshot.
    pub below_floor: bool,
    pub disagrees: bool,
    pub feeding: bool,
    pub id: String,
    pub in_flight_bytes: u64,
    pub name: Option<String>,
    /// The peer needs a snapshot.
    pub needs_snapshot: bool,
    pub synced: bool,
}

/// The multiaddr of a peer to connect to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DialRequest {
    pub address: String,
}

/// An established connection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Dialed {
    pub address: String,
    pub connected: bool,
}

/// The stats of an open database, or why they cannot be read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum OpenDatabase {
    Stats(Box<DatabaseStats>),
    Failing { failing: String, name: String },
}
