//! Who holds each database, as far as this node knows.

use std::collections::BTreeSet;

use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;

use super::database::Databases;
use crate::claims::Readiness;
use crate::controller::context::{Context, Leases};
use crate::registry::{Claim, ClaimState, Origin};
use crate::wire::Report;
use crate::{Durability, Moment};

/// Queries that combine the registry and the membership with this node's own holdings.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) cx: &'a Context,
    pub(crate) databases: &'a Databases,
}

impl View<'_> {
    /// The holders that count toward the barrier: those with ready claims, and this node only while
    /// it is ready.
    pub(crate) fn ready_holders(self, database: &DatabaseId) -> BTreeSet<PeerId> {
        self.each_ready_holder(database).collect()
    }

    pub(crate) fn each_ready_holder(self, database: &DatabaseId) -> impl Iterator<Item = PeerId> {
        let claims = self.cx.registry.claims(database).iter();
        claims
            .filter_map(move |(peer, claim)| self.is_ready(database, peer, claim).then_some(*peer))
    }

    fn is_ready(self, database: &DatabaseId, peer: &PeerId, claim: &Claim) -> bool {
        (claim.state == ClaimState::Ready || active(Mutation::FleetUnreadyCounts))
            && self.cx.membership.is_member(peer)
            && (*peer != self.cx.me || self.databases.readiness(database) == Readiness::Ready)
    }

    /// The live, ready holders in routing order, with draining holders last. The first is the decider.
    pub(crate) fn serving(self, database: &DatabaseId) -> Vec<PeerId> {
        let live = self.cx.membership.live();
        let claims = self.cx.registry.claims(database);
        let mut order = self.cx.registry.ranked(database).to_vec();
        order.retain(|peer| {
            live.contains(peer)
                && claims
                    .get(peer)
                    .is_some_and(|claim| self.is_ready(database, peer, claim))
        });
        order.sort_by_key(|peer| !self.cx.topology.candidates.contains_key(peer));
        order
    }

    /// The holder that conditional writes go to.
    pub(crate) fn decider(self, database: &DatabaseId) -> Option<PeerId> {
        self.serving(database).first().copied()
    }

    pub(crate) fn reachable_holders(self, database: &DatabaseId) -> usize {
        self.each_ready_holder(database)
            .filter(|peer| self.cx.is_reachable(peer))
            .count()
    }

    /// How many holders may confirm a write.
    pub(crate) fn able(self, database: &DatabaseId, now: Moment) -> usize {
        self.each_ready_holder(database)
            .filter(|peer| !self.cx.is_gone(peer, now))
            .count()
    }

    /// The number of additional holders expected to become able to confirm. No member can join
    /// while fewer than half are live.
    pub(crate) fn prospects(self, database: &DatabaseId, now: Moment) -> usize {
        if self.cx.membership.is_frozen() {
            return 0;
        }
        // A lower quorum that is about to take effect is as good as another holder.
        if self
            .databases
            .is(database, |state| state.lowering.is_some())
        {
            return 1;
        }
        let claims = self.cx.registry.claims(database);
        let joins = |claim: &Claim| claim.state == ClaimState::Joining;
        let joining = claims
            .iter()
            .filter(|(peer, claim)| joins(claim) && !self.cx.is_gone(peer, now))
            .count();
        joining
            + self
                .desired(database)
                .iter()
                .filter(|peer| !claims.contains_key(peer))
                .count()
    }

    /// The members that should hold a database.
    pub(crate) fn desired(self, database: &DatabaseId) -> Vec<PeerId> {
        let (holders, quorum) = (
            self.databases.holders_of(database),
            self.databases.write_quorum(database),
        );
        self.cx
            .topology
            .desired(&self.cx.registry, database, holders, quorum)
    }

    /// Whether these members, together with this node, are enough for a registry lease.
    pub(crate) fn grants_lease(
        self,
        database: &DatabaseId,
        counts: impl Fn(&PeerId) -> bool,
    ) -> bool {
        Leases::can_grant(
            self.cx,
            database,
            self.databases.write_quorum(database),
            counts,
        )
    }

    /// The durability of a write: its own, or else the database's with the write quorum in force.
    pub(crate) fn durability(self, database: &DatabaseId, asked: Option<Durability>) -> Durability {
        asked.unwrap_or_else(|| {
            match self
                .cx
                .registry
                .live(database)
                .map(|live| live.settings.durability)
            {
                Some(Durability::Require(_)) | None => {
                    Durability::Require(self.databases.write_quorum(database))
                }
                Some(Durability::Prefer(_)) => {
                    Durability::Prefer(self.databases.write_quorum(database))
                }
                Some(Durability::Local) => Durability::Local,
            }
        })
    }

    /// The ready holders without which a default write fails.
    pub(crate) fn required_holders(self, database: &DatabaseId) -> u8 {
        match self.durability(database, None) {
            Durability::Require(needed) => needed,
            Durability::Prefer(_) | Durability::Local => 1,
        }
    }

    pub(crate) fn is_readable(self, database: &DatabaseId) -> bool {
        self.reachable_holders(database) > 0
            && self.cx.copies(database) >= self.cx.read_quorum(database)
            && self.grants_lease(database, |peer| self.cx.is_reachable(peer))
    }

    /// Whether calls for this name must wait, because the answer could miss keys that a standalone node has brought.
    pub(crate) fn is_importing(self, name: &DatabaseName) -> bool {
        let standalone = self
            .cx
            .registry
            .offers(name)
            .iter()
            .filter(|(_, offer)| offer.origin == Origin::Standalone);
        standalone
            .map(|(peer, _)| peer)
            .any(|peer| match self.cx.registry.current(name) {
                Some((id, _)) => {
                    *peer == self.cx.me && self.databases.readiness(&id) != Readiness::Ready
                }
                None => self.cx.membership.is_member(peer),
            })
    }

    /// This node's report on a database. For the registry, it says whether the store is registered.
    pub(crate) fn report(self, database: &DatabaseId) -> Option<Report> {
        let vv = self.cx.own(database);
        if *database == self.cx.registry_id {
            return Some(Report {
                store: self.cx.local.store,
                was_ready: self.cx.is_store_registered(),
                ready: false,
                holders: 0,
                creator: None,
                vv,
            });
        }
        let holding = self
            .databases
            .holding(database)
            .filter(|holding| holding.has_data())?;
        let claim = self.cx.registry.claims(database).get(&self.cx.me);
        // Until the store is checked, it may be a restored image.
        let same = self.cx.local.store_checked;
        let was_ready = same
            && claim.is_some_and(|claim| claim.was_ready && claim.store == self.cx.local.store);
        let ready = holding.readiness() == Readiness::Ready;
        let creator = self
            .cx
            .registry
            .live(database)
            .map(|live| live.settings.creator);
        Some(Report {
            store: self.cx.local.store,
            was_ready,
            ready,
            holders: self.databases.write_quorum(database),
            creator,
            vv,
        })
    }
}
