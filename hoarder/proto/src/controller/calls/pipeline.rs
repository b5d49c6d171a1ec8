//! Takes groups of calls through their [`Phase`]s. The decisions for a group's first call hold for all of it.
//!
//! A step returns the next phase, or `None` if the group has ended or must wait. A later input queues a waiting group again, so steps never
//! recurse.

use bytes::Bytes;
use crdt::DatabaseId;
use crdt::internal::{Flaw, refusal_id};
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::confirmation::Confirmer;
use super::delegator::CommitterRank;
use super::forwarding::{Forwarder, forwarding_order};
use super::paxos::{Paxos, ReleasedCall};
use super::quorum::{Need, Verdict};
use super::rules::{Admission, Rules, is_only_attempt};
use super::state::{CallGroup, CallState, Inspecting, InspectingCall, Phase};
use crate::agreement::{CallToPropose, Kind};
use crate::barrier::Durability;
use crate::claims::{Holding, Readiness};
use crate::controller::context::{Context, Leases};
use crate::controller::holdings::{Databases, Obstacles, View};
use crate::registry::FORMAT_2_LEVEL;
use crate::routing::{Call, Check, NOTHING, Route, Waiting};
use crate::wire::ops::decode_write;
use crate::wire::{Answer, Code, Message, Operation};
use crate::{Input, Moment, Output, legacy};

pub(super) struct Pipeline<'a> {
    pub(super) state: &'a mut CallState,
    pub(super) leases: &'a mut Leases,
    pub(super) databases: &'a Databases,
    pub(super) cx: &'a mut Context,
}

