//! Conditional writes: Multi-Paxos over the promises and proposals in [`crdt::ballots`]. See `docs/design/agreement.md`.

mod deciders;
mod terms;
mod votes;

use std::collections::BTreeMap;

use crdt::ballots::Ballot;
use crdt::mutation::{Defect, Mutation, active};
use crdt::{Block, DatabaseId, Dot};
use kvdb_proto::PeerId;
use kvdb_proto::replication::internal::MergedProposal;

use crate::Moment;
use crate::agreement::{CallToPropose, DeciderBallot, Done, Kind, Outcome, Proposed};
use crate::claims::Readiness;
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::limits::SURVEY_DELAY;
use crate::registry::LINKS_LEVEL;
use crate::routing::Calls;
use crate::wire::{Message, Report};

use deciders::Deciders;
use terms::Term;
use votes::{ConfigurationId, Polls};

/// An unfinished proposal that a survey found, with the highest ballot at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct UnsettledProposal {
    dot: Dot,
    highest: Option<Ballot>,
}

/// A call that needs a new route.
#[derive(Debug)]
pub(super) struct ReleasedCall {
    pub(super) call: u64,
    /// This node is unable to decide the call.
    pub(super) is_unable: bool,
}

/// This node's part in the agreement on each database.
#[derive(Debug, Default)]
pub(crate) struct PaxosState {
    pub(super) deciders: Deciders,
    terms: BTreeMap<DatabaseId, Term>,
    polls: Polls,
    /// When to look for an abandoned proposal in each database that has changed.
    surveys: BTreeMap<DatabaseId, Moment>,
    /// The survey task in progress for each database.
    surveying: BTreeMap<DatabaseId, u64>,
    /// The unfinished proposal that the last survey of each database found.
    unsettled: BTreeMap<DatabaseId, UnsettledProposal>,
    pub(super) released: Vec<ReleasedCall>,
    pub(super) chosen: Vec<Proposed>,
}

impl PaxosState {
    pub(crate) fn decider(&self, database: &DatabaseId) -> Option<PeerId> {
        self.deciders.get(database)
    }

    /// Whether this node's next conditional write asks a nearer holder to take over.
    pub(crate) fn is_move_due(&self, view: View<'_>, database: &DatabaseId) -> bool {
        self.deciders.nearer(view, database).is_some()
    }
}

/// A borrowed view of the controller that runs Paxos while one input is handled. Afterwards the caller must drain `released` and `chosen`.
pub(super) struct Paxos<'a> {
    pub(super) state: &'a mut PaxosState,
    pub(super) calls: &'a mut Calls,
    pub(super) databases: &'a Databases,
    pub(super) cx: &'a mut Context,
}

