//! Which peers may learn a circuit address. It contains its relay's address and peer id, which must stay within the relay's groups.

use libp2p_identity::PeerId;
use multiaddr::{Multiaddr, Protocol};

use super::address::is_relayed;
use crate::replication::access::{Access, Policy, Tier};

/// The relay of a circuit address.
pub fn relay_of(address: &Multiaddr) -> Option<PeerId> {
    address.iter().find_map(|part| match part {
        Protocol::P2p(relay) if is_relayed(address) => Some(relay),
        _ => None,
    })
}

/// Whether an address may enter Kademlia, which serves it to all peers with full access.
pub fn may_route(policy: &Policy, address: &Multiaddr) -> bool {
    relay_of(address)
        .is_none_or(|relay| !matches!(policy.of(&relay), Access::Subscriber | Access::Relay))
}

/// Whether a peer may learn one of this node's addresses.
pub fn may_announce(policy: &Policy, address: &Multiaddr, peer: &PeerId) -> bool {
    relay_of(address).is_none_or(|relay| {
        let mut groups = policy.rules.groups.shared.values();
        groups.any(|group| group.peers.contains(peer) && group.peers.contains(&relay))
            || (*policy.of(peer) != Access::Subscriber
                && policy.of(&relay).tier() == Some(Tier::Full))
    })
}
