//! Steps each database's claim state machine, performs its actions and releases waiting calls.

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::database::{ClaimWrite, Merging};
use super::lease::Fence;
use super::rpc::Rpc;
use super::{Controller, Output};
use crate::Moment;
use crate::claims::{Context, Holding, Want};
use crate::registry::{Claim, ClaimState, Settings};
use crate::wire::{CoverAnswer, Frame, Verdict};

impl Controller {
    /// Works off what waits, a batch at a time.
    pub(super) fn reconcile(&mut self, now: Moment) {
        for database in self.reconcile.take() {
            self.reconcile_database(database, now);
        }
        self.record_growth(now);
    }

    fn reconcile_database(&mut self, database: DatabaseId, now: Moment) {
        if database == self.registry_id {
            return;
        }
        self.databases
            .entry(database)
            .claim_retry
            .take_if(|at| now >= *at);
        self.lower_sizes(database, now);
        let before = self.readiness(&database);
        let wants = if self.is_reserved(&database) {
            Vec::new()
        } else {
            self.step(database, now)
        };
        for want in wants {
            self.perform(database, want, now);
        }
        self.log_readiness(database, now);
        if before != self.readiness(&database) {
            // Waiting calls can now proceed or must be rerouted.
            self.reconcile.want(database);
        }
        self.review_term(database);
        self.respond_to_deferred(database);
        for call in std::mem::take(&mut self.databases.entry(database).held) {
            self.route(call, now);
        }
        self.advance_check(database, now);
        self.evict(database, now);
        self.review_growth(database, now);
        self.settle(database);
        self.index(database);
    }

    fn step(&mut self, database: DatabaseId, now: Moment) -> Vec<Want> {
        let random = (self.random)() >> 1;
        let writing = matches!(
            self.databases.entry(database).claim,
            ClaimWrite::Writing(..)
        );
        let claimed = self.registry.claims(&database).contains_key(&self.me) && !writing;
        let claim_durable = claimed && self.claim_is_published(database, now);
        let live = self.registry.live(&database);
        let desired = self.desired(&database);
        let claims = self.registry.claims(&database);
        let durable = self.own(&database);
        // A member whose store refuses writes can neither join nor hand off.
        let mut able = self.membership.live().clone();
        able.retain(|peer| !self.membership.is_stuck(peer, now));
        let yields = claims.iter().any(|(peer, claim)| {
            let ready = claim.state == ClaimState::Ready && able.contains(peer);
            ready && *peer < self.me && !desired.contains(peer)
        });
        // The next stage may select this node again.
        let yields = yields || (self.is_growing(&database) && !self.is_draining());
        let declines = self.declines(&database);
        let mut options = self.options.claims;
        if self.draining || declines {
            // A drain is deliberate and a full disk is urgent, so skip the quiet time.
            options.quiet_time = Moment::ZERO;
        }
        let mut holders = self.holders_of(&database);
        if declines && claims.get(&self.me).is_none_or(|claim| !claim.ever_ready) {
            // This node never held the database, so it hands off to the current holders without
            // waiting for a replacement.
            let serves = |(peer, claim): &(&PeerId, &Claim)| {
                **peer != self.me && claim.state == ClaimState::Ready && able.contains(peer)
            };
            let serving = claims.iter().filter(serves).count();
            holders = holders.min(u8::try_from(serving).unwrap_or(u8::MAX)).max(1);
        }
        // A replica that cannot merge goes stale, so it serves only if no other can.
        let relieved = self.is_stuck()
            && self
                .serving(&database)
                .iter()
                .any(|peer| *peer != self.me && self.topology.candidates.contains_key(peer));
        let settings = live.map(|live| Settings {
            least: live.least,
            ..live.settings.clone()
        });
        let context = Context {
            now,
            me: self.me,
            store: self.store,
            options: &options,
            settings: settings.as_ref(),
            holders,
            claims,
            desired: desired.contains(&self.me),
            live: &able,
            may_move: self.may_move(now),
            may_join: self.databases.joins() < self.options.max_joining,
            may_leave: self.databases.leaves() < self.options.max_leaving,
            healthy: self.is_healthy(now)
                && self.store_checked
                && !relieved
                && !self.is_paused(&database),
            compared: self.registry_sync.done,
            compared_at: self.registry_sync.done_at,
            next_comparison: self.registry_sync.next(),
            claim_durable,
            writing,
            yields,
            in_use: self.calls.serves(&database),
            durable: &durable,
            frozen: self
                .databases
                .is(&database, |state| state.merging == Merging::Frozen),
            random,
        };
        if live.is_none() && !self.registry.is_dropped(&database) {
            // The database is private, or its record is missing or unreadable: leave the data
            // alone.
            return Vec::new();
        }
        let state = self.databases.entry(database);
        let wants = state.holding.step(&context);
        state.admission.take_if(|_| !state.holding.is_joining());
        wants
    }

