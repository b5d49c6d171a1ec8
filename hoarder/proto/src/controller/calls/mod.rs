//! The life of a call: routing, quorum check, execution, barrier and response.
//!
//! A put passes through [`CallPath::route`], `serve`, `check` (see [`quorum`]), `execute` and
//! [`confirmation`]. For a conditional write, [`paxos`] takes the place of the commit. For a plain one,
//! another holder may perform the check and the commit (see [`delegator`]).

mod committer;
mod confirmation;
mod decider;
mod delegator;
mod forwarding;
mod paxos;
mod quorum;
mod read_lease;
mod state;

use bytes::Bytes;
use crdt::internal::refusal_id;
use crdt::mutation::{Defect, Mutation, active};
use crdt::{DatabaseId, Dot, RequestId, VersionVector, WriteRefusal};
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::context::{Context, Leases};
use super::holdings::{Databases, Diagnosis, Obstacles, View};
use crate::agreement::{self, Done, Kind};
use crate::barrier::{Durability, Refused, UnconfirmedReason, admit};
use crate::claims::{Holding, Readiness};
use crate::limits::{DEFAULT_DEADLINE, MAX_CALLS, MAX_REROUTED_BYTES};
use crate::registry::FORMAT_2_LEVEL;
use crate::routing::{Begun, Call, Check, NOTHING, Origin, Route};
use crate::wire::ops::decode_write;
use crate::wire::{Answer, Code, Delegation, Frame, Message, Operation, Refusal, Report};
use crate::{Input, Moment, Output};

use confirmation::Confirmer;
use forwarding::Forwarder;
use paxos::Paxos;
use quorum::{Need, Verdict};
use state::Inspecting;

