//! Proofs of knowing a secret.
//!
//! Each proof covers both peer ids, which the transport has authenticated, so it is useless between any other two nodes.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use kvdb_proto::PeerId;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::{InvitationId, MIN_SECRET_BYTES};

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

#[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
fn mac(key: &[u8; 32], side: Side, from: &PeerId, to: &PeerId) -> Hmac<Sha256> {
    Hmac::<Sha256>::new_from_slice(key)
        .expect("any key length is valid")
        .chain_update([side as u8])
        .chain_update(from.to_bytes())
        .chain_update(to.to_bytes())
}

fn hash(label: &str, bytes: &[u8]) -> [u8; 32] {
    let hash = Sha256::new().chain_update(label).chain_update(bytes);
    hash.finalize().into()
}

/// The secret that identically configured nodes share. It admits any node that knows it, and is never stored or sent.
/// It must be random, because a proof allows offline guessing.
#[derive(Clone)]
pub struct FleetSecret([u8; 32]);

/// A fleet secret is too short.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "a fleet secret needs at least {MIN_SECRET_BYTES} bytes; generate one with `openssl rand -hex 32`"
)]
pub struct ShortSecret;

impl std::str::FromStr for FleetSecret {
    type Err = ShortSecret;

    fn from_str(text: &str) -> Result<Self, ShortSecret> {
        if text.len() < MIN_SECRET_BYTES {
            return Err(ShortSecret);
        }
        Ok(Self(hash("kvdb/fleet-secret/1", text.as_bytes())))
    }
}

impl FleetSecret {
    /// Proves to `to` that `from` knows the secret.
    pub fn prove(&self, side: Side, from: &PeerId, to: &PeerId) -> Proof {
        mac(&self.0, side, from, to).finalize().into_bytes().into()
    }

    /// Checks a proof in constant time.
    pub fn verify(&self, side: Side, from: &PeerId, to: &PeerId, proof: &Proof) -> bool {
        mac(&self.0, side, from, to).verify_slice(proof).is_ok()
    }
}

impl fmt::Debug for FleetSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FleetSecret(..)")
    }
}

/// The random secret in a token.
///
/// As in SCRAM, the registry stores a hash that can check a proof but cannot produce one.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationSecret(pub [u8; 16]);

/// A joiner's proof that it has an invitation's secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationProof {
    pub(crate) id: InvitationId,
    pub(crate) masked_key: Proof,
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

    pub(crate) fn stored_key(&self) -> [u8; 32] {
        stored_key(&self.client_key())
    }

    fn client_key(&self) -> [u8; 32] {
        hash("kvdb/invitation-client/1", &self.0)
    }
}

impl InvitationProof {
    /// Compares hashes that the sender cannot predict, so timing reveals nothing.
    pub(crate) fn verify(&self, stored: &[u8; 32], joiner: &PeerId, issuer: &PeerId) -> bool {
        stored_key(&mask(self.masked_key, stored, joiner, issuer)) == *stored
    }
}

impl fmt::Debug for InvitationSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InvitationSecret(id {})", self.id())
    }
}
