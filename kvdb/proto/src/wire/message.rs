//! Gossip messages: a CBOR array `[kind, …]`, the whole of a gossipsub message's data.
//!
//! The gossipsub topic is `kvdb/1/<first 16 bytes of the database id, hex>`. Messages are anonymous, identified by their SHA-256,
//! and at most 33,792 bytes. Unknown kinds are ignored.
//!
//! - Block: `[0, block]`.
//! - Announcement: `[1, database, public key, boot id, counter, heads hash, VV hash, digest, interval ms, signature]`. The
//!   signature covers `"kvdb/announce/1"` and all preceding bytes. Receivers detect replays by the counters of the last four boot
//!   ids.

use bytes::Bytes;
use crdt::{DatabaseId, Digest, Signed, Signer, Verifier};

use super::WireError;
use crate::codec::{Blob, Boxed, Messages as _, Standard, messages, records, signed_part};
use crate::limits::replication::{MAX_GOSSIP_BLOCK_BYTES, MAX_GOSSIP_MESSAGE_BYTES};

const CONTEXT: &[u8] = b"kvdb/announce/1";

/// A signed summary of a node's replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announce {
    /// The database.
    pub database: DatabaseId,
    /// The publisher's ed25519 public key, from which its peer id follows.
    pub publisher: [u8; 32],
    /// Random for each process start.
    pub boot: u64,
    /// Increases with each announcement since the publisher started. All of its databases share the counter.
    pub counter: u64,
    /// Hash of the heads.
    pub heads_hash: [u8; 32],
    /// Hash of the version vector.
    pub vv_hash: [u8; 32],
    /// The state digest.
    pub digest: Digest,
    /// The publisher's current announcement interval for this database, in milliseconds and without jitter.
    pub interval_ms: u64,
    /// The publisher's signature over the fields before it.
    pub signature: [u8; 64],
}

/// A gossip message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A block, not yet verified.
    Block(Bytes),
    /// An announcement, its signature not yet checked.
    Announce(Box<Announce>),
}

messages! { Message:
    0 (Self::Block(block)) [block: Blob("a block", MAX_GOSSIP_BLOCK_BYTES)]
    1 (Self::Announce(announce)) [announce: Boxed(Standard)]
}

records! {
    Announce [
        database, publisher: "a public key", boot: "a boot id", counter: "a counter", heads_hash: "a hash",
        vv_hash: "a hash", digest: "a digest", interval_ms: "an interval", signature: "a signature"
    ];
}

impl Message {
    /// The message's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(match self {
            Self::Block(block) => block.len() + 16,
            Self::Announce(_) => 300,
        })
    }

    /// Reads a message.
    ///
    /// # Errors
    /// The bytes are not a valid message of this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        if bytes.len() > MAX_GOSSIP_MESSAGE_BYTES {
            return Err(WireError::MessageTooLarge {
                bytes: bytes.len(),
                limit: MAX_GOSSIP_MESSAGE_BYTES,
            });
        }
        Self::from_bytes(bytes)
    }
}

impl Announce {
    /// Signs the announcement in the name of the signer.
    #[must_use]
    pub fn signed(mut self, signer: &dyn Signer) -> Self {
        self.publisher = signer.public_key();
        self.signature = signer.sign(&self.message());
        self
    }

    /// Whether the publisher signed it.
    #[must_use]
    pub fn verify(&self, verifier: &mut dyn Verifier) -> bool {
        let signed = Signed {
            public_key: self.publisher,
            signature: self.signature,
            message: self.message(),
        };
        verifier.verify(&[signed]) == [true]
    }

    fn message(&self) -> Vec<u8> {
        signed_part(CONTEXT, &Message::Announce(self.clone().into()).encode())
    }
}
