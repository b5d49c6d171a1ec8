//! A node's discovery calls.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use kvdb_proto::discovery::{DialFailure, Event};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

use super::node::Node;
use crate::OpenError;
use crate::shards::identity;
use crate::transport::{DialError, NetHandle, RelayServer};

impl Node {
    /// Keeps a peer connected until [`Self::release_peer`], without waiting for the connection. The node tries `hints`, asks
    /// its other peers for addresses, and falls back on a relay. Access control still applies.
    pub async fn keep_connected(&self, peer: PeerId, hints: Vec<Multiaddr>) {
        if let Some(net) = self.inner().net() {
            net.discover(Event::Keep(peer, hints)).await;
        }
    }

    /// Undoes [`Self::keep_connected`] without disconnecting.
    pub async fn release_peer(&self, peer: PeerId) {
        if let Some(net) = self.inner().net() {
            net.discover(Event::Release(peer)).await;
        }
    }

    /// The addresses that this node announces, best first and without its peer id: the advertised or listen addresses, followed by relay
    /// circuits. The circuit through [`DiscoveryOptions::relay_address`](kvdb_proto::discovery::DiscoveryOptions) includes the relay's
    /// secret.
    pub fn dialable_addresses(&self) -> Vec<Multiaddr> {
        let net = self.inner().net();
        net.map_or_default(NetHandle::dialable_addresses)
    }

    /// The addresses at which this node last reached its peers; after a restore, those saved in the backup. May block on disk I/O.
    pub fn saved_addresses(&self) -> BTreeMap<PeerId, Vec<Multiaddr>> {
        let saved = crate::maintenance::peer_addresses::saved(&self.inner().shards);
        saved.0.into_iter().collect()
    }

    /// The last error of each seed and each wanted peer that is not connected.
    pub fn dial_failures(&self) -> Vec<DialFailure> {
        let net = self.inner().net();
        net.map_or_default(NetHandle::dial_failures)
    }

    /// Connects to a peer at an address, unless it is already connected. Returns the id of the node that responded, which may differ from
    /// `peer`.
    ///
    /// # Errors
    /// The node has no network, or the peer or its relay is unreachable.
    pub(crate) async fn reach(
        &self,
        peer: PeerId,
        address: &Multiaddr,
    ) -> Result<PeerId, DialError> {
        self.inner()
            .net()
            .ok_or(DialError::Closed)?
            .reach(peer, address)
            .await
    }

    /// The address last announced for a peer, by mDNS or otherwise, even if the peer is not admitted.
    pub(crate) async fn latest_address(&self, peer: PeerId) -> Option<Multiaddr> {
        self.inner().net()?.latest_address(peer).await
    }

    /// Waits briefly for the node's own relay and for UPnP, so that the node's first ticket contains working addresses.
    #[doc(hidden, alias = "internal")]
    pub async fn addresses_settled(&self, upnp: bool) {
        if let Some(net) = self.inner().net() {
            net.settled(upnp).await;
        }
    }

    /// The remote address or the circuit of a peer's connection.
    #[doc(hidden, alias = "internal")]
    pub fn path_to(&self, peer: &PeerId) -> Option<Multiaddr> {
        self.inner().net()?.path_to(peer)
    }
}

/// Opens a dedicated relay. Its identity is stored in `directory`, and its secret is derived from that identity.
///
/// # Errors
/// The identity cannot be read or stored, or an address cannot be used.
pub async fn open_relay(
    directory: &Path,
    listen: &[SocketAddr],
    host: Option<&str>,
) -> Result<RelayServer, OpenError> {
    kvdb_platform::fs::create_private_dir(directory).map_err(|error| OpenError::Identity {
        path: identity::path(directory),
        reason: error.to_string(),
    })?;
    let listen = listen
        .iter()
        .map(|address| Multiaddr::from(address.ip()).with(Protocol::Tcp(address.port())))
        .collect();
    Ok(RelayServer::bind(&identity::load_or_create(directory)?, listen, host).await?)
}
