//! Conditional writes for programs that drive a [`Controller`](crate::Controller) of an earlier release's protocol level, while
//! some member is below level 3. kvdb's own members wait for Paxos instead.
//!
//! The first ready holder decides. On its first conditional write in a view, it asks the other holders to endorse it, and then
//! catches up with a read quorum of those that did. An endorser no longer agrees to the previous decider's writes, so each of
//! those is either seen here or never reaches a write quorum.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, VersionVector};
use kvdb_proto::PeerId;

use super::Agreement;
use crate::barrier::{Outcome, UnconfirmedReason};
use crate::controller::calls::Admission;
use crate::controller::context::{Context, ReceivedReport, Rpc};
use crate::controller::holdings::{Databases, View};
use crate::limits::CHECK_RETRY;
use crate::registry::EXPIRY_LEVEL;
use crate::routing::{Call, NOTHING};
use crate::wire::{Answer, Cover, CoverAnswer, Frame, Purpose, Report, Verdict};
use crate::{Epoch, Moment};

/// This node's term as decider, which ends with the view.
#[derive(Debug)]
struct Term {
    epoch: Epoch,
    /// `None` once the takeover is complete.
    takeover: Option<Takeover>,
}

#[derive(Debug, Default)]
struct Takeover {
    attempt: u64,
    asked: Option<Moment>,
    /// Each endorser's report, requested after its endorsement.
    reports: BTreeMap<PeerId, Option<Report>>,
    /// Holders that refused to endorse this node, because their membership view differs.
    dissenters: BTreeSet<PeerId>,
}

/// The databases for which this node decides, or is taking over.
#[derive(Debug, Default)]
pub(crate) struct Format1 {
    terms: BTreeMap<DatabaseId, Term>,
    /// The committed writes that wait for agreement, by their barrier token.
    writes: BTreeMap<u64, Agreeing>,
}

/// The request with which a committed write asks the other holders to agree.
#[derive(Debug)]
struct Agreeing {
    cover: Cover,
    epoch: Epoch,
    asked: Moment,
}

impl Agreeing {
    fn ask(&mut self, cx: &mut Context, databases: &Databases) {
        self.asked = cx.last;
        for peer in (View { cx, databases }).ready_holders(&self.cover.database) {
            if peer != cx.me {
                cx.out.send(peer, Frame::Cover(self.cover.clone()));
            }
        }
    }
}

/// Whether this module decides a call.
pub(crate) fn applies(cx: &Context, call: &Call) -> bool {
    cx.local.level < EXPIRY_LEVEL && !cx.is_upgraded_to_format_2 && call.is_conditional()
}

/// Whether two calls may wait at the barrier as a group. A call that this module decides needs its own agreement.
pub(crate) fn may_confirm_together(cx: &Context, first: &Call, second: &Call) -> bool {
    !applies(cx, first) && !applies(cx, second)
}

/// The holder to which the calls that this module decides are routed.
pub(crate) fn reachable_decider(view: View<'_>, database: &DatabaseId) -> Option<PeerId> {
    view.decider(database)
        .filter(|peer| view.cx.is_reachable(peer))
}

/// The response to a retry that has a [rival](crate::replay).
pub(crate) fn contested(me: PeerId, payload: &[u8]) -> Answer {
    Answer {
        dot: super::replay::contested_dot(payload),
        reason: Some(UnconfirmedReason::Views),
        ..Answer::plain(me, NOTHING)
    }
}

impl Format1 {
    /// Revises the admission of a call that this module decides: it waits for the takeover, and no other holder can serve it.
    pub(crate) fn admit(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        call: &Call,
        admission: Admission,
        now: Moment,
    ) -> Admission {
        match admission {
            _ if !applies(cx, call) => admission,
            Admission::Serve(_) if !self.take_over(cx, databases, call.database, now) => {
                Admission::Wait
            }
            Admission::Detour => Admission::Wait,
            _ => admission,
        }
    }

