//! Invariant checkers, one per file.
//!
//! [`Checkers`] feeds the [`Model`] with the blocks that the simulated disks accept, and runs every [`Check`] at each step.
//! Checks compare the code under test with the model instead of trusting its reports.

mod acks;
mod agreement;

mod bans;
mod batches;
mod closure;
mod conditions;
mod confirmed;
mod coverage;
mod deleted;
mod dials;
mod effects;
mod equality;
mod expected;
mod first_copy;
pub(crate) mod fleet;
mod heads;
mod history;
mod idempotency;
mod lifetimes;
mod memory;
mod metadata;
mod model;
mod order;
mod retention;
mod rows;
mod stamps;
mod supersession;
#[cfg(test)]
mod tests;
mod unchanged;
mod unique_dots;
mod visible;
mod watch;

use std::collections::BTreeSet;

use crdt::{
    Block, DatabaseId, Key, KeyRange, Order, Projection, ReplicaState, Row, Store as _, View as _,
    WallTime, WriteSet,
};

use crate::fleet::{Directives, FleetObservation};
use crate::observe::{Checker, End, NodeId, Observation, WorldView};
use crate::scenario::Scenario;
use crate::script::Script;
use crate::time::Time;

pub(crate) use model::replaces;
pub use model::{Copy, Model, Put, needs, switches};

#[doc(hidden)]
pub use crate::compat::Truth;
#[doc(hidden)]
pub use fleet::recency::register;

/// A checker's result; the error describes the violation.
pub type Verdict = Result<(), String>;

/// A block that a node is about to commit.
#[derive(Debug, Clone, Copy)]
pub struct Merging<'a> {
    /// The node.
    pub node: NodeId,
    /// The database into which it is merged.
    pub database: DatabaseId,
    /// The block.
    pub block: &'a Block,
    /// The node's copy before the merge.
    pub before: &'a Copy,
    /// The virtual time.
    pub at: Time,
    /// The node's clock.
    pub wall: WallTime,
    /// Whether the block was created at this node.
    pub local: bool,
}

/// A rule. Each method receives the current model, and returns an error that describes a violation.
#[expect(clippy::missing_errors_doc, reason = "the same for every method")]
pub trait Check {
    /// Its name, in reports.
    fn name(&self) -> &'static str;

    /// Runs before a node commits a block.
    fn merging(&mut self, _: &Merging<'_>, _: &Model) -> Verdict {
        Ok(())
    }

    /// Runs after a commit.
    fn committed(&mut self, _: NodeId, _: &WriteSet, _: &Model) -> Verdict {
        Ok(())
    }

    /// Runs after a commit, before the model discards the history and requests that it trims.
    fn trimming(&mut self, _: NodeId, _: &WriteSet, _: &Model) -> Verdict {
        Ok(())
    }

    /// Runs for every observation.
    fn seen(&mut self, _: &Observation<'_>, _: &Model) -> Verdict {
        Ok(())
    }

    /// Runs when a node starts. `before` is its copy at shutdown, and `image` means that its disk was replaced.
    fn started(
        &mut self,
        _: NodeId,
        _: DatabaseId,
        _before: &Copy,
        _image: bool,
        _: &Model,
    ) -> Verdict {
        Ok(())
    }

    /// Audits a whole replica of a running node, periodically and at the end.
    fn glance(&mut self, _: NodeId, _: DatabaseId, _: &WorldView<'_>, _: &Model) -> Verdict {
        Ok(())
    }

