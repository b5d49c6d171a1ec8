//! Conversions between libp2p identities and block signing keys.

use libp2p_identity::{Keypair, PeerId, PublicKey, ed25519};

/// The block signer of an identity; `None` unless it is an ed25519 key.
pub fn signer(keypair: &Keypair) -> Option<crdt::Ed25519Signer> {
    let key = keypair.clone().try_into_ed25519().ok()?;
    let seed: [u8; 32] = key.secret().as_ref().try_into().ok()?;
    Some(crdt::Ed25519Signer::from_seed(seed))
}

/// The peer id of an ed25519 public key; `None` if the bytes are not a valid key.
#[must_use]
pub fn peer_of(public_key: &[u8; 32]) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(public_key).ok()?;
    Some(PublicKey::from(key).to_peer_id())
}
