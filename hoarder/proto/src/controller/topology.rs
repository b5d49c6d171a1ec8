//! The inputs of placement: which members can hold data, which are only briefly absent, and which cannot reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::Controller;
use crate::limits::SUSPECT_AFTER;
use crate::names::Zone;
use crate::{Moment, placement};

/// When this changes, every database is reconciled.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Topology {
    live: BTreeSet<PeerId>,
    /// Live members that accept databases, with their weights.
    pub(super) candidates: BTreeMap<PeerId, u64>,
    /// Members that are down and expected back, with their weights.
    absent: BTreeMap<PeerId, (u64, Absence)>,
    cuts: BTreeSet<(PeerId, PeerId)>,
    zones: BTreeMap<PeerId, Zone>,
    may_move: bool,
    problem: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Absence {
    /// Probably a restart: the member keeps all its databases.
    Brief,
    /// It keeps the databases that have a write quorum without it.
    Long,
}

impl Controller {
    pub(super) fn update_topology(&mut self, now: Moment) {
        let live = self.membership.live().clone();
        self.dead_since.retain(|peer, _| !live.contains(peer));
        for peer in self.membership.others().filter(|peer| !live.contains(peer)) {
            self.dead_since.entry(peer).or_insert(now);
        }
        let candidates = self
            .membership
            .candidates(self.options.capacity, self.is_draining(), now);
        let others = self
            .membership
            .others()
            .filter(|peer| !candidates.contains_key(peer));
        let absent = others
            .filter_map(|peer| Some((peer, self.absence(&peer, now)?)))
            .collect();
        let cuts = self.cuts.current(&self.options.membership, now);
        let mut zones = self.member_zones();
        if !zones.is_empty() && !self.is_upgraded() {
            // Older members ignore zones, and all members must choose the same holders.
            zones.clear();
        }
        let topology = Topology {
            live,
            candidates,
            absent,
            cuts,
            zones,
            may_move: self.may_move(now),
            problem: self.member_problem(now),
        };
        if topology != self.topology {
            self.log_changes(&topology, now);
            self.topology = topology;
            self.epoch = self.membership.epoch();
            self.want_all();
        }
    }

    pub(super) fn is_dead_for(&self, peer: &PeerId, time: Duration, now: Moment) -> bool {
        let since = self.dead_since.get(peer);
        since.is_some_and(|since| now >= *since + time)
    }

    fn absence(&self, peer: &PeerId, now: Moment) -> Option<(u64, Absence)> {
        let (heard, beat) = self.membership.last_heard(peer);
        let expired = self.is_dead_for(peer, self.options.claims.dead_claim_grace, now);
        if expired
            || beat.is_some_and(|beat| beat.draining || beat.stuck)
            || Defect::ReplacesAtOnce.is_active()
        {
            return None;
        }
        // The member may have run for one more heartbeat interval after it was last heard.
        let restart =
            self.options.membership.suspect_after.min(SUSPECT_AFTER) + self.options.beat_interval;
        let absence = if now < heard + restart {
            Absence::Brief
        } else {
            Absence::Long
        };
        Some((
            beat.map_or(self.options.capacity, |beat| beat.capacity),
            absence,
        ))
    }

    fn log_changes(&self, new: &Topology, now: Moment) {
        let old = &self.topology;
        let is_other = |peer: &&PeerId| **peer != self.me;
        for peer in new.live.difference(&old.live).filter(is_other) {
            tracing::info!(%peer, live = new.live.len(), members = self.membership.known(), "member is up");
        }
        for peer in old.live.difference(&new.live).filter(is_other) {
            tracing::warn!(%peer, reason = self.membership.why_down(peer, now), live = new.live.len(), "member is down");
        }
        for peer in new.live.intersection(&old.live) {
            match (
                old.candidates.contains_key(peer),
                new.candidates.contains_key(peer),
            ) {
                (true, false) if !new.absent.contains_key(peer) => {
                    tracing::info!(%peer, "member is draining, or its store refuses writes");
                }
                (false, true) => tracing::info!(%peer, "member accepts databases"),
                _ => {}
            }
        }
        for (one, other) in new.cuts.difference(&old.cuts) {
            tracing::warn!(%one, %other, "two members cannot reach each other");
        }
        match new.problem {
            same if same == old.problem => {}
            Some(reason) => tracing::info!(reason, "this member cannot serve"),
            None => tracing::info!("this member is in sync with the fleet"),
        }
    }

    /// The members that should hold a database.
    ///
    /// An absent holder keeps its place for a while, so that a restart copies nothing. If every holder must acknowledge writes and
    /// two of them cannot reach each other, the next member is added.
    #[must_use]
    pub fn desired(&self, database: &DatabaseId) -> Vec<PeerId> {
        let Topology {
            live,
            candidates,
            absent,
            cuts,
            zones,
            ..
        } = &self.topology;
        let holders = self.holders_of(database);
        let quorum = self.write_quorum(database);
        let claims = self.registry.claims(database);
        let former = claims
            .iter()
            .filter(|(_, claim)| claim.was_ready)
            .map(|(peer, _)| peer);
        let present = former
            .clone()
            .filter(|peer| live.contains(peer) && !absent.contains_key(peer))
            .count();
        let declined = self.registry.declined(database);
        let mut eligible = candidates.clone();
        eligible.retain(|peer, _| !declined.contains(peer));
        // A surplus copy, such as the creator's, completes the count without being a replacement that placement chose.
        let would_copy = former.clone().any(|peer| absent.contains_key(peer))
            && former
                .clone()
                .filter(|peer| eligible.contains_key(peer))
                .count()
                >= usize::from(holders)
            && placement::spread(database, &eligible, zones, holders)
                .iter()
                .any(|peer| !claims.contains_key(peer));
        if present < usize::from(holders) || would_copy {
            eligible.extend(
                former
                    .filter(|peer| !declined.contains(peer))
                    .filter_map(|peer| {
                        let (weight, absence) = absent.get(peer)?;
                        (*absence == Absence::Brief || present >= usize::from(quorum))
                            .then_some((*peer, *weight))
                    }),
            );
        }
        let desired = placement::spread(database, &eligible, zones, holders);
        if quorum == holders
            && cuts
                .iter()
                .any(|(one, other)| desired.contains(one) && desired.contains(other))
        {
            return placement::spread(database, &eligible, zones, holders + 1);
        }
        desired
    }
}
