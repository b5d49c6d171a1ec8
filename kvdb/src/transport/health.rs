//! Samples the network for the health monitor.

use crdt::DatabaseId;
use kvdb_proto::health::NetworkSample;
use libp2p::PeerId;

use super::NetHandle;
use super::handle::Command;

impl NetHandle {
    /// Schedules the monitor's probes and takes a sample; `None` if the network has stopped.
    pub(crate) async fn observe(&self, probes: Vec<(PeerId, DatabaseId)>) -> Option<NetworkSample> {
        let mut sample = self
            .request(|reply| Command::Observe(probes, reply))
            .await?;
        for failure in self.dial_failures() {
            sample.add_failure(failure);
        }
        Some(sample)
    }
}