    /// Asks the other holders to agree to a committed write, if this module decides it.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        call: &Call,
        token: u64,
        dot: Dot,
    ) -> Option<Agreement> {
        if !applies(cx, call) {
            return None;
        }
        let database = call.database;
        let attempt = cx.out.random() >> 1;
        let epoch = cx.epoch;
        let cover = Cover {
            attempt,
            database,
            purpose: Purpose::Confirm,
            vv: [(dot.replica, dot.seq)].into_iter().collect(),
        };
        let write = Agreeing {
            cover,
            epoch,
            asked: cx.last,
        };
        self.writes.entry(token).or_insert(write).ask(cx, databases);
        Some(Agreement::new(attempt, epoch, cx.me))
    }

    /// Repeats the requests for agreement, since a frame may have been lost or another holder may have become ready.
    pub(crate) fn repeat_requests(&mut self, cx: &mut Context, databases: &Databases) {
        let mut writes = std::mem::take(&mut self.writes);
        for write in writes.values_mut() {
            // A write of a term that has ended cannot be retried until the remaining holders have responded.
            let is_current = write.epoch == cx.epoch
                && self.decides(View { cx, databases }, &write.cover.database);
            let interval = if is_current {
                cx.options.claims.ask_again
            } else {
                CHECK_RETRY
            };
            if cx.last >= write.asked + interval {
                write.ask(cx, databases);
            }
        }
        self.writes = writes;
    }

    /// Ends a write's wait for agreement, and returns whether another holder may have decided conditions meanwhile. The epoch cannot show
    /// that, because a membership view that changes and changes back has the same epoch. The caller's retry then passes a new quorum check,
    /// and the check in [`crate::replay`].
    pub(crate) fn may_have_rival(
        &mut self,
        view: View<'_>,
        token: u64,
        since: Moment,
        outcome: &Outcome,
    ) -> bool {
        let Some(write) = self.writes.remove(&token) else {
            return false;
        };
        let is_late = view.cx.last >= since + view.cx.options.membership.suspect_after;
        outcome.unconfirmed.is_none()
            && !outcome.short
            && outcome.holders.len() > 1
            && (is_late || !self.decides(view, &write.cover.database))
    }

    /// Whether this node may evaluate conditions now.
    pub(crate) fn decides(&self, view: View<'_>, database: &DatabaseId) -> bool {
        self.terms
            .get(database)
            .is_some_and(|term| term.epoch == view.cx.epoch && term.takeover.is_none())
            && view.decider(database) == Some(view.cx.me)
    }

    /// Ends a term that is over, or a takeover that no write waits for.
    pub(crate) fn review(&mut self, view: View<'_>, database: &DatabaseId, in_use: bool) {
        if let Some(term) = self.terms.get(database)
            && ((term.takeover.is_some() && !in_use)
                || term.epoch != view.cx.epoch
                || view.decider(database) != Some(view.cx.me))
        {
            self.terms.remove(database);
        }
    }

    pub(crate) fn resign_all(&mut self) {
        self.terms.clear();
    }

    pub(crate) fn restart_takeover(&mut self, database: &DatabaseId) {
        if self
            .terms
            .get(database)
            .is_some_and(|it| it.takeover.is_some())
        {
            self.terms.remove(database);
        }
    }

    /// Starts or continues the takeover for a waiting write, and returns whether the takeover is complete.
    fn take_over(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        database: DatabaseId,
        now: Moment,
    ) -> bool {
        self.review(View { cx, databases }, &database, true);
        let term = self.terms.entry(database).or_insert_with(|| Term {
            epoch: cx.epoch,
            takeover: Some(Takeover {
                attempt: cx.out.id(),
                ..Takeover::default()
            }),
        });
        let is_complete = |it: &mut Takeover| advance_takeover(cx, databases, database, it, now);
        if term.takeover.take_if(is_complete).is_some() {
            tracing::info!(
                database = cx.name(&database),
                "this node now decides conditional writes"
            );
        }
        term.takeover.is_none()
    }

    fn takeover(&mut self, database: &DatabaseId, attempt: u64) -> Option<&mut Takeover> {
        let takeover = self.terms.get_mut(database)?.takeover.as_mut();
        takeover.filter(|takeover| takeover.attempt == attempt)
    }

    /// Records a holder's endorsement of this node, or its agreement to a write.
    pub(crate) fn endorsement(&mut self, cx: &mut Context, from: PeerId, answer: &CoverAnswer) {
        if answer.verdict == Verdict::Yes {
            cx.barrier.agreed(
                &answer.database,
                from,
                answer.attempt,
                answer.epoch,
                answer.decider,
            );
        }
        let endorses = answer.epoch == cx.epoch && answer.decider == Some(cx.me);
        let Some(takeover) = self.takeover(&answer.database, answer.attempt) else {
            return;
        };
        if endorses {
            cx.out.request_report(
                from,
                answer.database,
                Rpc::Deciding(answer.database, answer.attempt),
            );
        } else {
            takeover.dissenters.insert(from);
        }
    }

    pub(crate) fn report(&mut self, cx: &mut Context, received: ReceivedReport, attempt: u64) {
        let ReceivedReport {
            database,
            from,
            report,
            ..
        } = received;
        if let Some(takeover) = self.takeover(&database, attempt) {
            takeover.reports.insert(from, report);
            cx.reconcile.want(database);
        }
    }
}

fn advance_takeover(
    cx: &mut Context,
    databases: &Databases,
    database: DatabaseId,
    takeover: &mut Takeover,
    now: Moment,
) -> bool {
    let holders = cx.registry.holders(&database);
    let own = cx.own(&database);
    // Every reachable holder is awaited, since a conditional write may have asked for less than the write quorum.
    let others = holders
        .claims
        .iter()
        .filter(|(peer, _)| **peer != cx.me && holders.votes(peer) && cx.is_reachable(peer));
    let others: Vec<PeerId> = others.map(|(peer, _)| *peer).collect();
    let responded = |peer: &PeerId| match takeover.reports.get(peer) {
        Some(report) => report
            .as_ref()
            .is_none_or(|report| own.dominates(&report.vv)),
        None => takeover.dissenters.contains(peer),
    };
    // Without enough endorsers the write would be committed and then stay unconfirmed.
    let confirmable = takeover.reports.len()
        >= others
            .len()
            .min(usize::from(databases.write_quorum(&database)) - 1);
    if confirmable
        && others.iter().all(responded)
        && holders.has_caught_up(&cx.me, &takeover.reports, &own)
    {
        return true;
    }
    if takeover.asked.is_none_or(|at| now >= at + CHECK_RETRY) {
        takeover.asked = Some(now);
        let usable = |peer: &PeerId| matches!(takeover.reports.get(peer), Some(Some(report)) if report.was_ready);
        for peer in others.into_iter().filter(|peer| !usable(peer)) {
            let cover = Cover {
                attempt: takeover.attempt,
                database,
                purpose: Purpose::Confirm,
                vv: VersionVector::default(),
            };
            cx.out.send(peer, Frame::Cover(cover));
        }
    }
    false
}
