//! Reads and writes, from routing to the response. This file turns the controller's inputs into steps of the [`pipeline`].
//!
//! A put is routed, checked and committed in [`pipeline`], and waits in [`confirmation`] until the [barrier](crate::barrier) releases
//! it. For a conditional write, [`paxos`] takes the place of the commit. For a plain one, another holder may perform the check and
//! the commit (see [`delegator`]).

mod committer;
mod confirmation;
mod delegator;
mod forwarding;
mod paxos;
mod pipeline;
mod quorum;
mod read_lease;
mod rules;
mod state;

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, RequestId, VersionVector, WallTime};
use kvdb_proto::PeerId;

use super::context::{Context, Leases, ReceivedReport};
use super::holdings::{Databases, View};
use crate::Moment;
use crate::agreement::{self, Done};
use crate::barrier::Durability;
use crate::claims::Readiness;
use crate::limits::{DEFAULT_DEADLINE, MAX_CALLS, MAX_DEADLINE};
use crate::routing::{Begun, CallSpan, NOTHING, Origin, Waiting};
use crate::wire::{
    Answer, Code, Delegation, Frame, Message, Operation, Refusal, WireError, WriteVerdict,
};

use committer::DelegatedBatch;
use confirmation::Confirmer;
use pipeline::Pipeline;
use quorum::Need;
use state::{Inspecting, InspectingCall, Phase};

pub(crate) use delegator::Batch;
pub(super) use forwarding::forwarding_order;
pub(super) use read_lease::is_check;
pub(crate) use rules::Admission;
pub(super) use rules::{is_only_attempt, needs_quorum, require_agreement};
pub(super) use state::CallState;

/// The source, request id and database of a call that is about to be registered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingCall {
    pub(crate) origin: Origin,
    pub(crate) request: RequestId,
    pub(crate) database: DatabaseId,
}

/// A read or write that another member forwarded.
#[derive(Debug)]
pub(crate) struct ForwardedOperation {
    pub(crate) operation: Operation,
    /// The fleet's time after which a write must not begin to commit.
    pub(crate) not_after: Option<WallTime>,
}

