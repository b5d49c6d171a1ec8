//! Counts notable merge paths as coverage marks. Reports no violations.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Change, WriteSet};

use super::{Check, Merging, Model, Verdict};
use crate::observe::{NodeId, Observation};

#[derive(Debug, Default)]
pub(super) struct Coverage {
    counts: BTreeMap<&'static str, u64>,
    started: BTreeSet<NodeId>,
}

impl Coverage {
    fn count(&mut self, what: &'static str, times: u64) {
        if times > 0 {
            *self.counts.entry(what).or_default() += times;
        }
    }
}

impl Check for Coverage {
    fn name(&self) -> &'static str {
        "coverage"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let deletes = merging
            .block
            .ops()
            .iter()
            .filter(|op| op.change == Change::Tombstone && !op.superseded.is_empty());
        self.count("deletes_merged", deletes.count() as u64);
        let touches = merging.block.ops().iter().filter(|op| op.touch().is_some());
        self.count("touches", touches.count() as u64);
        let is_term = merging.block.ops().iter().any(|op| op.key.is_reserved());
        self.count(
            "terms_started",
            u64::from(is_term && merging.block.dot().seq == 1),
        );
        self.count("blocks_from_others", u64::from(!merging.local));
        let parents = merging.block.parents().len();
        self.count("merges_of_branches", u64::from(parents > 1));
        Ok(())
    }

    fn committed(&mut self, _: NodeId, set: &WriteSet, _: &Model) -> Verdict {
        let conflicts = set
            .rows
            .iter()
            .filter(|changed| changed.row.siblings().len() > 1);
        self.count("siblings", conflicts.count() as u64);
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Booted { node } => {
                let again = !self.started.insert(*node);
                self.count("restarts", u64::from(again));
            }
            Observation::Delivered { delivery, .. } => {
                self.count("blocks_held", delivery.held as u64);
                self.count("blocks_known_already", delivery.duplicates as u64);
            }
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        self.counts
            .iter()
            .map(|(name, times)| (*name, *times))
            .collect()
    }
}
