//! The heartbeat format.

use bytes::Bytes;
use crdt::codec::cbor::Writer;
use crdt::{Signed, Signer, Verifier};

use super::{WireError, check_length, fields, flag, invalid, open};
use crate::Epoch;
use crate::limits::{MAX_BEAT_BYTES, MAX_CAPACITY};

const BEAT: u64 = 0;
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
    /// The live members as it sees them.
    pub view: Epoch,
    /// The member's wall clock in Unix milliseconds; 0 if it is shutting down.
    pub clock_ms: u64,
    /// The signature over all preceding fields.
    pub signature: [u8; 64],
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
        let mut writer = Writer::with_capacity(256);
        self.write_body(&mut writer);
        writer.bytes(&self.signature);
        writer.into_bytes()
    }

    /// Decodes a heartbeat without verifying its signature.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        check_length(&bytes, MAX_BEAT_BYTES)?;
        let (mut reader, count, kind) = open(bytes)?;
        if kind != BEAT {
            return Err(WireError::UnknownKind { kind });
        }
        fields(count, 10)?;
        let (member, boot) = (reader.bytes_of("a public key")?, reader.uint("a boot id")?);
        let (counter, capacity) = (reader.uint("a counter")?, reader.uint("a capacity")?);
        let holds = reader.uint("draining")?;
        if holds > 3 {
            return Err(invalid("draining"));
        }
        let beat = Self {
            member,
            boot,
            counter,
            capacity,
            draining: holds & 1 > 0,
            stuck: holds & 2 > 0,
            leaving: flag(&mut reader, "leaving")?,
            view: super::epoch(&mut reader)?,
            clock_ms: reader.uint("a clock")?,
            signature: reader.bytes_of("a signature")?,
        };
        reader.finish()?;
        if (1..=MAX_CAPACITY).contains(&beat.capacity) {
            Ok(beat)
        } else {
            Err(invalid("a capacity"))
        }
    }

    fn message(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(256);
        writer.raw(CONTEXT);
        self.write_body(&mut writer);
        writer.as_slice().to_vec()
    }

    fn write_body(&self, writer: &mut Writer) {
        writer
            .array(10)
            .uint(BEAT)
            .bytes(&self.member)
            .uint(self.boot)
            .uint(self.counter)
            .uint(self.capacity);
        writer
            .uint(u64::from(self.draining) | u64::from(self.stuck) << 1)
            .uint(u64::from(self.leaving))
            .bytes(&self.view.0)
            .uint(self.clock_ms);
    }
}
