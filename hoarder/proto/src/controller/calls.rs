//! The life of a call: routing, quorum check, execution, barrier and response.

use bytes::Bytes;
use crdt::mutation::{Defect, Mutation, active};
use crdt::{DatabaseId, Dot, RequestId, VersionVector};
use kvdb_proto::PeerId;

use super::quorum::Need;
use super::{Controller, Output};
use crate::barrier::{Agreement, Durability, Outcome, Refused, UnconfirmedReason, admit, left};
use crate::claims::{Holding, Readiness};
use crate::limits::{CHECK_RETRY, MAX_CALLS, WAY_BACK};
use crate::registry::{Claim, ClaimState};
use crate::routing::{Begun, NOTHING, Origin, Route};
use crate::wire::{Answer, Code, Cover, Frame, Operation, Purpose, Refusal};
use crate::{Epoch, Moment};

/// A committed conditional write that waits for the other holders to agree.
#[derive(Debug)]
pub(super) struct Agreeing {
    cover: Cover,
    epoch: Epoch,
    committed: Moment,
    asked: Moment,
}

impl Controller {
    pub(super) fn call(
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

    /// Runs the quorum check for a reader of the local replica. The reply is `Done` if the replica may be read.
    pub fn check_read(
        &mut self,
        token: u64,
        database: DatabaseId,
        confirmed: bool,
        deadline: Moment,
        now: Moment,
    ) -> Vec<Output> {
        self.notice_pause(now);
        if let Some(call) = self.begin_check(token, database, confirmed, deadline) {
            self.route(call, now);
        }
        std::mem::take(&mut self.out)
    }

    pub(super) fn begin_check(
        &mut self,
        token: u64,
        database: DatabaseId,
        confirmed: bool,
        deadline: Moment,
    ) -> Option<u64> {
        let request = RequestId(u128::from(self.id()).to_be_bytes());
        let operation = Operation::Read {
            stale: false,
            confirmed,
            payload: NOTHING,
        };
        let call = self.begin_call(Origin::Here(token), request, database, operation, deadline)?;
        self.calls.check_only(call);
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
            *asked = Some(self.durability(&database, None))
                .filter(|durability| *durability == Durability::Local);
        }
        if self.registry.live(&database).is_none() {
            // An unknown database may not have replicated here yet; only a drop is final.
            let code = if self.registry.is_dropped(&database) || self.store_checked {
                Code::NoDatabase
            } else {
                Code::NotReady
            };
            self.reply(origin, code, Answer::plain(self.me, NOTHING));
            return None;
        }
        match self
            .calls
            .begin(origin, request, database, operation, deadline)
        {
            Begun::New(call) => Some(call),
            Begun::Joined => None,
            Begun::Full => {
                let cause =
                    format!("reached the limit of {MAX_CALLS} concurrent calls; retry later");
                let refusal = Refusal::Busy { cause }.encode();
                self.reply(origin, Code::Refused, Answer::plain(self.me, refusal));
                None
            }
        }
    }

    pub(super) fn route(&mut self, number: u64, now: Moment) {
        if !self.is_member() {
            // The members would reject this node's calls, and its copies are stale.
            return self.finish_empty(number, Code::NotReady);
        }
        let Some(call) = self.calls.get(number) else {
            return;
        };
        let (database, request) = (call.database, call.request);
        let going = self.databases.holding_is(&database, Holding::is_going);
        let readiness = if going {
            Readiness::Leaving
        } else {
            self.readiness(&database)
        };
        // A read that accepts a stale copy, and a write that asks for one disk, never wait for the network if they can help it.
        let local = match call.operation {
            Operation::Read {
                stale, confirmed, ..
            } => stale && !confirmed,
            Operation::Write {
                stale, durability, ..
            } => stale && durability == Some(Durability::Local) && self.is_isolated(now),
        };
        let here = readiness == Readiness::Ready || (readiness == Readiness::Stale && local);
        // Finding the other holders costs more than all the rest.
        let (holders, decider) = if here && self.calls.is_plain(number) {
            (Vec::new(), None)
        } else {
            // A write sent into silence could never be reported as not written.
            let mut holders = self.forwarding_order(&database);
            holders.retain(|peer| self.is_reachable(peer));
            let decider = self.decider(&database);
            (holders, decider.filter(|peer| self.is_reachable(peer)))
        };
        match self
            .calls
            .route(number, self.me, readiness, &holders, decider, now)
        {
            Route::End(code) => match self.is_deserted(now).then(|| self.admit(number, now)) {
                Some(Err(refused)) => self.refuse_write(number, refused),
                _ => self.finish_empty(number, code),
            },
            Route::Forward(peer) => self.forward(number, peer, request, now),
            Route::Here { stale } => self.serve(number, stale, now),
        }
    }

