//! Quorum checks: before a holder serves a call, it catches up with a read quorum, which intersects every write quorum.
//!
//! One round serves all calls that arrived before it began. No round is needed while every holder acknowledges every write,
//! or under a read lease.
//!
//! The check compares durable state, so a holder syncs on every tick, and at once when a peer reports blocks that are not on its
//! disk. Otherwise it would wait forever for a local write that nobody asked to sync, such as the deletion of an expired value.
//! If no check passes for 10 s, the member is not ready, and repeats the check by itself until one does.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::read_lease::{SentRequest, check_id};
use super::state::CallGroup;
use crate::Moment;
use crate::claims::Readiness;
use crate::controller::context::{Context, Leases};
use crate::controller::holdings::{Databases, Obstacles, View};
use crate::limits::{BEST_EFFORT_CHECK, CHECK_RETRY, REGISTRY_LEASE, STALL_TIMEOUT};
use crate::routing::Calls;
use crate::wire::{Frame, Report};

/// How strictly a call needs its quorum check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The call proceeds unchecked if no quorum responds.
    BestEffort,
    Required,
    /// Required, and an existing lease does not count.
    Unleased,
}

/// What a call does after its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Execute,
    /// A best-effort call proceeds although its check has not passed.
    ExecuteUnchecked,
    /// This node reaches no quorum, but another holder may.
    NoQuorum,
    /// This node is no longer a ready holder.
    NotReady,
}

#[derive(Debug, Clone, Copy)]
struct Waiter {
    call: u64,
    /// The moment at which the registry lease must be valid.
    lease: Moment,
    /// When a best-effort call stops waiting.
    gives_up: Option<Moment>,
}

/// The round in progress for one database.
#[derive(Debug, Default)]
struct Round {
    /// The id of its requests and when they were last sent; `None` before the first.
    asked: Option<SentRequest>,
    reports: BTreeMap<PeerId, Option<Report>>,
    waiters: Vec<Waiter>,
    /// Calls that arrived after the requests went out.
    next: Vec<Waiter>,
}

impl Round {
    /// Discards the reports and starts over with all calls.
    fn restart(&mut self) {
        self.asked = None;
        self.reports.clear();
        self.waiters.append(&mut self.next);
    }

    fn lease(&self) -> Moment {
        self.waiters
            .iter()
            .map(|waiter| waiter.lease)
            .max()
            .unwrap_or_default()
    }
}

/// The quorum checks of all databases.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    rounds: BTreeMap<DatabaseId, Round>,
    /// For each database, since when calls have waited without any check passing. Kept apart from the rounds, which end when their callers
    /// give up.
    waiting: BTreeMap<DatabaseId, Moment>,
}

impl Checks {
    pub(crate) fn is_running(&self, database: &DatabaseId) -> bool {
        self.rounds.contains_key(database)
    }

    /// A database whose checks have not passed for a long time, although a quorum responds.
    pub(crate) fn stalled(&self, now: Moment) -> Option<DatabaseId> {
        let mut waiting = self.waiting.iter();
        waiting.find_map(|(database, since)| (now >= *since + STALL_TIMEOUT).then_some(*database))
    }

    /// The databases whose callers gave up before a check passed.
    pub(super) fn abandoned(&mut self, serves: impl Fn(&DatabaseId) -> bool) -> Vec<DatabaseId> {
        self.waiting.retain(|database, _| serves(database));
        self.waiting
            .keys()
            .copied()
            .filter(|id| !self.is_running(id))
            .collect()
    }

    /// Clears the stall timer, because a call passed its check without a round.
    pub(super) fn skipped(&mut self, database: &DatabaseId) {
        self.waiting.remove(database);
    }

    /// Queues a group. Returns whether it starts a round.
    pub(super) fn wait(&mut self, group: &CallGroup, need: Need, now: Moment) -> bool {
        let database = group.database;
        let left = group.deadline.saturating_sub(now);
        let waiter = |&call: &u64| Waiter {
            call,
            lease: if need == Need::Unleased {
                now + REGISTRY_LEASE
            } else {
                now
            },
            gives_up: (need == Need::BestEffort).then(|| now + BEST_EFFORT_CHECK.min(left / 4)),
        };
        self.waiting.entry(database).or_insert(now);
        let round = self.rounds.entry(database);
        let starts = matches!(round, Entry::Vacant(_));
        let round = round.or_default();
        if starts {
            round.waiters.extend(group.calls.iter().map(waiter));
        } else {
            round.next.extend(group.calls.iter().map(waiter));
        }
        starts
    }

