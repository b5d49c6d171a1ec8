//! Types for this workspace's drivers only. They are not part of the stable API, and any release may change them.

pub use super::barrier::Isolation;
pub use super::machine::sessions::{MAX_SEND_INTERVAL, MergedProposal, SessionProgress, Sessions};
pub use super::spans::catch_up_span;
pub use super::sync::catch_up::{Transfer, TransferPhase};
pub use super::sync::contacts::Contact;
pub use super::sync::peer_states::{PeerConnection, PeerCopy, PeerStates};
pub use crate::discovery::idle::{IdlePings, MAX_INTERVAL as MAX_IDLE_PING_INTERVAL};
pub use crate::ids::PeerReplica;

/// Catching up by rows.
pub mod catch_up {
    pub use crate::replication::catch_up::*;
}

/// Returns a drained list of outputs to its state machine, so that the allocation is reused.
pub fn recycle<T>(current: &mut Vec<T>, drained: Vec<T>) {
    if current.capacity() == 0 {
        *current = crdt::internal::emptied(drained);
    }
}
