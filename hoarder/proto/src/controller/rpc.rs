//! Handles the frames that members exchange.

use crdt::{DatabaseId, RequestId, VersionVector};
use kvdb_proto::PeerId;

use super::{Controller, Output};
use crate::Moment;
use crate::limits::MAX_WAITING_QUESTIONS;
use crate::membership::Action;
use crate::routing::Origin;
use crate::wire::{
    Answer, Code, Cover, CoverAnswer, Frame, Heartbeat, Operation, Purpose, Refusal, Report,
    Verdict,
};

/// Maximum outstanding requests. The oldest is dropped, and its owner retries.
const MAX_RPCS: usize = 16_384;

/// The purpose of an outstanding request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rpc {
    /// A comparison of the registry.
    Comparison(u64),
    /// The survey of an operator's recovery.
    Survey,
    /// A joiner, at this generation of its catch-up.
    Holding(DatabaseId, u64),
    /// The removal of dead claims.
    Eviction(DatabaseId, u64),
    /// The one that begins to decide.
    Deciding(DatabaseId, u64),
    /// A registry lease, requested at this time.
    Lease(Moment),
    /// Whether a restarted member still has what it acknowledged.
    Rollback,
    /// The second request, after a report that fell short.
    ConfirmRollback,
    /// A probe, sent at this time.
    Probe(Moment),
    /// An indirect probe, with the requester and its request id.
    ProbeFor(PeerId, u64),
}

impl Controller {
    /// Asks a member for its report on a database, and returns the request's id.
    pub(super) fn request_report(&mut self, peer: PeerId, database: DatabaseId, rpc: Rpc) -> u64 {
        let id = self.begin_rpc(rpc);
        self.send(peer, Frame::State { id, database });
        id
    }

    fn begin_rpc(&mut self, ask: Rpc) -> u64 {
        let id = self.id();
        if self.rpcs.len() >= MAX_RPCS {
            self.rpcs.pop_first();
        }
        self.rpcs.insert(id, ask);
        id
    }

    pub(super) fn probe(&mut self, action: Action, now: Moment) {
        let id = self.begin_rpc(Rpc::Probe(now));
        match action {
            Action::Probe(peer) => {
                self.links.probed(peer, now);
                self.send(peer, Frame::Probe { id });
            }
            Action::ProbeFor { via, target } => self.send(via, Frame::ProbeFor { id, target }),
        }
    }

    pub(super) fn send(&mut self, to: PeerId, frame: Frame) {
        self.out.push(Output::Send(to, frame));
    }

    pub(super) fn frame(&mut self, from: PeerId, frame: Frame, now: Moment) {
        // A forgotten member may still be connected.
        if !self.membership.is_member(&from) || from == self.me {
            return;
        }
        self.observe_link(from, &frame, now);
        match frame {
            Frame::Beat(beat) => {
                self.membership.beat(beat, self.verifier.as_mut(), now);
            }
            Frame::Probe { id } => {
                let (member, boot) = (self.me, self.boot);
                self.send(from, Frame::Alive { id, member, boot });
            }
            Frame::Alive { id, member, boot } => self.alive(from, id, member, boot, now),
            Frame::ProbeFor { id, target } => {
                let id = self.begin_rpc(Rpc::ProbeFor(from, id));
                self.send(target, Frame::Probe { id });
            }
            Frame::Lookup { id, epoch } => {
                if epoch != self.epoch {
                    self.send_view(from, id);
                }
            }
            Frame::View { live, .. } => self.membership.hint(&live),
            Frame::State { id, database } => {
                let id = self.grant_read_lease(database, from, id, now);
                let report = self.report(&database);
                self.send(
                    from,
                    Frame::StateIs {
                        id,
                        database,
                        report,
                    },
                );
            }
            Frame::StateIs {
                id,
                database,
                report,
            } => self.state_is(from, id, database, report, now),
            Frame::Cover(cover) => self.asked_to_cover(from, cover),
            Frame::Covered(answer) => self.covered(from, &answer),
            Frame::Fallen { database, store } => {
                // This store has less than it acknowledged, so none of its data can be trusted.
                if store == self.store
                    && (database == self.registry_id || self.databases.get(&database).is_some())
                {
                    self.renew_store();
                }
            }
            Frame::Call {
                call,
                deadline_ms: 0,
                request,
                database,
                body,
                ..
            } if body.is_empty() => {
                let origin = Origin::Member(from, call);
                self.calls.withdrawn(origin, database, RequestId(request));
            }
            Frame::Call {
                call,
                epoch,
                deadline_ms,
                request,
                database,
                body,
            } => {
                if epoch != self.epoch {
                    self.send_view(from, 0);
                }
                let origin = Origin::Member(from, call);
                let deadline = crate::barrier::deadline(deadline_ms, now);
                match Operation::decode(body) {
                    Ok(operation) => self.call(
                        origin,
                        RequestId(request),
                        database,
                        operation,
                        deadline,
                        now,
                    ),
                    Err(error) => {
                        let refusal = Refusal::from(error).encode();
                        self.reply(origin, Code::Refused, Answer::plain(self.me, refusal));
                    }
                }
            }
            Frame::Reply { call, code, body } => self.replied(from, call, code, body, now),
        }
    }

