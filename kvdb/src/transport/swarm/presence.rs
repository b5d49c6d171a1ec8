//! Announces this node's addresses and holds its relay reservations.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use kvdb_proto::discovery::address::{ip, is_relayed, ranked};
use kvdb_proto::discovery::limits::{MAX_CIRCUITS, MAX_CIRCUITS_PER_PEER};
use kvdb_proto::replication::limits::MAX_CONNECTIONS;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::{
    ExternalAddrExpired, FromSwarm, NetworkBehaviour as _, NewExternalAddrCandidate,
};
use libp2p::{Multiaddr, PeerId, Swarm, relay};

use super::{Behaviour, Gate, NEVER};

/// The relay service. libp2p's defaults suit a public relay, and end a circuit after 2 minutes or 128 KiB.
pub(super) fn relay_service(me: PeerId) -> relay::Behaviour {
    let config = relay::Config {
        max_reservations: 2 * MAX_CONNECTIONS as usize,
        max_reservations_per_peer: 2,
        reservation_duration: Duration::from_secs(3_600),
        reservation_rate_limiters: Vec::new(),
        max_circuits: MAX_CIRCUITS,
        max_circuits_per_peer: MAX_CIRCUITS_PER_PEER,
        max_circuit_duration: NEVER,
        // Unlimited.
        max_circuit_bytes: 0,
        circuit_src_rate_limiters: Vec::new(),
    };
    relay::Behaviour::new(me, config)
}

pub(super) struct Presence {
    advertise: Vec<Multiaddr>,
    reservations: HashMap<ListenerId, PeerId>,
}

impl Presence {
    pub(super) fn new(advertise: Vec<Multiaddr>) -> Self {
        Self {
            advertise,
            reservations: HashMap::new(),
        }
    }

    /// Sends each peer the current addresses that it may learn, and returns all of them.
    pub(super) fn announce(&self, swarm: &mut Swarm<Gate<Behaviour>>) -> Vec<Multiaddr> {
        let direct = if self.advertise.is_empty() {
            ranked(swarm.listeners().filter(|address| !is_relayed(address)))
        } else {
            ranked(&self.advertise)
        };
        // The relay client maintains the circuit addresses.
        let (circuits, before): (Vec<_>, Vec<_>) =
            swarm.external_addresses().cloned().partition(is_relayed);
        // The relay service lists its addresses in every reservation, for any group. A circuit cannot pass two relays anyway.
        for addr in &circuits {
            let expired = FromSwarm::ExternalAddrExpired(ExternalAddrExpired { addr });
            swarm.behaviour_mut().relay.on_swarm_event(expired);
        }
        for address in before.iter().filter(|address| !direct.contains(address)) {
            swarm.remove_external_address(address);
        }
        for address in direct.iter().filter(|address| !before.contains(address)) {
            swarm.add_external_address(address.clone());
            if self.advertise.is_empty() && !is_global(address) {
                continue;
            }
            // Hole punching offers only candidates, and the swarm drops those that are confirmed.
            let candidate =
                FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr: address });
            swarm
                .behaviour_mut()
                .hole_punching
                .on_swarm_event(candidate);
        }
        let peers: Vec<PeerId> = swarm.connected_peers().copied().collect();
        swarm.behaviour_mut().identify.inner.push(peers);
        ranked(direct.iter().chain(&circuits))
    }

    pub(super) fn reserved(&mut self, listener: ListenerId, relay: PeerId) {
        self.reservations.insert(listener, relay);
    }

    /// The relay whose reservation ends with this listener.
    pub(super) fn listener_closed(&mut self, listener: ListenerId) -> Option<PeerId> {
        self.reservations.remove(&listener)
    }
}

/// A peer behind another NAT may have the same private address. It would reach itself there first, which fails the whole attempt.
fn is_global(address: &Multiaddr) -> bool {
    ip(address).is_some_and(|ip| match ip {
        IpAddr::V4(ip) => !ip.is_private() && !ip.is_loopback(),
        IpAddr::V6(ip) => !ip.is_unique_local() && !ip.is_loopback(),
    })
}
