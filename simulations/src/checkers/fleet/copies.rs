//! A write confirmed under `require(k)` is on the k disks that the response names. It then stays on k disks, less those that
//! faults have destroyed since it was last on k. A disk can have a conditional write within its chosen proposal.

use crdt::DatabaseId;
use hoarder_proto::Durability::Require;
use hoarder_proto::limits::LEAVE_ATTEMPT;
use hoarder_proto::wire::Code;

use super::super::{Model, Verdict, lacking};
use super::Ledger;
use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation, WorldView};

pub(super) const NAME: &str = "confirmed on k disks";

pub(super) fn check(ledger: &mut Ledger, seen: &Observation<'_>, model: &Model) -> Verdict {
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
            let lacks = |other: &&NodeId| !ledger.ever_had(**other, *database, dot, model);
            if let Some(other) = named.iter().find(lacks) {
                return Err(format!(
                    "n{node} reports {dot} as durable on n{other}, which never had it"
                ));
            }
            match (durability, named.len()) {
                (Require(k), named) if *done && named < usize::from(*k) => Err(format!(
                    "n{node} confirms {dot} with {named} holders, but the write requires {k}"
                )),
                _ => Ok(()),
            }
        }
        // A retry must meet its own durability, even if an earlier attempt asked for less.
        Observation::Fleet(FleetObservation::Answered {
            node,
            asked,
            code: Code::Done,
            answer,
            ..
        }) if answer.dot.is_some() => match (asked.durability, answer.holders.len()) {
            (Some(Require(k)), named) if named < usize::from(k) => Err(format!(
                "n{node} confirms require({k}) to client {}, but lists {named} holders",
                asked.client
            )),
            _ => Ok(()),
        },
        Observation::Fleet(FleetObservation::Released { node, database }) => {
            count(ledger, *database, Some(*node), model)
        }
        Observation::Ended { .. } => count_all(ledger, model),
        _ => Ok(()),
    }
}

/// At the end, every holder has every write that had to survive.
pub(super) fn finish(ledger: &mut Ledger, world: &WorldView<'_>, model: &Model) -> Verdict {
    count_all(ledger, model)?;
    for (database, writes) in &ledger.writes {
        for dot in writes
            .iter()
            .filter(|it| it.must_survive())
            .map(|it| it.dot)
        {
            if let Some(node) = lacking(*database, &dot, world, model) {
                return Err(format!(
                    "{dot} was confirmed, but n{node} lacks it at the end of the run"
                ));
            }
        }
    }
    Ok(())
}

fn count_all(ledger: &mut Ledger, model: &Model) -> Verdict {
    let databases: Vec<DatabaseId> = ledger.writes.keys().copied().collect();
    databases
        .into_iter()
        .try_for_each(|database| count(ledger, database, None, model))
}

/// Counts the disks that have each write.
pub(super) fn count(
    ledger: &mut Ledger,
    database: DatabaseId,
    except: Option<NodeId>,
    model: &Model,
) -> Verdict {
    let disks = ledger.disks(database, except, model);
    for write in ledger.writes.get_mut(&database).into_iter().flatten() {
        // A disk can be destroyed after it has confirmed this hand-off, while the leaving copy still made up the count.
        let is_recent = |at| model.now.since(at).duration() <= LEAVE_ATTEMPT;
        if except.is_some() && write.lost_at.is_some_and(is_recent) {
            write.losses = write.losses.max(1);
        }
        let dot = write.dot;
        let k = usize::from(write.k);
        let losses = write.losses;
        let copies = disks
            .iter()
            .filter(|(_, dots)| write.is_among(dots))
            .count();
        if copies >= k {
            write.losses = 0;
        } else if copies + losses < k {
            return Err(format!(
                "{dot} was confirmed with {k} holders, and is on {copies} disks; {losses} were destroyed since"
            ));
        }
    }
    Ok(())
}
