//! The life of a call: routing, quorum check, execution, barrier and response.
//!
//! A put passes through [`CallPath::route`], `serve`, `check` (see [`quorum`]), `execute`, [`CallPath::committed`] and
//! [`CallPath::settle`] (see [`crate::barrier`]).

mod decider;
mod forwarding;
mod quorum;
mod read_lease;
mod state;

use bytes::Bytes;
use crdt::mutation::{Defect, Mutation, active};
use crdt::{DatabaseId, Dot, RequestId, VersionVector};
use kvdb_proto::PeerId;

use super::context::{Context, Leases};
use super::holdings::{Databases, View};
use crate::barrier::{Agreement, Durability, Outcome, Refused, UnconfirmedReason, admit};
use crate::claims::{Holding, Readiness};
use crate::limits::{CHECK_RETRY, DEFAULT_DEADLINE, MAX_CALLS};
use crate::registry::ClaimState;
use crate::routing::{Begun, NOTHING, Origin, Route};
use crate::wire::{
    self, Answer, Code, Cover, CoverAnswer, Frame, Operation, Purpose, Refusal, Report,
};
use crate::{Moment, Output};

use forwarding::Forwarder;
use quorum::{Need, Verdict};
use state::{Agreeing, Committed};

pub(super) use forwarding::forwarding_order;
pub(super) use state::CallState;

/// The calls during one input. They read the holdings, and never change them.
pub(super) struct CallPath<'a> {
    pub(super) state: &'a mut CallState,
    pub(super) leases: &'a mut Leases,
    pub(super) databases: &'a Databases,
    pub(super) cx: &'a mut Context,
}

