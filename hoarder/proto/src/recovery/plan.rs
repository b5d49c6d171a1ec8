//! The plan of an operator's recovery, derived from the registry and the reports of the reachable members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;
use thiserror::Error;

use super::trust::{Trust, fit};
use super::{Entries, MAX_BLOCK_CHANGES, Origin};
use crate::registry::{Holders, Live, Registry, encode_number, forgotten_key};
use crate::{Durability, StoreId};

/// The changes that make a fleet serve again with the members that are reachable.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The reachable members, this one included.
    pub present: BTreeSet<PeerId>,
    /// The unreachable members that the recovery forgets permanently. Empty if forgetting them would not restore any service.
    pub forget: BTreeSet<PeerId>,
    /// The reachable members form no registry quorum: recent creations, drops and changes of settings may be lost.
    pub majority_lost: bool,
    /// The affected databases, by name.
    pub databases: Vec<DatabasePlan>,
}

/// What a recovery does to one database.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatabasePlan {
    /// Its name.
    pub name: DatabaseName,
    /// Its generation.
    pub generation: u64,
    /// The copies that are merged before it serves again.
    pub trusted: Vec<TrustedCopy>,
    /// The holders that are unreachable or no longer have the store on which they were ready.
    pub lost: Vec<PeerId>,
    /// Which writes may be lost.
    pub risk: Risk,
    /// Its number of holders afterwards.
    pub holders: u8,
    /// Its default durability afterwards.
    pub durability: Durability,
}

/// A copy that a recovery trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrustedCopy {
    /// The member that has it.
    pub peer: PeerId,
    /// That member's store.
    pub store: StoreId,
    /// How complete the copy is known to be.
    pub kind: CopyKind,
    /// The number of blocks that it has merged.
    pub blocks: u64,
}

/// How complete a copy is known to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    /// A holder's copy, with every write that this holder acknowledged.
    Intact,
    /// A holder's copy as of a backup.
    Restored,
    /// Any other copy; it may be old or incomplete.
    Unverified,
}

/// Which writes of a database a recovery may lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    /// The intact copies form a read quorum of the known holders, so they have every write that a write quorum of those confirmed.
    UnconfirmedWrites,
    /// Confirmed writes that reached none of the trusted copies are lost.
    ConfirmedWrites,
    /// No reachable member has a copy. The database is left unavailable rather than served empty.
    NoCopy,
}

/// Why a recovery could not be planned or applied.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// This member is already planning or applying a recovery.
    #[error(
        "another recovery is running on this member; nothing was changed; retry when it has finished"
    )]
    Busy,
    /// This node was forgotten.
    #[error(
        "this node was forgotten by its fleet; nothing was changed; run the recovery on a remaining member"
    )]
    Forgotten,
    /// The reachable members have empty disks.
    #[error(
        "no reachable member has any data of this fleet; nothing was changed; start the other members or restore a backup"
    )]
    NoData,
    /// A member is alive or connected, but did not report its state.
    #[error(
        "member {peer} is alive or still connected but did not report its state; nothing was changed; stop it if it hangs, \
         and retry (the connection to a dead machine closes within about a minute)"
    )]
    NoReport {
        /// The member.
        peer: PeerId,
    },
    /// The recovery would forget a member that the caller did not name.
    #[error(
        "member {peer} is unreachable but not among those to forget; nothing was changed; review the plan again"
    )]
    NotApproved {
        /// The member.
        peer: PeerId,
    },
    /// The changes could not be written, or did not reach a majority of the remaining members in time.
    #[error(
        "the recovery is not on disk at a majority of the remaining members and may be partly applied; run it again"
    )]
    Unconfirmed,
    /// The fleet was closed.
    #[error(
        "the fleet is closed; the recovery may be partly applied; run it again after a restart"
    )]
    Closed,
}

/// The results of a survey.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The reachable members and their stores.
    pub(super) stores: BTreeMap<PeerId, StoreId>,
    /// For each database that may need recovery, the number of blocks in each reachable copy.
    pub(super) copies: BTreeMap<DatabaseId, BTreeMap<PeerId, u64>>,
    /// The operator gives up the databases without a copy, and they start again empty.
    pub(super) replaces_lost: bool,
}

impl Findings {
    fn is_intact(&self, peer: &PeerId, voters: Holders<'_>) -> bool {
        let store = voters.claims.get(peer).map(|claim| &claim.store);
        voters.configuration.is_voter(peer)
            && voters.is_intact(peer)
            && store.is_some()
            && self.stores.get(peer) == store
    }

    /// Whether the reachable members cannot serve default reads and writes of a database.
    fn is_blocked(&self, live: &Live<'_>, voters: Holders<'_>) -> bool {
        let readable = voters.configuration.current.peers.is_empty()
            || voters.is_complete_with(|peer| self.is_intact(peer, voters));
        !readable
            || matches!(live.settings.durability, Durability::Require(quorum) if usize::from(quorum) > self.stores.len())
    }

