//! Queries about each database's holders, as far as this node knows them.

use std::collections::BTreeSet;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;

use super::database::Databases;
use crate::claims::{Holding, Readiness};
use crate::controller::context::{Context, Leases};
use crate::limits::DEFAULT_WRITE_QUORUM;
use crate::registry::{Holders, Origin};
use crate::wire::Report;
use crate::{Durability, Moment};

/// Queries that combine the registry and the membership with this node's own holdings.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) cx: &'a Context,
    pub(crate) databases: &'a Databases,
}

impl View<'_> {
    /// The voters with ready claims, and this node only while it is ready.
    pub(crate) fn ready_holders(self, database: &DatabaseId) -> BTreeSet<PeerId> {
        self.each_ready_holder(database).collect()
    }

    pub(crate) fn each_ready_holder(self, database: &DatabaseId) -> impl Iterator<Item = PeerId> {
        let holders = self.cx.registry.holders(database);
        holders
            .claims
            .keys()
            .copied()
            .filter(move |peer| self.is_ready(database, peer, holders))
    }

    fn is_ready(self, database: &DatabaseId, peer: &PeerId, holders: Holders<'_>) -> bool {
        holders.serves(peer)
            && self.cx.membership.is_member(peer)
            && (*peer != self.cx.me || self.databases.readiness(database) == Readiness::Ready)
    }

    /// The live, ready holders in routing order, with draining holders last.
    pub(crate) fn serving(self, database: &DatabaseId) -> Vec<PeerId> {
        let holders = self.cx.registry.holders(database);
        self.live_in_order(database, |peer| self.is_ready(database, peer, holders))
    }

    /// Whether this node is the first live holder, which finishes abandoned proposals. Local readiness is ignored, because the other
    /// holders cannot see it and must arrive at the same choice.
    pub(crate) fn finishes_proposals(self, database: &DatabaseId) -> bool {
        let holders = self.cx.registry.holders(database);
        self.live_in_order(database, |peer| holders.serves(peer))
            .first()
            == Some(&self.cx.me)
    }

    fn live_in_order(self, database: &DatabaseId, keep: impl Fn(&PeerId) -> bool) -> Vec<PeerId> {
        let live = self.cx.membership.live();
        let mut order = self.cx.registry.ranked(database).to_vec();
        order.retain(|peer| live.contains(peer) && keep(peer));
        order.sort_by_key(|peer| !self.cx.topology.candidates.contains_key(peer));
        order
    }

    /// The first serving holder, which decides conditional writes in format version 1. From version 2, Paxos ballots choose the decider.
    pub(crate) fn decider(self, database: &DatabaseId) -> Option<PeerId> {
        self.serving(database).first().copied()
    }

    pub(crate) fn reachable_holders(self, database: &DatabaseId) -> usize {
        self.each_ready_holder(database)
            .filter(|peer| self.cx.is_reachable(peer))
            .count()
    }

    /// Whether the reachable voters that `among` accepts form a quorum for conditional writes.
    pub(crate) fn has_quorum(self, database: &DatabaseId, among: impl Fn(&PeerId) -> bool) -> bool {
        let holders = self.cx.registry.holders(database);
        holders
            .configuration
            .is_quorum(|voter| among(voter) && holders.votes(voter) && self.cx.is_reachable(voter))
    }

    /// How many more members can fail before default calls fail; `None` if those calls fail already.
    pub(crate) fn survives(
        self,
        database: &DatabaseId,
        is_up: impl Fn(&PeerId) -> bool,
    ) -> Option<usize> {
        let cx = self.cx;
        let holders = self.cx.registry.holders(database);
        let counts = |peer: &PeerId| {
            is_up(peer)
                && holders.votes(peer)
                && cx.has_copy(database, peer)
                && cx.accepts_writes(database, peer)
        };
        if !matches!(self.durability(database, None), Durability::Require(_)) {
            let sets = holders.configuration.sets();
            return sets
                .map(|voters| voters.count(counts).checked_sub(voters.read()))
                .min()?;
        }
        let copies = holders
            .configuration
            .current
            .count(counts)
            .checked_sub(self.databases.write_quorum(database).into());
        holders.configuration.spare(counts).min(copies)
    }

    /// Whether quorums count on a copy that this node cannot serve yet, so that a rolling restart or replacement must wait.
    pub(crate) fn is_catching_up(self, database: &DatabaseId) -> bool {
        let me = &self.cx.me;
        let holders = self.cx.registry.holders(database);
        let is_behind = match self.databases.readiness(database) {
            Readiness::Ready | Readiness::Leaving => return false,
            // A copy that has caught up is not behind: no quorum counts it until its claim records it.
            Readiness::Stale
                if self.databases.holding_is(database, Holding::has_caught_up)
                    && self.cx.is_healthy(self.cx.last)
                    && !self.cx.is_stuck() =>
            {
                false
            }
            Readiness::Stale => self.is_readable(database),
            // A lost copy counts even while the database is unavailable, since the next disk to be replaced may hold the last copy.
            Readiness::None => {
                !holders.is_starting(me) && self.cx.registry.live(database).is_some()
            }
        };
        is_behind && holders.configuration.current.contains(me)
    }

    /// The number of ready holders that may still acknowledge a write.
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
        let desired = self.desired(database);
        // A lower quorum that is about to take effect is as good as another holder.
        let is_lowering = self.wanted_quorum(database) < self.databases.write_quorum(database);
        let holders = self.cx.registry.holders(database);
        let joining = desired.iter().chain(holders.configuration.voters());
        let is_joining = |peer: &&PeerId| {
            !holders.serves(peer)
                && self.cx.membership.is_member(peer)
                && !self.cx.is_gone(peer, now)
        };
        joining.filter(is_joining).collect::<BTreeSet<_>>().len() + usize::from(is_lowering)
    }

    /// The write quorum that the settings ask for. By default it is two, unless the fleet has a single member.
    pub(crate) fn wanted_quorum(self, database: &DatabaseId) -> u8 {
        match self.cx.registry.stage(database) {
            None => self
                .cx
                .registry
                .live(database)
                .map_or(1, |live| live.settings.write_quorum()),
            Some(_) if self.cx.membership.voters().count() == 1 => 1,
            Some(_) => DEFAULT_WRITE_QUORUM.min(self.databases.holders_of(database)),
        }
    }

    /// The members that should hold a database.
    pub(crate) fn desired(self, database: &DatabaseId) -> Vec<PeerId> {
        let holders = self.databases.holders_of(database);
        let quorum = self.databases.write_quorum(database);
        self.cx
            .topology
            .desired(&self.cx.registry, database, holders, quorum)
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

    /// The number of ready holders that a default write needs.
    pub(crate) fn required_holders(self, database: &DatabaseId) -> u8 {
        match self.durability(database, None) {
            Durability::Require(needed) => needed,
            Durability::Prefer(_) | Durability::Local => 1,
        }
    }

    pub(crate) fn is_readable(self, database: &DatabaseId) -> bool {
        self.reachable_holders(database) > 0
            && self.cx.copies(database) >= self.cx.read_quorum(database)
            && Leases::can_grant(self.cx, database, |peer| self.cx.is_reachable(peer))
    }

    /// Whether calls for this name must wait, because the response could miss keys that are being imported from a standalone node.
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

    /// This node's report on a database. For the registry, `was_ready` means that the store is registered, and `ready` that the node has
    /// caught up on its databases.
    pub(crate) fn report(self, database: &DatabaseId) -> Option<Report> {
        let vv = self.cx.own(database);
        if *database == self.cx.registry_id {
            return Some(Report {
                store: self.cx.local.store,
                was_ready: self.cx.is_store_registered(),
                ready: self.cx.local.store_checked
                    && !self.databases.joining.iter().any(|database| {
                        self.is_catching_up(database) && self.is_readable(database)
                    }),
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
            && !self.cx.may_have_lost_merge(database)
            && self.cx.registry.holders(database).is_intact(&self.cx.me)
            && claim.is_some_and(|claim| claim.store == self.cx.local.store);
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