    /// The coverage marks that the run reached, with their counts.
    fn marks(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Runs at the end, after all faults have healed.
    fn finish(&mut self, _: &WorldView<'_>, _: &Model) -> Verdict {
        Ok(())
    }
}

/// The checkers for one run of a scenario.
#[must_use]
pub fn all(scenario: &Scenario) -> Vec<Box<dyn Checker>> {
    let script = Script::parse(&scenario.script).unwrap_or_default();
    let visible = visible::Visible::within(scenario.visible_within_ms);
    let history = history::History::new(scenario.history.holders);
    let retention = retention::Retention::new(scenario.upkeep.grace_ms);
    let mut all = Checkers::new();
    all.model.has_group = crate::groups::Groups::of(&scenario.script).is_enabled();
    all.model.has_repairs = Directives::of(&scenario.script).repair_percent.is_some();
    if scenario.fleet.members > 0 {
        let upgrades = Directives::of(&scenario.script).upgrades;
        all.model.quorums.is_outdated = upgrades.has_level_2();
        all.model.old_levels = upgrades.levels;
        all.checks.extend(fleet::all(scenario));
    }
    let is_ordered = Directives::of(&scenario.script).default_durability;
    let all = all
        .with(Box::new(lifetimes::Lifetimes::new(is_ordered)))
        .with(Box::new(expected::Expected(script.end)))
        .with(Box::new(visible));
    vec![Box::new(
        all.with(Box::new(history)).with(Box::new(retention)),
    )]
}

/// Replicas are audited in turn, so that a commit's cost does not grow with the number of nodes and databases.
const COMMITS_PER_AUDIT: u64 = 1_000;

/// All checkers with the model that they share.
pub struct Checkers {
    model: Model,
    checks: Vec<Box<dyn Check>>,
    /// Nodes whose disk was replaced since their process ended.
    replaced: BTreeSet<NodeId>,
    commits: u64,
    /// The replica that was audited last.
    audited: usize,
    switches: u64,
    broken: Option<&'static str>,
}

impl std::fmt::Debug for Checkers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.checks.iter().map(|check| check.name()))
            .finish()
    }
}

impl Default for Checkers {
    fn default() -> Self {
        Self::new()
    }
}

impl Checkers {
    /// The rules that need no scenario.
    #[must_use]
    pub fn new() -> Self {
        let checks: Vec<Box<dyn Check>> = vec![
            Box::new(closure::Closure),
            Box::new(unique_dots::UniqueDots::default()),
            Box::new(heads::Heads),
            Box::new(supersession::Supersession::default()),
            Box::new(stamps::Stamps::default()),
            Box::new(rows::Rows),
            Box::new(deleted::Deleted),
            Box::new(first_copy::FirstCopy::default()),
            Box::new(metadata::Metadata),
            Box::new(confirmed::Confirmed::default()),
            Box::new(acks::Acks::default()),
            Box::new(effects::Effects::default()),
            Box::new(batches::Batches::default()),
            Box::new(idempotency::Idempotency),
            Box::new(order::ClientOrder::default()),
            Box::new(agreement::Agreement::default()),
            Box::new(bans::Bans::default()),
            Box::new(memory::Memory),
            Box::new(equality::Equality),
            Box::new(watch::Watching::default()),
            Box::new(conditions::Conditions::default()),
            Box::new(unchanged::Unchanged::default()),
            Box::new(dials::Dials::default()),
            Box::new(coverage::Coverage::default()),
        ];
        Self {
            model: Model::default(),
            checks,
            replaced: BTreeSet::new(),
            commits: 0,
            audited: 0,
            switches: 0,
            broken: None,
        }
    }

    /// Adds a rule, such as an application's invariant.
    #[must_use]
    pub fn with(mut self, check: Box<dyn Check>) -> Self {
        self.checks.push(check);
        self
    }