    /// Only a response proves that the link works in both directions.
    fn observe_link(&mut self, from: PeerId, frame: &Frame, now: Moment) {
        if matches!(
            frame,
            Frame::Alive { .. } | Frame::StateIs { .. } | Frame::Covered(_) | Frame::Reply { .. }
        ) {
            if self.links.responded(from) {
                tracing::info!(peer = %from, "member responds");
                // This response was delayed, and says nothing about the round-trip time.
                self.probe(Action::Probe(from), now);
            }
        } else if !self.is_reachable(&from) {
            self.probe_link(from, now);
        }
    }

    /// Notifies processes that share an identity. Runs on ticks, because responding to heartbeats
    /// would loop between two duplicated members.
    pub(super) fn notify_duplicates(&mut self, now: Moment) {
        for peer in self.membership.others() {
            for beat in self.membership.rivals(&peer, now) {
                self.out
                    .push(Output::Send(peer, Frame::Beat(beat.encode())));
            }
        }
    }

    fn send_view(&mut self, to: PeerId, id: u64) {
        let live = self.membership.live().iter().copied().collect();
        let epoch = self.epoch;
        self.send(to, Frame::View { id, epoch, live });
    }

    fn alive(&mut self, from: PeerId, id: u64, member: PeerId, boot: u64, now: Moment) {
        match self.rpcs.remove(&id) {
            Some(Rpc::Probe(sent)) => {
                if member == from {
                    self.links.measured(from, now.saturating_sub(sent));
                }
                self.is_there(member, boot, now);
            }
            Some(Rpc::ProbeFor(asker, id)) if member == from => {
                self.is_there(member, boot, now);
                self.cuts.relayed(asker, member, now);
                self.send(asker, Frame::Alive { id, member, boot });
                // Relay the signed heartbeat, so that an indirectly reachable member still takes
                // part in placement.
                if let Some(beat) = self
                    .membership
                    .last_beat(&member, now)
                    .map(Heartbeat::encode)
                {
                    self.send(asker, Frame::Beat(beat));
                }
            }
            _ => {}
        }
    }

    /// Records that a member is alive. After a restart it may have less data than before.
    fn is_there(&mut self, member: PeerId, boot: u64, now: Moment) {
        if self.membership.alive(&member, boot, now) {
            self.replicas.restarted(member);
            self.ask_restarted();
            // It missed what was sent before it started.
            if let Some(beat) = self.heartbeat.clone() {
                self.send(member, Frame::Beat(beat));
            }
            self.registry_sync.retry();
            self.advance_registry_sync(now);
        }
    }

    /// This node's report on a database. For the registry, it says whether the store is registered.
    fn report(&self, database: &DatabaseId) -> Option<Report> {
        let vv = self.own(database);
        if *database == self.registry_id {
            return Some(Report {
                store: self.store,
                was_ready: self.is_store_registered(),
                ready: false,
                holders: 0,
                creator: None,
                vv,
            });
        }
        let holding = self
            .databases
            .holding(database)
            .filter(|holding| holding.has_data())?;
        let claim = self.registry.claims(database).get(&self.me);
        // Until the store is checked, it may be a restored image.
        let same = self.store_checked;
        let was_ready =
            same && claim.is_some_and(|claim| claim.was_ready && claim.store == self.store);
        let ready = holding.readiness() == crate::claims::Readiness::Ready;
        let creator = self
            .registry
            .live(database)
            .map(|live| live.settings.creator);
        Some(Report {
            store: self.store,
            was_ready,
            ready,
            holders: self.write_quorum(database),
            creator,
            vv,
        })
    }

