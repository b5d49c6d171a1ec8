//! Advances databases with default settings to their next [`Stage`] as members join.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::Controller;
use super::background_write::BackgroundWrite;
use crate::Moment;
use crate::recovery::MAX_BLOCK_CHANGES;
use crate::registry::{PROTOCOL_LEVEL, Stage};

#[derive(Debug, Default)]
pub(super) struct Growth {
    /// Databases below the last stage, which are reconciled when a member starts.
    pub(super) unfinished: BTreeSet<DatabaseId>,
    /// Databases whose next stage this node must record. They stay until the registry has it.
    due: BTreeSet<DatabaseId>,
    pub(super) write: BackgroundWrite,
}

impl Controller {
    /// Whether the fleet has the members for a later stage of the database.
    pub(super) fn is_growing(&self, database: &DatabaseId) -> bool {
        let declined = self.registry.declined(database);
        let eligible =
            |peer: &&PeerId| self.registry.store(peer).is_some() && !declined.contains(peer);
        let members = self.topology.candidates.keys().filter(eligible);
        self.registry
            .stage(database)
            .is_some_and(|stage| stage < Stage::Full && stage < Stage::fitting(members.count()))
    }

    /// The stage that this node should record now, and the version of the settings that it applies to.
    fn next_stage(&self, database: &DatabaseId, now: Moment) -> Option<(Stage, u64)> {
        if !self.is_growing(database) || !self.may_move(now) {
            return None;
        }
        let live = self.registry.live(database)?;
        let next = match self.registry.stage(database)? {
            Stage::Single => Stage::Copying,
            // Any earlier, writes would wait for the copy.
            Stage::Copying if self.serving(database).len() > 1 => Stage::Pair,
            // Any earlier, the read quorum would be all three holders.
            Stage::Pair if live.least > 1 && self.is_upgraded() => Stage::Full,
            _ => return None,
        };
        let upgraded = |peer: &PeerId| self.registry.protocol(peer) >= Some(PROTOCOL_LEVEL);
        let first = self.serving(database).into_iter().find(upgraded);
        (first == Some(self.me)).then_some((next, live.settings.change))
    }

    pub(super) fn review_growth(&mut self, database: DatabaseId, now: Moment) {
        let unfinished = self
            .registry
            .stage(&database)
            .is_some_and(|stage| stage < Stage::Full);
        if unfinished && !self.registry.is_dropped(&database) {
            self.growth.unfinished.insert(database);
            if self.next_stage(&database, now).is_some() {
                self.growth.due.insert(database);
            }
        } else {
            self.growth.unfinished.remove(&database);
        }
    }

    /// Records the stages that are due, many in one block.
    pub(super) fn record_growth(&mut self, now: Moment) {
        if self.growth.due.is_empty() || !self.growth.write.may_start(now) {
            return;
        }
        let batch: Vec<_> = self
            .growth
            .due
            .iter()
            .copied()
            .take(MAX_BLOCK_CHANGES)
            .collect();
        let mut entries = Vec::new();
        for database in batch {
            if let Some((stage, change)) = self.next_stage(&database, now) {
                let (holders, durability) = stage.sizes();
                tracing::info!(
                    database = self.name(&database),
                    holders,
                    write_quorum = durability.needed(),
                    "growing database"
                );
                entries.extend(stage.entry(&database, change));
            } else {
                self.growth.due.remove(&database);
            }
        }
        if !entries.is_empty() {
            let token = self.write_registry(entries);
            self.growth.write.started(token);
        }
    }
}
