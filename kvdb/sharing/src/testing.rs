//! Shared fixtures for the state machine tests.

use kvdb_proto::PeerId;

/// A node's key from a number; its peer id follows from it.
pub(crate) fn key(number: u8) -> [u8; 32] {
    crdt::Signer::public_key(&crdt::Ed25519Signer::from_seed([number; 32]))
}

pub(crate) fn member(number: u8) -> PeerId {
    kvdb_proto::identity::peer_of(&key(number)).unwrap()
}

/// Compares the encodings of sample messages with their digest. A round trip does not notice when both directions change.
#[track_caller]
pub(crate) fn assert_pinned(messages: &[bytes::Bytes], digest: &str) {
    let found = hex::encode(<sha2::Sha256 as sha2::Digest>::digest(messages.concat()));
    assert_eq!(&found[..16], digest, "the bytes changed: {messages:#x?}");
}
