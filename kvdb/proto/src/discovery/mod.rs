//! The discovery state machine: which peers to look up, dial, prune and use as relays.
//!
//! It works with peer ids. Addresses that may lead to any peer, such as seeds, are dialled by [`crate::replication`].
//!
//! Each node sends its addresses to its peers in a signed identify record, and pushes changes. Peers forward the addresses through
//! Kademlia, on the protocol `/kvdb/kad/1`. A false address costs only a failed dial, because the handshake verifies the peer id.

pub mod address;
mod connections;
pub(crate) mod demand;
mod dialer;
pub(crate) mod failure;
pub(crate) mod idle;
pub mod limits;
pub(crate) mod machine;
mod pace;
pub(crate) mod reach;
pub(crate) mod relays;
mod reservations;
mod seeds;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::BTreeSet;
use std::net::IpAddr;

use crdt::DatabaseId;
pub(crate) use failure::REJECTED;
pub use failure::{DialFailure, HANDSHAKE_HINT};
use libp2p_identity::PeerId;
pub use machine::Discovery;
use multiaddr::Multiaddr;
use relays::RelayAddress;

use crate::ConnectionId;
use crate::moment::Moment;

/// How a node finds its peers and is found by them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct DiscoveryOptions {
    /// Finds peers through connected peers, and lets them forward this node's addresses. Default: on.
    pub enabled: bool,
    /// Relays connections for admitted peers, and accepts connections through peers. Default: on.
    pub relay: bool,
    /// Addresses announced in place of the listen addresses, for a node behind port forwarding. Default: none.
    pub advertise: Vec<Multiaddr>,
    /// The address that a `kvdb relay` has printed, for a standalone node without a network key. Default: none.
    pub relay_address: Option<Multiaddr>,
    /// Asks the router to forward the listen ports, by UPnP. Default: off.
    pub upnp: bool,
    /// The node will be neither a fleet member nor an edge replica, which rely on the transports' keep-alives.
    #[doc(hidden)]
    pub is_standalone: bool,
    /// mDNS is on only by default, and therefore stays off while the node expects no peer.
    #[doc(hidden, alias = "internal")]
    pub is_mdns_implied: bool,
}

impl Default for DiscoveryOptions {
    fn default() -> Self {
        Self {
            enabled: true,
            relay: true,
            advertise: Vec::new(),
            relay_address: None,
            upnp: false,
            is_standalone: false,
            is_mdns_implied: false,
        }
    }
}

impl DiscoveryOptions {
    fn own_relay(&self) -> Option<RelayAddress> {
        self.relay_address.as_ref().and_then(RelayAddress::of)
    }

    /// Neither discovery nor relaying, for a fixed topology.
    pub fn disabled() -> Self {
        Self {
            enabled: false,
            relay: false,
            ..Self::default()
        }
    }
}

/// How a connection reaches its peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This node dialled the address, so other nodes probably can too.
    Dialled(Multiaddr),
    /// An inbound or hole-punched connection, with its remote address.
    Accepted(Multiaddr),
    /// A circuit through a relay.
    Relayed,
}

