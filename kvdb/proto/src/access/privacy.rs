//! Which peers may learn a circuit address. It contains its relay's address and peer id, which must stay within the relay's groups.

use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::{Access, Policy, Tier};
use crate::discovery::relays::relay_of;

impl Policy {
    /// Whether an address may enter Kademlia, which serves it to all peers with full access.
    #[doc(hidden, alias = "internal")]
    pub fn may_route(&self, address: &Multiaddr) -> bool {
        relay_of(address)
            .is_none_or(|relay| !matches!(self.of(&relay), Access::Subscriber | Access::Relay))
    }

    /// Whether a peer may learn one of this node's addresses.
    #[doc(hidden, alias = "internal")]
    pub fn may_announce(&self, address: &Multiaddr, peer: &PeerId) -> bool {
        relay_of(address).is_none_or(|relay| {
            let mut groups = self.rules.groups.shared.values();
            groups.any(|group| group.peers.contains(peer) && group.peers.contains(&relay))
                || (*self.of(peer) != Access::Subscriber
                    && self.of(&relay).tier() == Some(Tier::Full))
        })
    }
}
