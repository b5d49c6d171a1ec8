//! The I/O-free fleet protocol of one member. The [`Controller`] dispatches each input to its parts, which import only from
//! those listed before them:
//!
//! | Part | State |
//! | --- | --- |
//! | `context` | Membership, the registry, acknowledgements, registry leases, the outbox |
//! | `ring` | Which members of a large fleet exchange heartbeats |
//! | `liveness` | Heartbeats and probes |
//! | `holdings` | This node's claims and hand-offs |
//! | `voters` | Agreement on changes of voters |
//! | `calls` | Reads and writes, from routing to confirmation |
//! | `changes` | Changes to the registry, admission and recovery |
//! | `store_check` | Evidence that this node's store was rolled back |
//! | `pauses` | None; invalidates the other parts' state after a process pause |

mod api;
pub(crate) mod calls;
mod causes;
mod changes;
pub(crate) mod context;
mod edge;
pub(crate) mod holdings;
mod liveness;
mod options;
mod pauses;
mod ring;
pub(crate) mod setup;
mod slow_disk;
mod status;
mod store_check;
mod stuck_replicas;
mod timekeeping;
mod voters;

use std::collections::BTreeSet;
use std::time::Duration;

use crdt::{DatabaseId, Dot, RequestId, Signer, Verifier, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::clock::internal::BootClockReading;

use crate::Moment;
use crate::agreement::Done;
use crate::claims::Want;
use crate::limits::{HOUSEKEEPING_INTERVAL, MAX_DEADLINE};
use crate::registry::{Entries, NewSettings, Touched};
use crate::routing::{self, Origin};
use crate::wire::{Body, Frame};

pub(crate) use calls::Batch;
use calls::{CallPath, CallState, IncomingCall};
use changes::{
    Admissions, Changes, Labels, Polls, Proposal, Recovery, RemovalRequest, Removals, Request,
    admin, partitions,
};
use context::{
    Context, Impairments, IndirectProbe, Leases, Outbox, ReceivedReport, ReportRequest, Rpc,
};
use holdings::{Databases, Holdings, Replicas, Requests, Takeover, View, disk_space};
use liveness::Liveness;
use pauses::Pauses;
use slow_disk::SlowDisk;
use store_check::StoreCheck;
use timekeeping::Timekeeping;
use voters::Coordinator;

pub use crate::interface::{Input, Output, RecordDone, RegistryError, Start};
pub use crate::registry::DatabaseSettings;
pub use changes::Admission;
pub use context::FleetTime;
pub use options::{Options, OptionsError};
pub use status::{DatabaseView, FleetStats, MemberView, Waiting};

/// The fleet protocol's state on one member.
///
/// A driver owns it through a [`Member`](crate::member::Member), which performs its outputs and its steps of agreement. All times come
/// from one monotonic clock. The driver makes these calls, in this order; some are internal to this workspace.
///
/// 1. **Before the member exists.** Create the controller, and pass it the saved fleet time (`resume_time`), its
///    [zone](Self::set_zone), and [`Input::Drain`] if it was draining. Report each unfinished proposal on the disk (`found_unfinished`) and
///    each import that awaits conversion (`await_conversion`). Then pass it to [`Member::new`](crate::member::Member::new), with the
///    stored databases and the whole registry.
/// 2. **On each wake-up**, report the clocks first (`observe_clock`), because the host may have been suspended. Then pass the events to
///    [`Member::handle`](crate::member::Member::handle). Run a command that returns outputs through
///    [`Member::run`](crate::member::Member::run).
/// 3. **After that**, call [`Member::poll`](crate::member::Member::poll) until it returns no action. After each poll, pass every
///    `next_merged` to replication, and then perform the actions in order.
/// 4. **After a burst of events**, call [`Member::flush`](crate::member::Member::flush) and repeat step 3, until it returns `false`.
/// 5. **Before it sleeps**, set a timer for the earlier of [`Self::deadline`] and the callers' deadline (`Callers::deadline`). When that
///    fires, pass [`Input::Tick`] if the controller's deadline has passed, and then resume the callers.
/// 6. **Every [`MEMBER_TICK`](crate::limits::MEMBER_TICK)**, report the state of the disks (`report_impairments`, `report_sync_time`), and
///    then pass [`Event::Tick`](crate::member::Event::Tick).
/// 7. **To stop**, pass [`Input::Leave`], and allow time for the last heartbeat to be sent.
pub struct Controller {
    cx: Context,
    leases: Leases,
    liveness: Liveness,
    timekeeping: Timekeeping,
    slow_disk: SlowDisk,
    databases: Databases,
    coordinator: Coordinator,
    replicas: Replicas,
    store_check: StoreCheck,
    requests: Requests,
    calls: CallState,
    changes: Changes,
    admissions: Admissions,
    removals: Removals,
    takeover: Takeover,
    labels: Labels,
    polls: Polls,
    recovery: Recovery,
    /// A database whose writes do not reach the disk.
    stalled_writes: Option<DatabaseId>,
    last_tick: Moment,
    next_housekeeping: Moment,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("me", &self.cx.me)
            .field("databases", &self.databases)
            .finish_non_exhaustive()
    }
}