pub(crate) use delegator::Batch;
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

    /// Runs a step of the confirmation, and responds to the calls that it has ended.
    pub(super) fn confirm(&mut self, step: impl FnOnce(&mut Confirmer<'_>)) {
        let mut confirmer = Confirmer {
            state: self.state,
            databases: self.databases,
            cx: self.cx,
            ended: Vec::new(),
        };
        step(&mut confirmer);
        for (call, code, answer) in confirmer.ended {
            self.finish(call, code, answer);
        }
    }

    /// Runs a step of the agreement, and continues the calls that it has decided or given up.
    fn paxos<T>(&mut self, step: impl FnOnce(&mut Paxos<'_>) -> T) -> T {
        let CallState {
            paxos: state,
            calls,
            ..
        } = &mut *self.state;
        let result = step(&mut Paxos {
            state,
            calls,
            databases: self.databases,
            cx: self.cx,
        });
        let now = self.cx.last;
        for proposal in std::mem::take(&mut self.state.paxos.chosen) {
            for response in proposal.responses {
                match response {
                    Input::Committed(call, dot, payload) => self.committed(call, dot, payload, now),
                    Input::Needless(call, _, payload) => {
                        self.unchanged(call, &proposal.merged, payload);
                    }
                    Input::Answered(call, Code::Refused, payload) => {
                        self.confirm(|it| {
                            it.await_state(call, &proposal.merged, Some(Code::Refused), payload);
                        });
                    }
                    Input::Answered(call, code, payload) => self.answered(call, code, payload, now),
                    _ => {}
                }
            }
        }
        for (call, is_unable) in std::mem::take(&mut self.state.paxos.released) {
            if is_unable {
                self.state.calls.unable(call);
            }
            self.route(call, now);
        }
        result
    }

    /// Whether a call is decided by agreement. A conditional write that asks for less than the write quorum does without it while
    /// too few holders are reachable, and is then judged by one holder's copy.
    fn needs_agreement(&self, call: &Call) -> bool {
        let Operation::Write {
            conditional: true,
            durability,
            attempt,
            ..
        } = call.operation
        else {
            return false;
        };
        let database = &call.database;
        let is_strict = matches!(
            self.view().durability(database, durability),
            Durability::Require(needed) if !attempt && needed >= self.databases.write_quorum(database)
        );
        self.cx.is_upgraded_to_format_2
            && (is_strict
                || self.view().reachable_holders(database) >= paxos::quorum(self.cx, database))
    }

    pub(super) fn message(&mut self, from: PeerId, database: DatabaseId, message: Message) {
        self.paxos(|it| it.receive(from, database, message));
    }

    /// This node's disk has more blocks.
    pub(super) fn synced(&mut self, database: DatabaseId, now: Moment) {
        self.advance_check(database, now);
        self.paxos(|it| it.synced(database));
        self.advance_committer();
    }

    pub(super) fn advance_committer(&mut self) {
        self.state
            .committer
            .advance(self.cx, self.databases, self.leases);
    }

    /// Queues a write for another holder, if that can take the place of its quorum check. Only the first attempt is delegated.
    fn delegate(&mut self, number: u64, database: DatabaseId, now: Moment) -> bool {
        let is_eligible = |call: &Call| {
            let Operation::Write {
                durability,
                conditional: false,
                payload,
                ..
            } = &call.operation
            else {
                return false;
            };
            call.may_forward()
                && call.delegate.is_none()
                && payload.len() <= MAX_REROUTED_BYTES
                && self.view().durability(&database, *durability).needed() > 1
        };
        // This node confirms only once it has the block, which a full disk may refuse.
        let own = self.cx.impairments.of(&self.cx.me, &database);
        if !self.cx.is_upgraded_to_format_2
            || own.is_some_and(|it| it.impact >= Impact::Full)
            || self.cx.clock.is_disputed()
            || self.cx.read_quorum(&database) > 2
            || self.state.calls.was_broken(number)
            || !self.state.calls.get(number).is_some_and(is_eligible)
        {
            return false;
        }
        // The write waits for the holders of read leases anyway, and the decider needs one.
        let (leased, decider) = (
            self.state.read_leases.holders(self.cx, &database),
            self.state.paxos.deciders.get(&database),
        );
        let rank = |peer: &PeerId, is_distant| {
            (is_distant && leased.contains(peer), Some(*peer) == decider)
        };
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        let has_lease = self.leases.covers(
            self.cx,
            &database,
            self.databases.write_quorum(&database),
            now,
        );
        let Some(to) = self
            .state
            .delegator
            .offer(view, (number, database), has_lease, rank)
        else {
            return false;
        };
        self.leases.renew(self.cx, now, now);
        self.state.read_leases.wrote(database, Some(to), now);
        self.state.calls.delegate(number, to);
        true
    }

    pub(super) fn send_batch(&mut self, batch: Batch, now: Moment) {
        let reports = [batch.database, self.cx.registry_id].map(|it| self.view().report(&it));
        for call in self
            .state
            .delegator
            .send(self.cx, &mut self.state.calls, batch, reports)
        {
            self.route(call, now);
        }
    }

    /// Handles a message about delegated writes. Returns what a response shows to be on the sender's disk.
    pub(super) fn delegation(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        message: Delegation,
        now: Moment,
    ) -> Option<(DatabaseId, VersionVector)> {
        let (id, mut durable, verdicts) = match message {
            Delegation::Request {
                id,
                expires,
                checked,
                writes,
            } => {
                let CallState {
                    committer, calls, ..
                } = &mut *self.state;
                committer.request(
                    self.cx,
                    calls,
                    (from, id, database),
                    (checked, expires),
                    writes,
                );
                return None;
            }
            Delegation::Response {
                id,
                durable,
                verdicts,
            } => (id, durable, verdicts),
        };
        let (batch, report) = self.state.delegator.responded(from, id)?;
        durable.merge(&report);
        let acknowledged = (!verdicts.is_empty()).then(|| (batch.database, durable.clone()));
        let refused = std::iter::repeat((Code::NotReady, None, NOTHING));
        for (call, (code, dot, payload)) in batch
            .calls
            .into_iter()
            .zip(verdicts.into_iter().chain(refused))
        {
            if code != Code::Broken {
                self.state.calls.resolved(call);
            }
            match (code, dot) {
                (Code::Done, Some(dot)) => self.committed(call, dot, payload, now),
                (Code::Done, None) => self.unchanged(call, &durable, payload),
                (Code::Refused, _) => self.answered(call, code, payload, now),
                _ => {
                    for call in self
                        .state
                        .delegator
                        .avoid(from, now)
                        .into_iter()
                        .chain([call])
                    {
                        self.route(call, now);
                    }
                }
            }
        }
        acknowledged
    }

    pub(super) fn task_done(&mut self, done: Done, now: Moment) {
        let Some((call, purpose)) = self.state.inspections.remove(&done.id) else {
            return self.paxos(|it| it.done(done));
        };
        match (purpose, done.outcome) {
            (Inspecting::WriteBack(code, payload), agreement::Outcome::Inspected(found)) => {
                self.confirm(|it| it.await_state(call, &found.merged, Some(code), payload));
            }
            (Inspecting::Request(_), agreement::Outcome::Recorded(true)) => {
                self.state.calls.mark_recorded(call);
                self.route(call, now);
            }
            (Inspecting::Request(impact), agreement::Outcome::Recorded(false)) => {
                self.refuse_impaired(call, done.database, impact);
            }
            (Inspecting::Clock, agreement::Outcome::Inspected(found))
                if found
                    .expiry
                    .is_none_or(|it| self.cx.clock.is_surely_before(it, now)) =>
            {
                self.execute(call, now);
            }
            _ => {
                self.state.calls.unable(call);
                self.route(call, now);
            }
        }
    }

    fn inspect(&mut self, call: u64, database: DatabaseId, purpose: Inspecting) {
        let task = self.cx.out.task(database, Kind::Inspect);
        self.state.inspections.insert(task, (call, purpose));
    }

    /// Ends a confirmed read once all that it may have seen is on a write quorum, so that no later read sees less.
    pub(super) fn write_back(
        &mut self,
        call: u64,
        database: DatabaseId,
        code: Code,
        payload: Bytes,
    ) {
        if matches!(
            self.view().durability(&database, None),
            Durability::Require(_)
        ) && self.cx.local.level >= FORMAT_2_LEVEL
        {
            return self.inspect(call, database, Inspecting::WriteBack(code, payload));
        }
        self.finish(call, code, Answer::plain(self.cx.me, payload));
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
        if call.needs_authorization {
            return self.finish_empty(number, Code::NotReady);
        }
        let database = call.database;
        if let Some(impact) = self.obstacle(call).filter(|it| *it > Impact::Behind) {
            return self.refuse_impaired(number, database, impact);
        }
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
        } else if self.may_miss_revocation(call, now) {
            self.leases.renew(self.cx, now, now);
            return self.hold(number, database, now);
        } else if call.is_conditional() && self.cx.is_upgraded_to_format_2 {
            return self.route_conditional(number, readiness, now);
        } else {
            // A write sent into silence could never be reported as not written.
            let mut holders = forwarding_order(self.view(), &self.state.calls, &database);
            holders.retain(|peer| self.cx.is_reachable(peer));
            let decider = self.view().decider(&database);
            (holders, decider.filter(|peer| self.cx.is_reachable(peer)))
        };
        let route = self
            .state
            .calls
            .route(number, self.cx.me, readiness, &holders, decider, now);
        self.follow(number, route, now);
    }

    /// Whether a local write must wait for a registry lease before it is forwarded, since the holder cannot check its credential.
    /// A member that reaches too few others for a lease does not wait.
    fn may_miss_revocation(&self, call: &Call, now: Moment) -> bool {
        let (cx, database) = (&*self.cx, &call.database);
        if !call.is_write() || !call.may_forward() || cx.registry.access().is_empty() {
            return false;
        }
        let quorum = cx
            .registry
            .live(database)
            .map_or(1, |live| live.settings.write_quorum());
        !self.leases.covers(cx, database, quorum, now)
            && Leases::can_grant(cx, database, quorum, |peer| cx.is_reachable(peer))
    }

    fn route_conditional(&mut self, number: u64, readiness: Readiness, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, is_local, me) = (call.database, call.may_forward(), self.cx.me);
        let able = readiness == Readiness::Ready && !call.is_unable();
        let previous = self.state.paxos.deciders.get(&database);
        let decider = match self.state.paxos.deciders.choose(self.view(), call, able) {
            _ if able && (!self.needs_agreement(call) || active(Mutation::FleetAllDecide)) => {
                Some(me)
            }
            decider => decider,
        };
        let route = self
            .state
            .calls
            .route(number, me, readiness, &[], decider, now);
        match (route, decider) {
            (Route::End(code), Some(decider)) if !is_local => {
                // The response names the holder that the sender should try.
                return self.finish(number, code, Answer::plain(decider, NOTHING));
            }
            (Route::Forward(peer), _) => {
                if let Some(previous) = previous.filter(|it| *it != peer) {
                    self.cx.send(peer, database, &Message::Suspect(previous));
                }
                self.state.paxos.deciders.attempt(number, peer, now);
            }
            (Route::Here { .. }, _) if is_local => {
                self.state.paxos.deciders.attempt(number, me, now);
            }
            _ => {}
        }
        self.follow(number, route, now);
    }

    fn follow(&mut self, number: u64, route: Route, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, request) = (call.database, call.request);
        match (self.obstacle(call), route, &call.operation) {
            (None, ..) | (_, Route::Forward(_), _) => {}
            (Some(impact), Route::Here { .. }, Operation::Write { payload, .. }) => {
                let ops = decode_write(payload.clone()).unwrap_or_default();
                let ids = [Some(request), refusal_id(request, &ops)];
                let task = self
                    .cx
                    .out
                    .task(database, Kind::Lookup(ids.into_iter().flatten().collect()));
                self.state
                    .inspections
                    .insert(task, (number, Inspecting::Request(impact)));
                return self.state.calls.hold(number, now);
            }
            (Some(impact), ..) => return self.refuse_impaired(number, database, impact),
        }
        match route {
            Route::End(code) => match self.cx.is_deserted(now).then(|| self.admit(number, now)) {
                Some(Err(refused)) => self.refuse_write(number, refused),
                _ => self.finish_empty(number, code),
            },
            Route::Forward(peer) => {
                if !self.cx.registry.access().is_empty() {
                    self.leases.renew(self.cx, now, now);
                }
                self.forwarder().forward(number, peer, request, now);
            }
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
                        && (!conditional || self.cx.is_upgraded_to_format_2)
                        && call.may_forward()
                        && self.state.calls.unable(number)
                    {
                        return self.route(number, now);
                    }
                    return self.hold(number, database, now);
                }
                if conditional
                    && !self.cx.is_upgraded_to_format_2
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

    /// The impairment that rules out a call. A retry of a recorded request needs no space for values.
    fn obstacle(&self, call: &Call) -> Option<Impact> {
        if self.cx.impairments.is_empty() {
            return None;
        }
        let impact = Obstacles(self.view()).blocking(&call.database, &call.operation)?;
        (impact > Impact::Behind || !call.is_recorded).then_some(impact)
    }

    fn refuse_impaired(&mut self, number: u64, database: DatabaseId, impact: Impact) {
        if impact > Impact::NoSpace {
            return self.finish_empty(number, Code::NotReady);
        }
        let cause = Diagnosis(self.view()).no_space(&database, impact);
        let answer = Answer::plain(self.cx.me, Refusal::Full { cause }.encode());
        self.finish(number, Code::Refused, answer);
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
        self.paxos(|it| {
            it.review(*database);
            it.advance(*database);
        });
    }

    /// Executes a call once this node has every write that was confirmed before now.
    fn check(&mut self, call: u64, database: DatabaseId, need: Need, now: Moment) {
        self.state.calls.check_begins(
            call,
            Check {
                began: now,
                is_required: need != Need::BestEffort,
            },
        );
        let write_quorum = self.databases.write_quorum(&database);
        if need != Need::Unleased
            && (self.cx.read_quorum(&database) == 1 || self.use_read_lease(call, database, now))
            && self.leases.covers(self.cx, &database, write_quorum, now)
        {
            self.leases.renew(self.cx, now, now);
            self.state.checks.skipped(&database);
            return self.checked(call, database, now);
        }
        if need == Need::Required && self.delegate(call, database, now) {
            return;
        }
        let deadline = self.state.calls.get(call).map_or(now, |call| call.deadline);
        let left = deadline.saturating_sub(now);
        self.state.calls.hold(call, now);
        if self.state.checks.wait(call, database, need, left, now) {
            self.advance_check(database, now);
        }
    }

    fn checked(&mut self, call: u64, database: DatabaseId, now: Moment) {
        if self.cx.clock.is_disputed() {
            self.state.calls.hold(call, now);
            return self.inspect(call, database, Inspecting::Clock);
        }
        self.execute(call, now);
    }

    /// A lease covers only confirmed writes. Unless agreement decides them, conditional and forwarded writes also rely on the round
    /// to find unconfirmed attempts, and to leave time for a withdrawal.
    fn use_read_lease(&mut self, call: u64, database: DatabaseId, now: Moment) -> bool {
        let eligible = self.state.calls.get(call).is_some_and(|call| {
            !call.is_write()
                || (call.may_forward() && !call.is_conditional())
                || self.needs_agreement(call)
        });
        if eligible {
            let is_plain_write = self
                .state
                .calls
                .get(call)
                .is_some_and(|it| it.is_write() && !it.is_conditional());
            self.state
                .read_leases
                .renew(self.cx, database, is_plain_write, now);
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
        requested || self.paxos(|it| it.report(database, id, from, report))
    }

    pub(super) fn advance_check(&mut self, database: DatabaseId, now: Moment) {
        let CallState { checks, calls, .. } = &mut *self.state;
        let ended = checks.advance(self.cx, self.databases, self.leases, calls, database, now);
        for (call, verdict) in ended {
            match verdict {
                Verdict::Execute => self.checked(call, database, now),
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
            // It has moved on to another decider.
            _ if !call.here => return,
            Operation::Write { payload, .. } if self.needs_agreement(call) => {
                let write = (number, call.request, payload.clone());
                self.state.read_leases.wrote(database, None, now);
                self.state.calls.hold(number, now);
                return self.paxos(|it| it.propose(database, write));
            }
            // The view changed during the quorum check.
            _ if call.is_conditional()
                && !self.cx.is_upgraded_to_format_2
                && !self.state.deciders.decides(self.view(), &database) =>
            {
                return self.hold(number, database, now);
            }
            Operation::Read { payload, .. } => Output::Read(number, database, payload.clone()),
            Operation::Write { payload, .. } => {
                self.state.read_leases.wrote(database, None, now);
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
        if matches!(code, Code::Done | Code::Absent)
            && matches!(
                call.operation,
                Operation::Read {
                    confirmed: true,
                    ..
                }
            )
        {
            return self.write_back(number, call.database, code, payload);
        }
        if code == Code::NotReady && self.state.calls.unable(number) {
            return self.route(number, now);
        }
        self.finish(number, code, Answer::plain(self.cx.me, payload));
    }

    pub(crate) fn committed(&mut self, number: u64, dot: Dot, payload: Bytes, now: Moment) {
        self.confirm(|it| it.committed(number, dot, payload, now));
    }

    /// The write changed nothing, and is confirmed once the state that it saw is.
    pub(crate) fn unchanged(&mut self, number: u64, merged: &VersionVector, payload: Bytes) {
        self.confirm(|it| it.await_state(number, merged, None, payload));
    }

    pub(crate) fn settle(&mut self, database: DatabaseId) {
        self.confirm(|it| it.settle(database));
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
        let Some(reroutes) = self.state.calls.answered(call, from, code) else {
            return;
        };
        let answer = Answer::decode(body);
        if let Some(call) = self
            .state
            .calls
            .get(call)
            .filter(|call| call.is_conditional())
            && let Ok(answer) = &answer
            && (answer.served_by != from || !answer.holders.is_empty())
        {
            self.state
                .paxos
                .deciders
                .follow(call.database, answer.served_by);
        }
        match answer {
            _ if reroutes => self.route(call, now),
            Ok(answer) => self.finish(call, code, answer),
            Err(_) => self.finish(call, Code::Broken, Answer::plain(from, NOTHING)),
        }
    }

    /// Reroutes the calls that were forwarded over a connection that closed.
    pub(super) fn disconnected(&mut self, peer: &PeerId, now: Moment) {
        // A full check finds the member's unconfirmed writes before their retries commit.
        if self.cx.membership.is_member(peer) {
            self.state.read_leases.release_all();
        }
        let delegated = self.state.delegator.abandon(Some(peer), now);
        for call in self.state.calls.lost(peer).into_iter().chain(delegated) {
            self.route(call, now);
        }
    }

    /// A credential was removed. Returns the waiting writes to their callers, which may no longer be authorized.
    pub(super) fn reauthorize(&mut self) {
        for call in self.state.calls.deauthorize() {
            self.finish_empty(call, Code::NotReady);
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
        for call in self.state.delegator.abandon(None, now) {
            self.route(call, now);
        }
        self.advance_committer();
        self.state.read_leases.keep_alive(self.cx, self.leases, now);
        self.paxos(|it| it.tick(now));
    }

    /// Fails calls at their deadline and reroutes forwarded calls that timed out.
    pub(crate) fn expire(&mut self, now: Moment) {
        self.confirm(|it| it.expire(now));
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
        self.confirm(|it| it.retry_agreement(now));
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
        // An unanswered earlier attempt may have committed, so the outcome is unknown. A refusal that holders have agreed on rules
        // out every earlier proposal. Only a failed condition is recorded, and so also rules out attempts that are still in transit.
        let is_agreed = !answer.holders.is_empty();
        let is_recorded = || {
            let refusal = Refusal::decode(answer.payload.clone());
            matches!(refusal, Ok(Refusal::Write(WriteRefusal::Condition { .. })))
        };
        let unknown = code.is_unwritten()
            && self.state.calls.was_broken(number)
            && call.is_write()
            && !(is_agreed && (call.abandoned().next().is_none() || is_recorded()));
        let decider = is_agreed.then_some(answer.served_by);
        self.state
            .paxos
            .deciders
            .finish(number, call.database, decider, self.cx.last);
        let code = if unknown { Code::Broken } else { code };
        if unknown {
            answer.payload = NOTHING;
        }
        // In format version 1, a delete that found nothing leaves no request record to stop its earlier attempt.
        let open = code == Code::Done
            && answer.dot.is_none()
            && call.may_be_written_late()
            && !self.cx.is_upgraded_to_format_2;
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