impl CallPath<'_> {
    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    fn forwarder(&mut self) -> Forwarder<'_> {
        Forwarder {
            calls: &self.state.calls,
            databases: self.databases,
            cx: self.cx,
        }
    }

    pub(crate) fn call(
        &mut self,
        origin: Origin,
        request: RequestId,
        database: DatabaseId,
        operation: Operation,
        deadline: Moment,
        now: Moment,
    ) {
        if let Some(call) = self.begin_call(origin, request, database, operation, deadline) {
            self.route(call, now);
        }
    }

    /// Registers a quorum check for a reader of the local copy.
    pub(crate) fn begin_check(
        &mut self,
        token: u64,
        database: DatabaseId,
        confirmed: bool,
        deadline: Moment,
    ) -> Option<u64> {
        let request = RequestId(u128::from(self.cx.out.id()).to_be_bytes());
        let operation = Operation::Read {
            stale: false,
            confirmed,
            payload: NOTHING,
        };
        let call = self.begin_call(Origin::Here(token), request, database, operation, deadline)?;
        self.state.calls.check_only(call);
        Some(call)
    }

    /// Registers a call, unless it is refused or joins an earlier attempt.
    fn begin_call(
        &mut self,
        origin: Origin,
        request: RequestId,
        database: DatabaseId,
        mut operation: Operation,
        deadline: Moment,
    ) -> Option<u64> {
        if let Operation::Write {
            durability: asked @ None,
            ..
        } = &mut operation
        {
            // Routing must know that the database's default needs no quorum.
            *asked = Some(self.view().durability(&database, None))
                .filter(|durability| *durability == Durability::Local);
        }
        if self.cx.registry.live(&database).is_none() {
            // An unknown database may not have replicated here yet; only a drop is final.
            let code = if self.cx.registry.is_dropped(&database) || self.cx.local.store_checked {
                Code::NoDatabase
            } else {
                Code::NotReady
            };
            self.reply(origin, code, Answer::plain(self.cx.me, NOTHING));
            return None;
        }
        match self
            .state
            .calls
            .begin(origin, request, database, operation, deadline)
        {
            Begun::New(call) => Some(call),
            Begun::Joined => None,
            Begun::Full => {
                let cause =
                    format!("reached the limit of {MAX_CALLS} concurrent calls; retry later");
                let refusal = Refusal::Busy { cause }.encode();
                self.reply(origin, Code::Refused, Answer::plain(self.cx.me, refusal));
                None
            }
        }
    }

    pub(crate) fn route(&mut self, number: u64, now: Moment) {
        if !self.cx.is_member() {
            // The members would reject this node's calls, and its copies are stale.
            return self.finish_empty(number, Code::NotReady);
        }
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, request) = (call.database, call.request);
        let going = self.databases.holding_is(&database, Holding::is_going);
        let readiness = if going {
            Readiness::Leaving
        } else {
            self.databases.readiness(&database)
        };
        // A read that accepts a stale copy, and a write that asks for one disk, never wait for the network if they can help it.
        let local = match call.operation {
            Operation::Read {
                stale, confirmed, ..
            } => stale && !confirmed,
            Operation::Write {
                stale, durability, ..
            } => stale && durability == Some(Durability::Local) && self.cx.is_isolated(now),
        };
        let here = readiness == Readiness::Ready || (readiness == Readiness::Stale && local);
        // Finding the other holders costs more than all the rest.
        let (holders, decider) = if here && self.state.calls.is_plain(number) {
            (Vec::new(), None)
        } else {
            // A write sent into silence could never be reported as not written.
            let mut holders = forwarding_order(self.view(), &self.state.calls, &database);
            holders.retain(|peer| self.cx.is_reachable(peer));
            let decider = self.view().decider(&database);
            (holders, decider.filter(|peer| self.cx.is_reachable(peer)))
        };
        match self
            .state
            .calls
            .route(number, self.cx.me, readiness, &holders, decider, now)
        {
            Route::End(code) => match self.cx.is_deserted(now).then(|| self.admit(number, now)) {
                Some(Err(refused)) => self.refuse_write(number, refused),
                _ => self.finish_empty(number, code),
            },
            Route::Forward(peer) => self.forwarder().forward(number, peer, request, now),
            Route::Here { stale } => self.serve(number, stale, now),
        }
    }

    /// Takes a call through admission, takeover and quorum check, as far as it needs them.
    fn serve(&mut self, number: u64, stale_copy: bool, now: Moment) {
        if let Err(refused) = self.admit(number, now) {
            return self.refuse_write(number, refused);
        }
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let database = call.database;
        let need = match call.operation {
            _ if stale_copy => None,
            Operation::Read {
                confirmed: true, ..
            } => Some(Need::Unleased),
            Operation::Read { stale, .. } => {
                (!stale && !Defect::ReadSkipsQuorum.is_active()).then_some(Need::Required)
            }
            Operation::Write {
                durability,
                attempt,
                conditional,
                ..
            } => {
                let durability = self.view().durability(&database, durability);
                let strict = matches!(durability, Durability::Require(_)) && !attempt;
                let reachable = self.view().reachable_holders(&database);
                if strict && reachable < usize::from(durability.needed()) {
                    // If only one of this node's links is cut, another holder can confirm the write.
                    let detour = reachable > 1
                        && self.view().serving(&database).len() >= usize::from(durability.needed());
                    if detour
                        && !conditional
                        && call.may_forward()
                        && self.state.calls.unable(number)
                    {
                        return self.route(number, now);
                    }
                    return self.hold(number, database, now);
                }
                if conditional
                    && !active(Mutation::FleetAllDecide)
                    && !self
                        .state
                        .deciders
                        .take_over(self.cx, self.databases, database, now)
                {
                    return self.hold(number, database, now);
                }
                let quorum = self
                    .cx
                    .registry
                    .live(&database)
                    .map_or(1, |live| live.settings.write_quorum());
                let promised = durability != Durability::Local && durability.needed() >= quorum;
                (promised && !Defect::WriteSkipsQuorum.is_active()).then_some(if strict {
                    Need::Required
                } else {
                    Need::BestEffort
                })
            }
        };
        match need {
            Some(need) => self.check(number, database, need, now),
            None => self.execute(number, now),
        }
    }

    /// Refuses a write that has no prospect of being confirmed.
    fn admit(&self, number: u64, now: Moment) -> Result<(), Refused> {
        let Some(call) = self.state.calls.get(number) else {
            return Ok(());
        };
        let Operation::Write {
            durability,
            attempt,
            ..
        } = &call.operation
        else {
            return Ok(());
        };
        let database = &call.database;
        let durability = self.view().durability(database, *durability);
        let ready = self.view().able(database, now);
        let enough = *attempt || ready >= usize::from(durability.needed());
        let joining = if enough {
            usize::from(*attempt)
        } else {
            self.view().prospects(database, now)
        };
        let holders = self.databases.holders_of(database);
        let waiting = self.cx.barrier.waiting(database);
        admit(durability, holders, ready, joining, waiting)
    }

    fn refuse_write(&mut self, number: u64, refused: Refused) {
        let answer = Answer::plain(self.cx.me, Refusal::from(refused).encode());
        self.finish(number, refused.into(), answer);
    }

    /// Keeps a write uncommitted until the database is next reconciled. If it times out, the caller knows it was not written.
    fn hold(&mut self, number: u64, database: DatabaseId, now: Moment) {
        self.state.calls.hold(number, now);
        self.state.held.entry(database).or_default().push(number);
    }

    /// Routes the held writes again, and advances the quorum check.
    pub(super) fn resume(&mut self, database: DatabaseId, now: Moment) {
        for call in self.state.held.remove(&database).unwrap_or_default() {
            self.route(call, now);
        }
        self.advance_check(database, now);
    }

    pub(super) fn review_term(&mut self, database: &DatabaseId) {
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        let in_use = self.state.calls.uses(database);
        self.state.deciders.review(view, database, in_use);
    }

    /// Executes a call once this node has every write that was confirmed before now.
    fn check(&mut self, call: u64, database: DatabaseId, need: Need, now: Moment) {
        let write_quorum = self.databases.write_quorum(&database);
        if need != Need::Unleased
            && (self.cx.read_quorum(&database) == 1 || self.use_read_lease(call, database, now))
            && self.leases.covers(self.cx, &database, write_quorum, now)
        {
            self.leases.renew(self.cx, now, now);
            self.state.checks.skipped(&database);
            return self.execute(call, now);
        }
        let deadline = self.state.calls.get(call).map_or(now, |call| call.deadline);
        let left = deadline.saturating_sub(now);
        self.state.calls.hold(call, now);
        if self.state.checks.wait(call, database, need, left, now) {
            self.advance_check(database, now);
        }
    }

    /// A lease covers only confirmed writes. Conditional and forwarded writes also rely on the round
    /// to find unconfirmed attempts, and to leave time for a withdrawal.
    fn use_read_lease(&mut self, call: u64, database: DatabaseId, now: Moment) -> bool {
        let eligible =
            self.state.calls.get(call).is_some_and(|call| {
                !call.is_write() || (call.may_forward() && !call.is_conditional())
            });
        if eligible {
            self.state.read_leases.renew(self.cx, database, now);
        }
        eligible && self.state.read_leases.is_held(self.cx, &database, now)
    }

    /// Passes a report to the read lease and the quorum check. Returns whether the check requested it.
    pub(super) fn report(
        &mut self,
        database: DatabaseId,
        id: u64,
        from: PeerId,
        report: Option<&Report>,
        now: Moment,
    ) -> bool {
        if let Some(report) = report {
            self.state.read_leases.response(&database, from, id, report);
        }
        let requested = self.state.checks.report(&database, id, from, report);
        if requested {
            self.advance_check(database, now);
        }
        requested
    }

    pub(super) fn advance_check(&mut self, database: DatabaseId, now: Moment) {
        let CallState { checks, calls, .. } = &mut *self.state;
        let ended = checks.advance(self.cx, self.databases, self.leases, calls, database, now);
        for (call, verdict) in ended {
            match verdict {
                Verdict::Execute => self.execute(call, now),
                Verdict::NotReady => self.route(call, now),
                Verdict::NoQuorum => {
                    self.state.calls.unable(call);
                    self.route(call, now);
                }
            }
        }
    }

    /// Repeats the checks whose callers gave up. A member that is not ready gets no calls, and
    /// must find out by itself that it has recovered.
    fn probe_stalled_checks(&mut self, now: Moment) {
        let serves = |id: &DatabaseId| {
            self.databases.readiness(id) == Readiness::Ready && self.cx.registry.live(id).is_some()
        };
        for database in self.state.checks.abandoned(serves) {
            if self.state.calls.len() < MAX_CALLS
                && let Some(call) = self.begin_check(0, database, false, now + DEFAULT_DEADLINE)
            {
                self.state.calls.detach(call);
                self.check(call, database, Need::Required, now);
            }
        }
    }

    /// Hands a call to the store.
    fn execute(&mut self, number: u64, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let database = call.database;
        let output = match &call.operation {
            _ if call.is_check_only() => {
                return self.finish_empty(number, Code::Done);
            }
            _ if now > call.deadline => {
                return self.finish_empty(number, Code::NotReady);
            }
            // The view changed during the quorum check.
            _ if call.is_conditional()
                && !self.state.deciders.decides(self.view(), &database)
                && !active(Mutation::FleetAllDecide) =>
            {
                return self.hold(number, database, now);
            }
            Operation::Read { payload, .. } => Output::Read(number, database, payload.clone()),
            Operation::Write { payload, .. } => {
                self.state.read_leases.wrote(database, now);
                Output::Commit(number, database, call.request, payload.clone())
            }
        };
        self.state.calls.release(number);
        self.cx.out.push(output);
    }

    /// Handles a read result or a refused write. If this node lost readiness during the read, the
    /// call is rerouted unless it allows stale data.
    pub(crate) fn answered(&mut self, number: u64, code: Code, payload: Bytes, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        if code == Code::Unconfirmed {
            let answer = Answer {
                dot: crate::replay::contested_dot(&payload),
                reason: Some(UnconfirmedReason::Views),
                ..Answer::plain(self.cx.me, NOTHING)
            };
            return self.finish(number, code, answer);
        }
        let strict = matches!(call.operation, Operation::Read { stale, confirmed, .. } if !stale || confirmed);
        if strict
            && !code.is_retried()
            && self.databases.readiness(&call.database) != Readiness::Ready
            && !active(Mutation::FleetStaleServes)
        {
            return self.route(number, now);
        }
        if code == Code::NotReady && self.state.calls.unable(number) {
            return self.route(number, now);
        }
        self.finish(number, code, Answer::plain(self.cx.me, payload));
    }

    /// The write is committed; `Durable` reports when it is on disk.
    pub(crate) fn committed(&mut self, number: u64, dot: Dot, payload: Bytes, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, deadline) = (call.database, call.deadline);
        let Operation::Write {
            durability,
            conditional,
            ..
        } = call.operation
        else {
            return;
        };
        let durability = self.view().durability(&database, durability);
        let agreement = conditional
            .then(|| Agreement::new(self.cx.out.random() >> 1, self.cx.epoch, self.cx.me));
        let agreeing = agreement.as_ref().map(|agreement| {
            let cover = Cover {
                attempt: agreement.attempt,
                database,
                purpose: Purpose::Confirm,
                vv: [(dot.replica, dot.seq)].into_iter().collect(),
            };
            self.request_agreement(&cover);
            Box::new(Agreeing {
                cover,
                epoch: self.cx.epoch,
                asked: now,
            })
        });
        self.state.committed.insert(
            number,
            Committed {
                outcomes: payload,
                at: now,
                agreeing,
            },
        );
        self.state.calls.waits(number, now);
        self.cx
            .barrier
            .wait(database, dot, number, durability, deadline, agreement);
        // Otherwise a later acknowledgement releases the write.
        if self
            .cx
            .barrier
            .acked(&database, &self.cx.me)
            .is_some_and(|vv| vv.covers(&dot))
        {
            self.settle(database);
        }
    }

    /// The write changed nothing, and is confirmed once the state that it saw is.
    pub(crate) fn unchanged(
        &mut self,
        number: u64,
        merged: &VersionVector,
        payload: Bytes,
        now: Moment,
    ) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, deadline) = (call.database, call.deadline);
        let Operation::Write { durability, .. } = call.operation else {
            return;
        };
        let durability = self.view().durability(&database, durability);
        self.state.committed.insert(
            number,
            Committed {
                outcomes: payload,
                at: now,
                agreeing: None,
            },
        );
        self.state.calls.waits(number, now);
        let mut holders = self.view().ready_holders(&database);
        holders.extend(self.state.read_leases.holders(self.cx, &database));
        self.cx
            .barrier
            .wait_for_all(database, merged, &holders, number, durability, deadline);
        self.settle(database);
    }

    fn request_agreement(&mut self, cover: &Cover) {
        for peer in self.view().ready_holders(&cover.database) {
            if peer != self.cx.me {
                self.cx.out.send(peer, Frame::Cover(cover.clone()));
            }
        }
    }

    /// Repeats agreement requests for waiting conditional writes: a frame may be lost, or a holder
    /// may have become ready.
    fn retry_agreement(&mut self, now: Moment) {
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        let mut due = Vec::new();
        for write in self
            .state
            .committed
            .values_mut()
            .flat_map(|it| &mut it.agreeing)
        {
            // A write of a term that has ended cannot be retried until the remaining holders have responded.
            let current = write.epoch == view.cx.epoch
                && self.state.deciders.decides(view, &write.cover.database);
            let interval = if current {
                view.cx.options.claims.ask_again
            } else {
                CHECK_RETRY
            };
            if now >= write.asked + interval {
                write.asked = now;
                due.push(write.cover.clone());
            }
        }
        for cover in due {
            self.request_agreement(&cover);
        }
    }

    /// Records a holder's endorsement of this node, or its agreement to a conditional write.
    pub(super) fn covered(&mut self, from: PeerId, answer: &CoverAnswer) {
        self.state.deciders.endorsement(self.cx, from, answer);
        if answer.verdict == wire::Verdict::Yes {
            let CoverAnswer {
                database,
                attempt,
                epoch,
                decider,
                ..
            } = *answer;
            self.cx
                .barrier
                .agreed(&database, from, attempt, epoch, decider);
            self.settle(database);
        }
    }

    /// This node now reports the higher W, which promises that it confirms no more default writes with the lower one.
    pub(super) fn raise_waiting_writes(&mut self, database: DatabaseId) {
        let is_default = |number| {
            self.state.calls.get(number).is_some_and(|call| {
                matches!(
                    call.operation,
                    Operation::Write {
                        durability: None,
                        ..
                    }
                )
            })
        };
        let durability = self.view().durability(&database, None);
        self.cx
            .barrier
            .raise(&database, durability.needed(), is_default);
    }

    /// Completes the writes that the acknowledgements now cover.
    pub(crate) fn settle(&mut self, database: DatabaseId) {
        if self.cx.barrier.waiting(&database) == 0 {
            return;
        }
        let holders = self.view().ready_holders(&database);
        let required = self.state.read_leases.holders(self.cx, &database);
        for (call, outcome) in
            self.cx
                .barrier
                .settle_with(&database, &holders, self.cx.membership.live(), &required)
        {
            self.outcome(call, outcome);
        }
    }

    /// Fails the writes that wait in a database that is about to be deleted.
    pub(super) fn abort_writes(&mut self, database: &DatabaseId) {
        for (call, outcome) in self.cx.barrier.dropped(database) {
            self.outcome(call, outcome);
        }
    }

    /// Whether another holder may have decided conditions while this conditional write waited. Agreement does not rule that out:
    /// a view that returns has the same epoch as before.
    fn may_have_rival(&self, number: u64) -> bool {
        let Some(Committed {
            at,
            agreeing: Some(write),
            ..
        }) = self.state.committed.get(&number)
        else {
            return false;
        };
        !active(Mutation::FleetAllDecide)
            && (self.cx.last >= *at + self.cx.options.membership.suspect_after
                || !self
                    .state
                    .deciders
                    .decides(self.view(), &write.cover.database))
    }

    fn outcome(&mut self, number: u64, outcome: Outcome) {
        if outcome.unconfirmed.is_none()
            && !outcome.short
            && outcome.holders.len() > 1
            && self.may_have_rival(number)
        {
            // The caller's retry passes a new quorum check, and then the check in `replay`.
            return self.finish_empty(number, Code::Broken);
        }
        let payload = self
            .state
            .committed
            .remove(&number)
            .map_or(NOTHING, |write| {
                self.state
                    .barrier_times
                    .observe(self.cx.last.saturating_sub(write.at));
                write.outcomes
            });
        let code = if outcome.unconfirmed.is_some() {
            Code::Unconfirmed
        } else {
            Code::Done
        };
        let answer = Answer {
            served_by: self.cx.me,
            stale: false,
            dot: outcome.dot,
            holders: outcome.holders,
            reason: outcome
                .unconfirmed
                .or(outcome.short.then_some(UnconfirmedReason::Deadline)),
            payload,
        };
        self.finish(number, code, answer);
    }

    /// Handles the response to a forwarded call.
    pub(crate) fn replied(
        &mut self,
        from: PeerId,
        call: u64,
        code: Code,
        body: Bytes,
        now: Moment,
    ) {
        if code == Code::Underway {
            return self.state.calls.is_underway(call, from);
        }
        match self.state.calls.answered(call, from, code) {
            None => {}
            Some(true) => self.route(call, now),
            Some(false) => match Answer::decode(body) {
                Ok(answer) => self.finish(call, code, answer),
                Err(_) => self.finish(call, Code::Broken, Answer::plain(from, NOTHING)),
            },
        }
    }

    /// Reroutes the calls that were forwarded over a connection that closed.
    pub(super) fn disconnected(&mut self, peer: &PeerId, now: Moment) {
        // A full check finds the member's unconfirmed writes before their retries commit.
        if self.cx.membership.is_member(peer) {
            self.state.read_leases.release_all();
        }
        for call in self.state.calls.lost(peer) {
            self.route(call, now);
        }
    }

    /// Moves calls away from holders that do not respond.
    pub(super) fn fail_over(&mut self, now: Moment) {
        for database in self.state.calls.databases() {
            if self.state.is_blocked(&database) {
                self.cx.reconcile.want(database);
            }
        }
        for call in self.forwarder().monitor(now) {
            self.state.calls.abandon(call);
            self.route(call, now);
        }
    }

    /// Fails calls at their deadline and reroutes forwarded calls that timed out.
    pub(crate) fn expire(&mut self, now: Moment) {
        // Writes may have waited for a read lease to expire.
        for database in self.state.calls.databases().collect::<Vec<_>>() {
            self.settle(database);
        }
        let (registry, this) = (&self.cx.registry, &self.cx.me);
        let ready = |database: &DatabaseId| {
            let claims = registry
                .claims(database)
                .iter()
                .filter(|(_, claim)| claim.state == ClaimState::Ready);
            claims.map(|(peer, _)| *peer).chain([*this]).collect()
        };
        for (_, call, outcome) in self.cx.barrier.expire(now, ready) {
            self.outcome(call, outcome);
        }
        let (late, ended) = self.state.calls.late(now);
        for call in late {
            self.route(call, now);
        }
        for (peer, call) in self.state.calls.underway(now) {
            self.cx.out.send(
                peer,
                Frame::Reply {
                    call,
                    code: Code::Underway,
                    body: NOTHING,
                },
            );
        }
        for call in ended {
            let code = if self.state.calls.is_unknown(call) {
                Code::Broken
            } else {
                Code::NotReady
            };
            self.finish_empty(call, code);
        }
    }

    pub(super) fn housekeeping(&mut self, now: Moment) {
        self.state.read_leases.prune(now);
        self.retry_agreement(now);
        self.probe_stalled_checks(now);
    }

    /// Ends a call at this node without a result.
    fn finish_empty(&mut self, number: u64, code: Code) {
        self.finish(number, code, Answer::plain(self.cx.me, NOTHING));
    }

    fn finish(&mut self, number: u64, code: Code, mut answer: Answer) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        // An unanswered earlier attempt may have committed, so the outcome is unknown.
        let unknown = code.is_unwritten() && self.state.calls.was_broken(number) && call.is_write();
        let code = if unknown { Code::Broken } else { code };
        if unknown {
            answer.payload = NOTHING;
        }
        // A delete that found nothing leaves no request record to stop its earlier attempt, so its outcome is still open.
        let open = code == Code::Done && answer.dot.is_none() && call.may_be_written_late();
        if open {
            answer.reason = Some(UnconfirmedReason::Deadline);
        }
        let strict = |asked| {
            matches!(
                self.view().durability(&call.database, asked),
                Durability::Require(_)
            )
        };
        let code = match call.operation {
            Operation::Write { durability, .. } if open && strict(durability) => Code::Unconfirmed,
            _ => code,
        };
        answer.stale |= call.here
            && answer.served_by == self.cx.me
            && self.databases.readiness(&call.database) != Readiness::Ready;
        self.forwarder().withdraw(number);
        let origins = self.state.calls.end(number);
        for (answer, origin) in std::iter::repeat_n(answer, origins.len()).zip(origins) {
            self.reply(origin, code, answer);
        }
        self.state.committed.remove(&number);
    }

    pub(crate) fn reply(&mut self, origin: Origin, code: Code, answer: Answer) {
        self.cx.out.push(match origin {
            Origin::Here(token) => Output::Reply(token, code, answer),
            Origin::Member(peer, call) => {
                let body = answer.encode();
                Output::Send(peer, Frame::Reply { call, code, body })
            }
        });
    }
}

impl From<Refused> for Code {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotEnoughHolders { .. } => Self::NotEnoughHolders,
            Refused::MoreThanHolders { .. } | Refused::TooManyWaiting => Self::Refused,
        }
    }
}
