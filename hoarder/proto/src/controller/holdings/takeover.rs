//! A member with a new identity may be replacing a lost one. It is unready until that replacement is complete.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use crate::controller::context::Context;
use crate::registry::Stage;

/// The databases that lacked a voter at startup, if this node did not yet vote for its share of the databases.
///
/// The set is empty on established members, or one lost member would take all the others out of a load balancer.
#[derive(Debug, Default)]
pub(crate) struct Takeover(BTreeSet<DatabaseId>);

impl Takeover {
    /// Finds the databases that lack a voter. Call this after the first registry sync.
    pub(crate) fn find(cx: &Context, has_responded: impl Fn(&PeerId) -> bool) -> Self {
        let all = || cx.registry.all().map(|(id, _)| id);
        let mut own = all()
            .filter(|id| cx.registry.claims(id).contains_key(&cx.me))
            .peekable();
        if own.peek().is_some() && own.all(|id| cx.configuration(&id).is_voter(&cx.me)) {
            return Self::default();
        }
        Self(
            all()
                .filter(|id| is_short(cx, id, |voter| *voter == cx.me || has_responded(voter)))
                .collect(),
        )
    }

    pub(crate) fn review(&mut self, cx: &Context, database: &DatabaseId) {
        if self.0.contains(database) && !is_short(cx, database, |it| cx.is_reachable(it)) {
            self.0.remove(database);
        }
    }

    /// A database that still lacks the successor of a forgotten voter.
    pub(crate) fn unfinished(&self, cx: &Context) -> Option<DatabaseId> {
        self.0.iter().copied().find(|id| is_short(cx, id, |_| true))
    }
}

/// Whether fewer than N of the voters pass `counts`, although the fleet has enough members.
fn is_short(cx: &Context, database: &DatabaseId, counts: impl Fn(&PeerId) -> bool) -> bool {
    let voters = cx
        .configuration(database)
        .current
        .count(|voter| cx.membership.is_member(voter) && counts(voter));
    let holders = cx
        .registry
        .live(database)
        .map_or(0, |live| live.settings.holders);
    if cx.registry.forgotten().is_empty() {
        return voters < cx.membership.voters().count().min(holders.into());
    }
    // The lost member may have been forgotten first. The fleet has then shrunk, and does not count this node yet.
    let members = cx.membership.voters().filter(|it| **it != cx.me).count() + 1;
    let holders = cx
        .registry
        .stage(database)
        .map_or(holders, |_| Stage::Full.sizes().0);
    voters < members.min(holders.into())
}
