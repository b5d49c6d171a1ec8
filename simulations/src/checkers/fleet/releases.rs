//! A holder deletes its copy only when enough other holders have all of it on disk.

use crdt::DatabaseId;

use super::super::{Check, Copy, Model, Verdict};
use super::{Ledger, synced};
use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation};
use crate::time::Time;

/// A disk destroyed so shortly before may have been one of those that were relied on.
const LATELY: Time = Time::secs(60);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Releases {
    ledger: Ledger,
    losses: Vec<Time>,
    /// The least number of holders asked for.
    lowest: std::collections::BTreeMap<DatabaseId, u8>,
}

impl Check for Releases {
    fn name(&self) -> &'static str {
        "nothing is let go of too early"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        self.ledger.seen(model.now, seen, model);
        match seen {
            Observation::Fleet(FleetObservation::Holders { database, holders }) => {
                let lowest = self.lowest.entry(*database).or_insert(*holders);
                *lowest = (*lowest).min(*holders);
                Ok(())
            }
            Observation::Fleet(FleetObservation::Releases {
                node,
                database,
                dropped: false,
                holders,
            }) => {
                let own = synced(model.copy(*node, *database));
                let covering = self.ledger.disks(*database, Some(*node), model);
                let covering = covering
                    .iter()
                    .filter(|(_, dots)| dots.is_superset(&own))
                    .count();
                let since = Time(model.now.0.saturating_sub(LATELY.0));
                let lately = self.losses.iter().filter(|at| **at >= since).count();
                let holders =
                    (*holders).min(self.lowest.get(database).copied().unwrap_or(*holders));
                if !own.is_empty() && covering + lately < usize::from(holders) {
                    return Err(format!(
                        "n{node} deletes {database} while only {covering} of {holders} other holders have a full copy"
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn started(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        before: &Copy,
        image: bool,
        model: &Model,
    ) -> Verdict {
        self.ledger.started(node, database, before, image, model);
        if image {
            self.losses.push(model.now);
        }
        Ok(())
    }
}