    /// Whether a recovery would change the database.
    pub(super) fn is_affected(&self, live: &Live<'_>, voters: Holders<'_>) -> bool {
        self.is_blocked(live, voters) || usize::from(live.settings.holders) > self.stores.len()
    }

    pub(super) fn plan(
        &self,
        registry: &Registry,
        absent: BTreeSet<PeerId>,
        majority_lost: bool,
    ) -> Plan {
        let mut databases = Vec::new();
        let mut needed = majority_lost;
        for (id, live) in registry.all() {
            let voters = registry.holders(&id);
            if let Some(copies) = self
                .copies
                .get(&id)
                .filter(|_| self.is_affected(&live, voters))
            {
                let database = self.plan_database(registry, &live, voters, copies);
                needed |= database.risk != Risk::NoCopy && self.is_blocked(&live, voters);
                databases.push(database);
            }
        }
        // If a recovery would restore no service, the plan changes nothing, even with members down.
        databases.retain(|database| needed || database.risk == Risk::NoCopy);
        let forget = if needed { absent } else { BTreeSet::new() };
        Plan {
            present: self.stores.keys().copied().collect(),
            forget,
            majority_lost,
            databases,
        }
    }

    fn plan_database(
        &self,
        registry: &Registry,
        live: &Live<'_>,
        voters: Holders<'_>,
        copies: &BTreeMap<PeerId, u64>,
    ) -> DatabasePlan {
        let trust = |(&peer, &blocks): (&PeerId, &u64)| {
            let store = *self.stores.get(&peer)?;
            let offer = registry.offers(live.name).get(&peer);
            let kind = if self.is_intact(&peer, voters) {
                CopyKind::Intact
            } else if offer
                .is_some_and(|offer| offer.store == store && offer.origin != Origin::Standalone)
            {
                CopyKind::Restored
            } else {
                CopyKind::Unverified
            };
            // A joiner on a wiped disk has an empty copy, which says nothing about the database.
            (kind != CopyKind::Unverified || blocks > 0).then_some(TrustedCopy {
                peer,
                store,
                kind,
                blocks,
            })
        };
        let trusted: Vec<TrustedCopy> = copies.iter().filter_map(trust).collect();
        let is_intact = |peer: &PeerId| {
            trusted
                .iter()
                .any(|copy| copy.peer == *peer && copy.kind == CopyKind::Intact)
        };
        let lost: Vec<_> = voters
            .configuration
            .voters()
            .copied()
            .filter(|it| !is_intact(it))
            .collect();
        // A minority may not have learned that a database began to serve, so an unreachable creator counts as a lost copy.
        let risk = if trusted.is_empty()
            && !self.replaces_lost
            && !(lost.is_empty() && self.stores.contains_key(&live.settings.creator))
        {
            Risk::NoCopy
        } else if voters.is_complete_with(is_intact) {
            Risk::UnconfirmedWrites
        } else {
            Risk::ConfirmedWrites
        };
        let (holders, durability) = fit(
            live.settings.holders,
            live.settings.durability,
            if risk == Risk::NoCopy {
                usize::MAX
            } else {
                self.stores.len()
            },
        );
        DatabasePlan {
            name: live.name.clone(),
            generation: live.generation,
            trusted,
            lost,
            risk,
            holders,
            durability,
        }
    }
}

impl Plan {
    /// Whether applying the plan changes anything.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.forget.is_empty() || self.recovered().next().is_some()
    }

    fn recovered(&self) -> impl Iterator<Item = &DatabasePlan> {
        self.databases
            .iter()
            .filter(|database| database.risk != Risk::NoCopy)
    }

    /// The registry blocks to write, in order.
    ///
    /// Members are forgotten in the last block. Forgetting gives the remaining members a quorum, and their own claim writes would then race
    /// with the claims that the recovery writes.
    pub(crate) fn blocks(&self, registry: &Registry, me: PeerId, change: u64) -> VecDeque<Entries> {
        let mut blocks = VecDeque::new();
        let mut block = Entries::new();
        for database in self.recovered() {
            let DatabasePlan { name, risk, .. } = database;
            let holders = database.holders;
            let copies = database
                .trusted
                .iter()
                .map(|copy| (copy.peer, copy.store))
                .collect();
            tracing::warn!(database = %name, ?copies, lost = ?database.lost, ?risk, holders, "trusting copies at the operator's request");
            let trust = Trust {
                name,
                generation: database.generation,
                holders,
                durability: database.durability,
                stage: registry.stage(&DatabaseId::of(name, database.generation)),
                copies,
            };
            block.extend(trust.changes(registry, me, |peer| self.present.contains(peer), change));
            if block.len() >= MAX_BLOCK_CHANGES {
                blocks.push_back(std::mem::take(&mut block));
            }
        }
        for peer in &self.forget {
            tracing::warn!(%peer, "forgetting an unreachable member at the operator's request");
            block.extend(forgotten_key(peer).map(|key| (key, Some(encode_number(0)))));
        }
        blocks.extend((!block.is_empty()).then_some(block));
        blocks
    }
}
