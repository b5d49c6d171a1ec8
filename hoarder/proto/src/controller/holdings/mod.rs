//! This node's holdings: steps each database's claim state machine, and performs its actions.

mod database;
mod diagnosis;
pub(super) mod disk_space;
mod obstacles;
mod requests;
mod rollback;
mod takeover;
mod view;

use std::ops::Bound;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::context::{Context, Fence, Leases, ReceivedReport, SyncProgress};
use crate::claims::{self, Holding, Readiness, Want};
use crate::limits::{MAX_WAITING_QUESTIONS, REGISTRY_LEASE};
use crate::registry::{Claim, ClaimState, claim_key};
use crate::wire::{Cover, CoverAnswer, Frame, Purpose, Verdict};
use crate::{Moment, Output};

use database::{AdmissionFence, ClaimWrite, DeferredCover, Merging, Sizes};

pub(crate) use database::Databases;
pub(super) use database::has_sources;
pub(super) use diagnosis::Diagnosis;
pub(super) use obstacles::Obstacles;
pub(super) use requests::Requests;
pub(super) use rollback::{Notices, Replicas};
pub(super) use takeover::Takeover;
pub(crate) use view::View;

/// A borrowed view of the controller that updates the holdings while one input is handled.
pub(super) struct Holdings<'a> {
    pub(super) databases: &'a mut Databases,
    pub(super) leases: &'a mut Leases,
    pub(super) requests: &'a mut Requests,
    pub(super) cx: &'a mut Context,
}

