//! The path that each connection takes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kvdb_proto::discovery::address::{ip, without_peer};
use kvdb_proto::internal::HostNetwork;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::transport::interfaces::source_for;

struct Path {
    id: ConnectionId,
    peer: PeerId,
    /// The remote end, or the circuit.
    address: Multiaddr,
    /// This host's address, for a direct connection to another host.
    source: Option<IpAddr>,
}

/// The paths of all connections, oldest first.
#[derive(Default)]
pub(super) struct Paths(Vec<Path>);

impl Paths {
    pub(super) fn add(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        endpoint: &ConnectedPoint,
        host: &HostNetwork,
    ) {
        let address = match endpoint {
            ConnectedPoint::Listener { local_addr, .. } if endpoint.is_relayed() => local_addr,
            _ => endpoint.get_remote_address(),
        };
        let source = match ip(address) {
            _ if endpoint.is_relayed() => None,
            Some(remote) if remote.is_loopback() => None,
            Some(remote) => source_for(remote),
            // libp2p does not report the IP address that a name resolved to, so assume the default route.
            None => host.defaults.first().copied(),
        };
        self.0.push(Path {
            id,
            peer,
            address: without_peer(address),
            source,
        });
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.0.retain(|it| it.id != id);
    }

    /// The connections whose local address the host has lost.
    pub(super) fn stranded(&self, host: &HostNetwork) -> Vec<ConnectionId> {
        let is_lost = |path: &&Path| {
            path.source
                .is_some_and(|ip| !host.addresses.contains_key(&ip))
        };
        self.0.iter().filter(is_lost).map(|it| it.id).collect()
    }

    /// The path of each peer's oldest connection, which has its sync stream.
    pub(super) fn in_use(&self) -> BTreeMap<PeerId, Multiaddr> {
        self.0
            .iter()
            .rev()
            .map(|path| (path.peer, path.address.clone()))
            .collect()
    }
}