    /// The reference model.
    #[must_use]
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// The rule that was broken, if one was.
    #[must_use]
    pub fn broken(&self) -> Option<&'static str> {
        self.broken
    }

    fn each(&mut self, mut ask: impl FnMut(&mut dyn Check, &Model) -> Verdict) -> Verdict {
        for check in &mut self.checks {
            if let Err(what) = ask(check.as_mut(), &self.model) {
                self.broken = Some(check.name());
                return Err(what);
            }
        }
        Ok(())
    }

    fn committed(
        &mut self,
        at: Time,
        node: NodeId,
        sets: &[WriteSet],
        world: &WorldView<'_>,
    ) -> Verdict {
        let wall = world.wall(node, at);
        for set in sets {
            let is_edge = !world.members.is_empty() && !world.members.contains(&node);
            if model::replaces(set) && self.model.may_discard() {
                let database = set.database;
                let released = FleetObservation::Released { node, database };
                self.each(|check, model| check.seen(&Observation::Fleet(&released), model))?;
            } else if model::replaces(set) && !is_edge {
                self.broken = Some("causal closure");
                return Err(format!(
                    "n{node} discards its blocks, which only an edge replica may"
                ));
            }
            if switches(set) {
                if let Err(what) = self.model.switch(node, set) {
                    self.broken = Some("causal closure");
                    return Err(what);
                }
                self.switches += 1;
            }
            for (_, block) in &set.blocks {
                let new = !self.model.blocks.contains_key(&(set.database, block.dot()));
                // The blocks of a term are sealed on a snapshot, before they are merged. So are a rebase's deletes.
                let local = new
                    && !(is_edge && has_rebased_deletes(block))
                    && block.author().public_key == world.public_key(node)
                    && !self.model.is_term(block);
                self.each(|check, model| {
                    let before = model.copy(node, set.database);
                    check.merging(
                        &Merging {
                            node,
                            database: set.database,
                            block,
                            before,
                            at,
                            wall,
                            local,
                        },
                        model,
                    )
                })?;
                self.model.take(node, block);
            }
            self.each(|check, model| check.trimming(node, set, model))?;
            self.model.trim(node, set);
            self.model.quorums.committed(node, set);
            self.each(|check, model| check.committed(node, set, model))?;
        }
        self.model.batch(node);
        self.commits += 1;
        if self.commits.is_multiple_of(COMMITS_PER_AUDIT) {
            self.audit_next(world)
        } else {
            Ok(())
        }
    }

    /// Rebuilds the model of a node from the disk that it starts with.
    fn booted(&mut self, node: NodeId, world: &WorldView<'_>) -> Verdict {
        let image = self.replaced.remove(&node);
        let (batches, synced) = world.history(node);
        self.model.restart(node, batches.len());
        let mut before = Vec::new();
        for database in world.databases() {
            before.push((database, self.model.replace(node, *database, batches)?));
        }
        // After the loop, because it changes every copy of the node.
        self.model.synced(node, batches.len(), synced);
        for (database, before) in &before {
            stored_log(node, database, &self.model, world)?;
            self.each(|check, model| check.started(node, **database, before, image, model))?;
            self.each(|check, model| check.glance(node, **database, world, model))?;
        }
        Ok(())
    }

    fn audit_next(&mut self, world: &WorldView<'_>) -> Verdict {
        let databases = world.databases();
        for _ in 0..world.nodes() * databases.len() {
            self.audited = (self.audited + 1) % (world.nodes() * databases.len());
            let node = self.audited % world.nodes();
            let database = databases.get(self.audited / world.nodes());
            if let Some(database) =
                database.filter(|database| world.is_up(node) && world.keeps(node, database))
            {
                return self.each(|check, model| check.glance(node, *database, world, model));
            }
        }
        Ok(())
    }

    fn glance(&mut self, world: &WorldView<'_>) -> Verdict {
        for node in (0..world.nodes()).filter(|node| world.is_up(*node)) {
            for database in world
                .databases()
                .iter()
                .filter(|database| world.keeps(node, database))
            {
                self.each(|check, model| check.glance(node, *database, world, model))?;
            }
        }
        Ok(())
    }
}

impl Checker for Checkers {
    fn name(&self) -> &'static str {
        self.broken.unwrap_or("checkers")
    }

    fn observe(&mut self, at: Time, seen: &Observation<'_>, world: &WorldView<'_>) -> Verdict {
        self.model.now = at;
        self.model
            .old_levels
            .retain(|node, _| !world.is_upgraded(*node));
        self.model.quorums.seen(seen);
        self.model.learn_ops(seen, world);
        match seen {
            Observation::Committed { node, writes, .. } => {
                self.committed(at, *node, writes, world)?;
            }
            Observation::Synced { node, batches, .. } => {
                self.model.synced(*node, *batches, world.history(*node).1);
            }
            Observation::Ended {
                node,
                how: End::Disk | End::Restored,
                ..
            } => {
                self.replaced.insert(*node);
            }
            Observation::Booted { node } => self.booted(*node, world)?,
            Observation::Fleet(FleetObservation::Released { node, database }) => {
                self.each(|check, model| check.seen(seen, model))?;
                self.model.forget(*node, *database);
                return Ok(());
            }
            Observation::Healed => self.glance(world)?,
            // A snapshot switch can change every row.
            Observation::Switched { node, database } => {
                if *database == hoarder_proto::registry::registry_id() {
                    let rows = stored_rows(*node, database, world)?;
                    self.model.quorums.switched(*node, &rows);
                }
                self.each(|check, model| check.glance(*node, *database, world, model))?;
            }
            _ => {}
        }
        self.each(|check, model| check.seen(seen, model))
    }

    fn finish(&mut self, world: &WorldView<'_>) -> Verdict {
        self.glance(world)?;
        self.each(|check, model| check.finish(world, model))
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        let mut marks = vec![("snapshot_switches", self.switches)];

        marks.extend(self.checks.iter().flat_map(|check| check.marks()));
        marks
    }
}

