//! Replication status reports.

use std::sync::Arc;

use crate::access::Policy;
pub use crate::peer_status::{DatabaseStatus, PeerStatus};

/// The current state of replication, for maintenance that runs beside it.
pub trait NetworkView {
    /// The connected peers.
    fn peers(&self) -> Vec<PeerStatus>;

    /// The access policy.
    fn access(&self) -> Arc<Policy>;
}
