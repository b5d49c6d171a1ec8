//! The rights of dedicated relays, and of guests that need a circuit.

use libp2p_identity::PeerId;

use super::{Access, Gatekeeper, Tier};

/// The protocol on which a node presents a dedicated relay's secret.
pub const RELAY_LOGIN: &str = "/kvdb/relay/1";
/// The protocols spoken with a dedicated relay. Identify is included because it reports the node's public address, which hole punching
/// needs.
const RELAY_PROTOCOLS: [&str; 4] = [
    RELAY_LOGIN,
    "/ipfs/id/",
    "/ipfs/ping/",
    "/libp2p/circuit/relay/",
];
const HOP: &str = "/libp2p/circuit/relay/0.2.0/hop";
/// The circuits that a guest may request while it is connected. All guests together can take half of a node's circuits.
const GUEST_CIRCUITS: usize = 16;

/// The protocols of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permit {
    /// The protocols of a tier. A guest may also ask for a circuit; see [`Gatekeeper::may_open_circuit`].
    Peer(Tier),
    /// The protocols of a dedicated relay, none of which concerns a database or a group.
    Relay,
}

impl Permit {
    /// Whether a protocol may be negotiated, in either direction.
    pub fn permits(self, protocol: &str) -> bool {
        match self {
            Self::Peer(tier) => tier.permits(protocol) || protocol == HOP,
            Self::Relay => RELAY_PROTOCOLS.iter().any(|it| protocol.starts_with(it)),
        }
    }
}

impl Gatekeeper {
    /// Decides on a peer's request for a circuit through this node. A subscriber lets a guest reach the issuer of its ticket.
    #[doc(hidden, alias = "internal")]
    pub fn may_open_circuit(&mut self, peer: &PeerId) -> bool {
        match self.policy().of(peer) {
            Access::Guest if !self.policy().rules.groups.shared.is_empty() => self
                .count_circuit(peer)
                .is_some_and(|it| it <= GUEST_CIRCUITS),
            access => access.replicates(),
        }
    }
}