    /// Whether a majority has this node's claim and, if the claim announces a new holder, its fence has opened.
    fn claim_is_published(&mut self, database: DatabaseId, now: Moment) -> bool {
        let mark = match &self.databases.entry(database).claim {
            ClaimWrite::Written(mark) => mark.clone(),
            // Written before this start, so the local registry covers it.
            _ => self.own(&self.registry_id),
        };
        let own = self.registry.claims(&database).get(&self.me);
        let state = self.databases.entry(database);
        state.claim = ClaimWrite::Written(mark.clone());
        if !own.is_some_and(|claim| claim.was_ready && claim.state == ClaimState::Joining) {
            return self.is_durable(&mark);
        }
        let mut fence = state
            .admission
            .take()
            .unwrap_or_else(|| Box::new(Fence::new(mark)));
        let open = self.pass_fence(&database, &mut fence, now);
        self.databases.entry(database).admission = Some(fence);
        open
    }

    pub(super) fn perform(&mut self, database: DatabaseId, want: Want, now: Moment) {
        match want {
            Want::Open => self.out.push(Output::Open(database)),
            Want::Claim(_) if !self.is_member() => {}
            Want::Claim(claim) => self.write_claim(database, Some(claim)),
            Want::Unclaim => self.write_claim(database, None),
            Want::Compare(number) => {
                self.registry_sync.want(number);
                self.advance_registry_sync(now);
            }
            Want::Ask(peers) => {
                let generation = self
                    .databases
                    .holding(&database)
                    .map_or(0, Holding::generation);
                for peer in peers {
                    self.request_report(peer, database, Rpc::Holding(database, generation));
                }
            }
            Want::Cover(peers, cover) => {
                for peer in peers {
                    self.send(peer, Frame::Cover(cover.clone()));
                }
            }
            Want::Freeze => {
                let number = self.id();
                self.databases.entry(database).merging = Merging::Freezing(number);
                self.out.push(Output::Freeze(database, number));
            }
            Want::Thaw => {
                self.databases.entry(database).merging = Merging::Running;
                self.out.push(Output::Thaw(database));
            }
            Want::Destroy => {
                let ended = self.barrier.dropped(&database);
                for (call, outcome) in ended {
                    self.outcome(call, outcome);
                }
                self.databases.entry(database).merging = Merging::Running;
                self.out.push(Output::Destroy(database));
            }
            Want::RoomToJoin => drop(self.databases.to_join.insert(database)),
            Want::RoomToLeave => drop(self.databases.to_leave.insert(database)),
        }
    }

    /// Updates the indexes that bound and schedule work.
    fn index(&mut self, database: DatabaseId) {
        if self.databases.holding_is(&database, Holding::is_idle)
            && self.registry.live(&database).is_none()
        {
            self.databases.all.remove(&database);
        }
        let desired = self.desired(&database).contains(&self.me);
        self.databases.index(database, desired);
        // Wake one waiter per step; if it does not take the slot, its step wakes the next.
        if self.databases.joins() < self.options.max_joining
            && let Some(next) = self.databases.to_join.pop_first()
        {
            self.reconcile.want(next);
        }
        if self.databases.leaves() < self.options.max_leaving
            && let Some(next) = self.databases.to_leave.pop_first()
        {
            self.reconcile.want(next);
        }
    }

    /// Responds to the deferred coverage requests that can now be decided.
    pub(super) fn respond_to_deferred(&mut self, database: DatabaseId) {
        let waiting = std::mem::take(&mut self.databases.entry(database).questions);
        let durable = self.own(&database);
        let mut left = Vec::new();
        for (peer, cover) in waiting {
            let verdict = match self.databases.holding(&database) {
                // The asker repeats its request.
                _ if self.defers_endorsement(&cover) => continue,
                Some(holding) => holding.judge(&cover.vv, &durable),
                None => Some(Verdict::Unknown),
            };
            match verdict {
                None => left.push((peer, cover)),
                Some(verdict) => {
                    let decider = self.decider(&database);
                    let answer = CoverAnswer {
                        attempt: cover.attempt,
                        database,
                        verdict,
                        epoch: self.epoch,
                        decider,
                    };
                    if peer == self.me {
                        if let Some(eviction) = self.databases.eviction_mut(&database) {
                            eviction.covered(peer, &answer);
                        }
                        self.reconcile.want(database);
                    } else {
                        self.send(peer, Frame::Covered(answer));
                    }
                }
            }
        }
        self.databases.entry(database).questions = left;
    }

    /// Requests fresh reports after a claim or the settings changed.
    pub(super) fn refresh_reports(&mut self, database: &DatabaseId) {
        self.read_leases.release(database);
        let state = self.databases.entry(*database);
        state.holding.ask_anew();
        state.decider.take_if(|decider| decider.is_taking_over());
        if let Some(check) = &mut state.check {
            check.restart();
        }
    }
}
