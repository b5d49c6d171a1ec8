//! The parts of spreading, each alone. `sync::tests::spreading` tests them together.

mod origins;
mod pulls;
mod sources;

use crdt::{ReplicaId, VersionVector};

fn writer(number: usize) -> ReplicaId {
    ReplicaId((number as u128).to_be_bytes())
}

/// The first blocks of the writers 0, 1 and so on.
fn blocks(seqs: &[u64]) -> VersionVector {
    let entries = (0..).map(writer).zip(seqs.iter().copied());
    entries.filter(|(_, seq)| *seq > 0).collect()
}
