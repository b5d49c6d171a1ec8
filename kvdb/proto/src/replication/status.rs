//! Replication status reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::machine::Epoch;
use crate::PeerId;
use crate::access::Policy;
pub use crate::peer_status::{DatabaseStatus, PeerStatus};

/// The current state of replication, for maintenance that runs beside it.
pub trait NetworkView {
    /// The connected peers.
    fn peers(&self) -> Vec<PeerStatus>;

    /// The access policy.
    fn access(&self) -> Arc<Policy>;

    /// The current sync stream of each peer that has one. A restarted peer has a new epoch, even if it never seemed disconnected.
    #[doc(hidden, alias = "internal")]
    fn streams(&self) -> BTreeMap<PeerId, Epoch> {
        BTreeMap::new()
    }
}
