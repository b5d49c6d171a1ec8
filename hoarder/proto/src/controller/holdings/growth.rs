//! Advances databases with default settings to their next [`Stage`] as members join.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::database::Databases;
use super::view::View;
use crate::Moment;
use crate::controller::context::{BackgroundWrite, Context, Fence, Leases};
use crate::recovery::MAX_BLOCK_CHANGES;
use crate::registry::{PROTOCOL_LEVEL, Stage};

#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// Databases below the last stage, which are reconciled when a member starts.
    pub(crate) unfinished: BTreeSet<DatabaseId>,
    /// The stages that this node must record, with the versions of the settings. Each stays until the registry has it.
    due: BTreeMap<DatabaseId, (Stage, u64)>,
    pub(crate) write: BackgroundWrite,
}

impl Growth {
    pub(crate) fn review(
        &mut self,
        cx: &mut Context,
        databases: &mut Databases,
        leases: &mut Leases,
        database: DatabaseId,
        now: Moment,
    ) {
        let fence = databases.get_mut(&database).and_then(|it| it.growth.take());
        let unfinished = cx
            .registry
            .stage(&database)
            .is_some_and(|stage| stage < Stage::Full);
        if !unfinished || cx.registry.is_dropped(&database) {
            self.unfinished.remove(&database);
            return;
        }
        self.unfinished.insert(database);
        let next = next_stage(cx, databases, &database, now);
        let Some(next @ (stage, _)) = next.filter(|it| self.due.get(&database) != Some(it)) else {
            return;
        };
        // Three of three holders must survive this node, so the others need `/raised` first.
        if stage == Stage::Full {
            let mut fence = fence.unwrap_or_else(|| Box::new(Fence::new(cx.registry_mark())));
            if !leases.pass_fence(cx, &database, &mut fence, now) {
                databases.entry(database).growth = Some(fence);
                return;
            }
        }
        self.due.insert(database, next);
    }

    /// Records the stages that are due, many in one block.
    pub(crate) fn record(&mut self, cx: &mut Context, databases: &Databases, now: Moment) {
        if self.due.is_empty() || !self.write.may_start(now) {
            return;
        }
        let batch: Vec<_> = self.due.keys().copied().take(MAX_BLOCK_CHANGES).collect();
        let mut entries = Vec::new();
        for database in batch {
            let next = next_stage(cx, databases, &database, now);
            if let Some((stage, change)) = next.filter(|it| self.due.get(&database) == Some(it)) {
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