/// An input to [`Discovery`].
#[derive(Debug)]
pub enum Event {
    /// Stay connected to the peer, which may be at these addresses.
    Keep(PeerId, Vec<Multiaddr>),
    /// Undoes [`Self::Keep`].
    Release(PeerId),
    /// The current contents of the saved peer file.
    Saved(Vec<(PeerId, Vec<Multiaddr>)>),
    /// A connection was established.
    Connected(PeerId, ConnectionId, Route),
    /// A connection closed.
    Closed(PeerId, ConnectionId),
    /// A ping was answered.
    Pong(PeerId, ConnectionId),
    /// A peer described itself.
    Identified {
        /// The peer.
        peer: PeerId,
        /// Its announced addresses.
        addresses: Vec<Multiaddr>,
        /// The peer takes part in Kademlia lookups.
        routes: bool,
        /// The peer offers to relay connections.
        relays: bool,
    },
    /// [`Action::Dial`] has begun, or was refused.
    Dialling(PeerId, Multiaddr, Result<ConnectionId, String>),
    /// A dial failed.
    DialFailed(ConnectionId, String),
    /// A lookup found this peer and waits for a connection to it, or for [`Action::Skip`].
    Reported(PeerId, Vec<Multiaddr>),
    /// A result of [`Action::Search`].
    Providers(DatabaseId, Vec<PeerId>),
    /// A database was opened.
    Opened(DatabaseId),
    /// A reservation was refused or has ended.
    ReservationEnded(PeerId),
    /// The result of [`Action::Resolve`].
    Resolved(Multiaddr, Result<BTreeSet<IpAddr>, String>),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Dial, and respond with [`Event::Dialling`].
    Dial(PeerId, Multiaddr),
    /// Close one connection, or cancel its dial.
    Close(ConnectionId),
    /// Close all connections to a peer.
    Disconnect(PeerId),
    /// Replace a peer's entry in the routing table; no addresses remove it.
    SetRoute(PeerId, Vec<Multiaddr>),
    /// Refresh the routing table.
    Refresh,
    /// Look up a peer's addresses.
    Lookup(PeerId),
    /// Let lookups continue without this peer.
    Skip(PeerId),
    /// Publish a provider record for a database, and look up its other providers.
    Search(DatabaseId),
    /// Make a reservation at a relay, by listening on this circuit address.
    Reserve(PeerId, Multiaddr),
    /// Resolve a seed's host name, and respond with [`Event::Resolved`].
    Resolve(Multiaddr),
    /// Dial these addresses, the records of all DNS seeds, as bootstrap addresses.
    SeedRecords(Vec<Multiaddr>),
}

/// What discovery needs to know about replication.
pub trait Replication {
    /// The open databases.
    fn databases(&self) -> Vec<DatabaseId>;
    /// The open databases that a connected peer also has open.
    fn shared_with(&self, peer: &PeerId) -> Vec<DatabaseId>;
    /// Whether the peer has unrestricted access. Other peers are not dialled unasked, nor used as relays.
    fn is_full_peer(&self, peer: &PeerId) -> bool;
    /// Whether both ends of the link to the peer act as standalone peers, rather than as fleet members or edge replicas.
    #[doc(hidden)]
    fn is_standalone_link(&self, _peer: &PeerId) -> bool {
        false
    }
    /// Whether this node knows the peer only from ticket groups.
    #[doc(hidden)]
    fn is_subscriber(&self, _peer: &PeerId) -> bool {
        false
    }
    /// The databases of the ticket groups that include the peer.
    #[doc(hidden)]
    fn groups_of(&self, _peer: &PeerId) -> Vec<DatabaseId> {
        Vec::new()
    }
    /// Whether this node would sync the database with the peer.
    #[doc(hidden, alias = "internal")]
    fn may_sync(&self, _peer: &PeerId, _database: &DatabaseId) -> bool {
        true
    }
    /// The dedicated relays of all ticket groups, or of those that include a peer.
    #[doc(hidden)]
    fn group_relays(&self, _peer: Option<&PeerId>) -> Vec<Multiaddr> {
        Vec::new()
    }
    /// Whether replication is dialling this address, as it does for a seed.
    #[doc(hidden)]
    fn is_dialling(&self, _address: &Multiaddr) -> bool {
        false
    }
}

/// Checks deadlines against the current time, and tracks the earliest one that is still in the future.
#[derive(Debug)]
struct Timer {
    now: Moment,
    next: Option<Moment>,
}

impl Timer {
    fn is_due(&mut self, at: Moment) -> bool {
        if at > self.now {
            self.wake_at(at);
        }
        at <= self.now
    }

    fn wake_at(&mut self, at: Moment) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}
