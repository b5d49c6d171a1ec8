//! Which conditional writes only agreement may decide. The others can be committed by one holder that is cut off.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Key, RequestId, Row, WriteSet};
use hoarder_proto::Durability;
use hoarder_proto::registry::{Registry, Touched, registry_id};

use crate::fleet::{Asked, FleetObservation};
use crate::observe::{NodeId, Observation};

#[derive(Debug, Default)]
pub(in crate::checkers) struct Quorums {
    /// Some member is below protocol level 3, and so has no agreement.
    pub(in crate::checkers) is_outdated: bool,
    /// The requests that began meanwhile.
    early: BTreeSet<RequestId>,
    pub(super) registries: BTreeMap<NodeId, Registry>,
    /// The databases whose records the last commit of a registry changed.
    pub(super) touched: BTreeSet<DatabaseId>,
    /// The highest write quorum so far, which a lagging holder may still use.
    highest: BTreeMap<DatabaseId, u8>,
}

impl Quorums {
    pub(in crate::checkers) fn committed(&mut self, node: NodeId, set: &WriteSet) {
        if set.database == registry_id() {
            self.apply(
                node,
                set.rows.iter().map(|changed| (&changed.key, &changed.row)),
            );
        }
    }

    /// A snapshot has replaced all rows of a node's registry.
    pub(in crate::checkers) fn switched(&mut self, node: NodeId, rows: &[(Key, Row)]) {
        self.registries.remove(&node);
        self.apply(node, rows.iter().map(|(key, row)| (key, row)));
    }

    fn apply<'a>(&mut self, node: NodeId, rows: impl Iterator<Item = (&'a Key, &'a Row)>) {
        let registry = self.registries.entry(node).or_default();
        self.touched.clear();
        for (key, row) in rows {
            let value = row.siblings().first().and_then(|it| it.value.as_ref());
            if let Touched::Databases(databases) = registry.apply(key, value) {
                self.touched.extend(databases);
            }
        }
        for &database in &self.touched {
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
        match &self.registries.get(&node)?.voter_zones(database)[..] {
            [voters] => Some(voters.len()),
            _ => None,
        }
    }

    pub(in crate::checkers) fn needs_agreement(
        &self,
        database: &DatabaseId,
        asked: &Asked,
    ) -> bool {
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
