//! Drives a member's own offers of restored or standalone copies, from its first registry sync until it withdraws them.

use std::collections::BTreeMap;

use crdt::{DatabaseId, DatabaseName, VersionVector};
use kvdb_proto::PeerId;

use super::trust::{Trust, fit};
use super::{Entries, FleetView, MAX_BLOCK_CHANGES, Offer, Origin, offer_key};
use crate::StoreId;
use crate::limits::MAX_DATABASES;
use crate::membership::Membership;
use crate::registry::{EXPIRY_LEVEL, Holders};

/// The progress of this node's offers.
#[derive(Debug, Default)]
pub(crate) struct Adoption {
    phases: BTreeMap<DatabaseName, Phase>,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    /// The driver converts the copy's expiries to the fleet's time. No other member may get the copy before that.
    Converting,
    /// The fleet uses this other generation of the name, so the driver must copy the keys into it.
    Migrating(u64),
    /// The copy now has this generation; the offer may still name the old generation.
    Migrated(u64),
    /// The copy belongs to a database of the fleet, whose holders are to merge these writes.
    Merging(VersionVector),
    /// The fleet cannot accept the copy's partitioning, so the copy stays on this node and is not served.
    Blocked,
}

/// The registry changes and other actions that the controller must perform next.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) changes: Entries,
    /// Databases to open, so that they replicate.
    pub(crate) open: Vec<DatabaseId>,
}

impl Adoption {
    /// Advances every offer of this node. The changes of the previous step must be in the registry, or have failed.
    pub(crate) fn step(&mut self, fleet: &impl FleetView, change: u64) -> Step {
        let me = fleet.me();
        let registry = fleet.registry();
        let mut step = Step::default();
        self.phases
            .retain(|name, _| registry.offers(name).contains_key(&me));
        for (name, offer) in registry.offers_by(me) {
            let changes = match offer.origin {
                Origin::Standalone => self.import(fleet, name, offer, change, &mut step.open),
                Origin::Backup(_) => self.restore(fleet, name, offer, change, &mut step.open),
            };
            step.changes.extend(changes.unwrap_or_default());
            if step.changes.len() >= MAX_BLOCK_CHANGES {
                break;
            }
        }
        step
    }

    /// A local database whose keys must be copied into another generation, and that generation.
    pub(crate) fn migration(&self) -> Option<(DatabaseName, u64)> {
        self.phases.iter().find_map(|(name, phase)| match phase {
            Phase::Migrating(generation) => Some((name.clone(), *generation)),
            Phase::Converting | Phase::Migrated(_) | Phase::Merging(_) | Phase::Blocked => None,
        })
    }

    /// Suspends an offer until [`Self::migrated`].
    pub(crate) fn await_conversion(&mut self, name: DatabaseName) {
        self.phases.insert(name, Phase::Converting);
    }

    pub(crate) fn is_converting(&self, name: &DatabaseName) -> bool {
        self.phases.get(name) == Some(&Phase::Converting)
    }

    pub(crate) fn migrated(&mut self, name: DatabaseName, generation: u64) {
        self.phases.insert(name, Phase::Migrated(generation));
    }

    fn import(
        &mut self,
        fleet: &impl FleetView,
        name: &DatabaseName,
        offer: &Offer,
        change: u64,
        open: &mut Vec<DatabaseId>,
    ) -> Option<Entries> {
        let me = fleet.me();
        let registry = fleet.registry();
        let phase = self.phases.get(name);
        let generation = match phase {
            Some(Phase::Converting | Phase::Migrating(_)) => return None,
            Some(Phase::Migrated(generation)) => *generation,
            Some(Phase::Merging(_) | Phase::Blocked) | None => offer.generation,
        };
        let id = DatabaseId::of(name, generation);
        if fleet.copy(&id).is_none() {
            return withdraw(me, name, "the copy is no longer on this node");
        }
        let current = Offer {
            generation,
            store: fleet.store(),
            ..*offer
        };
        if current != *offer {
            return Some(vec![(offer_key(name, &me)?, Some(current.encode()))]);
        }
        // A drop from before the import applied to another database of this name, but a later drop applies to this copy too.
        let joined =
            matches!(phase, Some(Phase::Merging(_))) || registry.claims(&id).contains_key(&me);
        if joined && registry.is_dropped(&id) {
            return withdraw(me, name, "the database was dropped");
        }
        if !joined && !fits_layout(fleet, name) {
            if self.phases.insert(name.clone(), Phase::Blocked) != Some(Phase::Blocked) {
                tracing::warn!(database = %name, "cannot import a standalone database: the fleet has its name with other partitioning, or a member needs an upgrade");
            }
            return None;
        }
        let offers = offers(fleet, name, |offer| offer.origin == Origin::Standalone);
        let target = match registry.current(name) {
            Some((_, live)) => live.generation,
            None => offers
                .values()
                .map(|offer| offer.generation)
                .fold(registry.dropped_below(name), u64::max),
        };
        if target != generation {
            tracing::warn!(database = %name, generation, target, "copying a standalone database into the fleet's generation of its name");
            self.phases.insert(name.clone(), Phase::Migrating(target));
            return None;
        }
        if registry.live(&id).is_some() {
            return self.merge(fleet, name, id, open);
        }
        if offers.values().any(|offer| offer.generation != generation)
            || registry.count() >= MAX_DATABASES
        {
            return None;
        }
        let copies = coordinate(fleet, &offers)?;
        let settings = fleet.import_settings()?;
        let (holders, durability) = fit(
            settings.holders,
            settings.durability,
            fleet.membership().known(),
        );
        tracing::info!(database = %name, copies = copies.len(), holders, "adding a standalone database to the fleet");
        let trust = Trust {
            name,
            generation,
            holders,
            durability,
            stage: settings.stage,
            copies,
        };
        let stays = |peer: &PeerId| fleet.membership().is_member(peer);
        Some(trust.changes(registry, me, stays, change))
    }

