//! Classifies addresses by where they are reachable from, and ranks a host's addresses by usefulness.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use multiaddr::{Multiaddr, Protocol};

use super::address::{host_name, ip, is_loopback, is_quic, is_relayed};

/// Name prefixes of the bridge interfaces of containers and virtual machines.
const BRIDGES: [&str; 9] = [
    "br-", "bridge", "cni", "docker", "lxc", "lxd", "podman", "virbr", "vmnet",
];

/// The host and port of an address; for a circuit, those of its relay.
pub fn first_hop(address: &Multiaddr) -> Multiaddr {
    let is_location =
        |part: &Protocol<'_>| !matches!(part, Protocol::P2p(_) | Protocol::P2pCircuit);
    address.iter().take_while(is_location).collect()
}

/// Whether the address begins with a host name or a global IP address.
pub fn is_public(address: &Multiaddr) -> bool {
    match ip(address) {
        Some(IpAddr::V4(ip)) => {
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_mesh_vpn(address))
        }
        Some(IpAddr::V6(ip)) => {
            !(ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local())
        }
        None => host_name(address).is_some_and(|it| it != "localhost"),
    }
}

/// Whether the address is in 100.64.0.0/10, which mesh VPNs such as Tailscale use. A host gets one from a carrier's NAT less often.
pub fn is_mesh_vpn(address: &Multiaddr) -> bool {
    matches!(ip(address), Some(IpAddr::V4(ip)) if matches!(ip.octets(), [100, 64..128, ..]))
}

/// The kinds of addresses, most useful first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    Public,
    Lan,
    Vpn,
    Relayed,
    /// Home routers usually block these from outside.
    Ipv6,
    Quic,
}

impl Reach {
    pub(super) fn of(address: &Multiaddr) -> Self {
        match ip(address) {
            _ if is_relayed(address) => Self::Relayed,
            _ if is_quic(address) => Self::Quic,
            Some(IpAddr::V6(_)) => Self::Ipv6,
            _ if is_public(address) => Self::Public,
            _ if is_mesh_vpn(address) => Self::Vpn,
            _ => Self::Lan,
        }
    }
}

/// Puts the best address of each kind first, then the second best, and so on, so that a short prefix works from most places.
pub fn interleave(addresses: &mut [Multiaddr]) {
    let mut seen = BTreeMap::<_, usize>::new();
    addresses.sort_by_cached_key(|address| {
        let is_local = is_loopback(address);
        let reach = Reach::of(address);
        let count = seen.entry((is_local, reach)).or_default();
        *count += 1;
        (is_local, *count, reach)
    });
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The system's name for it.
    pub name: String,
    /// The system's number for it.
    pub index: u32,
    /// Whether the interface has a link.
    pub is_up: bool,
}

/// A host's addresses and default routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// The host's addresses.
    pub addresses: BTreeMap<IpAddr, Interface>,
    /// The source addresses of its default routes.
    pub defaults: BTreeSet<IpAddr>,
}

impl HostNetwork {
    /// Sorts the default routes' addresses first, and those of bridges and of interfaces without a link last.
    ///
    /// A listener reports a new address before the interfaces are read again. Such an unknown address ranks second, since it usually
    /// belongs to the network that the host has just joined.
    pub fn sort(&self, addresses: &mut [Multiaddr]) {
        let is_useful = |interface: &Interface| {
            interface.is_up && !BRIDGES.iter().any(|name| interface.name.starts_with(name))
        };
        addresses.sort_by_key(|address| {
            ip(address).map(|ip| {
                let interface = self.addresses.get(&ip);
                (
                    !self.defaults.contains(&ip),
                    interface.is_some(),
                    !interface.is_some_and(is_useful),
                )
            })
        });
    }
}
