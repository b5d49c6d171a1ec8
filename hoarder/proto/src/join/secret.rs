//! The secret from which identically configured nodes form a fleet.

use std::fmt;

use hmac::Mac as _;
use kvdb_proto::PeerId;
use kvdb_proto::internal::admission::{Proof, Side, hash, mac};
use thiserror::Error;

use super::MIN_SECRET_BYTES;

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