impl Controller {
    /// Creates a controller of protocol level 2. Supply the registry entries and durable version vectors before the first tick.
    #[must_use]
    pub fn new(
        start: Start,
        options: Options,
        signer: Box<dyn Signer + Send>,
        verifier: Box<dyn Verifier + Send>,
        random: Box<dyn FnMut() -> u64 + Send>,
        now: Moment,
    ) -> Self {
        let mut databases = Databases::default();
        // Ids must not collide with those of an earlier run, whose responses may still arrive. The top bits are left for tags.
        let first = start.boot >> 3;
        let cx = Context::new(&start, options, Outbox::new(first, random), now);
        for database in start.databases {
            databases.found(database);
        }
        Self {
            cx,
            leases: Leases::default(),
            liveness: Liveness::new(signer, verifier, now),
            timekeeping: Timekeeping::default(),
            slow_disk: SlowDisk::default(),
            databases,
            coordinator: Coordinator::default(),
            replicas: Replicas::default(),
            store_check: StoreCheck::default(),
            requests: Requests::default(),
            calls: CallState::new(first, now),
            changes: Changes::default(),
            admissions: Admissions::default(),
            removals: Removals::default(),
            takeover: Takeover::default(),
            labels: Labels::default(),
            polls: Polls::default(),
            recovery: Recovery::default(),
            stalled_writes: None,
            last_tick: now,
            next_housekeeping: now,
        }
    }

