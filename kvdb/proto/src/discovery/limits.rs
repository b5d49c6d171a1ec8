//! Limits and intervals of discovery and relaying.

use std::time::Duration;

/// Direct addresses announced or accepted per node. They must fit twice into identify's 4 KiB message.
pub const MAX_DIRECT_ADDRESSES: usize = 12;
/// Longest accepted address, in bytes.
pub const MAX_ADDRESS_BYTES: usize = 384;
/// Records used per DNS seed.
pub const MAX_SEED_RECORDS: usize = 32;
/// Disconnected peers tracked besides the kept and saved ones.
pub const MAX_CANDIDATES: usize = 256;
/// Concurrent dials, which leaves half of the transport's limit to seeds and callers.
pub const MAX_DIALS: usize = 32;
/// Discovered peers that a node stays connected to on its own initiative.
pub const DISCOVERED_PEERS: usize = 32;
/// Limit on those peers while lookups are in progress.
pub const MAX_DISCOVERED_PEERS: usize = 64;
/// Age at which a connection to a discovered peer may be pruned.
pub const PRUNE_AFTER: Duration = Duration::from_secs(15);
/// A node stops dialling the peers of a database once this many are connected.
pub const PEERS_PER_DATABASE: usize = 8;
/// With fewer peers than this, a refresh finds the whole network and provider records add nothing.
#[doc(hidden)]
pub const SMALL_NETWORK: usize = 8;
/// Databases whose provider records a node stores.
pub const MAX_PROVIDER_KEYS: usize = 4_096;
/// Lifetime of a provider record: two of the longest intervals between refreshes.
pub const PROVIDER_TTL: Duration = Duration::from_secs(7_200);
/// Relays at which a node holds a reservation. A subscriber holds more if one of its groups would otherwise have no publicly reachable
/// relay.
pub const MAX_RELAYS: usize = 2;
/// Circuits that a node relays.
pub const MAX_CIRCUITS: usize = 1_024;
/// Circuits that a node relays for one peer.
pub const MAX_CIRCUITS_PER_PEER: usize = 256;
/// Streams per connection: forwarded reads in both directions, circuits and the node's own protocols.
pub const MAX_STREAMS: u16 = 2_048;
/// Interval between pings on a connection that is in use or leads to a member, at a node with few connections.
pub const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The longest ping interval. The interval grows with the number of connections.
pub const MAX_PING_INTERVAL: Duration = Duration::from_secs(20);
/// A connection is closed when its last response to a ping is this old. Long, because a ping queues behind data on a slow link.
pub const PING_TIMEOUT: Duration = Duration::from_secs(45);
/// When a peer connects again, its older connections must answer a ping within this time.
pub const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(4);
/// A connection fails when sent data stays unacknowledged for this long. Over QUIC, only pings between peers count.
pub const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(10);
