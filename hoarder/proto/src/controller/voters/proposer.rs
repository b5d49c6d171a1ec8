//! Disk Paxos (Gafni and Lamport), with the members' registries as its disks.
//!
//! Both phases are alike: write a record, wait until a majority has stored it, sync with half of the members, and give up if that
//! shows a higher ballot. Of two proposers, at least one sees the other. The other members only replicate the registry.

use crdt::VersionVector;
use crdt::mutation::Defect;

use crate::Moment;
use crate::controller::context::{Context, RegistrySync};
use crate::registry::Entries;
use crate::registry::decisions::Ballot;

/// The maximum number of times that the backoff before preempting a ballot doubles.
const MAX_DOUBLINGS: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct Proposer {
    attempt: Option<Attempt>,
    rival: Option<RivalBallot>,
    /// After a failed registry write, no new attempt starts before this moment.
    not_before: Moment,
}

/// The highest open ballot, and until when this node does not preempt it.
#[derive(Debug, Clone, Copy)]
struct RivalBallot {
    ballot: Ballot,
    until: Moment,
}

#[derive(Debug)]
struct Attempt {
    ballot: Ballot,
    /// Empty in phase 1.
    proposal: Entries,
    /// The proposal was adopted from an earlier ballot, under which it may have been chosen.
    is_adopted: bool,
    stage: Stage,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Writing(u64),
    Replicating(VersionVector),
    Syncing(u64),
    /// No lower ballot can be chosen, so this node may propose anything.
    Leading,
    Concluding(u64),
}

impl Attempt {
    fn begin(cx: &mut Context, ballot: Ballot, proposal: Entries, is_adopted: bool) -> Self {
        let token = cx.out.write_registry(ballot.record(proposal.clone()));
        Self {
            ballot,
            proposal,
            is_adopted,
            stage: Stage::Writing(token),
        }
    }
}

impl Proposer {
    /// Starts phase 1 if necessary, and returns whether [`Self::propose`] may follow.
    pub(super) fn lead(&mut self, cx: &mut Context) -> bool {
        if self.attempt.is_none()
            && cx.last >= self.not_before
            && self.rival.is_none_or(|it| cx.last >= it.until)
        {
            let decisions = &cx.registry.decisions;
            let highest = decisions.highest_ballot().map_or(0, |it| it.round);
            let ballot = Ballot {
                number: decisions.next(),
                round: highest.saturating_add(1),
                id: cx.out.random(),
            };
            self.attempt = Some(Attempt::begin(cx, ballot, Vec::new(), false));
        }
        self.attempt
            .as_ref()
            .is_some_and(|it| it.stage == Stage::Leading)
    }

    pub(super) fn propose(&mut self, cx: &mut Context, entries: Entries) {
        if let Some(attempt) = self.attempt.as_mut().filter(|_| !entries.is_empty()) {
            *attempt = Attempt::begin(cx, attempt.ballot, entries, false);
        }
    }

    /// Handles the end of a registry write. `mark` is a version that includes the write, or `None` if it failed.
    pub(super) fn written(&mut self, cx: &mut Context, token: u64, mark: Option<&VersionVector>) {
        let is_own = |attempt: &&mut Attempt| matches!(attempt.stage, Stage::Writing(own) | Stage::Concluding(own) if own == token);
        let Some(attempt) = self.attempt.as_mut().filter(is_own) else {
            return;
        };
        match (&attempt.stage, mark) {
            (_, None) => {
                self.attempt = None;
                self.not_before = cx.last + cx.options.claims.ask_again;
            }
            (Stage::Writing(_), Some(mark)) => attempt.stage = Stage::Replicating(mark.clone()),
            _ if attempt.is_adopted => self.attempt = None,
            // Each decision has one author, and only that process uses round 0 of the next decision, so that round needs no phase 1.
            _ => {
                attempt.ballot.number = attempt.ballot.number.saturating_add(1);
                attempt.ballot.round = 0;
                attempt.stage = Stage::Leading;
            }
        }
    }

    /// Notes the highest ballot, and gives it time for both phases before this node may preempt it. The time is randomized and doubles with
    /// each round, so that dueling proposers finish however slow the links or disks are.
    fn observe(&mut self, cx: &mut Context) {
        let highest = cx.registry.decisions.highest_ballot();
        if highest != self.rival.map(|it| it.ballot) {
            let phases = cx.slowest_link();
            let time = phases + phases * u32::from(cx.out.random().to_le_bytes()[0]) / 256;
            self.rival = highest.map(|ballot| RivalBallot {
                ballot,
                until: cx.last + time * (1 << ballot.round.min(MAX_DOUBLINGS)),
            });
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Context, sync: &mut RegistrySync) {
        self.observe(cx);
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        let decisions = &cx.registry.decisions;
        match &attempt.stage {
            Stage::Writing(_) | Stage::Concluding(_) => {}
            _ if attempt.ballot.number != decisions.next() => self.attempt = None,
            _ if decisions.highest_ballot() > Some(attempt.ballot) => self.attempt = None,
            Stage::Replicating(mark) if cx.is_durable(mark) => {
                attempt.stage = Stage::Syncing(sync.want_next());
            }
            Stage::Syncing(round) if sync.done >= *round => {
                if !attempt.proposal.is_empty() {
                    let block = decisions.conclude(cx.me, std::mem::take(&mut attempt.proposal));
                    attempt.stage = Stage::Concluding(cx.out.write_registry(block));
                } else if let Some(earlier) = decisions.highest_proposal().cloned()
                    && !Defect::DecisionNotAdopted.is_active()
                {
                    *attempt = Attempt::begin(cx, attempt.ballot, earlier, true);
                } else {
                    attempt.stage = Stage::Leading;
                }
            }
            Stage::Replicating(_) | Stage::Syncing(_) | Stage::Leading => {}
        }
    }
}
