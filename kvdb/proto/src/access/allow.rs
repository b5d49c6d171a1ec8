//! The peers that a node admits without a ticket or an invitation.

use std::collections::BTreeSet;

use libp2p_identity::PeerId;

/// The peers that may replicate every database that is neither reserved nor shared by tickets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Allow {
    /// Every peer that can connect. The transport has a network key, and lets no other node through.
    #[default]
    KeyHolders,
    /// The peers on the allow list.
    Listed(BTreeSet<PeerId>),
    /// No peer, because the node has neither a network key nor an allow list.
    Unset,
}

impl Allow {
    /// The peers that a node with these settings admits.
    #[must_use]
    pub fn new(list: Option<BTreeSet<PeerId>>, has_network_key: bool) -> Self {
        match list {
            Some(peers) => Self::Listed(peers),
            None if has_network_key => Self::KeyHolders,
            None => Self::Unset,
        }
    }

    /// Whether a peer that has connected is admitted.
    #[must_use]
    pub fn contains(&self, peer: &PeerId) -> bool {
        match self {
            Self::KeyHolders => true,
            Self::Listed(peers) => peers.contains(peer),
            Self::Unset => false,
        }
    }

    /// Whether no peer is admitted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match self {
            Self::KeyHolders => false,
            Self::Listed(peers) => peers.is_empty(),
            Self::Unset => true,
        }
    }

    /// The peers that are admitted by their id.
    pub fn listed(&self) -> impl Iterator<Item = PeerId> {
        let peers = match self {
            Self::Listed(peers) => Some(peers),
            Self::KeyHolders | Self::Unset => None,
        };
        peers.into_iter().flatten().copied()
    }

    /// Admits one more peer.
    pub fn insert(&mut self, peer: PeerId) {
        match self {
            Self::KeyHolders => {}
            Self::Listed(peers) => _ = peers.insert(peer),
            Self::Unset => *self = Self::Listed([peer].into()),
        }
    }
}