    fn restore(
        &mut self,
        fleet: &impl FleetView,
        name: &DatabaseName,
        offer: &Offer,
        change: u64,
        open: &mut Vec<DatabaseId>,
    ) -> Option<Entries> {
        let me = fleet.me();
        let registry = fleet.registry();
        let membership = fleet.membership();
        let generation = offer.generation;
        let id = DatabaseId::of(name, generation);
        let Some(live) = registry.live(&id) else {
            return withdraw(me, name, "the database was dropped after the backup");
        };
        if offer.store != fleet.store() || fleet.copy(&id).is_none() {
            return withdraw(me, name, "the copy is no longer on this node");
        }
        let claims = registry.claims(&id);
        if claims
            .get(&me)
            .is_some_and(|claim| claim.was_ready && claim.store == offer.store)
        {
            return withdraw(me, name, "the restored copy counts in read quorums again");
        }
        let offers = offers(fleet, name, |offer| {
            offer.origin != Origin::Standalone && offer.generation == generation
        });
        if !all_holders_restored(registry.holders(&id), &offers, membership) {
            return self.merge(fleet, name, id, open);
        }
        let copies = coordinate(fleet, &offers)?;
        let (holders, durability) = fit(
            live.settings.holders,
            live.settings.durability,
            membership.known(),
        );
        tracing::warn!(
            database = %name, copies = copies.len(), holders,
            "trusting restored copies because every holder was restored; writes made after the backups are lost"
        );
        let trust = Trust {
            name,
            generation,
            holders,
            durability,
            stage: registry.stage(&id),
            copies,
        };
        Some(trust.changes(registry, me, |peer| membership.is_member(peer), change))
    }

    /// Keeps the offer, and so the copy, until the holders have merged all the copy's writes.
    fn merge(
        &mut self,
        fleet: &impl FleetView,
        name: &DatabaseName,
        id: DatabaseId,
        open: &mut Vec<DatabaseId>,
    ) -> Option<Entries> {
        let Some(Phase::Merging(writes)) = self.phases.get(name) else {
            self.phases
                .insert(name.clone(), Phase::Merging(fleet.copy(&id)?));
            open.push(id);
            return None;
        };
        if fleet.is_replicated(&id, writes) {
            withdraw(fleet.me(), name, "the holders have merged the copy")
        } else {
            None
        }
    }
}

fn fits_layout(fleet: &impl FleetView, name: &DatabaseName) -> bool {
    let registry = fleet.registry();
    let own = name.partitioning();
    let has_fleet_time = |peer| registry.protocol(&peer).is_none_or(|it| it >= EXPIRY_LEVEL);
    registry
        .layouts()
        .get(&name.base_name())
        .is_ok_and(|layout| layout.map(|it| it.partitioning()) == own)
        && (own.is_none() || fleet.membership().others().all(has_fleet_time))
}

/// The matching offers of current members.
fn offers(
    fleet: &impl FleetView,
    name: &DatabaseName,
    matches: impl Fn(&Offer) -> bool,
) -> BTreeMap<PeerId, Offer> {
    let mut offers = fleet.registry().offers(name).clone();
    offers.retain(|peer, offer| fleet.membership().is_member(peer) && matches(offer));
    offers
}

/// The offered copies, if this node must write the change that trusts them now: it has the lowest peer id of the offering members, and each
/// of those has registered the offered store.
fn coordinate(
    fleet: &impl FleetView,
    offers: &BTreeMap<PeerId, Offer>,
) -> Option<BTreeMap<PeerId, StoreId>> {
    if offers.keys().next() != Some(&fleet.me()) {
        return None;
    }
    let copy = |(peer, offer): (&PeerId, &Offer)| {
        (fleet.registry().store(peer)?.store == offer.store).then_some((*peer, offer.store))
    };
    offers.iter().map(copy).collect()
}

/// Whether every holder's backup is present, and no member can have a better copy.
fn all_holders_restored(
    holders: Holders<'_>,
    offers: &BTreeMap<PeerId, Offer>,
    membership: &Membership,
) -> bool {
    // Wait until each restored member has moved its claim to its new store. That write must not race with the claim that trusts the copy.
    let waiting = |(peer, offer): (&PeerId, &Offer)| {
        membership.live().contains(peer)
            && holders
                .claims
                .get(peer)
                .is_none_or(|claim| claim.store == offer.store && !claim.was_ready)
    };
    // A backup under a new identity does not replace a holder that is still a member: the holder may return with newer data.
    let restored = |holder: &PeerId| {
        offers.iter().any(|(peer, offer)| {
            offer.origin == Origin::Backup(*holder)
                && (peer == holder || !membership.is_member(holder))
        })
    };
    offers.iter().all(waiting)
        && holders
            .configuration
            .current
            .peers
            .iter()
            .all(|voter| holders.is_starting(voter) || restored(voter))
}

fn withdraw(me: PeerId, name: &DatabaseName, reason: &str) -> Option<Entries> {
    tracing::info!(database = %name, reason, "no longer offering the local copy");
    Some(vec![(offer_key(name, &me)?, None)])
}