impl Holdings<'_> {
    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    /// Clears an elapsed claim retry delay and updates N and W. Returns the readiness before the step.
    pub(super) fn prepare(&mut self, database: DatabaseId, now: Moment) -> Readiness {
        let state = self.databases.entry(database);
        state.claim_retry.take_if(|at| now >= *at);
        self.update_sizes(database);
        self.databases.readiness(&database)
    }

    /// Steps the claim state machine. `in_use` says whether calls are executing here.
    pub(super) fn step(
        &mut self,
        database: DatabaseId,
        in_use: bool,
        sync: SyncProgress,
        now: Moment,
    ) -> Vec<Want> {
        let random = self.cx.out.random() >> 1;
        let writing = matches!(
            self.databases.entry(database).claim,
            ClaimWrite::Writing(..)
        );
        let claimed = self.cx.registry.claims(&database).contains_key(&self.cx.me) && !writing;
        let claim_durable = claimed && self.claim_is_published(database, now);
        let live = self.cx.registry.live(&database);
        let desired = self.view().desired(&database);
        let claims = self.cx.registry.claims(&database);
        let durable = self.cx.own(&database);
        // A member whose store refuses writes can neither join nor hand off.
        let mut able = self.cx.membership.live().clone();
        able.retain(|peer| !self.cx.membership.is_stuck(peer, now));
        let declines = self.cx.declines(&database);
        let mut options = self.cx.options.claims;
        if self.cx.local.draining || declines || !self.cx.stays(&self.cx.me) {
            // A drain is deliberate and a full disk is urgent, so skip the quiet time.
            options.quiet_time = Moment::ZERO;
        }
        let mut holders = self.databases.holders_of(&database);
        if declines
            && claims
                .get(&self.cx.me)
                .is_none_or(|claim| !claim.ever_ready)
        {
            // This node never held the database, so it hands off to the current holders without
            // waiting for a replacement.
            let serving = self
                .view()
                .each_ready_holder(&database)
                .filter(|it| able.contains(it))
                .count();
            holders = holders.min(u8::try_from(serving).unwrap_or(u8::MAX)).max(1);
        }
        // A replica that cannot merge goes stale, so it serves only if no other can.
        let relieved =
            self.cx.is_stuck()
                && self.view().serving(&database).iter().any(|peer| {
                    *peer != self.cx.me && self.cx.topology.candidates.contains_key(peer)
                });
        let context = claims::Context {
            now,
            me: self.cx.me,
            store: self.cx.local.store,
            options: &options,
            settings: live.map(|live| live.settings),
            holders,
            claims,
            desired: desired.contains(&self.cx.me),
            live: &able,
            may_move: self.cx.may_move(now),
            may_join: self.databases.joins() < self.cx.options.max_joining
                && has_sources(self.cx, &database),
            may_leave: self.databases.leaves() < self.cx.options.max_leaving,
            healthy: self.cx.is_healthy(now)
                && self.cx.local.store_checked
                && !relieved
                && !self.cx.may_have_lost_merge(&database)
                && !self.databases.is_paused(&database),
            compared: sync.done,
            compared_at: sync.done_at,
            next_comparison: sync.next,
            claim_durable,
            writing,
            // Voters leave only by agreement.
            yields: true,
            in_use,
            durable: &durable,
            frozen: self
                .databases
                .is(&database, |state| state.merging == Merging::Frozen),
            random,
        };
        if live.is_none() && !self.cx.registry.is_dropped(&database) {
            // The database is private, or its record is missing or unreadable: leave the data
            // alone.
            return Vec::new();
        }
        let state = self.databases.entry(database);
        let wants = state.holding.step_under(
            &context,
            self.cx.configuration(&database),
            !self.cx.agrees_on_voters(),
            !context.may_move && self.cx.is_searching(now),
        );
        state
            .admission
            .take_if(|_| !state.holding.is_joining() || self.cx.agrees_on_voters());
        wants
    }

    /// Whether a majority has this node's claim and, if the claim announces a new holder, its fence has opened.
    fn claim_is_published(&mut self, database: DatabaseId, now: Moment) -> bool {
        let mark = match &self.databases.entry(database).claim {
            ClaimWrite::Written(mark) => mark.clone(),
            // The claim was written before this process started, so the local registry includes it.
            _ => self.cx.own(&self.cx.registry_id),
        };
        let own = self.cx.registry.claims(&database).get(&self.cx.me);
        let state = self.databases.entry(database);
        state.claim = ClaimWrite::Written(mark.clone());
        if self.cx.agrees_on_voters()
            || !own.is_some_and(|claim| claim.was_ready && claim.state == ClaimState::Joining)
        {
            return self.cx.is_durable(&mark);
        }
        let AdmissionFence { fence, opened } = &mut **state.admission.get_or_insert_with(|| {
            Box::new(AdmissionFence {
                fence: Fence::new(mark),
                opened: None,
            })
        });
        if !self.leases.pass_fence(self.cx, &database, fence, now) {
            return false;
        }
        // Agreement on voters may begin just now. Wait for fresh registry reports from half of the members: either the first agreed
        // configuration includes this claim, or those reports show its ballot.
        let until = *opened.get_or_insert(now) + REGISTRY_LEASE;
        self.leases.renew(self.cx, until, now);
        self.cx
            .membership
            .is_share(crate::registry::half, |member| {
                *member == self.cx.me || self.leases.is_valid(member, until)
            })
    }

    /// Performs an action of the claim state machine, other than a registry sync.
    pub(crate) fn perform(&mut self, database: DatabaseId, want: Want) {
        match want {
            Want::Open => self.cx.out.push(Output::Open(database)),
            Want::Compare(_) => {}
            Want::RoomToJoin if !has_sources(self.cx, &database) => {}
            Want::Claim(_) if !self.cx.is_member() => {}
            Want::Claim(claim) => self.write_claim(database, Some(claim)),
            Want::Unclaim => self.write_claim(database, None),
            Want::Ask(peers) => {
                for peer in peers {
                    self.requests.enqueue(peer, database);
                }
                self.requests.send(self.cx, self.databases);
            }
            Want::Cover(peers, cover) => {
                for peer in peers {
                    self.cx.out.send(peer, Frame::Cover(cover.clone()));
                }
            }
            Want::Freeze => self.databases.freeze(self.cx, database),
            Want::Thaw => self.databases.thaw(self.cx, database),
            Want::Destroy => {
                self.databases.entry(database).merging = Merging::Running;
                self.cx.out.push(Output::Destroy(database));
            }
            Want::RoomToJoin => drop(self.databases.to_join.insert(database)),
            Want::RoomToLeave => drop(self.databases.to_leave.insert(database)),
        }
    }

    /// Logs a change of readiness, after which waiting calls can proceed or must be rerouted.
    pub(super) fn stepped(&mut self, database: DatabaseId, before: Readiness, now: Moment) {
        let readiness = self.databases.readiness(&database);
        if std::mem::replace(&mut self.databases.entry(database).logged, readiness) != readiness {
            Diagnosis(self.view()).log_readiness(database, now);
        }
        if readiness != before {
            self.cx.reconcile.want(database);
        }
    }

    /// Updates the indexes that bound and schedule work.
    pub(super) fn index(&mut self, database: DatabaseId, blocks_calls: bool) {
        if self.databases.holding_is(&database, Holding::is_idle)
            && self.cx.registry.live(&database).is_none()
        {
            self.databases.all.remove(&database);
        }
        let desired = self.view().desired(&database).contains(&self.cx.me);
        self.databases
            .index(self.cx, database, desired, blocks_calls);
        // Wake one waiter per step; if it does not take the slot, its step wakes the next.
        if self.databases.joins() < self.cx.options.max_joining
            && let Some(next) = self.databases.to_join.pop_first()
        {
            self.cx.reconcile.want(next);
        }
        if self.databases.leaves() < self.cx.options.max_leaving
            && let Some(next) = self.databases.to_leave.pop_first()
        {
            self.cx.reconcile.want(next);
        }
    }

    fn write_claim(&mut self, database: DatabaseId, claim: Option<Claim>) {
        let Some(key) = claim_key(&database, &self.cx.me) else {
            return;
        };
        let token = self.cx.out.id();
        let state = self.databases.entry(database);
        if state.claim_retry.is_some()
            || matches!(state.claim, ClaimWrite::Writing(_, writing) if writing == claim)
        {
            return;
        }
        state.claim = ClaimWrite::Writing(token, claim);
        if !rollback::was_ready(self.cx, &database) {
            state.joined = Some(self.cx.last);
        }
        state.admission = None;
        self.databases.claim_writes.insert(token, database);
        Diagnosis(self.view()).log_claim(&database, claim);
        self.cx.out.push(Output::WriteRegistry(
            token,
            vec![(key, claim.map(|claim| claim.encode()))],
        ));
    }

    /// Handles the end of a registry write. `mark` is a version that includes the write, or `None` if it failed.
    pub(super) fn written(&mut self, token: u64, mark: Option<&VersionVector>, now: Moment) {
        if let Some(database) = self.databases.claim_writes.remove(&token)
            && let Some(state) = self.databases.get_mut(&database)
            && matches!(state.claim, ClaimWrite::Writing(latest, _) if latest == token)
        {
            // An immediate retry on a full disk would spin.
            state.claim_retry = mark
                .is_none()
                .then(|| now + self.cx.options.claims.ask_again);
            state.claim = mark
                .cloned()
                .map_or(ClaimWrite::Unknown, ClaimWrite::Written);
            self.cx.reconcile.want(database);
        }
    }

    /// Handles a change of a database's claims, voters or settings.
    pub(super) fn touched(&mut self, database: DatabaseId) {
        self.cx.reconcile.want(database);
        self.databases.entry(database).holding.ask_anew();
        self.note_trusted_claim(database);
        self.update_sizes(database);
    }

    fn update_sizes(&mut self, database: DatabaseId) {
        let sizes = &mut self.databases.entry(database).sizes;
        *sizes = Sizes::of(self.cx, &database, *sizes).or(*sizes);
    }

    /// A claim written by a recovery must reach a majority and pass its fence, like one that this node wrote as a joiner.
    fn note_trusted_claim(&mut self, database: DatabaseId) {
        let own = self.cx.registry.claims(&database).get(&self.cx.me);
        if own.is_some_and(|claim| claim.was_ready && claim.state == ClaimState::Joining) {
            let mark = self.cx.registry_mark();
            let state = self.databases.entry(database);
            if state.admission.is_none() && !matches!(state.claim, ClaimWrite::Writing(..)) {
                state.claim = ClaimWrite::Written(mark);
            }
        }
    }

    /// Records another holder's report for this node's join, unless the catch-up has restarted since the request.
    pub(super) fn report(&mut self, received: ReceivedReport, generation: u64) {
        let ReceivedReport {
            database,
            from,
            id,
            report,
        } = received;
        self.requests.answered(&from, id);
        self.requests.send(self.cx, self.databases);
        if let Some(holding) = self.databases.holding_mut(&database)
            && holding.generation() == generation
        {
            holding.report(from, report);
        }
        self.cx.reconcile.want(database);
    }

    /// Queues a `Cover` request, or responds at once if the database is unknown.
    pub(super) fn asked_to_cover(&mut self, from: PeerId, cover: Cover) {
        let database = cover.database;
        if self.databases.get(&database).is_none() {
            let answer = CoverAnswer {
                attempt: cover.attempt,
                database,
                verdict: Verdict::Unknown,
                epoch: self.cx.epoch,
                decider: None,
            };
            return self.cx.out.send(from, Frame::Covered(answer));
        }
        let waiting = &mut self.databases.entry(database).questions;
        // A repeated request replaces the earlier one.
        waiting.retain(|earlier| {
            (earlier.from, earlier.cover.purpose) != (from, cover.purpose)
                || cover.purpose == Purpose::Confirm
        });
        if waiting.iter().filter(|it| it.from == from).count() < MAX_WAITING_QUESTIONS {
            waiting.push(DeferredCover { from, cover });
        }
    }

    /// Responds to the deferred `Cover` requests that can now be decided. While `is_deciding`, requests to endorse another decider are
    /// dropped, because this node counts itself as agreeing to its own writes until they have ended.
    pub(crate) fn respond_to_deferred(&mut self, database: DatabaseId, is_deciding: bool) {
        let waiting = std::mem::take(&mut self.databases.entry(database).questions);
        let durable = self.cx.own(&database);
        let mut left = Vec::new();
        for DeferredCover { from, cover } in waiting {
            let verdict = match self.databases.holding(&database) {
                // Drop the request; its sender repeats it.
                _ if is_deciding && cover.purpose == Purpose::Confirm && cover.vv.is_empty() => {
                    continue;
                }
                Some(holding) => holding.judge(&cover.vv, &durable),
                None => Some(Verdict::Unknown),
            };
            match verdict {
                None => left.push(DeferredCover { from, cover }),
                Some(verdict) => {
                    let decider = self
                        .view()
                        .decider(&database)
                        .filter(|_| !self.cx.is_upgraded_to_format_2);
                    let answer = CoverAnswer {
                        attempt: cover.attempt,
                        database,
                        verdict,
                        epoch: self.cx.epoch,
                        decider,
                    };
                    self.cx.out.send(from, Frame::Covered(answer));
                }
            }
        }
        self.databases.entry(database).questions = left;
    }

    /// Records the response to a coverage request of a hand-off.
    pub(super) fn covered(&mut self, from: PeerId, answer: &CoverAnswer) {
        if let Some(state) = self.databases.get_mut(&answer.database) {
            state.holding.covered(from, answer);
        }
        self.cx.reconcile.want(answer.database);
    }

    pub(super) fn frozen(&mut self, database: DatabaseId, number: u64) {
        if let Some(state) = self.databases.get_mut(&database)
            && state.merging == Merging::Freezing(number)
        {
            state.merging = Merging::Frozen;
        }
        self.cx.reconcile.want(database);
    }

    pub(crate) fn destroyed(&mut self, database: DatabaseId) {
        let state = self.databases.entry(database);
        state.holding.destroyed();
        state.merging = Merging::Running;
        self.cx.barrier.forget(&database, &self.cx.me);
        self.cx.debts.remove(&database);
        self.cx.reconcile.want(database);
    }

    /// Makes every replica catch up before it serves again.
    pub(super) fn invalidate(&mut self) {
        for state in self.databases.all.values_mut() {
            state.holding.lost();
        }
    }

    /// Schedules the unsettled databases for reconciliation, a batch at a time, and the next few of the others.
    pub(super) fn schedule(&mut self, now: Moment) {
        self.requests
            .expire(now.saturating_sub(self.cx.options.claims.ask_again));
        self.requests.send(self.cx, self.databases);
        for database in self.databases.next_unsettled() {
            self.cx.reconcile.want(database);
        }
        let all = &self.databases.all;
        let from = |start| all.range((start, Bound::Unbounded)).map(|(id, _)| *id);
        self.cx.reconcile.round_over(all.len(), from, now);
    }

    /// Repeats the joins' requests for reports, after a member has registered its store and its reports begin to count.
    pub(super) fn retry_joins(&mut self) {
        for database in &self.databases.joining {
            if let Some(state) = self.databases.all.get_mut(database) {
                state.holding.retry();
                self.cx.reconcile.want(*database);
            }
        }
    }

    /// Schedules the joiners that waited for this round of the registry sync.
    pub(super) fn want_compared(&mut self, done: u64) {
        let waits = |holding: &Holding| holding.awaits_comparison(done);
        for database in &self.databases.joining {
            if self.databases.holding_is(database, waits) {
                self.cx.reconcile.want(*database);
            }
        }
    }

    /// Schedules only the joiners whose claims a majority has stored. This runs on every registry
    /// change, and there may be many joiners.
    pub(super) fn want_claimed(&mut self) {
        for database in &self.databases.joining {
            if let Some(state) = self.databases.get(database)
                && state.holding.awaits_claim()
                && !(state.holding.has_caught_up() && self.cx.agrees_on_voters())
                && state.admission.is_none()
                && !matches!(&state.claim, ClaimWrite::Written(mark) if !self.cx.is_durable(mark))
            {
                self.cx.reconcile.want(*database);
            }
        }
    }

    pub(super) fn want_all(&mut self) {
        for database in self.databases.all.keys() {
            self.cx.reconcile.want(*database);
        }
    }
}