    fn forward(&mut self, number: u64, peer: PeerId, request: RequestId, now: Moment) {
        let Some(call) = self.calls.get(number) else {
            return;
        };
        let frame = Frame::Call {
            call: number,
            epoch: self.epoch,
            // Leave time for the holder's response, which is more informative than a timeout.
            deadline_ms: left(
                call.deadline
                    .saturating_sub(WAY_BACK.min(call.deadline.saturating_sub(now) / 4)),
                now,
            ),
            request: request.0,
            database: call.database,
            body: call.operation.encode(),
        };
        self.send(peer, frame);
    }

    /// Takes a call through admission, takeover and quorum check, as far as it needs them.
    fn serve(&mut self, number: u64, stale_copy: bool, now: Moment) {
        if let Err(refused) = self.admit(number, now) {
            return self.refuse_write(number, refused);
        }
        let Some(call) = self.calls.get(number) else {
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
                let durability = self.durability(&database, durability);
                let strict = matches!(durability, Durability::Require(_)) && !attempt;
                let reachable = self.reachable_holders(&database);
                if strict && reachable < usize::from(durability.needed()) {
                    // If only one of this node's links is cut, another holder can confirm the write.
                    let detour = reachable > 1
                        && self.serving(&database).len() >= usize::from(durability.needed());
                    if detour && !conditional && call.may_forward() && self.calls.unable(number) {
                        return self.route(number, now);
                    }
                    return self.hold(number, database, now);
                }
                if conditional
                    && !active(Mutation::FleetAllDecide)
                    && !self.take_over(database, now)
                {
                    return self.hold(number, database, now);
                }
                let quorum = self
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

    /// Keeps a write uncommitted until the database is next reconciled. If it times out, the caller knows it was not written.
    fn hold(&mut self, number: u64, database: DatabaseId, now: Moment) {
        self.calls.hold(number, now);
        self.databases.entry(database).held.push(number);
    }

    /// Hands a call to the store.
    pub(super) fn execute(&mut self, number: u64, now: Moment) {
        let Some(call) = self.calls.get(number) else {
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
                && !self.decides(&database)
                && !active(Mutation::FleetAllDecide) =>
            {
                return self.hold(number, database, now);
            }
            Operation::Read { payload, .. } => Output::Read(number, database, payload.clone()),
            Operation::Write { payload, .. } => {
                self.read_leases.wrote(database, now);
                Output::Commit(number, database, call.request, payload.clone())
            }
        };
        self.calls.release(number);
        self.out.push(output);
    }

    /// Refuses a write that has no prospect of being confirmed.
    fn admit(&self, number: u64, now: Moment) -> Result<(), Refused> {
        let Some(call) = self.calls.get(number) else {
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
        let durability = self.durability(database, *durability);
        let ready = self.able(database, now);
        let enough = *attempt || ready >= usize::from(durability.needed());
        let joining = if enough {
            usize::from(*attempt)
        } else {
            self.prospects(database, now)
        };
        let holders = self.holders_of(database);
        let waiting = self.barrier.waiting(database);
        admit(durability, holders, ready, joining, waiting)
    }

    fn refuse_write(&mut self, number: u64, refused: Refused) {
        let answer = Answer::plain(self.me, Refusal::from(refused).encode());
        self.finish(number, refused.into(), answer);
    }

    /// Whether a claimant has been dead too long to be expected to confirm a write.
    fn is_gone(&self, peer: &PeerId, now: Moment) -> bool {
        let grace = self.options.membership.suspect_after + self.options.beat_interval;
        self.is_dead_for(peer, grace, now)
    }

    /// Whether this node is isolated, and not merely resuming from a pause. Calls that need a quorum then fail at once.
    #[must_use]
    pub fn is_deserted(&self, now: Moment) -> bool {
        self.is_isolated(now)
            && self
                .membership
                .others()
                .all(|peer| self.is_gone(&peer, now))
    }

    /// How many holders may confirm a write.
    fn able(&self, database: &DatabaseId, now: Moment) -> usize {
        self.each_ready_holder(database)
            .filter(|peer| !self.is_gone(peer, now))
            .count()
    }

    /// The number of additional holders expected to become able to confirm. No member can join
    /// while fewer than half are live.
    fn prospects(&self, database: &DatabaseId, now: Moment) -> usize {
        if self.membership.is_frozen() {
            return 0;
        }
        // A lower quorum that is about to take effect is as good as another holder.
        if self
            .databases
            .is(database, |state| state.lowering.is_some())
        {
            return 1;
        }
        let claims = self.registry.claims(database);
        let joins = |claim: &Claim| claim.state == ClaimState::Joining;
        let joining = claims
            .iter()
            .filter(|(peer, claim)| joins(claim) && !self.is_gone(peer, now))
            .count();
        joining
            + self
                .desired(database)
                .iter()
                .filter(|peer| !claims.contains_key(peer))
                .count()
    }

    /// The durability of a write: its own, or else the database's with the write quorum in force.
    #[must_use]
    pub fn durability(&self, database: &DatabaseId, asked: Option<Durability>) -> Durability {
        asked.unwrap_or_else(|| {
            match self
                .registry
                .live(database)
                .map(|live| live.settings.durability)
            {
                Some(Durability::Require(_)) | None => {
                    Durability::Require(self.write_quorum(database))
                }
                Some(Durability::Prefer(_)) => Durability::Prefer(self.write_quorum(database)),
                Some(Durability::Local) => Durability::Local,
            }
        })
    }

    /// The write is committed; `Durable` reports when it is on disk.
    pub(super) fn committed(&mut self, number: u64, dot: Dot, payload: Bytes, now: Moment) {
        let Some(call) = self.calls.get(number) else {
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
        let durability = self.durability(&database, durability);
        let agreement =
            conditional.then(|| Agreement::new((self.random)() >> 1, self.epoch, self.me));
        if let Some(agreement) = &agreement {
            let vv: VersionVector = [(dot.replica, dot.seq)].into_iter().collect();
            let cover = Cover {
                attempt: agreement.attempt,
                database,
                purpose: Purpose::Confirm,
                vv,
            };
            self.request_agreement(number, cover, now);
        }
        self.payloads.insert(number, (payload, now));
        self.calls.waits(number, now);
        self.barrier
            .wait(database, dot, number, durability, deadline, agreement);
        // Otherwise a later acknowledgement releases the write.
        if self
            .barrier
            .acked(&database, &self.me)
            .is_some_and(|vv| vv.covers(&dot))
        {
            self.settle(database);
        }
    }

    /// There was nothing to write.
    pub(super) fn needless(
        &mut self,
        number: u64,
        merged: &VersionVector,
        payload: Bytes,
        now: Moment,
    ) {
        let Some(call) = self.calls.get(number) else {
            return;
        };
        let (database, deadline) = (call.database, call.deadline);
        let Operation::Write { durability, .. } = call.operation else {
            return;
        };
        let durability = self.durability(&database, durability);
        self.payloads.insert(number, (payload, now));
        self.calls.waits(number, now);
        let mut holders = self.ready_holders(&database);
        holders.extend(self.lease_holders(&database));
        self.barrier
            .wait_for_all(database, merged, &holders, number, durability, deadline);
        self.settle(database);
    }

    /// Handles a read result or a refused write. If this node lost readiness during the read, the
    /// call is rerouted unless it allows stale data.
    pub(super) fn answered(&mut self, number: u64, code: Code, payload: Bytes, now: Moment) {
        let Some(call) = self.calls.get(number) else {
            return;
        };
        if code == Code::Unconfirmed {
            let answer = Answer {
                dot: crate::replay::contested_dot(&payload),
                reason: Some(UnconfirmedReason::Views),
                ..Answer::plain(self.me, NOTHING)
            };
            return self.finish(number, code, answer);
        }
        let strict = matches!(call.operation, Operation::Read { stale, confirmed, .. } if !stale || confirmed);
        if strict
            && !code.is_retried()
            && self.readiness(&call.database) != Readiness::Ready
            && !active(Mutation::FleetStaleServes)
        {
            return self.route(number, now);
        }
        if code == Code::NotReady && self.calls.unable(number) {
            return self.route(number, now);
        }
        self.finish(number, code, Answer::plain(self.me, payload));
    }

    fn request_agreement(&mut self, call: u64, cover: Cover, now: Moment) {
        for peer in self.ready_holders(&cover.database) {
            if peer != self.me {
                self.send(peer, Frame::Cover(cover.clone()));
            }
        }
        self.agreeing
            .entry(call)
            .or_insert(Agreeing {
                cover,
                epoch: self.epoch,
                committed: now,
                asked: now,
            })
            .asked = now;
    }

    /// Repeats agreement requests for waiting conditional writes: a frame may be lost, or a holder
    /// may have become ready.
    pub(super) fn retry_agreement(&mut self, now: Moment) {
        // A write of a term that has ended cannot be retried until the remaining holders have responded.
        let current =
            |write: &Agreeing| write.epoch == self.epoch && self.decides(&write.cover.database);
        let again = |write| {
            if current(write) {
                self.options.claims.ask_again
            } else {
                CHECK_RETRY
            }
        };
        let due = self
            .agreeing
            .iter()
            .filter(|(_, write)| now >= write.asked + again(write));
        for (call, cover) in due
            .map(|(call, write)| (*call, write.cover.clone()))
            .collect::<Vec<_>>()
        {
            self.request_agreement(call, cover, now);
        }
    }

    /// Completes the writes that the acknowledgements now cover.
    pub(super) fn settle(&mut self, database: DatabaseId) {
        if self.barrier.waiting(&database) == 0 {
            return;
        }
        let holders = self.ready_holders(&database);
        let required = self.lease_holders(&database);
        for (call, outcome) in
            self.barrier
                .settle_with(&database, &holders, self.membership.live(), &required)
        {
            self.outcome(call, outcome);
        }
    }

    /// Whether another holder may have decided conditions while this conditional write waited. Agreement does not rule that out:
    /// a view that returns has the same epoch as before.
    fn may_have_rival(&self, number: u64) -> bool {
        let suspect_after = self.options.membership.suspect_after;
        self.agreeing.get(&number).is_some_and(|write| {
            !active(Mutation::FleetAllDecide)
                && (self.last >= write.committed + suspect_after
                    || !self.decides(&write.cover.database))
        })
    }

    pub(super) fn outcome(&mut self, number: u64, outcome: Outcome) {
        if outcome.unconfirmed.is_none()
            && !outcome.short
            && outcome.holders.len() > 1
            && self.may_have_rival(number)
        {
            // The caller's retry passes a new quorum check, and then the check in `replay`.
            return self.finish_empty(number, Code::Broken);
        }
        let payload = self
            .payloads
            .remove(&number)
            .map_or(NOTHING, |(payload, committed)| {
                self.barrier_times
                    .observe(self.last.saturating_sub(committed));
                payload
            });
        let code = if outcome.unconfirmed.is_some() {
            Code::Unconfirmed
        } else {
            Code::Done
        };
        let answer = Answer {
            served_by: self.me,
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

    /// Fails calls at their deadline and reroutes forwarded calls that timed out.
    pub(super) fn expire(&mut self, now: Moment) {
        let (registry, this) = (&self.registry, &self.me);
        let ready = |database: &DatabaseId| {
            let claims = registry
                .claims(database)
                .iter()
                .filter(|(_, claim)| claim.state == ClaimState::Ready);
            claims.map(|(peer, _)| *peer).chain([*this]).collect()
        };
        for (_, call, outcome) in self.barrier.expire(now, ready) {
            self.outcome(call, outcome);
        }
        let (late, ended) = self.calls.late(now);
        for call in late {
            self.route(call, now);
        }
        for (peer, call) in self.calls.underway(now) {
            self.send(
                peer,
                Frame::Reply {
                    call,
                    code: Code::Underway,
                    body: NOTHING,
                },
            );
        }
        for call in ended {
            let code = if self.calls.is_unknown(call) {
                Code::Broken
            } else {
                Code::NotReady
            };
            self.finish_empty(call, code);
        }
        self.advance_changes(now);
    }

    /// Handles the response to a forwarded call.
    pub(super) fn replied(
        &mut self,
        from: PeerId,
        call: u64,
        code: Code,
        body: Bytes,
        now: Moment,
    ) {
        if code == Code::Underway {
            return self.calls.is_underway(call, from);
        }
        match self.calls.answered(call, from, code) {
            None => {}
            Some(true) => self.route(call, now),
            Some(false) => match Answer::decode(body) {
                Ok(answer) => self.finish(call, code, answer),
                Err(_) => self.finish(call, Code::Broken, Answer::plain(from, NOTHING)),
            },
        }
    }

    /// Ends a call at this node without a result.
    fn finish_empty(&mut self, number: u64, code: Code) {
        self.finish(number, code, Answer::plain(self.me, NOTHING));
    }

    pub(super) fn finish(&mut self, number: u64, code: Code, mut answer: Answer) {
        let Some(call) = self.calls.get(number) else {
            return;
        };
        // An unanswered earlier attempt may have committed, so the outcome is unknown.
        let unknown = code.is_unwritten() && self.calls.was_broken(number) && call.is_write();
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
                self.durability(&call.database, asked),
                Durability::Require(_)
            )
        };
        let code = match call.operation {
            Operation::Write { durability, .. } if open && strict(durability) => Code::Unconfirmed,
            _ => code,
        };
        answer.stale |= call.here
            && answer.served_by == self.me
            && self.readiness(&call.database) != Readiness::Ready;
        self.withdraw(number);
        let origins = self.calls.end(number);
        for (answer, origin) in std::iter::repeat_n(answer, origins.len()).zip(origins) {
            self.reply(origin, code, answer);
        }
        self.payloads.remove(&number);
        self.agreeing.remove(&number);
    }

    pub(super) fn reply(&mut self, origin: Origin, code: Code, answer: Answer) {
        self.out.push(match origin {
            Origin::Here(token) => Output::Reply(token, code, answer),
            Origin::Member(peer, call) => {
                let body = answer.encode();
                Output::Send(peer, Frame::Reply { call, code, body })
            }
        });
    }
}
