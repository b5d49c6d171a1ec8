//! What was confirmed under `require(k)` is on k disks: at the confirmation, those that are named among them, and ever after,
//! less those that faults have destroyed since it was last on as many. So no loss of any k − 1 disks loses it.

use crdt::DatabaseId;
use hoarder_proto::wire::Code;

use super::super::{Check, Copy, Model, Verdict};
use super::Ledger;
use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation, WorldView};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Copies(Ledger);

impl Check for Copies {
    fn name(&self) -> &'static str {
        "confirmed on k disks"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        self.0.seen(model.now, seen, model);
        match seen {
            Observation::Fleet(FleetObservation::Served {
                node,
                database,
                dot,
                durability,
                done,
                named,
                ..
            }) => {
                if let Some(other) = named
                    .iter()
                    .find(|other| !self.0.ever_had(**other, *database, dot, model))
                {
                    return Err(format!(
                        "n{node} reports {dot} as durable on n{other}, which never had it"
                    ));
                }
                let hoarder_proto::Durability::Require(k) = durability else {
                    return Ok(());
                };
                if *done && named.len() < usize::from(*k) {
                    return Err(format!(
                        "n{node} confirms {dot} with {} holders, but the write requires {k}",
                        named.len()
                    ));
                }
                Ok(())
            }
            // Whatever another attempt with the same request was content with.
            Observation::Fleet(FleetObservation::Answered {
                node,
                asked,
                code: Code::Done,
                answer,
                ..
            }) if answer.dot.is_some() => {
                let Some(hoarder_proto::Durability::Require(k)) = asked.durability else {
                    return Ok(());
                };
                let named = answer.holders.len();
                if named < usize::from(k) {
                    return Err(format!(
                        "n{node} confirms require({k}) to client {}, but lists {named} holders",
                        asked.client
                    ));
                }
                Ok(())
            }
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                self.count(*database, Some(*node), model)
            }
            Observation::Ended { .. } => self.count_all(model),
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
        self.0.started(node, database, before, image, model);
        self.count(database, None, model)
    }

    fn finish(&mut self, world: &WorldView<'_>, model: &Model) -> Verdict {
        self.count_all(model)?;
        // By now each is wherever its database is.
        for (database, writes) in self
            .0
            .writes
            .iter()
            .filter(|(database, _)| !self.0.dropped.contains(*database))
        {
            for write in writes
                .iter()
                .filter(|write| write.losses < usize::from(write.k))
            {
                let keeps = |node: &NodeId| world.is_up(*node) && world.keeps(*node, database);
                if let Some(node) = (0..world.nodes())
                    .filter(keeps)
                    .find(|node| !model.copy(*node, *database).covers(&write.dot))
                {
                    return Err(format!(
                        "{} was confirmed, but n{node} lacks it at the end of the run",
                        write.dot
                    ));
                }
            }
        }
        Ok(())
    }
}

impl Copies {
    fn count_all(&mut self, model: &Model) -> Verdict {
        let databases: Vec<DatabaseId> = self.0.writes.keys().copied().collect();
        databases
            .into_iter()
            .try_for_each(|database| self.count(database, None, model))
    }

    /// Counts the disks that have each write; of one node not, if named.
    fn count(&mut self, database: DatabaseId, but: Option<NodeId>, model: &Model) -> Verdict {
        if self.0.dropped.contains(&database) {
            return Ok(());
        }
        let disks = self.0.disks(database, but, model);
        for write in self.0.writes.get_mut(&database).into_iter().flatten() {
            let copies = disks
                .iter()
                .filter(|(_, dots)| dots.contains(&write.dot))
                .count();
            let k = usize::from(write.k);
            if copies >= k {
                write.losses = 0;
            } else if copies + write.losses < k {
                let (dot, losses) = (write.dot, write.losses);
                return Err(format!(
                    "{dot} was confirmed with {k} holders, and is on {copies} disks; {losses} were destroyed since"
                ));
            }
        }
        Ok(())
    }
}