/// A borrowed view of the controller that advances calls while one input is handled. It never changes the holdings. Its methods only queue
/// the calls that can continue, so that [`Self::run`] advances them in groups.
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

    pub(super) fn confirmer(&mut self) -> Confirmer<'_> {
        Confirmer {
            leases: self.leases,
            state: self.state,
            databases: self.databases,
            cx: self.cx,
        }
    }

    fn pipeline(&mut self) -> Pipeline<'_> {
        Pipeline {
            state: self.state,
            leases: self.leases,
            databases: self.databases,
            cx: self.cx,
        }
    }

    pub(super) fn run(&mut self, now: Moment) {
        self.pipeline().run(now);
    }

    pub(super) fn advance_check(&mut self, database: DatabaseId, now: Moment) {
        self.pipeline().advance_check(database, now);
    }

    pub(super) fn answered(&mut self, call: u64, code: Code, payload: Bytes) {
        self.pipeline().answered(call, code, payload);
    }

    pub(super) fn write_back(&mut self, call: u64, database: DatabaseId) {
        self.pipeline()
            .write_back(call, database, Code::Done, NOTHING);
    }

    pub(super) fn message(&mut self, from: PeerId, database: DatabaseId, message: Message) {
        self.pipeline()
            .paxos(|it| it.receive(from, database, message));
        if matches!(message, Message::Merged(..)) {
            self.confirmer().settle(database);
        }
    }

    /// Resumes the work that waits for this node's disk, after more blocks were synced.
    pub(super) fn synced(&mut self, database: DatabaseId, now: Moment) {
        self.pipeline().advance_check(database, now);
        self.pipeline().paxos(|it| it.synced(database));
        self.advance_committer();
    }

    pub(super) fn advance_committer(&mut self) {
        self.state
            .committer
            .advance(self.cx, self.databases, self.leases);
    }

    pub(super) fn send_batch(&mut self, batch: Batch) {
        let reports =
            [batch.database, self.cx.registry_id].map(|database| self.view().report(&database));
        for call in self
            .state
            .delegator
            .send(self.cx, &mut self.state.calls, batch, reports)
        {
            self.state.reroute(call);
        }
    }

    /// Handles a request or response about delegated writes. For a response, returns the version that `from` has on disk.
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
                    DelegatedBatch {
                        from,
                        id,
                        database,
                        checked,
                        expires,
                        writes,
                    },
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
        let refused = std::iter::repeat(WriteVerdict {
            code: Code::NotReady,
            dot: None,
            payload: NOTHING,
        });
        for (call, WriteVerdict { code, dot, payload }) in batch
            .calls
            .into_iter()
            .zip(verdicts.into_iter().chain(refused))
        {
            if code != Code::Broken {
                let committer = (code == Code::Done && !batch.is_distant).then_some(from);
                self.state.calls.resolved(call, committer);
            }
            match (code, dot) {
                (Code::Done, Some(dot)) => self.state.committed(call, dot, payload),
                (Code::Done, None) => self.confirmer().await_state(call, &durable, None, payload),
                (Code::Refused, _) => self.pipeline().answered(call, code, payload),
                _ => {
                    for call in self
                        .state
                        .delegator
                        .avoid(from, now)
                        .into_iter()
                        .chain([call])
                    {
                        self.state.reroute(call);
                    }
                }
            }
        }
        acknowledged
    }

    pub(super) fn task_done(&mut self, done: Done, now: Moment) {
        let Some(InspectingCall { call, purpose }) = self.state.inspections.remove(&done.id) else {
            return self.pipeline().paxos(|it| it.done(done));
        };
        if !self.state.calls.wake(call, Waiting::Inspection(done.id)) {
            return;
        }
        match (purpose, done.outcome) {
            (Inspecting::WriteBack(code, payload), agreement::Outcome::Inspected(found)) => {
                self.confirmer()
                    .await_state(call, &found.merged, Some(code), payload);
            }
            (Inspecting::Request(_), agreement::Outcome::Recorded(true)) => {
                self.state.calls.mark_recorded(call);
                self.state.reroute(call);
            }
            (Inspecting::Request(impact), agreement::Outcome::Recorded(false)) => {
                self.confirmer()
                    .refuse_impaired(call, done.database, impact);
            }
            (Inspecting::Clock, agreement::Outcome::Inspected(found))
                if found
                    .expiry
                    .is_none_or(|it| self.cx.clock.is_surely_before(it, now)) =>
            {
                self.state.enqueue(call, Phase::Execute);
            }
            _ => {
                self.state.route_elsewhere(call);
            }
        }
    }

    pub(crate) fn call(&mut self, incoming: IncomingCall, operation: Operation, deadline: Moment) {
        if let Some(call) = self.begin_call(incoming, operation, deadline) {
            self.state.reroute(call);
        }
    }

    /// Starts a call that another member forwarded. `left` is the time that remained when the call was sent, which may be long ago.
    pub(crate) fn forwarded(
        &mut self,
        incoming: IncomingCall,
        body: Result<ForwardedOperation, WireError>,
        left: Duration,
        now: Moment,
    ) {
        let (code, payload) = match body {
            Ok(ForwardedOperation {
                operation,
                not_after,
            }) => {
                let times = not_after.zip(self.cx.clock.shared(now));
                let bound = times.map_or(u64::MAX, |(end, time)| end.0.saturating_sub(time.0));
                if bound > 0 {
                    let left = left.min(MAX_DEADLINE).min(Duration::from_millis(bound));
                    return self.call(incoming, operation, now + left);
                }
                (Code::NotReady, NOTHING)
            }
            Err(error) => (Code::Refused, Refusal::from(error).encode()),
        };
        self.cx
            .out
            .reply(incoming.origin, code, Answer::plain(self.cx.me, payload));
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
        let incoming = IncomingCall {
            origin: Origin::Here(token),
            request,
            database,
        };
        let call = self.begin_call(incoming, operation, deadline)?;
        self.state.calls.check_only(call);
        Some(call)
    }

    /// Registers a call, unless it is refused or joins an earlier attempt.
    fn begin_call(
        &mut self,
        incoming: IncomingCall,
        mut operation: Operation,
        deadline: Moment,
    ) -> Option<u64> {
        let IncomingCall {
            origin,
            request,
            database,
        } = incoming;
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
            self.cx
                .out
                .reply(origin, code, Answer::plain(self.cx.me, NOTHING));
            return None;
        }
        match self
            .state
            .calls
            .begin(origin, request, database, operation, deadline)
        {
            Begun::New(call) => {
                let span = CallSpan::new(|| self.cx.name(&database), request);
                if let Origin::Member(sender, _) = &origin {
                    span.record_peer(sender);
                }
                self.state.calls.set_span(call, span);
                Some(call)
            }
            Begun::Joined => None,
            Begun::Full => {
                let cause =
                    format!("reached the limit of {MAX_CALLS} concurrent calls; retry later");
                let refusal = Refusal::Busy { cause }.encode();
                self.cx
                    .out
                    .reply(origin, Code::Refused, Answer::plain(self.cx.me, refusal));
                None
            }
        }
    }

    /// Routes the held writes again, and advances the quorum check.
    pub(super) fn resume(&mut self, database: DatabaseId, now: Moment) {
        for call in self.state.held.remove(&database).unwrap_or_default() {
            if self.state.calls.wake(call, Waiting::Holders) {
                self.state.reroute(call);
            }
        }
        self.run(now);
        self.advance_check(database, now);
        self.run(now);
    }

    pub(super) fn review_term(&mut self, database: &DatabaseId) {
        self.pipeline().paxos(|paxos| {
            paxos.review(*database);
            paxos.advance(*database);
        });
    }

    /// Passes a report to the read lease and the quorum check. Returns whether the check requested it.
    pub(super) fn report(&mut self, received: &ReceivedReport, now: Moment) -> bool {
        let ReceivedReport {
            from, id, database, ..
        } = *received;
        let report = received.report.as_ref();
        if let Some(report) = report {
            self.state.read_leases.response(&database, from, id, report);
        }
        let requested = self.state.checks.report(&database, id, from, report);
        if requested {
            self.pipeline().advance_check(database, now);
        }
        requested
            || self
                .pipeline()
                .paxos(|it| it.report(database, id, from, report))
    }

    /// Repeats the quorum checks whose callers gave up. A member that is not ready gets no calls, so it would otherwise never notice that
    /// it has recovered.
    fn probe_stalled_checks(&mut self, now: Moment) {
        let serves = |id: &DatabaseId| {
            self.databases.readiness(id) == Readiness::Ready && self.cx.registry.live(id).is_some()
        };
        for database in self.state.checks.abandoned(serves) {
            if self.state.calls.len() < MAX_CALLS
                && let Some(call) = self.begin_check(0, database, false, now + DEFAULT_DEADLINE)
            {
                self.state.calls.detach(call);
                self.state.enqueue(call, Phase::Check(Need::Required));
            }
        }
    }

    /// Handles the response to a forwarded call.
    pub(crate) fn replied(&mut self, from: PeerId, call: u64, code: Code, body: Bytes) {
        if code == Code::Underway {
            return self.state.calls.is_underway(call, from);
        }
        let Some(reroutes) = self.state.calls.end_attempt(call, from, code) else {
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
            _ if reroutes => self.state.reroute(call),
            Ok(answer) => self.confirmer().finish(call, code, answer),
            Err(_) => self
                .confirmer()
                .finish(call, Code::Broken, Answer::plain(from, NOTHING)),
        }
    }

    /// Reroutes the calls that were forwarded over a connection that closed.
    pub(super) fn disconnected(&mut self, peer: &PeerId, now: Moment) {
        // Without read leases, calls run a full quorum check, which finds the member's unconfirmed writes before their retries commit.
        if self.cx.membership.is_member(peer) {
            self.state.read_leases.release_all();
        }
        let delegated = self.state.delegator.abandon(Some(peer), now);
        for call in self.state.calls.lost(peer).into_iter().chain(delegated) {
            self.state.reroute(call);
        }
    }

    /// Fails the waiting writes with `NotReady`, so that their callers must submit them again. A caller's credential may have been revoked,
    /// or the caller may have failed over during a pause.
    pub(super) fn reauthorize(&mut self) {
        for call in self.state.calls.deauthorize() {
            self.confirmer().finish_empty(call, Code::NotReady);
        }
    }

    /// Moves calls away from holders that do not respond.
    pub(super) fn fail_over(&mut self, now: Moment) {
        for database in self.state.calls.databases() {
            if self.state.is_blocked(&database) {
                self.cx.reconcile.want(database);
            }
        }
        for call in self.pipeline().forwarder().monitor(now) {
            self.state.calls.abandon(call);
            self.state.reroute(call);
        }
        for call in self.state.delegator.abandon(None, now) {
            self.state.reroute(call);
        }
        self.run(now);
        self.advance_committer();
        self.state.read_leases.keep_alive(self.cx, self.leases, now);
        self.pipeline().paxos(|it| it.tick(now));
        self.run(now);
    }

    /// Fails calls at their deadline and reroutes forwarded calls that timed out.
    pub(crate) fn expire(&mut self, now: Moment) {
        self.confirmer().expire(now);
        let (late, ended) = self.state.calls.late(now);
        for call in late {
            self.state.reroute(call);
        }
        self.run(now);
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
            self.confirmer().finish_empty(call, code);
        }
    }

    pub(super) fn housekeeping(&mut self, now: Moment) {
        self.state.read_leases.prune(now);
        self.probe_stalled_checks(now);
    }
}
