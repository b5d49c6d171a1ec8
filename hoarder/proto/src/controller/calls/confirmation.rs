//! Calls that have been executed, and wait until enough holders have their result on disk. See [`crate::barrier`].

use bytes::Bytes;
use crdt::{DatabaseId, Dot, VersionVector};
use kvdb_proto::PeerId;

use super::state::{Agreeing, CallState, Committed};
use crate::Moment;
use crate::barrier::{Agreement, Outcome, UnconfirmedReason};
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::limits::CHECK_RETRY;
use crate::registry::ClaimState;
use crate::routing::NOTHING;
use crate::wire::{self, Answer, Code, Cover, CoverAnswer, Frame, Operation, Purpose};

/// Confirmation during one input. The caller then responds to the calls in `ended`.
pub(crate) struct Confirmer<'a> {
    pub(super) state: &'a mut CallState,
    pub(super) databases: &'a Databases,
    pub(super) cx: &'a mut Context,
    pub(super) ended: Vec<(u64, Code, Answer)>,
}

impl Confirmer<'_> {
    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    /// The write is committed; `Durable` reports when it is on disk.
    pub(super) fn committed(&mut self, number: u64, dot: Dot, payload: Bytes, now: Moment) {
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
        let agreement = (conditional && !self.cx.is_upgraded_to_format_2)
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
                observed: None,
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

    /// Ends a call once `merged` is on enough disks. `observed` is the code of a call that is not a successful write.
    pub(super) fn await_state(
        &mut self,
        number: u64,
        merged: &VersionVector,
        observed: Option<Code>,
        payload: Bytes,
    ) {
        let Some(call) = self.state.calls.get(number) else {
            return;
        };
        let (database, deadline, now) = (call.database, call.deadline, self.cx.last);
        let asked = match call.operation {
            Operation::Write { durability, .. } => durability,
            Operation::Read { .. } => None,
        };
        let durability = self.view().durability(&database, asked);
        self.state.committed.insert(
            number,
            Committed {
                outcomes: payload,
                observed,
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
    pub(super) fn retry_agreement(&mut self, now: Moment) {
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
    pub(crate) fn covered(&mut self, from: PeerId, answer: &CoverAnswer) {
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
    pub(crate) fn raise_waiting_writes(&mut self, database: DatabaseId) {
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
    pub(super) fn settle(&mut self, database: DatabaseId) {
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
    pub(crate) fn abort_writes(&mut self, database: &DatabaseId) {
        for (call, outcome) in self.cx.barrier.dropped(database) {
            self.outcome(call, outcome);
        }
    }

    /// Ends the waits that have reached their deadline.
    pub(super) fn expire(&mut self, now: Moment) {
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
        self.cx.last >= *at + self.cx.options.membership.suspect_after
            || !self
                .state
                .deciders
                .decides(self.view(), &write.cover.database)
    }

    fn outcome(&mut self, number: u64, outcome: Outcome) {
        if outcome.unconfirmed.is_none()
            && !outcome.short
            && outcome.holders.len() > 1
            && self.may_have_rival(number)
        {
            // The caller's retry passes a new quorum check, and then the check in `replay`.
            return self
                .ended
                .push((number, Code::Broken, Answer::plain(self.cx.me, NOTHING)));
        }
        let committed = self.state.committed.remove(&number);
        if let Some(Committed {
            observed: Some(code),
            outcomes,
            ..
        }) = committed
        {
            if outcome.unconfirmed.is_some() {
                return self.ended.push((
                    number,
                    Code::NotReady,
                    Answer::plain(self.cx.me, NOTHING),
                ));
            }
            let answer = Answer {
                holders: outcome.holders,
                ..Answer::plain(self.cx.me, outcomes)
            };
            return self.ended.push((number, code, answer));
        }
        let payload = committed.map_or(NOTHING, |write| {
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
        self.ended.push((number, code, answer));
    }
}
