//! An exhaustive check of an abstract model of agreement, as `docs/design/agreement.md` describes it.
//!
//! Holders 0 and 1 each run one term. A holder's state is what it has on disk, and any message may be delayed or lost, which also
//! covers crashes and freezes. Optionally, holder 3 joins and holder 0 hands off at any time.

use stateright::{Checker as _, Model, Property};

/// The writes that a database has applied, in order.
type History = Vec<u8>;

/// The voters and the quorum before, during and after the replacement.
const CONFIGURATIONS: [(&[usize], u32); 3] = [(&[0, 1, 2], 2), (&[0, 1, 2, 3], 3), (&[1, 2, 3], 2)];

/// What replication carries. Merging takes the maximum of each field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Disk {
    ballot: u8,
    /// The highest proposal, by ballot and seq.
    proposal: (u8, u8, History),
    applied: History,
}

impl Disk {
    fn merge(&mut self, other: &Self) {
        self.ballot = self.ballot.max(other.ballot);
        self.proposal = self.proposal.clone().max(other.proposal.clone());
        if other.applied.len() > self.applied.len() {
            self.applied.clone_from(&other.applied);
        }
    }

    fn covers(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }
}

/// A term's latest record: its promise has seq 0.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Term {
    seq: u8,
    configuration: usize,
    /// The decider's disk when it wrote the record.
    record: Disk,
    /// One bit for each holder.
    voters: u8,
    /// What the voters for the promise reported.
    reports: Disk,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    disks: [Disk; 4],
    /// The configuration that each holder knows.
    views: [usize; 4],
    terms: [Option<Term>; 2],
    /// Holder 0 has stopped merging, to hand off.
    is_leaving: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Promise(usize),
    Propose(usize),
    /// The holder receives a term's record, and votes if it may.
    Vote(usize, usize),
    /// The holder sees a quorum for a term's proposal.
    Apply(usize, usize),
    Replicate(usize, usize),
    LearnConfiguration(usize),
    Leave,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    IgnoresPromises,
    LosesProposals,
    MixesConfigurations,
}

struct Agreement {
    proposals: u8,
    replaces: bool,
    flaw: Option<Flaw>,
}

impl Term {
    fn is_chosen(&self) -> bool {
        self.voters.count_ones() >= CONFIGURATIONS[self.configuration].1
    }
}

impl State {
    fn may_vote(&self, holder: usize) -> bool {
        // A joiner waits until a read quorum knows it.
        let aware = self.views[..3].iter().filter(|view| **view > 0).count();
        CONFIGURATIONS[self.views[holder]].0.contains(&holder) && (holder < 3 || aware >= 2)
    }
}

