//! Shared fixtures for the state machine tests.

use kvdb_proto::PeerId;

/// A member's key from a number; its peer id follows from it.
pub(crate) fn key(number: u8) -> [u8; 32] {
    crdt::Signer::public_key(&crdt::Ed25519Signer::from_seed([number; 32]))
}

pub(crate) fn member(number: u8) -> PeerId {
    kvdb_proto::identity::peer_of(&key(number)).unwrap()
}
