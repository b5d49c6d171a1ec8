//! Which conditional writes only agreement may decide. The others can be committed by one holder that is cut off.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, RequestId, WriteSet};
use hoarder_proto::Durability;
use hoarder_proto::internal::voter_zones;
use hoarder_proto::registry::{Registry, Touched, registry_id};

use crate::fleet::{Asked, FleetObservation};
use crate::observe::{NodeId, Observation};

#[derive(Debug, Default)]
pub(in crate::checkers) struct Quorums {
    /// Some member is below protocol level 3, and so has no agreement.
    pub(in crate::checkers) is_outdated: bool,
    /// The requests that began meanwhile.
    early: BTreeSet<RequestId>,
    registries: BTreeMap<NodeId, Registry>,
    /// The highest write quorum so far, which a lagging holder may still use.
    highest: BTreeMap<DatabaseId, u8>,
}

impl Quorums {
    pub(in crate::checkers) fn committed(&mut self, node: NodeId, set: &WriteSet) {
        if set.database != registry_id() {
            return;
        }
        let (registry, mut touched) = (self.registries.entry(node).or_default(), Vec::new());
        for write in &set.rows {
            let value = write
                .row
                .siblings()
                .first()
                .and_then(|it| it.value.as_ref());
            if let Touched::Databases(databases) = registry.apply(&write.key, value) {
                touched.extend(databases);
            }
        }
        for database in touched {
            if let Some(live) = registry.live(&database) {
                let highest = self.highest.entry(database).or_default();
                *highest = live.settings.write_quorum().max(*highest);
            }
        }
    }

    pub(in crate::checkers) fn seen(&mut self, seen: &Observation<'_>) {
        match seen {
            Observation::Fleet(FleetObservation::Asked { asked, .. }) if self.is_outdated => {
                self.early.insert(asked.request);
            }
            // Holders mark attempts only once every member is upgraded.
            Observation::Fleet(FleetObservation::Attempts { .. }) => self.is_outdated = false,
            _ => {}
        }
    }

    /// The number of a database's voters in a node's registry; `None` during a change.
    pub(super) fn voters(&self, node: NodeId, database: &DatabaseId) -> Option<usize> {
        match &voter_zones(self.registries.get(&node)?, database)[..] {
            [voters] => Some(voters.len()),
            _ => None,
        }
    }

    pub(super) fn needs_agreement(&self, database: &DatabaseId, asked: &Asked) -> bool {
        !self.early.contains(&asked.request)
            && match asked.durability {
                None => true,
                Some(Durability::Require(k)) => {
                    self.highest.get(database).is_some_and(|it| k >= *it)
                }
                Some(Durability::Local | Durability::Prefer(_)) => false,
            }
    }
}