impl Pipeline<'_> {
    /// Advances the queued calls until each has ended or waits.
    pub(super) fn run(&mut self, now: Moment) {
        while let Some((group, first)) = self.state.next_group(self.cx) {
            let call = self.state.calls.get(group.first);
            let _entered = call.and_then(|call| call.span.enter());
            let mut next = Some(first);
            while let Some(phase) = next {
                next = match phase {
                    Phase::Route => self.route(&group, now),
                    Phase::Admit { stale } => self.admit(&group, stale, now),
                    Phase::Check(need) => self.check(&group, need, now),
                    Phase::Checked => self.check_clock(&group),
                    Phase::Execute => self.each(&group, |it, call| it.execute(call, now)),
                    Phase::Confirm(dot) => {
                        self.confirmer().committed(group, dot, now);
                        break;
                    }
                };
            }
        }
    }

    fn route(&mut self, group: &CallGroup, now: Moment) -> Option<Phase> {
        let call = self.state.calls.get(group.first)?;
        let database = group.database;
        debug_assert!(!call.is_in_flight(), "a forwarded call waits for its reply");
        // The members would reject the calls of a forgotten node, and its copies are stale.
        if !self.cx.is_member() || call.needs_authorization {
            return self.end(group, Code::NotReady);
        }
        // The caller's member continues by agreement.
        if call.unknown
            && is_only_attempt(self.view(), &database, &call.operation)
            && !Flaw::ReroutePlain.is_active()
        {
            return self.end(group, Code::Broken);
        }
        let obstacle = self.rules().obstacle(call);
        if let Some(impact) = obstacle.filter(|impact| *impact > Impact::Behind || call.is_recorded)
        {
            return self.refuse_impaired(group, impact);
        }
        let readiness = if self.databases.holding_is(&database, Holding::is_going)
            || Obstacles(self.view()).avoids_own_copy(&database)
        {
            Readiness::Leaving
        } else {
            self.databases.readiness(&database)
        };
        // Stale reads, and `Local` writes on an isolated node, may use a stale local copy instead of waiting for the network.
        let is_local = match call.operation {
            Operation::Read {
                stale, confirmed, ..
            } => stale && !confirmed,
            Operation::Write {
                stale, durability, ..
            } => stale && durability == Some(Durability::Local) && self.cx.is_isolated(now),
        };
        let here = readiness == Readiness::Ready || (readiness == Readiness::Stale && is_local);
        let route = if here && self.state.calls.is_plain(group.first) {
            self.route_among(group, readiness, &[], None, now)?
        } else if self.rules().may_miss_revocation(call, now) {
            if self.leases.is_blocked(self.cx) {
                return self.end(group, Code::NotReady);
            }
            self.leases.renew(self.cx, now, now);
            self.each(group, |it, call| it.state.calls.await_lease(call, now));
            return self.hold(group, now);
        } else if call.is_conditional() {
            self.route_to_decider(group, readiness, now)?
        } else {
            // Skip unreachable holders: a write that gets no response has an unknown outcome, whereas an unsent write can be reported as
            // not written.
            let mut holders = forwarding_order(self.view(), &self.state.calls, &database);
            holders.retain(|peer| self.cx.is_reachable(peer));
            self.route_among(group, readiness, &holders, None, now)?
        };
        self.follow(group, route, obstacle, now)
    }

    fn route_among(
        &mut self,
        group: &CallGroup,
        readiness: Readiness,
        holders: &[PeerId],
        decider: Option<PeerId>,
        now: Moment,
    ) -> Option<Route> {
        let route = |call: &u64| {
            self.state
                .calls
                .route(*call, self.cx.me, readiness, holders, decider, now)
        };
        group.calls.iter().map(route).reduce(|first, _| first)
    }

    fn route_to_decider(
        &mut self,
        group: &CallGroup,
        readiness: Readiness,
        now: Moment,
    ) -> Option<Route> {
        let number = group.first;
        let database = group.database;
        let me = self.cx.me;
        let call = self.state.calls.get(number)?;
        if legacy::applies(self.cx, call) {
            let decider = legacy::reachable_decider(self.view(), &database);
            return self.route_among(group, readiness, &[], decider, now);
        }
        let is_local = call.may_forward();
        let able =
            readiness == Readiness::Ready && !call.is_unable() && self.cx.is_upgraded_to_format_2;
        let previous = self.state.paxos.deciders.get(&database);
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        let decider =
            if able && (!self.rules().needs_agreement(call) || active(Mutation::FleetAllDecide)) {
                Some(me)
            } else if let Some(nearer) = self.state.paxos.deciders.start_move(view, call) {
                self.cx.races.insert("decider_moved");
                Some(nearer)
            } else {
                self.state.paxos.deciders.choose(view, call, able)
            };
        let route = self.route_among(group, readiness, &[], decider, now)?;
        match (route, decider) {
            (Route::End(code), Some(decider)) if !is_local => {
                // The response names the holder that the sender should try.
                self.confirmer()
                    .finish(number, code, Answer::plain(decider, NOTHING));
                return None;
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
        Some(route)
    }

    fn follow(
        &mut self,
        group: &CallGroup,
        route: Route,
        obstacle: Option<Impact>,
        now: Moment,
    ) -> Option<Phase> {
        let call = self.state.calls.get(group.first)?;
        match (route, obstacle, &call.operation) {
            (Route::Here { stale }, None, _) => Some(Phase::Admit { stale }),
            (Route::Forward(peer), ..) => {
                if !self.cx.registry.access().is_empty() {
                    self.leases.renew(self.cx, now, now);
                }
                self.each(group, |pipeline, call| {
                    pipeline.forwarder().forward(call, peer, now);
                })
            }
            (Route::End(code), None, _) => match self.rules().can_confirm(call, now) {
                Err(refused) if self.cx.is_deserted(now) => self.each(group, |pipeline, call| {
                    pipeline.confirmer().refuse(call, refused);
                }),
                _ => self.end(group, code),
            },
            (Route::Here { .. }, Some(impact), Operation::Write { payload, .. }) => {
                let ops = decode_write(payload.clone()).unwrap_or_default();
                let ids = [call.request]
                    .into_iter()
                    .chain(refusal_id(call.request, &ops));
                self.inspect(
                    group.first,
                    group.database,
                    Kind::Lookup(ids.collect()),
                    Inspecting::Request(impact),
                );
                None
            }
            // This node has not looked for the request's record, so the sender must try the next holder.
            (Route::End(code), Some(_), _) if !call.may_forward() => self.end(group, code),
            (_, Some(impact), _) => self.refuse_impaired(group, impact),
        }
    }

    fn admit(&mut self, group: &CallGroup, stale: bool, now: Moment) -> Option<Phase> {
        let call = self.state.calls.get(group.first)?;
        let admission = self.rules().admission(call, stale, now);
        match self
            .state
            .legacy
            .admit(self.cx, self.databases, call, admission, now)
        {
            Admission::Serve(need) => Some(need.map_or(Phase::Execute, Phase::Check)),
            Admission::Wait => self.hold(group, now),
            Admission::Detour => self.each(group, |it, call| it.state.route_elsewhere(call)),
            Admission::Refuse(refused) => self.each(group, |pipeline, call| {
                pipeline.confirmer().refuse(call, refused);
            }),
        }
    }

    /// The quorum check: ensures that the calls see every write confirmed before now. It uses a lease, delegates the commit to another
    /// holder, or waits for a round of reports.
    fn check(&mut self, group: &CallGroup, need: Need, now: Moment) -> Option<Phase> {
        let operation = &self.state.calls.get(group.first)?.operation;
        let check = Check {
            began: now,
            is_required: true,
            is_only_attempt: is_only_attempt(self.view(), &group.database, operation),
        };
        self.each(group, |it, call| it.state.calls.check_begins(call, check));
        let call = self.state.calls.get(group.first)?;
        let database = group.database;
        let mut has_all = self.cx.reads_alone(&database);
        if !has_all && need != Need::Unleased && self.rules().may_use_read_lease(call) {
            let is_plain_write = call.is_write() && !call.is_conditional();
            self.state
                .read_leases
                .renew(self.cx, database, is_plain_write, now);
            has_all = self.state.read_leases.is_held(self.cx, &database, now);
        }
        let knows_registry = self.leases.covers(self.cx, &database, now);
        if need != Need::Unleased && has_all && knows_registry {
            self.leases.renew(self.cx, now, now);
            self.state.checks.skipped(&database);
            return Some(Phase::Checked);
        }
        if need == Need::Required
            && self.rules().may_delegate(call)
            && let Some(to) = self.offer(group, knows_registry)
        {
            self.leases.renew(self.cx, now, now);
            self.state.read_leases.wrote(database, Some(to), now);
            return self.each(group, |pipeline, call| {
                pipeline
                    .state
                    .calls
                    .wait(call, Waiting::Delegation(to), now);
            });
        }
        self.each(group, |it, call| {
            it.state.calls.wait(call, Waiting::Check, now);
        });
        if self.state.checks.wait(group, need, now) {
            self.advance_check(database, now);
        }
        None
    }

    /// Offers the writes for delegation, and returns the holder that will commit them, if any.
    fn offer(&mut self, group: &CallGroup, knows_registry: bool) -> Option<PeerId> {
        // Prefer a holder of a read lease, since the writes must wait for it anyway, and then the decider, which needs a read lease.
        let leased = self.state.read_leases.holders(self.cx, &group.database);
        let decider = self.state.paxos.deciders.get(&group.database);
        let rank = |peer: &PeerId, is_distant| CommitterRank {
            has_read_lease: is_distant && leased.contains(peer),
            is_decider: Some(*peer) == decider,
        };
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        self.state
            .delegator
            .offer(view, &group.calls, group.database, knows_registry, rank)
    }

    fn check_clock(&mut self, group: &CallGroup) -> Option<Phase> {
        if !self.cx.clock.is_disputed() {
            return Some(Phase::Execute);
        }
        self.each(group, |it, call| {
            it.inspect(call, group.database, Kind::Inspect, Inspecting::Clock);
        })
    }

    /// Hands a call to the store, which commits all waiting writes in one block, or to the next proposal.
    fn execute(&mut self, number: u64, now: Moment) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let database = call.database;
        let output = match &call.operation {
            _ if call.is_check_only => return self.confirmer().finish_empty(number, Code::Done),
            _ if now > call.deadline => {
                return self.confirmer().finish_empty(number, Code::NotReady);
            }
            Operation::Write { payload, .. } if self.rules().needs_agreement(call) => {
                let write = CallToPropose {
                    call: number,
                    request: call.request,
                    payload: payload.clone(),
                };
                self.state.read_leases.wrote(database, None, now);
                self.state.calls.wait(number, Waiting::Term, now);
                return self.paxos(|it| it.propose(database, write));
            }
            // Agreement needs format version 2 at every member.
            _ if call.is_conditional()
                && !self.cx.is_upgraded_to_format_2
                && !self.state.legacy.decides(self.view(), &database) =>
            {
                return self.state.hold(number, database, now);
            }
            Operation::Read { payload, .. } => Output::Read(number, database, payload.clone()),
            Operation::Write { payload, .. } => {
                self.state.read_leases.wrote(database, None, now);
                Output::Commit(number, database, call.request, payload.clone())
            }
        };
        self.state.calls.wait(number, Waiting::Store, now);
        self.cx.out.push(output);
    }

    /// Runs a step of the agreement, and continues the calls that it has decided or given up.
    pub(super) fn paxos<T>(&mut self, step: impl FnOnce(&mut Paxos<'_>) -> T) -> T {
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
        for proposal in std::mem::take(&mut self.state.paxos.chosen) {
            for response in proposal.responses {
                match response {
                    Input::Committed(call, dot, payload) => {
                        self.state.committed(call, dot, payload);
                    }
                    Input::Needless(call, _, payload) => {
                        self.confirmer()
                            .await_state(call, &proposal.merged, None, payload);
                    }
                    Input::Answered(call, Code::Refused, payload) => {
                        self.confirmer().await_state(
                            call,
                            &proposal.merged,
                            Some(Code::Refused),
                            payload,
                        );
                    }
                    Input::Answered(call, code, payload) => self.answered(call, code, payload),
                    _ => {}
                }
            }
        }
        for ReleasedCall { call, is_unable } in std::mem::take(&mut self.state.paxos.released) {
            let calls = &mut self.state.calls;
            if [Waiting::Term, Waiting::Verdict, Waiting::Step]
                .iter()
                .any(|it| calls.wake(call, *it))
            {
                if is_unable {
                    calls.unable(call);
                }
                self.state.reroute(call);
            }
        }
        result
    }

    pub(super) fn advance_check(&mut self, database: DatabaseId, now: Moment) {
        let CallState { checks, calls, .. } = &mut *self.state;
        let ended = checks.advance(self.cx, self.databases, self.leases, calls, database, now);
        for (call, verdict) in ended {
            if !self.state.calls.wake(call, Waiting::Check) {
                if verdict == Verdict::NoQuorum
                    && self.state.calls.get(call).is_some_and(Call::is_in_flight)
                {
                    self.cx.races.insert("race_check_failed_after_forwarding");
                }
                continue;
            }
            match verdict {
                Verdict::Execute => self.state.enqueue(call, Phase::Checked),
                Verdict::ExecuteUnchecked => {
                    self.state.calls.waive_check(call);
                    self.state.enqueue(call, Phase::Checked);
                }
                Verdict::NotReady => self.state.reroute(call),
                Verdict::NoQuorum => self.state.route_elsewhere(call),
            }
        }
    }

    /// Handles a read result or a refused write. If this node lost readiness during the read, the
    /// call is rerouted unless it allows stale data.
    pub(super) fn answered(&mut self, number: u64, code: Code, payload: Bytes) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        if code == Code::Unconfirmed {
            let answer = legacy::contested(self.cx.me, &payload);
            return self.confirmer().finish(number, code, answer);
        }
        let strict = matches!(call.operation, Operation::Read { stale, confirmed, .. } if !stale || confirmed);
        if strict
            && !code.is_retried()
            && self.databases.readiness(&call.database) != Readiness::Ready
            && !active(Mutation::FleetStaleServes)
        {
            return self.state.reroute(number);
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
            return self.state.reroute(number);
        }
        self.confirmer().finish_with(number, code, payload);
    }

    /// Ends a confirmed read once every write that it may have seen is on a write quorum, so that no later read returns older data.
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
            return self.inspect(
                call,
                database,
                Kind::Inspect,
                Inspecting::WriteBack(code, payload),
            );
        }
        self.confirmer().finish_with(call, code, payload);
    }

    fn inspect(&mut self, call: u64, database: DatabaseId, kind: Kind, purpose: Inspecting) {
        let task = self.cx.out.task(database, kind);
        self.state
            .calls
            .wait(call, Waiting::Inspection(task), self.cx.last);
        self.state
            .inspections
            .insert(task, InspectingCall { call, purpose });
    }

    fn each(&mut self, group: &CallGroup, step: impl Fn(&mut Self, u64)) -> Option<Phase> {
        group.calls.iter().for_each(|call| step(self, *call));
        None
    }

    fn hold(&mut self, group: &CallGroup, now: Moment) -> Option<Phase> {
        self.each(group, |it, call| it.state.hold(call, group.database, now))
    }

    fn end(&mut self, group: &CallGroup, code: Code) -> Option<Phase> {
        self.each(group, |pipeline, call| {
            pipeline.confirmer().finish_empty(call, code);
        })
    }

    fn refuse_impaired(&mut self, group: &CallGroup, impact: Impact) -> Option<Phase> {
        self.each(group, |pipeline, call| {
            pipeline
                .confirmer()
                .refuse_impaired(call, group.database, impact);
        })
    }

    fn rules(&self) -> Rules<'_> {
        Rules {
            view: self.view(),
            leases: self.leases,
        }
    }

    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    pub(super) fn forwarder(&mut self) -> Forwarder<'_> {
        Forwarder {
            calls: &self.state.calls,
            databases: self.databases,
            cx: self.cx,
        }
    }

    pub(super) fn confirmer(&mut self) -> Confirmer<'_> {
        Confirmer {
            leases: self.leases,
            state: self.state,
            databases: self.databases,
            cx: self.cx,
        }
    }
}
