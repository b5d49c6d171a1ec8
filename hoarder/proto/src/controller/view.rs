//! Read-only views of the controller's state, for status output and metrics.

use std::collections::BTreeMap;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;

use super::Controller;
use super::database::Database;
use crate::barrier::Durability;
use crate::claims::{Holding, Readiness};
use crate::membership::{Heard, MemberState};
use crate::registry::{Claim, ClaimState};
use crate::{Epoch, Moment};

/// A member as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberView {
    /// The member's peer id.
    pub peer: PeerId,
    /// The member's liveness.
    pub standing: MemberState,
    /// The member is draining, or its store refuses writes.
    pub draining: bool,
    /// The member's placement weight, if a heartbeat has arrived.
    pub capacity: Option<u64>,
}

/// A database as this node sees it in the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseView {
    /// Its id.
    pub database: DatabaseId,
    /// Its name.
    pub name: DatabaseName,
    /// How often the name was dropped before.
    pub generation: u64,
    /// The database's holder count N.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum.
    pub durability: Durability,
    /// The members that should hold it.
    pub desired: Vec<PeerId>,
    /// The live, ready holders in routing order.
    pub ready: Vec<PeerId>,
    /// The members that declined the database for lack of disk space.
    pub declined: Vec<PeerId>,
    /// All claims.
    pub claims: Vec<(PeerId, Claim)>,
}

/// A member's metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is shown by itself")]
pub struct FleetStats {
    /// Members of the fleet, dead ones included.
    pub known: usize,
    /// Live members, this one included.
    pub live: usize,
    /// The digest of the live members.
    pub epoch: Epoch,
    /// The membership is complete enough for placement.
    pub settled: bool,
    /// Fewer than half of the members are live: nothing is moved.
    pub frozen: bool,
    /// Every other member has been silent for the dead timeout.
    pub cut_off: bool,
    /// Another process runs under this identity.
    pub twice: bool,
    /// The registry has been synced, so this node knows which databases exist.
    pub checked: bool,
    /// The member is draining, or its store refuses writes.
    pub draining: bool,
    /// Databases of the fleet.
    pub databases: usize,
    /// Databases for which this node is a ready holder.
    pub serving: usize,
    /// This node's claims by state.
    pub claims: BTreeMap<ClaimState, usize>,
    /// Local writes awaiting confirmation.
    pub waiting: usize,
    /// Calls in progress.
    pub calls: usize,
    /// Heartbeats received, by result.
    pub heard: BTreeMap<Heard, u64>,
    /// The number of invalid registry entries rejected.
    pub refused: u64,
}

impl Controller {
    /// Whether no other member has a claim, so that history need not be kept for former holders.
    pub fn is_sole_holder(&self, database: &DatabaseId) -> bool {
        self.registry.claims(database).keys().eq([&self.me])
    }

    /// All members.
    #[must_use]
    pub fn members_view(&self, now: Moment) -> Vec<MemberView> {
        let mut members: Vec<PeerId> = self.membership.others().chain([self.me]).collect();
        members.sort();
        let view = |peer: PeerId| {
            let beat = self.membership.last_beat(&peer, now);
            let mine = peer == self.me;
            MemberView {
                peer,
                standing: self
                    .membership
                    .standing(&peer, now)
                    .unwrap_or(MemberState::Dead),
                draining: if mine {
                    self.is_draining()
                } else {
                    beat.is_some_and(|beat| beat.draining || beat.stuck)
                },
                capacity: if mine {
                    Some(self.options.capacity)
                } else {
                    beat.map(|beat| beat.capacity)
                },
            }
        };
        members.into_iter().map(view).collect()
    }

    /// Whether this node has a copy of the database, open or closed.
    #[must_use]
    pub fn has_data(&self, database: &DatabaseId) -> bool {
        self.databases.holding_is(database, Holding::has_data)
    }

    /// Whether no call or member request on this node is waiting for the database.
    #[must_use]
    pub fn is_unused(&self, database: &DatabaseId) -> bool {
        let asked = self
            .databases
            .is(database, |state| !state.questions.is_empty());
        !asked && !self.calls.uses(database) && self.barrier.waiting(database) == 0
    }

    /// Whether this node is a ready holder with no catch-up pending.
    #[must_use]
    pub fn is_settled(&self, database: &DatabaseId) -> bool {
        self.readiness(database) == Readiness::Ready
            && !self.databases.is(database, Database::blocks_calls)
    }

    /// The other claimants that have not acknowledged all of this node's blocks, and whether each is live.
    pub fn lacking(&self, database: &DatabaseId) -> impl Iterator<Item = (PeerId, bool)> {
        let own = self.barrier.acked(database, &self.me);
        let has = move |peer: &PeerId| {
            own.is_none_or(|own| own.is_empty() || self.barrier.covers(database, peer, own))
        };
        let others = self
            .registry
            .claims(database)
            .keys()
            .filter(|peer| **peer != self.me && self.membership.is_member(peer));
        others
            .filter(move |peer| !has(peer))
            .map(|peer| (*peer, self.membership.live().contains(peer)))
    }

    /// The databases on which this node must catch up.
    pub fn unready(&self) -> impl Iterator<Item = DatabaseId> {
        let blocked = self
            .calls
            .databases()
            .filter(|id| self.databases.is(id, Database::blocks_calls));
        self.databases.joining.iter().copied().chain(blocked)
    }

    /// A database by its name.
    #[must_use]
    pub fn database_view(&self, name: &DatabaseName) -> Option<DatabaseView> {
        let (database, live) = self.registry.current(name)?;
        Some(DatabaseView {
            database,
            name: live.name.clone(),
            generation: live.generation,
            holders: live.settings.holders,
            durability: live.settings.durability,
            desired: self.desired(&database),
            ready: self.serving(&database),
            declined: self.registry.declined(&database).iter().copied().collect(),
            claims: self
                .registry
                .claims(&database)
                .iter()
                .map(|(peer, claim)| (*peer, *claim))
                .collect(),
        })
    }

    /// Up to `limit` databases after a name, by name.
    #[must_use]
    pub fn databases_view(&self, after: Option<&DatabaseName>, limit: usize) -> Vec<DatabaseView> {
        let names = self
            .registry
            .all_after(after)
            .take(limit)
            .map(|(_, live)| live.name);
        names.filter_map(|name| self.database_view(name)).collect()
    }

    /// This node's metrics.
    #[must_use]
    pub fn figures(&self, now: Moment) -> FleetStats {
        let mut claims = BTreeMap::new();
        for claim in self
            .databases
            .all
            .keys()
            .filter_map(|database| self.registry.claims(database).get(&self.me))
        {
            *claims.entry(claim.state).or_insert(0) += 1;
        }
        let ready = |database: &&DatabaseId| self.readiness(database) == Readiness::Ready;
        FleetStats {
            known: self.membership.known(),
            live: self.membership.live().len(),
            epoch: self.epoch,
            settled: self.membership.is_settled(now),
            frozen: self.membership.is_frozen(),
            cut_off: self.membership.is_cut_off(now),
            twice: self.membership.is_twice(now),
            checked: self.store_checked,
            draining: self.is_draining(),
            databases: self.registry.count(),
            serving: self.databases.all.keys().filter(ready).count(),
            claims,
            waiting: self
                .databases
                .all
                .keys()
                .map(|database| self.barrier.waiting(database))
                .sum(),
            calls: self.calls.len(),
            heard: self.membership.counts().clone(),
            refused: self.registry.refused(),
        }
    }
}
