//! Advances databases with default settings to their next [`Stage`] as members join.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::database::Databases;
use super::view::View;
use crate::Moment;
use crate::controller::context::{BackgroundWrite, Context};
use crate::recovery::MAX_BLOCK_CHANGES;
use crate::registry::{PROTOCOL_LEVEL, Stage};

#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// Databases below the last stage, which are reconciled when a member starts.
    pub(crate) unfinished: BTreeSet<DatabaseId>,
    /// Databases whose next stage this node must record. They stay until the registry has it.
    due: BTreeSet<DatabaseId>,
    pub(crate) write: BackgroundWrite,
}

impl Growth {
    pub(crate) fn review(
        &mut self,
        cx: &Context,
        databases: &Databases,
        database: DatabaseId,
        now: Moment,
    ) {
        let unfinished = cx
            .registry
            .stage(&database)
            .is_some_and(|stage| stage < Stage::Full);
        if unfinished && !cx.registry.is_dropped(&database) {
            self.unfinished.insert(database);
            if next_stage(cx, databases, &database, now).is_some() {
                self.due.insert(database);
            }
        } else {
            self.unfinished.remove(&database);
        }
    }

    /// Records the stages that are due, many in one block.
    pub(crate) fn record(&mut self, cx: &mut Context, databases: &Databases, now: Moment) {
        if self.due.is_empty() || !self.write.may_start(now) {
            return;
        }
        let batch: Vec<_> = self.due.iter().copied().take(MAX_BLOCK_CHANGES).collect();
        let mut entries = Vec::new();
        for database in batch {
            if let Some((stage, change)) = next_stage(cx, databases, &database, now) {
                let (holders, durability) = stage.sizes();
                tracing::info!(
                    database = cx.name(&database),
                    holders,
                    write_quorum = durability.needed(),
                    "growing database"
                );
                entries.extend(stage.entry(&database, change));
            } else {
                self.due.remove(&database);
            }
        }
        if !entries.is_empty() {
            let token = cx.out.write_registry(entries);
            self.write.started(token);
        }
    }
}

/// The stage that this node should record now, and the version of the settings that it applies to.
fn next_stage(
    cx: &Context,
    databases: &Databases,
    database: &DatabaseId,
    now: Moment,
) -> Option<(Stage, u64)> {
    if !cx.is_growing(database) || !cx.may_move(now) {
        return None;
    }
    let live = cx.registry.live(database)?;
    let next = match cx.registry.stage(database)? {
        Stage::Single => Stage::Copying,
        // Any earlier, writes would wait for the copy.
        Stage::Copying if (View { cx, databases }).serving(database).len() > 1 => Stage::Pair,
        // Any earlier, the read quorum would be all three holders.
        Stage::Pair if live.least > 1 && cx.is_upgraded() => Stage::Full,
        _ => return None,
    };
    let upgraded = |peer: &PeerId| cx.registry.protocol(peer) >= Some(PROTOCOL_LEVEL);
    let first = (View { cx, databases })
        .serving(database)
        .into_iter()
        .find(upgraded);
    (first == Some(cx.me)).then_some((next, live.settings.change))
}
