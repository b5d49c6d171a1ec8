//! Finds databases of which a connected peer has another generation. The two never merge, so their group is split.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crdt::{DatabaseId, DatabaseName};
use libp2p_identity::PeerId;

use super::{Findings, Reason, Subject};

/// How many generations two nodes' copies of a database may be apart for the nodes to still recognize each other's offer.
const GENERATION_DISTANCE: u64 = 64;

/// The generations whose database ids to compare with the offers. An id is a hash, so its name and generation can only be found by trial.
pub fn nearby_generations(generation: u64) -> RangeInclusive<u64> {
    generation.saturating_sub(GENERATION_DISTANCE)..=generation.saturating_add(GENERATION_DISTANCE)
}

/// The name and generation from which a database's id is derived. Sorts by name, and then by generation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedGeneration {
    /// The database's name.
    pub name: DatabaseName,
    /// Its generation.
    pub generation: u64,
}

/// Matches peers' offers with the open databases of a standalone node. It hashes only when either has changed.
#[derive(Debug, Default)]
pub struct GenerationCheck {
    open: Vec<DatabaseId>,
    offered: Vec<DatabaseId>,
    conflicts: BTreeMap<DatabaseName, Conflict>,
}

#[derive(Debug, Default)]
struct Conflict {
    ours: u64,
    theirs: BTreeMap<DatabaseId, u64>,
}

impl GenerationCheck {
    /// Adds one finding per name. `open` has names and generations, and `offers` the databases that only peers have open.
    pub fn update(
        &mut self,
        open: &BTreeMap<DatabaseId, NamedGeneration>,
        offers: &BTreeMap<DatabaseId, Vec<PeerId>>,
        findings: &mut Findings,
    ) {
        if !open.keys().eq(&self.open) || !offers.keys().eq(&self.offered) {
            self.open = open.keys().copied().collect();
            self.offered = offers.keys().copied().collect();
            self.conflicts.clear();
            for ours in open.values() {
                self.search(&ours.name, ours.generation, offers);
            }
        }
        for (name, conflict) in &self.conflicts {
            findings.add(Reason::GenerationConflict, || {
                (Subject::database(name), conflict.describe(name, offers))
            });
        }
    }

    fn search(
        &mut self,
        name: &DatabaseName,
        ours: u64,
        offers: &BTreeMap<DatabaseId, Vec<PeerId>>,
    ) {
        for generation in nearby_generations(ours).filter(|it| *it != ours) {
            let id = DatabaseId::of(name, generation);
            if offers.contains_key(&id) {
                let conflict = self.conflicts.entry(name.base_name()).or_default();
                conflict.ours = ours;
                conflict.theirs.insert(id, generation);
            }
        }
    }
}

impl Conflict {
    fn describe(&self, name: &DatabaseName, offers: &BTreeMap<DatabaseId, Vec<PeerId>>) -> String {
        let mut peers = BTreeMap::<u64, BTreeSet<PeerId>>::new();
        for (id, generation) in &self.theirs {
            let offering = offers.get(id).into_iter().flatten();
            peers.entry(*generation).or_default().extend(offering);
        }
        let theirs = peers.iter().filter_map(|(generation, peers)| {
            let first = peers.first()?;
            Some(match peers.len() - 1 {
                0 => format!("generation {generation} on peer {first}"),
                more => format!("generation {generation} on peer {first} and {more} more"),
            })
        });
        format!(
            "database {name} has generation {} here, but {}, and generations never merge; on each node that should give way, \
             save what you need with `kvdb export --db {name} > FILE`, since it may have the last copy of its generation, \
             then run `kvdb unsubscribe {name} --force` and `kvdb subscribe {name}`",
            self.ours,
            theirs.collect::<Vec<_>>().join(", ")
        )
    }
}
