//! Samples the network for the health monitor.

use crdt::DatabaseId;
use kvdb_proto::health::NetworkSample;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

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

    /// A listen address that other hosts can reach.
    pub(crate) fn exposed_address(&self) -> Option<Multiaddr> {
        self.listen_addresses()
            .into_iter()
            .find(|address| match address.iter().next() {
                Some(Protocol::Ip4(ip)) => !ip.is_loopback(),
                Some(Protocol::Ip6(ip)) => !ip.to_canonical().is_loopback(),
                _ => true,
            })
    }
}