    pub(super) fn restart(&mut self, database: &DatabaseId) {
        if let Some(round) = self.rounds.get_mut(database) {
            round.restart();
        }
    }

    /// Records a response; `false` if it belongs to another request.
    pub(super) fn report(
        &mut self,
        database: &DatabaseId,
        id: u64,
        from: PeerId,
        report: Option<&Report>,
    ) -> bool {
        let is_ours = |round: &&mut Round| round.asked.is_some_and(|it| it.id == id);
        let Some(round) = self.rounds.get_mut(database).filter(is_ours) else {
            return false;
        };
        if let Some(report) = report.filter(|report| report.was_ready) {
            round
                .reports
                .entry(from)
                .or_insert_with(|| Some(report.clone()));
        }
        true
    }

    /// Completes the round if possible, and starts the next. Returns the calls that stop waiting, each with its verdict.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        leases: &mut Leases,
        calls: &Calls,
        database: DatabaseId,
        now: Moment,
    ) -> Vec<(u64, Verdict)> {
        let mut ended = Vec::new();
        let Some(round) = self.rounds.get_mut(&database) else {
            return ended;
        };
        let ready = databases.readiness(&database) == Readiness::Ready;
        while ready && !round.waiters.is_empty() && is_complete(cx, leases, &database, round) {
            ended.extend(
                round
                    .waiters
                    .drain(..)
                    .map(|it| (it.call, Verdict::Execute)),
            );
            round.restart();
        }
        let waited = now.saturating_sub(*self.waiting.get(&database).unwrap_or(&now));
        let hopeless = !ready
            || !can_check(cx, &database)
            || Obstacles(View { cx, databases }).is_relieved(&database, waited);
        if hopeless || (!ended.is_empty() && round.waiters.is_empty()) {
            self.waiting.remove(&database);
        } else if !ended.is_empty() {
            self.waiting.insert(database, now);
        }
        for waiters in [&mut round.waiters, &mut round.next] {
            waiters.retain(|waiter| calls.get(waiter.call).is_some());
            let failed = waiters.extract_if(.., |waiter| {
                hopeless || waiter.gives_up.is_some_and(|at| now >= at)
            });
            ended.extend(failed.map(|waiter| match waiter.gives_up {
                _ if !ready => (waiter.call, Verdict::NotReady),
                Some(_) => (waiter.call, Verdict::ExecuteUnchecked),
                None => (waiter.call, Verdict::NoQuorum),
            }));
        }
        if round.waiters.is_empty() {
            round.restart();
        }
        if round.waiters.is_empty() {
            self.rounds.remove(&database);
        } else {
            request_reports(cx, leases, database, round, now);
        }
        ended
    }
}

fn is_complete(cx: &Context, leases: &Leases, database: &DatabaseId, round: &Round) -> bool {
    let holders = cx.registry.holders(database);
    if Defect::CheckWaitsForAll.is_active() && round.reports.len() + 1 < holders.claims.len() {
        return false;
    }
    cx.registry.live(database).is_some()
        && holders.has_caught_up(&cx.me, &round.reports, &cx.own(database))
        && leases.covers(cx, database, round.lease())
}

/// Whether enough members respond for a check to complete.
fn can_check(cx: &Context, database: &DatabaseId) -> bool {
    let responds = |peer: &PeerId| cx.membership.is_member(peer) && cx.links.is_responsive(peer);
    let holders = cx.registry.holders(database);
    holders
        .configuration
        .is_read_quorum(|peer| holders.has_copy(peer) && responds(peer))
        && Leases::can_grant(cx, database, responds)
}

fn request_reports(
    cx: &mut Context,
    leases: &mut Leases,
    database: DatabaseId,
    round: &mut Round,
    now: Moment,
) {
    let id = match round.asked {
        Some(asked) if now < asked.at + CHECK_RETRY => return,
        Some(asked) => asked.id,
        None => check_id(cx.out.id()),
    };
    round.asked = Some(SentRequest { id, at: now });
    leases.renew(cx, round.lease(), now);
    if cx.reads_alone(&database) {
        return;
    }
    let holders = cx.registry.holders(&database);
    for peer in holders.configuration.voters() {
        if *peer != cx.me
            && holders.has_copy(peer)
            && !round.reports.contains_key(peer)
            && cx.links.is_responsive(peer)
        {
            cx.out.send(*peer, Frame::State { id, database });
        }
    }
}
