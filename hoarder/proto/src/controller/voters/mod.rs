//! Changes of voters. Every member [plans](plan) each database's next step. One of them [verifies](transfer) the steps and
//! [proposes](proposer) them, many in one decision. See `docs/design/voters.md`.

mod plan;
mod proposer;
mod transfer;

use std::collections::{BTreeMap, VecDeque};

use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::context::{Context, Fence, Impairments, Leases, RegistrySync};
use super::holdings::{Databases, View};
use crate::Moment;
use crate::registry::Entries;
use crate::registry::decisions::MAX_DECISION_BYTES;
use crate::wire::Report;

use plan::Step;
use proposer::Proposer;
use transfer::Transfer;

/// The maximum number of databases whose steps are verified concurrently.
const MAX_RUNNING: usize = 256;
/// How long a member waits for each higher-ranked member to take a step, in link timeouts. On fast links that is 2 s, which is longer than
/// a fence takes.
const TURN: u32 = 5;
/// The maximum number of turns that a member waits, which bounds the delay in a large fleet.
const MAX_TURNS: u32 = 8;

/// The steps that are due, and this node's work on them.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    /// The databases with a step that this node has not started, and when each step became due.
    waiting: BTreeMap<DatabaseId, Moment>,
    /// The order in which to start the steps in `waiting`. May contain databases that no longer wait.
    queue: VecDeque<DatabaseId>,
    running: BTreeMap<DatabaseId, Job>,
    proposer: Proposer,
    progress: DecisionProgress,
    /// Something has happened that a job or the proposer may be waiting for.
    pub(super) is_woken: bool,
}

/// How far the decisions have come, as far as this node knows.
#[derive(Debug, Default)]
struct DecisionProgress {
    /// The number of the next decision.
    next: u64,
    /// When this node learned of the previous decision.
    since: Moment,
}

#[derive(Debug)]
struct Job {
    step: Step,
    /// The number of the configuration that the step changes.
    base: u64,
    deadline: Moment,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Transferring(Box<Transfer>),
    /// Delays the removal of a former voter's claim. That member may confirm writes until its lease ends, and its claim keeps read leases
    /// from missing those writes.
    Fencing(Fence),
    /// The step is ready to be proposed. It is the job's own step, or `Abandon` if the change could not finish.
    Verified(Step),
}

impl Job {
    fn new(cx: &mut Context, database: &DatabaseId, step: Step) -> Self {
        let id = cx.out.id();
        let fence = Fence::new(cx.registry_mark());
        let phase = match step {
            _ if active(Mutation::FleetLeastRaised) => Phase::Verified(step.clone()),
            Step::Begin(_) => Phase::Transferring(Box::new(Transfer::new(id, fence, true))),
            Step::Finish(_) => Phase::Transferring(Box::new(Transfer::new(id, fence, false))),
            Step::Evict(_) => Phase::Fencing(fence),
            _ => Phase::Verified(step.clone()),
        };
        Self {
            step,
            base: cx.configuration(database).number,
            deadline: cx.last
                + cx.options
                    .claims
                    .leave_attempt
                    .max(cx.slowest_link() * TURN),
            phase,
        }
    }

    /// Advances the verification. Returns `false` if the job has timed out.
    fn advance(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        leases: &mut Leases,
        sync: &mut RegistrySync,
        database: DatabaseId,
    ) -> bool {
        let (is_verified, is_possible) = match (&mut self.phase, &self.step) {
            (Phase::Fencing(fence), _) => (leases.pass_fence(cx, &database, fence, cx.last), true),
            (Phase::Transferring(it), Step::Begin(next) | Step::Finish(next)) => {
                if it.pass_fence(cx, leases, sync, &database) {
                    it.ask(cx, databases, leases, database, next);
                }
                (
                    it.is_complete(cx, &database, next),
                    transfer::is_possible(cx, &database, next),
                )
            }
            // A new voter can still fail while the step waits to be decided.
            (Phase::Verified(Step::Finish(next)), _) => {
                (true, transfer::is_possible(cx, &database, next))
            }
            _ => return true,
        };
        let is_late = cx.last >= self.deadline;
        if is_verified && is_possible {
            self.phase = Phase::Verified(self.step.clone());
        } else if matches!(self.step, Step::Finish(_)) && (is_late || !is_possible) {
            self.phase = Phase::Verified(Step::Abandon);
        } else {
            return !is_late;
        }
        true
    }
}

impl Coordinator {
    /// Whether reports must be requested again soon.
    pub(super) fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    /// Plans a database's next step, and drops a job that no longer applies.
    pub(super) fn review(&mut self, view: View<'_>, database: DatabaseId) {
        let step = Step::of(view, &database);
        let base = view.cx.configuration(&database).number;
        if let Some(job) = self.running.get(&database)
            && (job.base, Some(&job.step)) == (base, step.as_ref())
        {
            return;
        }
        self.is_woken |= self.running.remove(&database).is_some();
        match step {
            None => drop(self.waiting.remove(&database)),
            Some(_) if self.waiting.contains_key(&database) => {}
            Some(step) => {
                self.is_woken = true;
                self.waiting.insert(database, view.cx.last);
                // These steps go first: a joint configuration tolerates fewer failures, and callers wait for a new database.
                if matches!(step, Step::Finish(_) | Step::Found(_))
                    || database == view.cx.registry_id
                {
                    self.queue.push_front(database);
                } else {
                    self.queue.push_back(database);
                }
            }
        }
    }