    fn view(&self) -> View<'_> {
        View {
            cx: &self.cx,
            databases: &self.databases,
        }
    }

    fn holdings(&mut self) -> Holdings<'_> {
        Holdings {
            databases: &mut self.databases,
            leases: &mut self.leases,
            requests: &mut self.requests,
            cx: &mut self.cx,
        }
    }

    fn call_path(&mut self) -> CallPath<'_> {
        CallPath {
            state: &mut self.calls,
            leases: &mut self.leases,
            databases: &self.databases,
            cx: &mut self.cx,
        }
    }

    fn pauses(&mut self) -> Pauses<'_> {
        Pauses {
            cx: &mut self.cx,
            leases: &mut self.leases,
            liveness: &mut self.liveness,
            timekeeping: &mut self.timekeeping,
            databases: &mut self.databases,
            requests: &mut self.requests,
            calls: &mut self.calls,
        }
    }

    /// Processes one input and returns the actions to perform.
    pub fn handle(&mut self, input: Input, now: Moment) -> Vec<Output> {
        self.handle_all([input], now)
    }

    /// Processes several inputs at once, so that adjacent calls, and the store's responses to them, advance in groups.
    pub(crate) fn handle_all(
        &mut self,
        inputs: impl IntoIterator<Item = Input>,
        now: Moment,
    ) -> Vec<Output> {
        self.notice_pause(now);
        let mut plain = true;
        for input in inputs {
            // Calls and acknowledgements are frequent and cannot change membership.
            plain &= matches!(
                input,
                Input::Call { .. }
                    | Input::Committed(..)
                    | Input::Needless(..)
                    | Input::Answered(..)
                    | Input::Durable(..)
                    | Input::Frame(
                        _,
                        Frame::State { .. }
                            | Frame::StateIs { .. }
                            | Frame::Call { .. }
                            | Frame::Reply { .. }
                    )
            );
            match self.calls.committer.stored(&input) {
                Some(true) => self.call_path().advance_committer(),
                Some(false) => {}
                None => self.dispatch(input, now),
            }
        }
        self.call_path().run(now);
        if !plain {
            self.cx.membership.refresh(now);
            self.update_topology(now);
        }
        for database in self.cx.reconcile.take() {
            self.reconcile(database, now);
        }
        if self.cx.clock.is_disputed() {
            self.timekeeping.ask(&mut self.cx, now);
        }
        while std::mem::take(&mut self.coordinator.is_woken) {
            let cx = &mut self.cx;
            let sync = &mut self.changes.sync;
            self.coordinator
                .advance(cx, &self.databases, &mut self.leases, sync);
            self.advance_registry_sync(now);
        }
        self.cx.out.take()
    }

    /// Detects a process pause and invalidates the state that predates it. Call this before relying on readiness or liveness.
    pub fn notice_pause(&mut self, now: Moment) {
        self.pauses().notice(now);
    }

    /// Records a reading of the system clock. A jump counts as a process pause. If the node may have been suspended, `by_boot_clock` is
    /// called. A driver whose node keeps the time through a suspend must then read that time first, and the monotonic clock second.
    #[doc(hidden, alias = "internal")]
    pub fn observe_clock(
        &mut self,
        wall_ms: u64,
        now: Moment,
        by_boot_clock: impl FnOnce() -> Option<BootClockReading>,
    ) {
        let jump = self.cx.clock.observe(wall_ms, now, by_boot_clock);
        self.pauses().clock_jumped(jump, now);
    }

    pub(crate) fn task_done(&mut self, done: Done, now: Moment) -> Vec<Output> {
        self.call_path().task_done(done, now);
        self.call_path().run(now);
        self.cx.out.take()
    }

    pub(crate) fn recycle(&mut self, drained: Vec<Output>) {
        self.cx.out.recycle(drained);
    }

    pub(crate) fn send_batch(&mut self, batch: Batch, now: Moment) -> Vec<Output> {
        self.call_path().send_batch(batch);
        self.call_path().run(now);
        self.cx.out.take()
    }

    #[expect(clippy::too_many_lines, reason = "one arm per input")]
    fn dispatch(&mut self, input: Input, now: Moment) {
        let cx = &mut self.cx;
        match input {
            Input::Beat(heartbeat) => self.liveness.receive_heartbeat(cx, heartbeat, now),
            Input::Frame(from, frame) => self.frame(from, frame, now),
            Input::Down(peer) => {
                liveness::disconnected(cx, peer, now);
                self.call_path().disconnected(&peer, now);
            }
            Input::RegistryMerged(vv) => cx.registry_merged = vv,
            Input::Registry(entries) => self.entries(&entries, now),
            Input::Durable(database, peer, vv) => self.durable(database, peer, &vv, now),
            Input::Frozen(database, number) => self.holdings().frozen(database, number),
            Input::Destroyed(database) => self.holdings().destroyed(database),
            Input::RegistryWritten(token, dot) => self.written(token, dot, now),
            Input::Call {
                token,
                request,
                database,
                operation,
                patience,
            } => {
                let incoming = IncomingCall {
                    origin: Origin::Here(token),
                    request,
                    database,
                };
                let deadline = now + patience.min(MAX_DEADLINE);
                self.call_path().call(incoming, operation, deadline);
            }
            // Ignore the store's response if the call no longer waits for it: a conditional write can move to another decider during its
            // commit.
            Input::Committed(call, ..) | Input::Needless(call, ..) | Input::Answered(call, ..)
                if !self.calls.calls.wake(call, routing::Waiting::Store) => {}
            Input::Committed(call, dot, payload) => {
                self.calls.committed(call, dot, payload);
            }
            Input::Needless(call, merged, payload) => {
                self.call_path()
                    .confirmer()
                    .await_state(call, &merged, None, payload);
            }
            Input::Answered(call, code, payload) => {
                self.call_path().answered(call, code, payload);
            }
            Input::Create {
                token,
                name,
                holders,
                durability,
                patience,
            } => {
                let settings = NewSettings::explicit(holders, durability);
                let proposal = partitions::create(cx, &self.databases, &name, None, settings);
                self.changes.submit(cx, token, now + patience, proposal);
            }
            Input::Drop {
                token,
                name,
                patience,
            } => {
                let proposal = partitions::each(cx, &name, |cx, it| admin::drop_database(cx, it));
                self.changes.submit(cx, token, now + patience, proposal);
            }
            Input::SetHolders {
                token,
                name,
                holders,
                patience,
            } => {
                let proposal = partitions::each(cx, &name, |cx, it| {
                    admin::set_holders(cx, it, holders, None)
                });
                self.changes.submit(cx, token, now + patience, proposal);
            }
            Input::SetDurability {
                token,
                name,
                durability,
                patience,
            } => {
                let proposal = partitions::each(cx, &name, |cx, it| {
                    admin::set_durability(cx, it, durability)
                });
                self.changes.submit(cx, token, now + patience, proposal);
            }
            Input::AddMember {
                token,
                peer,
                patience,
            } => {
                let proposal = changes::member_entries(cx, peer)
                    .map(|entries| Proposal::Write(RecordDone::Added, entries));
                self.changes.submit(cx, token, now + patience, proposal);
            }
            Input::Forget {
                token,
                peer,
                patience,
            } => {
                let request = RemovalRequest {
                    token,
                    kind: Request::Forget,
                    peer,
                    deadline: now + patience,
                };
                self.request_removal(request, now);
            }
            Input::Compare { token, patience } => {
                self.changes.await_sync(cx, token, now + patience);
                self.advance_registry_sync(now);
            }
            Input::Drain(draining) => {
                cx.local.draining = draining;
                self.liveness.next_heartbeat = now;
            }
            Input::Refuses(refuses) => {
                cx.local
                    .note_refusal(refuses, cx.options.claims.quiet_time, now);
            }
            Input::Room(database, free) => {
                disk_space::measured(cx, &mut self.databases, database, free, now);
            }
            Input::Leave => {
                cx.local.leaving = true;
                cx.membership.leave();
                self.liveness.send_heartbeat(cx, 0, now);
            }
            Input::Tick(wall_ms) => self.tick(wall_ms, now),
        }
    }

    fn tick(&mut self, wall_ms: u64, now: Moment) {
        self.cx.review_clock(now);
        self.liveness.tick(&mut self.cx, wall_ms, now);
        self.timekeeping.ask(&mut self.cx, now);
        self.last_tick = now;
        self.cx.impairments.expire(now);
        self.update_topology(now);
        self.call_path().fail_over(now);
        self.advance_registry_sync(now);
        self.call_path().expire(now);
        self.advance_changes(now);
        self.coordinator.is_woken = true;
        self.cx.confirm_membership(self.cx.me, now);
        if self.cx.interruption.is_some() && self.cx.local.store_checked {
            self.leases.renew(&mut self.cx, now, now);
        }
        if now >= self.next_housekeeping {
            self.next_housekeeping = now + HOUSEKEEPING_INTERVAL;
            self.cx.reconcile.want(self.cx.registry_id);
            self.labels.publish(&mut self.cx);
            self.polls.publish(&mut self.cx, now);
            self.recovery.advance(&mut self.cx, &self.databases, now);
            liveness::notify_duplicates(&mut self.cx, now);
            self.replicas.ask_restarted(&mut self.cx);
            self.calls
                .legacy
                .repeat_requests(&mut self.cx, &self.databases);
            self.call_path().housekeeping(now);
            self.holdings().schedule(now);
        }
    }

    fn update_topology(&mut self, now: Moment) {
        let zones = self.labels.zones(&self.cx);
        if self.liveness.update_topology(&mut self.cx, zones, now) {
            self.timekeeping.ask(&mut self.cx, now);
            self.holdings().want_all();
            self.cx.reconcile.want(self.cx.registry_id);
        }
    }

    /// Advances this node's state machine for one database (claim, catch-up, handoff), and resumes the calls and requests that wait for it.
    fn reconcile(&mut self, database: DatabaseId, now: Moment) {
        if database == self.cx.registry_id {
            return self.review_voters(database);
        }
        let before = self.holdings().prepare(database, now);
        if !changes::is_reserved(self.view(), &self.recovery, &database) {
            let in_use = self.calls.calls.serves(&database);
            let sync = self.changes.sync.progress();
            for want in self.holdings().step(database, in_use, sync, now) {
                match want {
                    Want::Compare(round) => {
                        self.changes.sync.want(round);
                        self.advance_registry_sync(now);
                    }
                    Want::Destroy => self.call_path().confirmer().abort_writes(&database),
                    _ => {}
                }
                self.holdings().perform(database, want);
            }
        }
        self.holdings().stepped(database, before, now);
        let in_use = self.calls.calls.uses(&database);
        let view = View {
            cx: &self.cx,
            databases: &self.databases,
        };
        self.calls.legacy.review(view, &database, in_use);
        self.call_path().review_term(&database);
        self.respond_to_deferred(database);
        self.call_path().resume(database, now);
        self.review_voters(database);
        self.takeover.review(&self.cx, &database);
        self.call_path().confirmer().settle(database);
        let blocks_calls = self.calls.is_blocked(&database);
        self.holdings().index(database, blocks_calls);
    }

    fn review_voters(&mut self, database: DatabaseId) {
        let cx = &self.cx;
        let databases = &self.databases;
        self.coordinator.review(View { cx, databases }, database);
    }

    fn respond_to_deferred(&mut self, database: DatabaseId) {
        if self.databases.is_asked(&database) {
            let is_deciding = self.calls.calls.is_deciding(&database);
            self.holdings().respond_to_deferred(database, is_deciding);
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm per frame")]
    fn frame(&mut self, from: PeerId, frame: Frame, now: Moment) {
        // A forgotten member may still be connected.
        if !self.cx.membership.is_member(&from)
            || from == self.cx.me
            || self.cx.is_locked_out(&from)
        {
            return;
        }
        self.cx.clock.heard();
        let cx = &mut self.cx;
        let committer = &mut self.calls.committer;
        // The frames of a delegated commit respond to no probe, so they say nothing about the link.
        match &frame {
            Frame::StateIs {
                id,
                database,
                report,
            } if committer.report(from, *id, database, report.as_ref()) => {
                return self.call_path().advance_committer();
            }
            Frame::Call { .. } => {}
            _ => liveness::observe_link(cx, from, &frame, now),
        }
        match frame {
            Frame::Beat(heartbeat) => self.liveness.receive_heartbeat(cx, heartbeat, now),
            Frame::Probe { id } => self.liveness.respond_to_probe(cx, from, id, now),
            Frame::Alive { id, member, boot } => match cx.out.end_rpc(id) {
                Some(Rpc::Probe(sent)) => {
                    if member == from {
                        cx.links.measured(from, now.saturating_sub(sent));
                    }
                    self.alive(member, boot, now);
                }
                Some(Rpc::ProbeFor(probe)) if member == from => {
                    self.alive(member, boot, now);
                    self.liveness.relay(&mut self.cx, probe, member, boot, now);
                }
                _ => {}
            },
            Frame::ProbeFor { id, target } => {
                let id = cx
                    .out
                    .begin_rpc(Rpc::ProbeFor(IndirectProbe { asker: from, id }));
                cx.out.send(target, Frame::Probe { id });
            }
            Frame::Lookup { id, epoch } if epoch != cx.epoch => liveness::send_view(cx, from, id),
            Frame::Lookup { .. } => {}
            Frame::View { live, .. } => cx.membership.hint(&live),
            Frame::State { id, database } => {
                if database == cx.registry_id {
                    Impairments::inform(cx, from);
                }
                let id = self.calls.read_leases.grant(cx, database, from, id, now);
                let request = ReportRequest { from, id };
                if !cx.debts.defer(&database, request, calls::is_check(id), now) {
                    self.send_report(from, id, database);
                }
            }
            Frame::StateIs {
                id,
                database,
                report,
            } => {
                let received = ReceivedReport {
                    from,
                    id,
                    database,
                    report,
                };
                self.report(received, now);
            }
            Frame::Cover(cover) => {
                let database = cover.database;
                self.holdings().asked_to_cover(from, cover);
                self.respond_to_deferred(database);
            }
            Frame::Covered(answer) => {
                self.holdings().covered(from, &answer);
                self.calls.legacy.endorsement(&mut self.cx, from, &answer);
                self.call_path().confirmer().settle(answer.database);
            }
            Frame::Fallen { database, store } => {
                if self
                    .store_check
                    .notified(cx, &self.databases, database, store)
                {
                    self.renew_store();
                }
            }
            Frame::Call {
                call,
                epoch,
                deadline_ms,
                request,
                database,
                ref body,
            } => {
                let origin = Origin::Member(from, call);
                let request = RequestId(request);
                let body = Body::decode(body.clone());
                if !matches!(body, Ok(Body::Delegation(_))) {
                    liveness::observe_link(cx, from, &frame, now);
                }
                let operation = match body {
                    Ok(Body::Operation(operation, not_after)) => Ok(calls::ForwardedOperation {
                        operation,
                        not_after,
                    }),
                    Err(error) => Err(error),
                    Ok(Body::Withdrawal) => {
                        return self.calls.calls.withdrawn(origin, database, request);
                    }
                    Ok(Body::Agreement(it)) => return self.call_path().message(from, database, it),
                    Ok(Body::Time(it)) => return timekeeping::receive(cx, from, it, now),
                    Ok(Body::Impairments(it)) => return cx.impairments.record(from, it, now),
                    Ok(Body::DiskSpeed(it)) => return self.slow_disk.receive(cx, from, it),
                    Ok(Body::Delegation(it)) => {
                        let durable = self.call_path().delegation(from, database, it, now);
                        if let Some((database, vv)) = durable {
                            self.durable(database, from, &vv, now);
                        }
                        return;
                    }
                };
                if epoch != cx.epoch {
                    liveness::send_view(cx, from, 0);
                }
                let incoming = IncomingCall {
                    origin,
                    request,
                    database,
                };
                let left = Duration::from_millis(deadline_ms);
                self.call_path().forwarded(incoming, operation, left, now);
            }
            Frame::Reply { call, code, body } => {
                self.call_path().replied(from, call, code, body);
            }
        }
    }

    fn send_report(&mut self, to: PeerId, id: u64, database: DatabaseId) {
        let report = self.view().report(&database);
        let frame = Frame::StateIs {
            id,
            database,
            report,
        };
        self.cx.out.send(to, frame);
    }

    /// Records that a member is alive. A member that has restarted may have lost data, and has missed the messages sent while it was down.
    fn alive(&mut self, member: PeerId, boot: u64, now: Moment) {
        if !self.cx.membership.alive(&member, boot, now) {
            return;
        }
        self.replicas.restarted(member);
        self.replicas.ask_restarted(&mut self.cx);
        if let Some(heartbeat) = self.liveness.heartbeat.clone() {
            self.cx.out.send(member, Frame::Beat(heartbeat));
        }
        self.changes.sync.retry();
        self.advance_registry_sync(now);
    }

    /// Passes a member's report to the part that requested it.
    fn report(&mut self, received: ReceivedReport, now: Moment) {
        if self.call_path().report(&received, now) {
            return;
        }
        let ReceivedReport {
            from, id, database, ..
        } = received;
        let cx = &mut self.cx;
        let Some(rpc) = cx.out.end_rpc(id) else {
            return;
        };
        self.replicas.verify(cx, rpc, &received);
        match rpc {
            Rpc::Lease(asked) if database == cx.registry_id => {
                if let Some(report) = received.report {
                    cx.links.measured(from, now.saturating_sub(asked));
                    cx.confirm_membership(from, asked);
                    self.leases.report(from, asked, report);
                    self.advance_leases(now);
                }
            }
            Rpc::Survey => self.recovery.report(cx, &self.databases, received, now),
            Rpc::Comparison(round) if database == cx.registry_id => {
                cx.confirm_membership(from, Moment::ZERO);
                let is_current = self.changes.sync.report(round, from, received.report);
                if is_current {
                    self.finish_registry_sync(now);
                }
            }
            Rpc::Holding(asked, generation) if asked == database => {
                self.holdings().report(received, generation);
            }
            Rpc::Transfer(asked, transfer) if asked == database => {
                self.coordinator
                    .report(&database, transfer, from, received.report);
            }
            Rpc::Deciding(asked, attempt) if asked == database => {
                self.calls.legacy.report(cx, received, attempt);
            }
            _ => {}
        }
    }

    /// Records that member `from`, which may be this node, has the version `vv` of a database on disk.
    fn durable(&mut self, database: DatabaseId, from: PeerId, vv: &VersionVector, now: Moment) {
        if !self.cx.membership.is_member(&from) {
            return;
        }
        self.replicas.acknowledged(&mut self.cx, database, from, vv);
        if database == self.cx.registry_id {
            self.finish_registry_sync(now);
            self.advance_changes(now);
            self.advance_leases(now);
            return self.holdings().want_claimed();
        }
        self.call_path().confirmer().settle(database);
        if from == self.cx.me {
            for request in self.cx.debts.repay(&database, vv) {
                self.send_report(request.from, request.id, database);
            }
            self.call_path().synced(database, now);
        }
        // This runs twice per write, so reconcile only if something waits.
        if self.databases.is_asked(&database)
            || self.databases.unsettled.contains(&database)
            || self.calls.holds_writes(&database)
        {
            self.cx.reconcile.want(database);
        }
    }

    /// Resumes what waits for a lease or a fence, after a registry version changed or was reported.
    fn advance_leases(&mut self, now: Moment) {
        self.leases.advance(&self.cx.own(&self.cx.registry_id));
        for database in self.calls.calls.databases().collect::<Vec<_>>() {
            self.call_path().advance_check(database, now);
            self.call_path().confirmer().settle(database);
            if self.calls.holds_writes(&database) {
                self.cx.reconcile.want(database);
            }
        }
        self.call_path().advance_committer();
        self.coordinator.is_woken = true;
        for database in &self.databases.fenced {
            self.cx.reconcile.want(*database);
        }
    }

    fn entries(&mut self, entries: &Entries, now: Moment) {
        // The records of one block take effect together.
        let mut databases = BTreeSet::new();
        let mut members = Vec::new();
        for (key, value) in entries {
            let credentials = self.cx.registry.access().len();
            self.cx.configuration_id.take();
            match self.cx.registry.apply(key, value.as_ref()) {
                Touched::Databases(ids) => databases.extend(ids),
                Touched::Nothing => {}
                member => members.push(member),
            }
            if self.cx.registry.access().len() < credentials {
                self.call_path().reauthorize();
            }
        }
        changes::access::note_grants(&mut self.cx, entries);
        let replicas = &self.cx.registry.replicas;
        self.cx.replicas_read_links = replicas
            .iter()
            .all(|(peer, _)| replicas.vitals.contains_key(peer));
        if databases.remove(&self.cx.registry_id) || !members.is_empty() {
            for member in &members {
                self.member_changed(member, now);
            }
            changes::update_voters(&mut self.cx);
            self.cx.reconcile.want(self.cx.registry_id);
        }
        for database in databases {
            self.calls.refresh(&database);
            self.cx.barrier.forget_merged(&database);
            self.holdings().touched(database);
            self.call_path().confirmer().raise_waiting_writes(database);
            self.replicas.claims_changed(&mut self.cx, database);
        }
        self.coordinator.is_woken = true;
    }

    fn member_changed(&mut self, touched: &Touched, now: Moment) {
        let cx = &mut self.cx;
        match *touched {
            Touched::Store(peer) => {
                self.replicas.store_changed(cx, peer);
                self.holdings().retry_joins();
            }
            Touched::Added(peer) if !cx.registry.forgotten().contains(&peer) => {
                changes::member_added(cx, peer, now);
                self.holdings().want_all();
            }
            Touched::Forgotten(peer) => {
                cx.membership.forget(&peer, now);
                tracing::info!(%peer, "node forgotten by an operator");
                self.holdings().want_all();
            }
            _ => {}
        }
    }

    /// Handles the end of a local registry write. `dot` is its block, now on this node's disk, or `None` if the write failed.
    fn written(&mut self, token: u64, dot: Option<Dot>, now: Moment) {
        let mark: Option<VersionVector> =
            dot.map(|dot| [(dot.replica, dot.seq)].into_iter().collect());
        let next = now + dot.map_or(self.cx.options.claims.ask_again, |_| Duration::ZERO);
        self.labels.write.ended(token, next);
        self.polls.write.ended(token, next);
        self.coordinator.written(&mut self.cx, token, mark.as_ref());
        self.removals.written(&mut self.cx, token, dot.is_some());
        self.recovery
            .written(&mut self.cx, &self.databases, token, dot.is_some(), now);
        self.holdings().written(token, mark.as_ref(), now);
        self.changes.written(&mut self.cx, token, mark);
        self.advance_changes(now);
    }

    fn advance_changes(&mut self, now: Moment) {
        changes::access::confirm_grants(&mut self.cx);
        self.admissions
            .advance(&mut self.cx, &mut self.changes, now);
        self.changes.advance(&mut self.cx, now);
        self.removals
            .advance(&mut self.cx, &self.databases, &mut self.changes);
    }

    fn request_removal(&mut self, request: RemovalRequest, now: Moment) {
        self.removals.request(&mut self.changes, request, now);
        self.advance_changes(now);
        self.advance_registry_sync(now);
    }

    fn advance_registry_sync(&mut self, now: Moment) {
        self.changes.sync.request(&mut self.cx, now);
        self.finish_registry_sync(now);
    }

    fn finish_registry_sync(&mut self, now: Moment) {
        if self.changes.sync.try_finish(&self.cx, now) {
            self.check_store();
            self.coordinator.is_woken = true;
            let done = self.changes.sync.done;
            self.holdings().want_compared(done);
            self.advance_changes(now);
            self.advance_registry_sync(now);
        }
    }

    /// Checks the store once, after the first registry sync.
    fn check_store(&mut self) {
        if std::mem::replace(&mut self.cx.local.store_checked, true) {
            return;
        }
        let sync = &self.changes.sync;
        self.takeover = Takeover::find(&self.cx, |it| sync.has_responded(it, sync.done));
        if self.store_check.finds_rollback(&self.cx, &self.databases) {
            self.renew_store();
        } else {
            self.labels.write_own_records(&mut self.cx);
        }
        self.holdings().want_all();
    }

    /// Takes a new store id after a rollback, so that every local copy must catch up as if it were empty.
    fn renew_store(&mut self) {
        store_check::renew_id(&mut self.cx);
        self.calls.invalidate();
        self.holdings().invalidate();
        self.labels.write_own_records(&mut self.cx);
        self.holdings().want_all();
    }
}