    fn state_is(
        &mut self,
        from: PeerId,
        id: u64,
        database: DatabaseId,
        report: Option<Report>,
        now: Moment,
    ) {
        if let Some(report) = &report {
            self.read_leases.response(&database, from, id, report);
        }
        let check = self.databases.check_mut(&database);
        if check.is_some_and(|check| check.report(id, from, report.as_ref())) {
            return self.advance_check(database, now);
        }
        let Some(ask) = self.rpcs.remove(&id) else {
            return;
        };
        if let Some(report) = &report {
            self.detect_rollback(from, id, database, ask, report);
        }
        match ask {
            Rpc::Lease(asked) if database == self.registry_id => {
                if let Some(report) = report {
                    self.leases.report(from, asked, report);
                    self.advance_leases(now);
                }
            }
            Rpc::Survey => self.survey_report(from, database, report, now),
            Rpc::Comparison(number) if database == self.registry_id => {
                self.registry_sync_report(number, from, report, now);
            }
            Rpc::Holding(asked, generation) if asked == database => {
                if let Some(holding) = self.databases.holding_mut(&database)
                    && holding.generation() == generation
                {
                    holding.report(from, report);
                }
                self.reconcile.want(database);
            }
            Rpc::Eviction(asked, attempt) if asked == database => {
                if let Some(eviction) = self.databases.eviction_mut(&database)
                    && eviction.attempt() == attempt
                {
                    eviction.report(from, report.as_ref());
                }
                self.reconcile.want(database);
            }
            Rpc::Deciding(asked, attempt) if asked == database => {
                self.decider_report(database, attempt, from, report);
            }
            _ => {}
        }
    }

    fn asked_to_cover(&mut self, from: PeerId, cover: Cover) {
        let database = cover.database;
        if self.databases.get(&database).is_none() {
            let answer = CoverAnswer {
                attempt: cover.attempt,
                database,
                verdict: Verdict::Unknown,
                epoch: self.epoch,
                decider: None,
            };
            return self.send(from, Frame::Covered(answer));
        }
        let waiting = &mut self.databases.entry(database).questions;
        // A repeated request replaces the earlier one.
        waiting.retain(|(peer, waiting)| {
            (*peer, waiting.purpose) != (from, cover.purpose) || cover.purpose == Purpose::Confirm
        });
        if waiting.iter().filter(|(peer, _)| *peer == from).count() < MAX_WAITING_QUESTIONS {
            waiting.push((from, cover));
        }
        self.respond_to_deferred(database);
    }

    fn covered(&mut self, from: PeerId, answer: &CoverAnswer) {
        let database = answer.database;
        if let Some(holding) = self.databases.holding_mut(&database) {
            holding.covered(from, answer);
        }
        if let Some(eviction) = self.databases.eviction_mut(&database) {
            eviction.covered(from, answer);
        }
        self.endorsement(from, answer);
        if answer.verdict == Verdict::Yes {
            self.barrier.agreed(
                &database,
                from,
                answer.attempt,
                answer.epoch,
                answer.decider,
            );
            self.settle(database);
        }
        self.reconcile.want(database);
    }

    /// A member, or this node, has this on disk.
    pub(super) fn durable(
        &mut self,
        database: DatabaseId,
        from: PeerId,
        vv: &VersionVector,
        now: Moment,
    ) {
        if !self.membership.is_member(&from) {
            return;
        }
        let store = if database == self.registry_id {
            self.registry.store(&from).map(|record| record.store)
        } else {
            self.registry
                .claims(&database)
                .get(&from)
                .filter(|claim| claim.was_ready)
                .map(|claim| claim.store)
        };
        self.replicas.acknowledged(database, from, store);
        self.barrier.ack(database, from, vv);
        if database == self.registry_id {
            self.finish_registry_sync(now);
            self.advance_changes(now);
            self.advance_leases(now);
            self.want_claimed();
            // Until promotion, every quorum needs half of the old members, which may be the founder alone.
            self.promote_learners();
        } else {
            self.settle(database);
            if from == self.me {
                self.advance_check(database, now);
            }
            // This runs twice per write, so reconcile only if something waits.
            if self.awaits_durable(&database) {
                self.reconcile.want(database);
            }
        }
    }

    /// Whether anything besides the barrier waits for acknowledgements.
    fn awaits_durable(&self, database: &DatabaseId) -> bool {
        let asked = self.databases.is(database, |state| {
            !state.questions.is_empty() || !state.held.is_empty()
        });
        asked || self.databases.unsettled.contains(database)
    }
}