    pub(super) fn report(
        &mut self,
        database: &DatabaseId,
        id: u64,
        from: PeerId,
        report: Option<Report>,
    ) {
        if let Some(Job {
            phase: Phase::Transferring(transfer),
            ..
        }) = self.running.get_mut(database)
        {
            transfer.report(id, from, report);
            self.is_woken = true;
        }
    }

    pub(super) fn written(&mut self, cx: &mut Context, token: u64, mark: Option<&VersionVector>) {
        self.proposer.written(cx, token, mark);
        self.is_woken = true;
    }

    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        leases: &mut Leases,
        sync: &mut RegistrySync,
    ) {
        if self.progress.next != cx.registry.decisions.next() {
            self.progress = DecisionProgress {
                next: cx.registry.decisions.next(),
                since: cx.last,
            };
            self.review(View { cx, databases }, cx.registry_id);
        }
        self.proposer.advance(cx, sync);
        self.start_jobs(cx, databases);
        let mut ended = Vec::new();
        for (database, job) in &mut self.running {
            if !job.advance(cx, databases, leases, sync, *database) {
                ended.push(*database);
            }
        }
        for database in ended {
            self.running.remove(&database);
            self.review(View { cx, databases }, database);
        }
        if self.verified(cx).next().is_some()
            && is_own_turn(cx, self.progress.since)
            && self.proposer.lead(cx)
        {
            let entries = self.decision(View { cx, databases });
            self.proposer.propose(cx, entries);
        }
    }

    /// Starts the steps for which it is this node's turn.
    fn start_jobs(&mut self, cx: &mut Context, databases: &Databases) {
        if self.queue.len() > 2 * self.waiting.len() {
            self.queue = self.waiting.keys().copied().collect();
        }
        while self.running.len() < MAX_RUNNING
            && let Some(database) = self.queue.front().copied()
        {
            if let Some(since) = self.waiting.get(&database) {
                if !is_own_turn(cx, self.progress.since.max(*since)) {
                    return;
                }
                self.waiting.remove(&database);
                if let Some(step) = Step::of(View { cx, databases }, &database) {
                    self.running.insert(database, Job::new(cx, &database, step));
                }
            }
            self.queue.pop_front();
        }
    }

    /// The steps to propose. A member that is about to become a voter of the registry does so before it votes for a database. Otherwise a
    /// database with three ready holders might not survive the loss of the fleet's founder.
    fn verified<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = (&'a DatabaseId, &'a Step)> {
        let is_entering = |peer: &PeerId| {
            let step = self.running.get(&cx.registry_id).map(|job| &job.step);
            matches!(step, Some(Step::Begin(next) | Step::Finish(next)) if next.contains(peer))
                && !cx.fleet.current.contains(peer)
        };
        self.running
            .iter()
            .filter_map(move |(id, job)| match &job.phase {
                Phase::Verified(Step::Begin(next))
                    if *id != cx.registry_id && next.peers.iter().any(is_entering) =>
                {
                    None
                }
                Phase::Verified(step) => Some((id, step)),
                _ => None,
            })
    }

    /// The registry entries of the verified steps that still apply. Empty if a step for the registry's own voters must start first.
    fn decision(&mut self, view: View<'_>) -> Entries {
        let cx = view.cx;
        let verified: Vec<_> = self.verified(cx).map(|(id, _)| *id).collect();
        for database in verified.into_iter().chain([cx.registry_id]) {
            self.review(view, database);
        }
        let mut entries = Entries::new();
        let mut bytes = 0;
        if self.is_woken && self.queue.front() == Some(&cx.registry_id) {
            return entries;
        }
        for (database, step) in self.verified(cx) {
            let more = step.entries(cx, database);
            bytes += more
                .iter()
                .map(|(key, value)| {
                    key.as_str().len() + value.as_ref().map_or(0, bytes::Bytes::len)
                })
                .sum::<usize>();
            if bytes > MAX_DECISION_BYTES {
                break;
            }
            tracing::debug!(
                database = cx.name(database),
                ?step,
                "proposing a change of voters"
            );
            entries.extend(more);
        }
        entries
    }
}

/// Whether this node has waited long enough for higher-ranked members to take a step. The latest coordinator ranks first, and then the
/// members with lower ids.
fn is_own_turn(cx: &Context, since: Moment) -> bool {
    let is_able = |peer: &PeerId| cx.is_reachable(peer) && !Impairments::refuses_registry(cx, peer);
    let rank = |peer: &PeerId| {
        (
            !cx.stays(peer),
            Some(peer) != cx.registry.decisions.coordinator(),
            *peer,
        )
    };
    let before = cx
        .membership
        .voters()
        .filter(|peer| is_able(peer) && rank(peer) < rank(&cx.me));
    let turns = u32::try_from(before.count()).map_or(MAX_TURNS, |it| it.min(MAX_TURNS));
    is_able(&cx.me) && cx.last >= since + cx.slowest_link() * TURN * turns
}
