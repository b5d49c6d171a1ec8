//! A holder deletes its copy only when N other nodes have all of it on disk. N is the holder count at its decision.

use std::collections::BTreeSet;

use crdt::{DatabaseId, Dot};

use super::super::{Model, Verdict};
use super::{Ledger, synced};
use crate::fleet::FleetObservation;
use crate::observe::NodeId;
use crate::time::Time;

pub(super) const NAME: &str = "hand-offs leave enough copies";

/// A copy that vanished this recently may have confirmed a hand-off that is still in progress.
const RECENT: Time = Time::secs(60);

#[derive(Debug)]
struct Vanished {
    node: NodeId,
    database: DatabaseId,
    dots: BTreeSet<Dot>,
    at: Time,
    /// The number of other copies that had to remain: 0 for a destroyed disk.
    remaining: u8,
}

#[derive(Debug, Default)]
pub(super) struct Releases(Vec<Vanished>);

impl Releases {
    pub(super) fn destroyed(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        dots: BTreeSet<Dot>,
        at: Time,
    ) {
        self.0.push(Vanished {
            node,
            database,
            dots,
            at,
            remaining: 0,
        });
    }

    pub(super) fn check(
        &mut self,
        ledger: &Ledger,
        seen: &FleetObservation<'_>,
        model: &Model,
    ) -> Verdict {
        let FleetObservation::Releases {
            node,
            database,
            dropped: false,
            holders,
        } = *seen
        else {
            return Ok(());
        };
        let dots = synced(model.copy(node, database));
        let at = model.now;
        self.0.retain(|it| at.since(it.at) <= RECENT);
        // A hand-off under the same N has passed its copy on, so it excuses nothing.
        let vanished = self
            .0
            .iter()
            .filter(|copy| copy.database == database && copy.remaining < holders);
        let disks = ledger.disks(database, None, model);
        let copies = disks.iter().map(|(other, theirs)| (*other, theirs));
        let full: BTreeSet<NodeId> = copies
            .chain(vanished.map(|copy| (copy.node, &copy.dots)))
            .filter(|(other, theirs)| *other != node && theirs.is_superset(&dots))
            .map(|(other, _)| other)
            .collect();
        if !dots.is_empty() && full.len() < usize::from(holders) {
            return Err(format!(
                "n{node} deletes {database} while only {} of {holders} other holders have a full copy",
                full.len()
            ));
        }
        self.0.push(Vanished {
            node,
            database,
            dots,
            at,
            remaining: holders,
        });
        Ok(())
    }
}
