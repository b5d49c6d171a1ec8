//! Taking over as the holder that decides conditional writes.
//!
//! The first ready holder decides. On its first conditional write in a view, it asks the other holders to endorse it, and then
//! catches up with a read quorum of those that did. An endorser no longer agrees to the previous decider's writes, so each of
//! those is either seen here or never reaches a write quorum.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::Controller;
use super::rpc::Rpc;
use crate::claims::is_enough;
use crate::limits::CHECK_RETRY;
use crate::wire::{Cover, CoverAnswer, Frame, Purpose, Report};
use crate::{Epoch, Moment};

/// This node's term as decider, which ends with the view.
#[derive(Debug)]
pub(super) struct Decider {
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

impl Decider {
    pub(super) fn is_taking_over(&self) -> bool {
        self.takeover.is_some()
    }
}

impl Controller {
    /// The holder that conditional writes go to.
    pub(super) fn decider(&self, database: &DatabaseId) -> Option<PeerId> {
        self.serving(database).first().copied()
    }

    /// Whether this node may judge a condition now.
    pub(super) fn decides(&self, database: &DatabaseId) -> bool {
        let decider = self
            .databases
            .get(database)
            .and_then(|state| state.decider.as_ref());
        decider.is_some_and(|decider| decider.epoch == self.epoch && !decider.is_taking_over())
            && self.decider(database) == Some(self.me)
    }

    /// Ends a term that is over, or a takeover that no write waits for.
    pub(super) fn review_term(&mut self, database: DatabaseId) {
        let Some(state) = self.databases.get(&database) else {
            return;
        };
        let Some(decider) = &state.decider else {
            return;
        };
        let abandoned = decider.is_taking_over() && !self.calls.uses(&database);
        if abandoned || decider.epoch != self.epoch || self.decider(&database) != Some(self.me) {
            self.databases.entry(database).decider = None;
        }
    }

    /// Starts or continues the takeover; whether it is complete.
    pub(super) fn take_over(&mut self, database: DatabaseId, now: Moment) -> bool {
        self.review_term(database);
        let mut decider = self
            .databases
            .entry(database)
            .decider
            .take()
            .unwrap_or_else(|| {
                let takeover = Takeover {
                    attempt: self.id(),
                    ..Takeover::default()
                };
                Box::new(Decider {
                    epoch: self.epoch,
                    takeover: Some(takeover),
                })
            });
        if decider
            .takeover
            .take_if(|takeover| self.advance_takeover(database, takeover, now))
            .is_some()
        {
            tracing::info!(
                database = self.name(&database),
                "this node now decides conditional writes"
            );
        }
        !self
            .databases
            .entry(database)
            .decider
            .insert(decider)
            .is_taking_over()
    }

    fn advance_takeover(
        &mut self,
        database: DatabaseId,
        takeover: &mut Takeover,
        now: Moment,
    ) -> bool {
        let Some(live) = self.registry.live(&database) else {
            return false;
        };
        let claims = self.registry.claims(&database);
        let own = self.own(&database);
        // Every reachable holder is awaited, since a conditional write may have asked for less than the write quorum.
        let others = claims.iter().filter(|(peer, claim)| {
            **peer != self.me && claim.was_ready && self.is_reachable(peer)
        });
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
                .min(usize::from(self.write_quorum(&database)) - 1);
        if confirmable
            && others.iter().all(responded)
            && is_enough(claims, &self.me, true, live.least, &takeover.reports, &own)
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
                self.send(peer, Frame::Cover(cover));
            }
        }
        false
    }

    /// Whether a request for endorsement must wait: a decider counts itself for its own writes until they have ended.
    pub(super) fn defers_endorsement(&self, cover: &Cover) -> bool {
        cover.purpose == Purpose::Confirm
            && cover.vv.is_empty()
            && self.calls.is_deciding(&cover.database)
    }

    fn takeover(&mut self, database: &DatabaseId, attempt: u64) -> Option<&mut Takeover> {
        self.databases
            .get_mut(database)?
            .decider
            .as_mut()?
            .takeover
            .as_mut()
            .filter(|takeover| takeover.attempt == attempt)
    }

    pub(super) fn endorsement(&mut self, from: PeerId, answer: &CoverAnswer) {
        let endorses = answer.epoch == self.epoch && answer.decider == Some(self.me);
        let Some(takeover) = self.takeover(&answer.database, answer.attempt) else {
            return;
        };
        if endorses {
            self.request_report(
                from,
                answer.database,
                Rpc::Deciding(answer.database, answer.attempt),
            );
        } else {
            takeover.dissenters.insert(from);
        }
    }

    pub(super) fn decider_report(
        &mut self,
        database: DatabaseId,
        attempt: u64,
        from: PeerId,
        report: Option<Report>,
    ) {
        if let Some(takeover) = self.takeover(&database, attempt) {
            takeover.reports.insert(from, report);
            self.reconcile.want(database);
        }
    }
}
