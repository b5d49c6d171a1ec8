//! Fleet checkers.

mod attempts;
mod chain;
mod claims;
mod composition;
mod copies;
mod decisions;
mod ledger;
mod linearizable;
mod liveness;
mod once;
pub(super) mod quorums;
mod reads;
mod ready;
pub(crate) mod recency;
mod refusals;
mod releases;
#[cfg(test)]
mod tests;
mod upgrades;
mod winner;
mod zones;

use crdt::DatabaseId;

use super::{Check, Copy, Model, Verdict};
use crate::fleet::Directives;
use crate::observe::{NodeId, Observation, WorldView};
use crate::scenario::Scenario;
use ledger::{Ledger, synced};

pub(super) fn all(scenario: &Scenario) -> Vec<Box<dyn Check>> {
    let directives = Directives::of(&scenario.script);
    let is_upgraded = !directives.upgrades.has_level_2();
    vec![
        Box::new(recency::Recency::new(is_upgraded)),
        Box::new(linearizable::Linearizable::default()),
        Box::new(chain::Chain::default()),
        Box::new(liveness::Liveness::new(scenario)),
        Box::new(Confirmations::default()),
        Box::new(claims::Claims::new(scenario.fleet.members)),
        Box::new(decisions::Decisions::default()),
        Box::new(zones::Zones::new(!directives.zones.is_empty())),
        Box::new(once::Once::default()),
        Box::new(winner::Winner::new(directives.expect.one_winner)),
        Box::new(attempts::Attempts::new(directives.expect.one_plain_attempt)),
        Box::new(refusals::Refusals::default()),
        Box::new(composition::Composition::default()),
        Box::new(upgrades::MixedFleet::default()),
    ]
}

/// The rules that share one [`Ledger`].
#[derive(Debug, Default)]
struct Confirmations {
    ledger: Ledger,
    reads: reads::Reads,
    releases: releases::Releases,
    /// The rule that failed, unless it is that of [`copies`].
    failed: Option<&'static str>,
}

impl Check for Confirmations {
    fn name(&self) -> &'static str {
        self.failed.unwrap_or(copies::NAME)
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        self.ledger.record(seen, model);
        copies::check(&mut self.ledger, seen, model)?;
        let Observation::Fleet(seen) = seen else {
            return Ok(());
        };
        for (rule, verdict) in [
            (ready::NAME, ready::check(&self.ledger, seen, model)),
            (reads::NAME, self.reads.check(&self.ledger, seen)),
            (
                releases::NAME,
                self.releases.check(&self.ledger, seen, model),
            ),
        ] {
            verdict.inspect_err(|_| self.failed = Some(rule))?;
        }
        Ok(())
    }

    fn started(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        before: &Copy,
        image: bool,
        model: &Model,
    ) -> Verdict {
        if image {
            let now = model.copy(node, database);
            let mut lost = synced(before);
            self.releases
                .destroyed(node, database, lost.clone(), model.now);
            lost.retain(|dot| !now.covers(dot));
            self.ledger.destroyed(node, database, lost, model.now);
        }
        copies::count(&mut self.ledger, database, None, model)
    }

    fn finish(&mut self, world: &WorldView<'_>, model: &Model) -> Verdict {
        copies::finish(&mut self.ledger, world, model)
    }
}
