//! The ids of peers, of their replicas and of sync sessions.

use crdt::{DatabaseId, Source};
use libp2p_identity::PeerId;
use multiaddr::{Multiaddr, Protocol};
use sha2::{Digest as _, Sha256};

/// A peer's replica of a database. Ordered by peer first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerReplica {
    /// The peer.
    pub peer: PeerId,
    /// The database.
    pub database: DatabaseId,
}

/// Identifies a session: the sync of one database with one peer, from the moment that both have it open. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// The peer id at the end of an address.
pub fn peer_in(address: &Multiaddr) -> Option<PeerId> {
    match address.iter().last()? {
        Protocol::P2p(peer) => Some(peer),
        _ => None,
    }
}

/// The engine's id for a sending peer.
#[must_use]
pub fn source(peer: &PeerId) -> Source {
    // Hashes the peer id's multihash encoding, in which the code and the size take one byte each.
    let id = peer.as_ref();
    let hash = Sha256::new_with_prefix([id.code().to_le_bytes()[0], id.size()])
        .chain_update(id.digest())
        .finalize();
    Source(
        hash.iter()
            .take(8)
            .fold(0, |number, byte| number << 8 | u64::from(*byte)),
    )
}
