//! Proofs of knowing a secret.
//!
//! Each proof covers both peer ids, which the transport has authenticated, so it is useless between any other two nodes.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};

use super::InvitationId;
use crate::PeerId;

/// An HMAC-SHA-256 tag.
pub type Proof = [u8; 32];

/// The sender's role in an exchange, so that a proof cannot be reflected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Sends the request.
    Client,
    /// Sends the response.
    Server,
}

/// The tag with which `from` proves to `to` that it has the key.
#[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
pub fn mac(key: &[u8; 32], side: Side, from: &PeerId, to: &PeerId) -> Hmac<Sha256> {
    Hmac::<Sha256>::new_from_slice(key)
        .expect("any key length is valid")
        .chain_update([side as u8])
        .chain_update(from.to_bytes())
        .chain_update(to.to_bytes())
}

/// Derives a key for the purpose that the label names.
pub fn hash(label: &str, bytes: &[u8]) -> [u8; 32] {
    let hash = Sha256::new().chain_update(label).chain_update(bytes);
    hash.finalize().into()
}

/// The random secret in an invitation or a ticket.
///
/// As in SCRAM, the issuer stores a hash that can check a proof but cannot produce one.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationSecret(pub [u8; 16]);

/// A joiner's proof that it has an invitation's secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationProof {
    #[doc(hidden, alias = "internal")]
    pub id: InvitationId,
    #[doc(hidden, alias = "internal")]
    pub masked_key: Proof,
}

fn stored_key(client_key: &[u8; 32]) -> [u8; 32] {
    hash("kvdb/invitation-stored/1", client_key)
}

/// Masks or unmasks the client key.
fn mask(mut key: Proof, stored: &[u8; 32], joiner: &PeerId, issuer: &PeerId) -> Proof {
    let tag = mac(stored, Side::Client, joiner, issuer).finalize();
    for (byte, mask) in key.iter_mut().zip(tag.into_bytes()) {
        *byte ^= mask;
    }
    key
}

impl InvitationSecret {
    /// The invitation's public id.
    pub fn id(&self) -> InvitationId {
        let hash = hash("kvdb/invitation-id/1", &self.0);
        InvitationId(hash.first_chunk().copied().unwrap_or_default())
    }

    /// Proves to `issuer` that `joiner` has the secret.
    pub fn prove(&self, joiner: &PeerId, issuer: &PeerId) -> InvitationProof {
        InvitationProof {
            id: self.id(),
            masked_key: mask(self.client_key(), &self.stored_key(), joiner, issuer),
        }
    }

    #[doc(hidden, alias = "internal")]
    pub fn stored_key(&self) -> [u8; 32] {
        stored_key(&self.client_key())
    }

    fn client_key(&self) -> [u8; 32] {
        hash("kvdb/invitation-client/1", &self.0)
    }
}

impl InvitationProof {
    /// Compares hashes that the sender cannot predict, so timing reveals nothing.
    #[doc(hidden, alias = "internal")]
    pub fn verify(&self, stored: &[u8; 32], joiner: &PeerId, issuer: &PeerId) -> bool {
        stored_key(&mask(self.masked_key, stored, joiner, issuer)) == *stored
    }
}

impl fmt::Debug for InvitationSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InvitationSecret(id {})", self.id())
    }
}
