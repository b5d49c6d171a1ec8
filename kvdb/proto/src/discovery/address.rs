//! Classifies and ranks peer addresses.

use std::net::IpAddr;

use libp2p_identity::PeerId;
use multiaddr::{Multiaddr, Protocol};

use super::limits::{MAX_ADDRESS_BYTES, MAX_DIRECT_ADDRESSES, MAX_RELAYS};

/// Removes a trailing `/p2p/…`. A circuit address keeps the id of its relay.
pub fn without_peer(address: &Multiaddr) -> Multiaddr {
    let mut address = address.clone();
    while matches!(address.iter().last(), Some(Protocol::P2p(_))) {
        address.pop();
    }
    address
}

/// The address through which `relay` forwards connections.
pub(super) fn circuit(relay: PeerId, address: &Multiaddr) -> Multiaddr {
    without_peer(address)
        .with(Protocol::P2p(relay))
        .with(Protocol::P2pCircuit)
}

/// Whether the address leads through a relay.
pub fn is_relayed(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Whether the address uses QUIC.
pub fn is_quic(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|part| matches!(part, Protocol::Quic | Protocol::QuicV1))
}

/// Whether the address uses the WebSocket transport.
#[doc(hidden)]
pub fn is_websocket(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|part| matches!(part, Protocol::Ws(_) | Protocol::Wss(_)))
}

/// The IP address at the start of the address.
pub fn ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// The host name at the start of the address.
pub fn host_name(address: &Multiaddr) -> Option<String> {
    match address.iter().next()? {
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => Some(name.into()),
        _ => None,
    }
}

/// Replaces the host name with one of its records; `None` if the address asks for the other IP version.
pub(super) fn with_ip(address: &Multiaddr, ip: IpAddr) -> Option<Multiaddr> {
    address.replace(0, |name| match (name, ip) {
        (Protocol::Dns4(_), IpAddr::V6(_)) | (Protocol::Dns6(_), IpAddr::V4(_)) => None,
        _ => Some(ip.into()),
    })
}

pub(super) fn is_loopback(address: &Multiaddr) -> bool {
    ip(address).is_some_and(|ip| ip.is_loopback())
}

/// Whether the address names one host and a TCP, WebSocket or QUIC port.
pub fn is_dialable(address: &Multiaddr) -> bool {
    let host = match ip(address) {
        // Link-local addresses need an interface, which a multiaddr does not carry.
        Some(IpAddr::V6(ip)) if ip.is_unicast_link_local() => false,
        Some(ip) => !ip.is_unspecified() && !ip.is_multicast(),
        None => host_name(address).is_some(),
    };
    let rest = address.iter().skip(1);
    let rest: Vec<_> = rest
        .take_while(|part| !matches!(part, Protocol::P2p(_)))
        .collect();
    let port = match &rest[..] {
        [Protocol::Tcp(1..)] | [Protocol::Udp(1..), Protocol::QuicV1, ..] => true,
        [Protocol::Tcp(1..), layers @ ..] => are_websocket_layers(layers),
        _ => false,
    };
    host && port && address.len() <= MAX_ADDRESS_BYTES
}

/// `/wss` or `[/tls[/sni/NAME]]/ws`, with an optional `/http-path/PATH` on either side of the last part.
fn are_websocket_layers(layers: &[Protocol<'_>]) -> bool {
    use Protocol::{HttpPath, Sni, Tls, Ws, Wss};
    let (has_tls, inner) = match layers {
        [Tls, Sni(_), inner @ ..] | [Tls, inner @ ..] => (true, inner),
        inner => (false, inner),
    };
    match inner {
        [Ws(_)] | [Ws(_), HttpPath(_)] | [HttpPath(_), Ws(_)] => true,
        [Wss(_)] | [Wss(_), HttpPath(_)] | [HttpPath(_), Wss(_)] => !has_tls,
        _ => false,
    }
}

/// A bounded list of the distinct dialable addresses, in the order TCP, WebSocket, QUIC, loopback, circuits. The sort is stable.
pub fn ranked<'a>(addresses: impl IntoIterator<Item = &'a Multiaddr>) -> Vec<Multiaddr> {
    let dialable = addresses.into_iter().filter(|address| is_dialable(address));
    let mut all: Vec<Multiaddr> = dialable.map(without_peer).collect();
    all.sort_by_cached_key(|address| {
        (
            is_loopback(address),
            is_quic(address),
            is_websocket(address),
        )
    });
    let mut direct = Vec::new();
    let mut relayed = Vec::new();
    for address in all {
        let (list, limit) = if is_relayed(&address) {
            (&mut relayed, 2 * MAX_RELAYS)
        } else {
            (&mut direct, MAX_DIRECT_ADDRESSES)
        };
        if list.len() < limit && !list.contains(&address) {
            list.push(address);
        }
    }
    relayed.sort_by_key(|address| !super::reach::is_public(address));
    relayed.truncate(MAX_RELAYS);
    direct.append(&mut relayed);
    direct
}
