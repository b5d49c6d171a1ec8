//! A change of a database's voters adds none whose zone is unknown, and spreads them over no fewer zones than before.

use std::collections::BTreeSet;

use crdt::WriteSet;
use hoarder_proto::names::Zone;
use hoarder_proto::registry::registry_id;

use super::super::{Check, Model, Verdict};
use crate::observe::NodeId;

#[derive(Debug, Default)]
pub(super) struct Zones {
    /// Every member has a zone.
    is_enabled: bool,
    changes: u64,
}

impl Zones {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            ..Self::default()
        }
    }
}

impl Check for Zones {
    fn name(&self) -> &'static str {
        "voters stay spread over zones"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        if !self.is_enabled || set.database != registry_id() {
            return Ok(());
        }
        let registry = model.quorums.registries.get(&node).ok_or("no registry")?;
        for database in model
            .quorums
            .touched
            .iter()
            .filter(|it| **it != registry_id())
        {
            if let [old, new] = registry.voter_zones(database).as_slice() {
                self.changes += 1;
                let [before, after] = [old, new].map(|zones| {
                    zones
                        .iter()
                        .map(|zone| zone.map(Zone::as_str))
                        .collect::<BTreeSet<_>>()
                        .len()
                });
                if new.contains(&None) || after < before.min(new.len()) {
                    return Err(format!(
                        "the voters of {database} move from {old:?} to {new:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("zoned_changes", self.changes)]
    }
}
