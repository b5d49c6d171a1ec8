//! Samples the network for the health monitor.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use kvdb_proto::health::NetworkSample;
use kvdb_proto::health::internal::is_shut_out;
use libp2p::PeerId;

use super::NetHandle;
use super::handle::Command;

impl NetHandle {
    /// Schedules the monitor's probes and takes a sample; `None` if the network has stopped.
    pub(crate) async fn observe(
        &self,
        probes: Vec<(PeerId, DatabaseId)>,
        is_standalone: bool,
    ) -> Option<NetworkSample> {
        let mut sample = self
            .request(|reply| Command::Observe(probes, reply))
            .await?;
        let policy = self.gate.policy();
        for failure in self.dial_failures() {
            if !(is_standalone && is_shut_out(&failure, &sample, &policy)) {
                sample.add_failure(failure);
            }
        }
        Some(sample)
    }

    /// The peers whose links were transferring data at the last sample.
    pub(crate) async fn moving_links(&self) -> BTreeSet<PeerId> {
        let found = self.call(|machine| machine.moving_links());
        found.await.unwrap_or_default().into_keys().collect()
    }

    /// See `NetMachine::steadily_moving_links`.
    pub(crate) async fn steadily_moving_links(&self) -> BTreeSet<PeerId> {
        let found = self.call(|machine| machine.steadily_moving_links());
        found.await.unwrap_or_default()
    }

    /// The databases that peers have open and this node has not.
    pub(crate) async fn unmatched_offers(&self) -> BTreeMap<DatabaseId, Vec<PeerId>> {
        let found = self.call(|machine| {
            let open = machine.sync_machine().locals();
            machine.offers(|id| !open.contains_key(id))
        });
        found.await.unwrap_or_default()
    }
}
