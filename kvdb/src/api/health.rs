//! A node's health and disk metrics.

use std::sync::Arc;

use kvdb_proto::health::{FleetSample, Health, Reason};
use tokio::sync::watch;

use super::node::Node;
use crate::maintenance::salvage::SalvageIndex;
use crate::shards::DiskStats;

impl Node {
    /// Whether this node replicates as it should, why not, and its lag with each peer. On a fleet
    /// member, this includes membership and quorums. Returns the latest sample, which normally
    /// shows a change within two seconds.
    ///
    /// ```no_run
    /// # fn show(node: &kvdb::Node) {
    /// for condition in node.health().conditions {
    ///     eprintln!("{}: {}", condition.reason.as_str(), condition.message);
    /// }
    /// # }
    /// ```
    pub fn health(&self) -> Health {
        self.inner().health.latest.borrow().current()
    }

    /// The disk of each data directory that could be opened, in the order of
    /// [`NodeStatus::shards`](crate::NodeStatus::shards). May block on disk I/O.
    pub fn disk_stats(&self) -> Vec<DiskStats> {
        self.inner().shards.disk_stats()
    }

    /// Replaces the conditions that the embedding program adds to [`Self::health`].
    #[doc(hidden)]
    pub fn set_findings(&self, findings: Vec<(Reason, String)>) {
        let current = &self.inner().health.application;
        if *current.borrow() != findings {
            current.send_replace(findings);
            crate::idle::note_activity();
        }
    }

    /// The node's salvage files.
    #[doc(hidden, alias = "internal")]
    pub fn salvage_index(&self) -> Arc<SalvageIndex> {
        Arc::clone(&self.inner().health.salvage)
    }

    /// A peer that recently connected without having access, if any.
    #[doc(hidden)]
    pub fn recent_guest(&self) -> Option<libp2p::PeerId> {
        self.inner().net()?.gate.guest.recent()
    }

    /// The channel through which the fleet layer contributes to [`Self::health`].
    #[doc(hidden)]
    pub fn fleet_health(&self) -> watch::Sender<Option<FleetSample>> {
        self.inner().health.fleet.clone()
    }
}
