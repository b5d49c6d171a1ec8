//! The proposer. A term runs phase 1 once, and then one proposal at a time, each with all the calls that have queued meanwhile.

use std::collections::{BTreeMap, VecDeque};

use crdt::ballots::{self, Ballot};
use crdt::{Block, DatabaseId, Dot};
use kvdb_proto::PeerId;

use super::votes::{ConfigurationId, Polls};
use crate::Moment;
use crate::agreement::{CallToPropose, Kind, Outcome, Proposed};
use crate::controller::context::Context;
use crate::limits::{CHECK_RETRY, MAX_GROUP_BYTES, MAX_GROUP_WRITES};
use crate::routing::{Calls, Waiting};
use crate::wire::{Report, Vote};

/// This node's term as the decider of one database.
#[derive(Debug)]
pub(super) struct Term {
    pub(super) configuration: ConfigurationId,
    /// `None` until the promise is written.
    identity: Option<ballots::Term>,
    phase: Phase,
    queue: VecDeque<CallToPropose>,
    /// The calls of the proposal in progress.
    batch: Vec<CallToPropose>,
    /// A proposal is due even without calls, to replace those of earlier terms.
    owes_proposal: bool,
    asked: Moment,
}

#[derive(Debug)]
enum Phase {
    /// Waits for the task with this id, which writes the promise or a proposal.
    Writing(u64),
    /// Phase 1: catches up with a quorum that has stored the promise. Holds the id that the reports carry, the promise's dot, and the
    /// reports.
    Preparing(u64, Dot, BTreeMap<PeerId, Report>),
    Idle,
    Voting(Proposed),
}

impl Term {
    /// Starts a term whose ballot has a higher round than `round`.
    pub(super) fn begin(
        cx: &mut Context,
        database: DatabaseId,
        configuration: ConfigurationId,
        round: u64,
    ) -> Self {
        Self {
            configuration,
            identity: None,
            phase: Phase::Writing(cx.out.task(database, Kind::Promise(round))),
            queue: VecDeque::new(),
            batch: Vec::new(),
            owes_proposal: true,
            asked: cx.last,
        }
    }

    pub(super) fn ballot(&self) -> Option<Ballot> {
        self.identity.as_ref().map(ballots::Term::ballot)
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    pub(super) fn has_calls(&self) -> bool {
        !(self.batch.is_empty() && self.queue.is_empty())
    }

    pub(super) fn awaits(&self, task: u64) -> bool {
        matches!(self.phase, Phase::Writing(id) if id == task)
    }

    pub(super) fn enqueue(&mut self, write: CallToPropose) {
        self.queue.push_back(write);
    }

    /// Handles the outcome of the task that the term [awaits](Self::awaits). Returns the vote on the written record and any proposed
    /// blocks, or `None` if the term is over.
    pub(super) fn written(
        &mut self,
        cx: &mut Context,
        outcome: Outcome,
    ) -> Option<(Vote, Option<Vec<Block>>)> {
        let report = cx.out.id();
        let (seq, blocks) = match outcome {
            Outcome::Promised(term) => {
                self.identity = Some(term);
                let dot = Dot {
                    replica: term.ballot().writer,
                    seq: 1,
                };
                self.phase = Phase::Preparing(report, dot, BTreeMap::new());
                (dot.seq, None)
            }
            Outcome::Proposed(mut proposed) => {
                let seq = proposed.dot.seq;
                let blocks = std::mem::take(&mut proposed.blocks);
                self.phase = Phase::Voting(proposed);
                (seq, Some(blocks))
            }
            _ => return None,
        };
        self.asked = cx.last;
        let configuration = self.configuration.id;
        let vote = Vote {
            ballot: self.ballot()?,
            decider: cx.me,
            seq,
            configuration,
            report,
        };
        Some((vote, blocks))
    }

    /// Records a voter's report; `false` if it responds to something else.
    pub(super) fn report(&mut self, id: u64, from: PeerId, report: Option<&Report>) -> bool {
        match &mut self.phase {
            Phase::Preparing(asked, _, reports) if *asked == id => {
                if let Some(report) = report {
                    reports.entry(from).or_insert_with(|| report.clone());
                }
                true
            }
            _ => false,
        }
    }

    /// Whether to repeat the request for votes now.
    pub(super) fn take_retry(&mut self, now: Moment) -> bool {
        let due = !self.is_idle() && now >= self.asked + CHECK_RETRY;
        if due {
            self.asked = now;
        }
        due
    }

    /// Completes the phase if it can, and starts the next proposal. Returns a proposal of calls that was chosen.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        database: DatabaseId,
        polls: &Polls,
        calls: &mut Calls,
    ) -> Option<Proposed> {
        let is_complete = match &self.phase {
            Phase::Writing(_) => false,
            Phase::Preparing(_, dot, reports) => {
                let own = cx.own(&database);
                let voted = |peer: &PeerId| polls.has_voted(&database, *dot, peer);
                let is_merged =
                    |report: &Report| report.vv.covers(dot) && own.dominates(&report.vv);
                let counts = |peer: &PeerId| {
                    voted(peer) && (*peer == cx.me || reports.get(peer).is_some_and(is_merged))
                };
                voted(&cx.me) && cx.configuration(&database).is_quorum(counts)
            }
            Phase::Idle => true,
            Phase::Voting(proposed) => polls.is_chosen(&database, proposed.dot),
        };
        let identity = self.identity.filter(|_| is_complete)?;
        let mut chosen = None;
        if let Phase::Voting(proposed) = std::mem::replace(&mut self.phase, Phase::Idle) {
            self.owes_proposal = proposed.recovers;
            if !proposed.recovers {
                self.batch.clear();
                chosen = Some(proposed);
            }
        }
        self.batch
            .retain(|batched| calls.get(batched.call).is_some());
        let mut bytes: usize = self.batch.iter().map(|it| it.payload.len()).sum();
        while self.batch.len() < MAX_GROUP_WRITES
            && bytes < MAX_GROUP_BYTES
            && let Some(write) = self.queue.pop_front()
        {
            let call = write.call;
            // A call that is past its deadline is not proposed; the next tick fails it.
            let is_timely = calls.get(call).is_some_and(|it| cx.last <= it.deadline);
            if is_timely && calls.wake(call, Waiting::Term) {
                calls.wait(call, Waiting::Verdict, cx.last);
                bytes += write.payload.len();
                self.batch.push(write);
            }
        }
        if self.owes_proposal || !self.batch.is_empty() {
            let propose = Kind::Propose(identity, self.batch.clone());
            self.phase = Phase::Writing(cx.out.task(database, propose));
        }
        chosen
    }

    /// Ends the term, and returns its calls.
    pub(super) fn end(self) -> impl Iterator<Item = u64> {
        self.batch.into_iter().chain(self.queue).map(|it| it.call)
    }
}