impl Model for Agreement {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let holders = 0..3 + usize::from(self.replaces);
        for holder in holders.clone().skip(usize::from(state.is_leaving)) {
            actions.extend(
                (0..2).flat_map(|term| [Action::Vote(holder, term), Action::Apply(holder, term)]),
            );
            // With a replacement, only the hand-off replicates, which keeps the model small.
            let sources = holders
                .clone()
                .filter(|from| !self.replaces || (*from == 0 && state.is_leaving));
            actions.extend(sources.map(|from| Action::Replicate(from, holder)));
            actions.extend(
                (holder < 2)
                    .then_some([Action::Promise(holder), Action::Propose(holder)])
                    .into_iter()
                    .flatten(),
            );
            actions.extend(self.replaces.then_some(Action::LearnConfiguration(holder)));
        }
        actions.extend((state.views[0] == 1 && state.may_vote(3)).then_some(Action::Leave));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Promise(me) => {
                (state.terms[me].is_none() && state.may_vote(me)).then_some(())?;
                // The lowest bit stands for the writer id.
                state.disks[me].ballot = (state.disks[me].ballot / 2 + 1) * 2 + u8::from(me == 1);
                let record = state.disks[me].clone();
                let reports = Disk::default();
                state.terms[me] = Some(Term {
                    seq: 0,
                    configuration: state.views[me],
                    record,
                    voters: 1 << me,
                    reports,
                });
            }
            Action::Propose(me) => {
                let term = state.terms[me].as_mut()?;
                let disk = &mut state.disks[me];
                (term.is_chosen()
                    && term.seq < self.proposals
                    && term.configuration == state.views[me])
                    .then_some(())?;
                disk.merge(&std::mem::take(&mut term.reports));
                let is_applied = term.seq == 0 || disk.applied.starts_with(&term.record.proposal.2);
                (is_applied && disk.ballot == term.record.ballot).then_some(())?;
                let mut history = disk.proposal.2.clone();
                if disk.applied.starts_with(&history) || self.flaw == Some(Flaw::LosesProposals) {
                    history = [&disk.applied[..], &[disk.ballot]].concat();
                }
                term.seq += 1;
                term.voters = 1 << me;
                disk.proposal = (disk.ballot, term.seq, history);
                term.record = disk.clone();
            }
            Action::Vote(holder, decider) => {
                let may_vote = state.may_vote(holder);
                let term = state.terms[decider].as_mut()?;
                let disk = &mut state.disks[holder];
                disk.merge(&term.record);
                if may_vote
                    && !term.is_chosen()
                    && (disk.ballot == term.record.ballot
                        || self.flaw == Some(Flaw::IgnoresPromises))
                    && (state.views[holder] == term.configuration
                        || self.flaw == Some(Flaw::MixesConfigurations))
                {
                    term.voters |= 1 << holder;
                    if term.seq == 0 {
                        term.reports.merge(disk);
                    }
                }
            }
            Action::Apply(holder, decider) => {
                let term = state.terms[decider].as_ref().filter(|term| {
                    term.seq > 0 && term.is_chosen() && term.voters & 1 << holder > 0
                })?;
                let applied = term.record.proposal.2.clone();
                state.disks[holder].merge(&Disk {
                    applied,
                    ..Disk::default()
                });
            }
            Action::Replicate(from, to) => state.disks[to].merge(&before.disks[from]),
            Action::LearnConfiguration(holder) => {
                let has_left =
                    state.is_leaving && state.disks.iter().all(|it| it.covers(&state.disks[0]));
                state.views[holder] = if has_left { 2 } else { 1 }.max(state.views[holder]);
            }
            Action::Leave => state.is_leaving = true,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("all histories agree", |_, state: &State| {
                let chosen = state
                    .terms
                    .iter()
                    .flatten()
                    .filter(|term| term.seq > 0 && term.is_chosen());
                let all = state
                    .disks
                    .iter()
                    .map(|it| &it.applied)
                    .chain(chosen.map(|it| &it.record.proposal.2));
                let longest = all.clone().max_by_key(|it| it.len());
                all.into_iter()
                    .all(|history| longest.is_some_and(|longest| longest.starts_with(history)))
            }),
            Property::sometimes("both deciders apply a write", |_, state: &State| {
                state
                    .disks
                    .iter()
                    .any(|disk| disk.applied.first() != disk.applied.last())
            }),
        ]
    }
}

#[test]
fn no_interleaving_applies_conflicting_writes() {
    let model = Agreement {
        proposals: 3,
        replaces: false,
        flaw: None,
    };
    model.checker().spawn_bfs().join().assert_properties();
}

#[test]
#[ignore = "slow"]
fn no_interleaving_with_a_replacement_applies_conflicting_writes() {
    let model = Agreement {
        proposals: 2,
        replaces: true,
        flaw: None,
    };
    model.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_of_the_model_is_necessary() {
    for (flaw, replaces) in [
        (Flaw::IgnoresPromises, false),
        (Flaw::LosesProposals, false),
        (Flaw::MixesConfigurations, true),
    ] {
        let model = Agreement {
            proposals: 1,
            replaces,
            flaw: Some(flaw),
        };
        let checker = model.checker().spawn_bfs().join();
        assert!(
            checker.discovery("all histories agree").is_some(),
            "{flaw:?}"
        );
    }
}
