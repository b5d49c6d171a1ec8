//! The heartbeat format.

use bytes::Bytes;
use crdt::{Signed, Signer, Verifier};

use super::codec::{Messages as _, Omitted, OneOf, Standard, Valid, messages, signed_part};
use super::{WireError, bounded};
use crate::Epoch;
use crate::limits::{MAX_BEAT_BYTES, MAX_CAPACITY};

const CONTEXT: &[u8] = b"kvdb/beat/1";

/// A member's signed heartbeat, sent every second by default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The member's ed25519 public key, from which its peer id follows.
    pub member: [u8; 32],
    /// The boot id: random for each start, below 2^63.
    pub boot: u64,
    /// The sequence number within this boot, which exposes replays.
    pub counter: u64,
    /// Its weight in placement, from 1.
    pub capacity: u64,
    /// The member is draining.
    pub draining: bool,
    /// The member's store refuses writes, so it can neither join nor hand off databases.
    pub stuck: bool,
    /// The member is shutting down.
    pub leaving: bool,
    /// The digest of the live members, as the sender sees them.
    pub view: Epoch,
    /// The member's wall clock in Unix milliseconds; 0 if it is shutting down.
    pub clock_ms: u64,
    /// The signature over all preceding fields.
    pub signature: [u8; 64],
}

/// The flags of a heartbeat that share one item.
#[derive(Clone, Copy, PartialEq)]
struct HeartbeatFlags {
    draining: bool,
    stuck: bool,
}

/// The combinations of flags, in the order of their numbers on the wire.
const FLAGS: &[HeartbeatFlags] = &[
    HeartbeatFlags {
        draining: false,
        stuck: false,
    },
    HeartbeatFlags {
        draining: true,
        stuck: false,
    },
    HeartbeatFlags {
        draining: false,
        stuck: true,
    },
    HeartbeatFlags {
        draining: true,
        stuck: true,
    },
];

/// A heartbeat as it is encoded.
struct Packed {
    heartbeat: Heartbeat,
    flags: HeartbeatFlags,
}

messages! { Packed:
    0 (Self { heartbeat: Heartbeat { member, boot, counter, capacity, draining, stuck, leaving, view, clock_ms, signature }, flags }) [
        member: "a public key", boot: "a boot id", counter: "a counter",
        capacity: Valid("a capacity", "a capacity", |it| (1..=MAX_CAPACITY).contains(it)),
        flags: OneOf("draining", FLAGS),
        draining: Omitted, stuck: Omitted, leaving: "leaving", view, clock_ms: "a clock",
        signature: "a signature"
    ]
}

impl Heartbeat {
    /// Signs the heartbeat as `signer`.
    #[must_use]
    pub fn signed(mut self, signer: &dyn Signer) -> Self {
        self.member = signer.public_key();
        self.signature = signer.sign(&self.message());
        self
    }

    /// Whether the member signed it.
    #[must_use]
    pub fn verify(&self, verifier: &mut dyn Verifier) -> bool {
        let signed = Signed {
            public_key: self.member,
            signature: self.signature,
            message: self.message(),
        };
        verifier.verify(&[signed]) == [true]
    }

    /// Encodes the heartbeat.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let flags = HeartbeatFlags {
            draining: self.draining,
            stuck: self.stuck,
        };
        let heartbeat = self.clone();
        Packed { heartbeat, flags }.to_bytes(256)
    }

    /// Decodes a heartbeat without verifying its signature.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let Packed {
            mut heartbeat,
            flags,
        } = bounded(bytes, MAX_BEAT_BYTES)?;
        heartbeat.draining = flags.draining;
        heartbeat.stuck = flags.stuck;
        Ok(heartbeat)
    }

    fn message(&self) -> Vec<u8> {
        signed_part(CONTEXT, &self.encode())
    }
}
