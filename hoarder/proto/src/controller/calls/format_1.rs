//! Conditional writes while some member is below protocol level 3. Afterwards [`super::paxos`] decides them.
//!
//! The first ready holder decides. On its first conditional write in a view, it asks the other holders to endorse it, and then
//! catches up with a read quorum of those that did. An endorser no longer agrees to the previous decider's writes, so each of
//! those is either seen here or never reaches a write quorum.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use crate::claims::is_enough;
use crate::controller::context::{Context, Rpc};
use crate::controller::holdings::{Databases, View};
use crate::limits::CHECK_RETRY;
use crate::wire::{Cover, CoverAnswer, Frame, Purpose, Report};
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
    /// What the endorsers had after they endorsed.
    reports: BTreeMap<PeerId, Option<Report>>,
    /// Holders with another view.
    dissenters: BTreeSet<PeerId>,
}

/// The databases for which this node decides, or is taking over.
#[derive(Debug, Default)]
pub(crate) struct Deciders(BTreeMap<DatabaseId, Term>);

impl Deciders {
    /// Whether this node may judge a condition now.
    pub(super) fn decides(&self, view: View<'_>, database: &DatabaseId) -> bool {
        self.0
            .get(database)
            .is_some_and(|term| term.epoch == view.cx.epoch && term.takeover.is_none())
            && view.decider(database) == Some(view.cx.me)
    }

    /// Ends a term that is over, or a takeover that no write waits for.
    pub(super) fn review(&mut self, view: View<'_>, database: &DatabaseId, in_use: bool) {
        if let Some(term) = self.0.get(database)
            && ((term.takeover.is_some() && !in_use)
                || term.epoch != view.cx.epoch
                || view.decider(database) != Some(view.cx.me))
        {
            self.0.remove(database);
        }
    }

    pub(super) fn resign_all(&mut self) {
        self.0.clear();
    }

    pub(super) fn restart_takeover(&mut self, database: &DatabaseId) {
        if self.0.get(database).is_some_and(|it| it.takeover.is_some()) {
            self.0.remove(database);
        }
    }

    /// Starts or continues the takeover for a waiting write; whether it is complete.
    pub(super) fn take_over(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        database: DatabaseId,
        now: Moment,
    ) -> bool {
        self.review(View { cx, databases }, &database, true);
        let term = self.0.entry(database).or_insert_with(|| Term {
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
        let takeover = self.0.get_mut(database)?.takeover.as_mut();
        takeover.filter(|takeover| takeover.attempt == attempt)
    }

    pub(crate) fn endorsement(&mut self, cx: &mut Context, from: PeerId, answer: &CoverAnswer) {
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

    pub(crate) fn report(
        &mut self,
        cx: &mut Context,
        database: DatabaseId,
        attempt: u64,
        from: PeerId,
        report: Option<Report>,
    ) {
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
    let Some(live) = cx.registry.live(&database) else {
        return false;
    };
    let claims = cx.registry.claims(&database);
    let own = cx.own(&database);
    // Every reachable holder is awaited, since a conditional write may have asked for less than the write quorum.
    let others = claims
        .iter()
        .filter(|(peer, claim)| **peer != cx.me && claim.was_ready && cx.is_reachable(peer));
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
        && is_enough(claims, &cx.me, true, live.least, &takeover.reports, &own)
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
