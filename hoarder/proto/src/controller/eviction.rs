//! Evicting the claims of dead members, and recording that a higher write quorum now covers all earlier writes.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::Controller;
use super::database::Sizes;
use super::rpc::Rpc;
use crate::Moment;
use crate::claims::Eviction;
use crate::registry::{claim_key, encode_number, raised_key};
use crate::wire::Frame;

impl Controller {
    /// Whether earlier writes may be on fewer holders than the write quorum in force.
    fn awaits_raise(&self, database: &DatabaseId) -> bool {
        let sizes = self.databases.get(database).and_then(|state| state.sizes);
        self.registry.live(database).is_some_and(|live| {
            live.least < live.settings.write_quorum() && sizes == Some(Sizes::of(live.settings))
        })
    }

    /// The first ready holder does both, once N holders have everything that any reachable claimant has.
    pub(super) fn evict(&mut self, database: DatabaseId, now: Moment) {
        let grace = self.options.claims.dead_claim_grace;
        let serving = self.serving(&database);
        let Some(live) = self.registry.live(&database) else {
            return;
        };
        let claims = self.registry.claims(&database);
        let gone =
            |peer: &PeerId| self.is_dead_for(peer, grace, now) || !self.membership.is_member(peer);
        let gone: BTreeSet<PeerId> = claims
            .keys()
            .copied()
            .filter(|peer| *peer != self.me && gone(peer))
            .collect();
        let holders = self.holders_of(&database);
        let raise = self.awaits_raise(&database);
        // A whole write quorum that is away may have the only copies of a write. Only `forget` gives those up.
        let away = claims.iter().filter(|(peer, claim)| {
            claim.was_ready
                && self.membership.is_member(peer)
                && !self.membership.live().contains(peer)
        });
        let safe = away.count() < usize::from(live.least) || active(Mutation::FleetLeastRaised);
        let settings = live.settings;
        let change = settings.change;
        let able = serving.first() == Some(&self.me)
            && serving.len() >= usize::from(holders)
            && self.may_move(now);
        if !able || !safe || (gone.is_empty() && !raise) {
            self.databases.entry(database).eviction = None;
            return;
        }
        let live = self.membership.live();
        let reachable: BTreeSet<PeerId> = claims
            .keys()
            .copied()
            .filter(|peer| *peer != self.me && live.contains(peer))
            .collect();
        let stale = |eviction: &Eviction| {
            now >= eviction.started() + self.options.claims.leave_attempt
                || (raise && eviction.should_retry_raise(&reachable, settings, now))
        };
        if self.databases.eviction(&database).is_none_or(stale) {
            let attempt = (self.random)() >> 1;
            for peer in &reachable {
                self.request_report(*peer, database, Rpc::Eviction(database, attempt));
            }
            let eviction = Eviction::new(self.me, gone, reachable, change, attempt, now)
                .following(self.databases.eviction(&database));
            self.databases.entry(database).eviction = Some(Box::new(eviction));
        }
        self.advance_eviction(database, holders, &serving);
    }

    fn advance_eviction(&mut self, database: DatabaseId, holders: u8, serving: &[PeerId]) {
        let own = self.own(&database);
        let Some(eviction) = self.databases.eviction_mut(&database) else {
            return;
        };
        if let Some(cover) = eviction.question(database, &own) {
            for &peer in serving {
                if peer != self.me {
                    self.send(peer, Frame::Cover(cover.clone()));
                }
            }
            self.databases
                .entry(database)
                .questions
                .push((self.me, cover));
            self.reconcile.want(database);
        }
        let claims = self.registry.claims(&database);
        let Some(eviction) = self
            .databases
            .eviction(&database)
            .filter(|eviction| eviction.is_done(claims, self.membership.live(), holders))
        else {
            return;
        };
        let gone = eviction.gone(self.membership.live());
        for peer in &gone {
            tracing::info!(database = self.name(&database), %peer, reason = "the member is gone and was replaced", "evicting claim");
        }
        let mut changes: Vec<_> = gone
            .iter()
            .filter_map(|peer| claim_key(&database, peer))
            .map(|key| (key, None))
            .collect();
        let live = self
            .registry
            .live(&database)
            .filter(|_| self.awaits_raise(&database));
        if let Some(live) = live.filter(|live| eviction.may_raise(claims, live.settings)) {
            // A separate record cannot overwrite a concurrent settings change.
            changes.extend(
                raised_key(&database).map(|key| (key, Some(encode_number(live.settings.change)))),
            );
        }
        if let Some(eviction) = self.databases.eviction_mut(&database) {
            eviction.end();
        }
        if !changes.is_empty() {
            self.write_registry(changes);
        }
    }
}