impl Paxos<'_> {
    fn view(&self) -> View<'_> {
        View {
            cx: self.cx,
            databases: self.databases,
        }
    }

    /// Queues a call for the next proposal, and takes over first if necessary.
    pub(super) fn propose(&mut self, database: DatabaseId, write: CallToPropose) {
        let call = write.call;
        self.review(database);
        if !self.is_ready(&database) {
            return self.release(call, true);
        }
        // Another holder may have taken over during the call's quorum check.
        let is_elsewhere =
            |call| self.state.deciders.choose(self.view(), call, true) != Some(self.cx.me);
        if !self.state.terms.contains_key(&database)
            && self.calls.get(call).is_some_and(is_elsewhere)
            && !active(Mutation::FleetAllDecide)
        {
            return self.release(call, false);
        }
        match self.take_over(database) {
            Some(term) => term.enqueue(write),
            None => self.release(call, true),
        }
        self.advance(database);
    }

    fn release(&mut self, call: u64, is_unable: bool) {
        self.state.released.push(ReleasedCall { call, is_unable });
    }

    fn take_over(&mut self, database: DatabaseId) -> Option<&mut Term> {
        if !self.state.terms.contains_key(&database) {
            let configuration = self.as_decider(&database)?;
            tracing::debug!(
                database = self.cx.name(&database),
                "taking over conditional writes"
            );
            let round = self
                .state
                .deciders
                .ballot(&database)
                .map_or(0, |it| it.round);
            self.state.terms.insert(
                database,
                Term::begin(self.cx, database, configuration, round),
            );
            self.state.deciders.follow(database, self.cx.me);
        }
        self.state.terms.get_mut(&database)
    }

    fn as_decider(&self, database: &DatabaseId) -> Option<ConfigurationId> {
        let serves = self.cx.registry.holders(database).serves(&self.cx.me);
        ConfigurationId::as_voter(self.view(), database).filter(|_| serves)
    }

    /// Whether this node may decide calls. A holder that is catching up may not, but can still finish a proposal, which its catch-up may be
    /// waiting for.
    fn is_ready(&self, database: &DatabaseId) -> bool {
        self.databases.readiness(database) == Readiness::Ready
    }

    /// Ends a term whose configuration has changed, or whose decider is no longer ready for its calls.
    pub(super) fn review(&mut self, database: DatabaseId) {
        if let Some(term) = self.state.terms.get(&database)
            && (Some(term.configuration) != self.as_decider(&database)
                || (term.has_calls() && !self.is_ready(&database)))
        {
            self.resign(database, false);
        }
        if self.cx.registry.live(&database).is_none() {
            self.state.deciders.remove(&database);
        }
        if !self.databases.has_data(&database) {
            self.state.polls.remove(&database);
        }
    }

    fn resign(&mut self, database: DatabaseId, is_unable: bool) {
        let calls = self
            .state
            .terms
            .remove(&database)
            .into_iter()
            .flat_map(Term::end);
        self.state
            .released
            .extend(calls.map(|call| ReleasedCall { call, is_unable }));
    }

    /// Advances the poll and the term as far as the votes, the reports and this node's disk allow.
    pub(super) fn advance(&mut self, database: DatabaseId) {
        self.state.polls.advance(self.cx, self.databases, database);
        self.advance_term(database);
    }

    fn advance_term(&mut self, database: DatabaseId) {
        let PaxosState {
            terms,
            polls,
            deciders,
            chosen,
            ..
        } = &mut *self.state;
        if let Some(highest) = polls.highest(&database) {
            deciders.learn(self.calls, database, highest);
        }
        let Some(term) = terms.get_mut(&database) else {
            return;
        };
        if term
            .ballot()
            .is_some_and(|own| Some(own) < deciders.ballot(&database))
            && !active(Mutation::FleetAllDecide)
        {
            return self.resign(database, false);
        }
        chosen.extend(term.advance(self.cx, database, polls, self.calls));
    }

    /// Advances the agreement after more blocks were synced to this node's disk, and schedules a survey.
    pub(super) fn synced(&mut self, database: DatabaseId) {
        if self.cx.is_upgraded_to_format_2 {
            self.state
                .surveys
                .entry(database)
                .or_insert(self.cx.last + SURVEY_DELAY);
            self.advance(database);
        }
    }

    pub(super) fn receive(&mut self, from: PeerId, database: DatabaseId, message: Message) {
        if self.cx.registry.live(&database).is_none() {
            return;
        }
        match message {
            Message::Vote(vote) => {
                let seen = DeciderBallot {
                    ballot: vote.ballot,
                    decider: vote.decider,
                };
                self.state.deciders.learn(self.calls, database, seen);
                self.state.polls.receive(self.cx, database, from, vote);
                // The decider repeats its vote if it has missed this node's.
                if from == vote.decider
                    && self
                        .state
                        .polls
                        .has_voted(&database, vote.dot(), &self.cx.me)
                {
                    self.state
                        .polls
                        .announce(self.cx, self.databases, database, Some(from));
                }
            }
            Message::Preempted(ballot, decider) => {
                self.state
                    .deciders
                    .learn(self.calls, database, DeciderBallot { ballot, decider });
            }
            Message::Merged(last, configuration) => {
                if ConfigurationId::of(self.cx, &database).is_some_and(|it| it.id == configuration)
                {
                    self.cx.barrier.ack_merged(database, from, last);
                    self.state.polls.merged(&database, from, last);
                }
                if self.cx.local.level >= LINKS_LEVEL {
                    self.cx.out.merged.push(MergedProposal {
                        peer: from,
                        database,
                        last,
                    });
                }
            }
            Message::Suspect(decider) if decider == self.cx.me => {}
            Message::Suspect(decider) => self.state.deciders.suspect(database, decider),
        }
        self.advance(database);
    }

    /// Passes a report to the term, and returns whether the term had requested it.
    pub(super) fn report(
        &mut self,
        database: DatabaseId,
        id: u64,
        from: PeerId,
        report: Option<&Report>,
    ) -> bool {
        let term = self.state.terms.get_mut(&database);
        let requested = term.is_some_and(|term| term.report(id, from, report));
        if requested {
            self.advance(database);
        }
        requested
    }

    pub(super) fn done(
        &mut self,
        Done {
            id,
            database,
            outcome,
        }: Done,
    ) {
        // Record the owed sync even if a newer poll has replaced the one that started this merge.
        if let Outcome::Merged {
            last: unsynced,
            defers_sync: true,
        } = outcome
            && !self.cx.own(&database).covers(&unsynced)
        {
            let decider = self.state.polls.decider(&database, id);
            self.cx
                .debts
                .merged(database, unsynced, decider, self.cx.last);
        }
        if self.state.polls.awaits(&database, id) {
            self.state
                .polls
                .done(self.cx, self.databases, database, outcome);
            self.advance_term(database);
        } else if let Some(term) = self
            .state
            .terms
            .get_mut(&database)
            .filter(|it| it.awaits(id))
        {
            let successor = match outcome {
                Outcome::Preempted(Some(it)) if Some(it.ballot) > term.ballot() => Some(it),
                _ => None,
            };
            if let Some((vote, blocks)) = term.written(self.cx, outcome) {
                self.state.polls.open(self.cx, database, vote, blocks);
                return self.advance(database);
            }
            match successor {
                Some(successor) => self.state.deciders.learn(self.calls, database, successor),
                None => self.state.deciders.suspect(database, self.cx.me),
            }
            self.resign(database, successor.is_none());
        } else if self.state.surveying.get(&database) == Some(&id) {
            self.state.surveying.remove(&database);
            self.surveyed(database, &outcome);
        }
    }

    /// Handles the result of a survey. A proposal that two consecutive surveys find unfinished has lost its decider, so a new term finishes
    /// it now instead of at the next conditional write.
    fn surveyed(&mut self, database: DatabaseId, outcome: &Outcome) {
        let before = self.state.unsettled.remove(&database);
        let Outcome::Inspected(found) = outcome else {
            return;
        };
        if let Some(highest) = found.highest {
            self.state.deciders.learn(self.calls, database, highest);
        }
        let unfinished = found.unfinished.as_ref().and_then(|it| it.blocks.last());
        let has_lost =
            |last: Dot| !found.merged.covers(&last) && unfinished.map(Block::dot) != Some(last);
        if self.cx.debts.inherited(&database).is_some_and(has_lost) {
            self.cx.debts.remove(&database);
            self.cx.reconcile.want(database);
        }
        let Some(dot) = found.unsettled else {
            return;
        };
        let seen = UnsettledProposal {
            dot,
            highest: found.highest.map(|it| it.ballot),
        };
        self.state.unsettled.insert(database, seen);
        self.state
            .surveys
            .insert(database, self.cx.last + SURVEY_DELAY);
        // Normally only the first holder finishes a proposal, once it is abandoned. A voter that may have lost the merge cannot serve reads
        // until then, so it acts at once if it is the first holder, and otherwise once the proposal is abandoned.
        let is_abandoned = before == Some(seen);
        let is_first = self.view().finishes_proposals(&database);
        let is_due = if self.cx.may_have_lost_merge(&database) {
            is_abandoned || is_first
        } else {
            is_abandoned && is_first
        };
        if is_due
            && self.view().has_quorum(&database, |_| true)
            && self.state.terms.get(&database).is_none_or(Term::is_idle)
        {
            self.resign(database, false);
            self.take_over(database);
        }
    }

    fn start_surveys(&mut self, now: Moment) {
        for database in self.cx.debts.databases() {
            if self.cx.may_have_lost_merge(&database) && self.cx.local.store_checked {
                self.state.surveys.entry(database).or_insert(now);
            }
        }
        self.state.surveys.retain(|&database, at| {
            if now < *at {
                return true;
            }
            let kind = if self.cx.may_have_lost_merge(&database) {
                Kind::Inspect
            } else {
                Kind::Survey
            };
            let task = self.cx.out.task(database, kind);
            self.state.surveying.insert(database, task);
            false
        });
    }

    /// Repeats requests, starts surveys, and moves calls away from a decider that makes no progress.
    pub(super) fn tick(&mut self, now: Moment) {
        let terms = self.state.terms.iter_mut();
        let due: Vec<_> = terms
            .filter_map(|(id, term)| term.take_retry(now).then_some(*id))
            .collect();
        for database in due {
            self.state
                .polls
                .announce(self.cx, self.databases, database, None);
            self.advance(database);
        }
        self.start_surveys(now);
        let view = View {
            cx: self.cx,
            databases: self.databases,
        };
        let mut overdue = self
            .state
            .deciders
            .overdue(view, |number| self.calls.get(number));
        // Another decider helps only if a quorum remains without this one.
        overdue.retain(|(_, database, peer)| {
            view.has_quorum(database, |it| it != peer) && !Defect::DeciderNeverSuspected.is_active()
        });
        for (_, database, peer) in &overdue {
            self.state.deciders.timed_out(view, *database, *peer);
        }
        for (call, database, peer) in overdue {
            if peer == self.cx.me {
                self.resign(database, true);
            }
            self.calls.abandon(call);
            if self.state.released.iter().all(|it| it.call != call) {
                self.release(call, peer == self.cx.me);
            }
        }
    }
}
