//! Samples an edge replica's standing for the node's health monitor.

use std::collections::BTreeSet;

use kvdb_proto::PeerId;
use kvdb_proto::health::{FleetSample, Reason, Subject};

use super::Follower;

impl Follower {
    /// Reports removal, and granted databases that no `connected` member holds.
    pub fn observe(&self, connected: &BTreeSet<PeerId>) -> FleetSample {
        let mut sample = FleetSample::default();
        let Some(assignment) = self.assignment() else {
            let message = "this replica was removed from its fleet and is now read-only; join again with an empty data directory";
            sample.findings.add_node(Reason::Removed, message);
            return sample;
        };
        for (name, granted) in &assignment.databases {
            let problem = if !granted.exists {
                if name.is_partition()
                    || assignment
                        .databases
                        .range(name.partition_range())
                        .any(|(_, it)| it.exists)
                {
                    continue;
                }
                "does not exist in the fleet; create it on a member"
            } else if granted.holders.is_disjoint(connected) {
                "has no connected holder; check the network, and `kvdb placement` on a member"
            } else {
                continue;
            };
            sample.findings.add(Reason::DatabaseUnshared, || {
                (
                    Subject::database(name),
                    format!("database {name} {problem}"),
                )
            });
        }
        sample
    }
}