/// A running node that keeps the database but lacks the block.
fn lacking(
    database: DatabaseId,
    dot: &crdt::Dot,
    world: &WorldView<'_>,
    model: &Model,
) -> Option<NodeId> {
    (0..world.nodes()).find(|node| {
        world.is_up(*node)
            && world.keeps(*node, &database)
            && !model.copy(*node, database).covers(dot)
    })
}

/// Whether a block has the form in which a rebase repeats deletes and touches.
fn has_rebased_deletes(block: &crdt::Block) -> bool {
    block.stamp() == crdt::internal::Manifest::STAMP
        && block.answers().is_empty()
        && block
            .ops()
            .iter()
            .all(|it| it.change == crdt::Change::Tombstone)
}

/// A node's log must be a suffix of its merge order, without gaps or missing blocks.
fn stored_log(
    node: NodeId,
    database: &DatabaseId,
    model: &Model,
    world: &WorldView<'_>,
) -> Verdict {
    let copy = model.copy(node, *database);
    let Some(view) = world
        .store(node)
        .and_then(|store| store.view(database).ok())
    else {
        return Ok(());
    };
    let mut next = copy.floor + 1;
    for entry in view.log(0) {
        let crdt::LogEntry { revision, dot, .. } = entry.map_err(|error| error.to_string())?;
        let taken = usize::try_from(revision - 1)
            .ok()
            .and_then(|at| copy.log.get(at))
            .copied();
        let Some(taken) =
            taken.filter(|taken| revision == next && taken.is_none_or(|taken| taken == dot))
        else {
            return Err(format!(
                "n{node} logs {dot} at revision {revision}, expected revision {next} with {taken:?}"
            ));
        };
        let stored = if taken.is_some() {
            view.block(&dot).map_err(|error| error.to_string())?
        } else {
            None
        };
        let expected = model.blocks.get(&(*database, dot)).map(Block::hash);
        if taken.is_some() && stored.map(|stored| stored.hash) != expected {
            return Err(format!(
                "n{node} has {dot} in its log, but not the matching block"
            ));
        }
        next += 1;
    }
    if next == copy.revision() + 1 {
        Ok(())
    } else {
        Err(format!("the log of n{node} ends before revision {next}"))
    }
}

/// The state record on disk. After a failed commit, the engine's memory may be ahead of it.
fn stored_state(
    node: NodeId,
    database: &DatabaseId,
    world: &WorldView<'_>,
) -> Option<ReplicaState> {
    world.store(node)?.view(database).ok()?.state().ok()
}

/// All rows of a replica, with their values.
fn stored_rows(
    node: NodeId,
    database: &DatabaseId,
    world: &WorldView<'_>,
) -> Result<Vec<(Key, Row)>, String> {
    let Some(view) = world
        .store(node)
        .and_then(|store| store.view(database).ok())
    else {
        return Ok(Vec::new());
    };
    let whole = |(key, mut row): (Key, Row)| {
        // A value from a snapshot may be stored separately, where a merge would store it inline.
        for (dot, _, value) in row.values_mut().filter(|(.., value)| value.is_none()) {
            *value = view.value(&key, &dot)?;
        }
        Ok((key, row))
    };
    let rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows);
    rows.map(|row| row.and_then(whole))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())
}
