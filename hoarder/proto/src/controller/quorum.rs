//! Quorum checks: before a holder serves a call, it catches up with a read quorum, which intersects every write quorum.
//!
//! One round serves all calls that arrived before it began. No round is needed while every holder acknowledges every write,
//! or under a read lease.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::{Controller, Output};
use crate::Moment;
use crate::claims::{Readiness, is_enough, read_quorum};
use crate::limits::{BEST_EFFORT_CHECK, CHECK_RETRY, DEFAULT_DEADLINE, MAX_CALLS, REGISTRY_LEASE};
use crate::wire::{Frame, Report};

/// How much a call depends on its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The call proceeds unchecked if no quorum responds.
    BestEffort,
    Required,
    /// Required, and an existing lease does not count.
    Unleased,
}

#[derive(Debug, Clone, Copy)]
struct Waiter {
    call: u64,
    /// The time that the lease must cover.
    lease: Moment,
    /// When a best-effort call stops waiting.
    gives_up: Option<Moment>,
}

/// The round in progress for one database.
#[derive(Debug, Default)]
pub(super) struct Check {
    /// The id of its requests and when they were last sent; `None` before the first.
    asked: Option<(u64, Moment)>,
    reports: BTreeMap<PeerId, Option<Report>>,
    waiters: Vec<Waiter>,
    /// Calls that arrived after the requests went out.
    next: Vec<Waiter>,
}

impl Check {
    /// Discards the reports and starts over with all calls.
    pub(super) fn restart(&mut self) {
        self.asked = None;
        self.reports.clear();
        self.waiters.append(&mut self.next);
    }

    /// Records a response; `false` if it belongs to another request.
    pub(super) fn report(&mut self, id: u64, from: PeerId, report: Option<&Report>) -> bool {
        let ours = self.asked.is_some_and(|(asked, _)| asked == id);
        if ours && let Some(report) = report.filter(|report| report.was_ready) {
            self.reports
                .entry(from)
                .or_insert_with(|| Some(report.clone()));
        }
        ours
    }

    fn lease(&self) -> Moment {
        self.waiters
            .iter()
            .map(|waiter| waiter.lease)
            .max()
            .unwrap_or_default()
    }
}

impl Controller {
    /// How many holders together have every confirmed write.
    #[must_use]
    pub fn read_quorum(&self, database: &DatabaseId) -> usize {
        self.registry.live(database).map_or(1, |live| {
            read_quorum(self.registry.claims(database), live.least)
        })
    }

    /// Executes a call once this node has every write that was confirmed before now.
    pub(super) fn check(&mut self, call: u64, database: DatabaseId, need: Need, now: Moment) {
        if need != Need::Unleased
            && (self.read_quorum(&database) == 1 || self.use_read_lease(call, database, now))
            && self.has_lease(&database, now)
        {
            self.renew_leases(now, now);
            self.waiting_checks.remove(&database);
            return self.execute(call, now);
        }
        let left = self
            .calls
            .get(call)
            .map_or(Moment::ZERO, |call| call.deadline.saturating_sub(now));
        let waiter = Waiter {
            call,
            lease: if need == Need::Unleased {
                now + REGISTRY_LEASE
            } else {
                now
            },
            gives_up: (need == Need::BestEffort).then(|| now + BEST_EFFORT_CHECK.min(left / 4)),
        };
        self.calls.hold(call, now);
        self.waiting_checks.entry(database).or_insert(now);
        match &mut self.databases.entry(database).check {
            Some(check) => check.next.push(waiter),
            idle => {
                *idle = Some(Box::new(Check {
                    waiters: vec![waiter],
                    ..Check::default()
                }));
                self.advance_check(database, now);
            }
        }
    }

    /// A lease covers only confirmed writes. Conditional and forwarded writes also rely on the round
    /// to find unconfirmed attempts, and to leave time for a withdrawal.
    fn use_read_lease(&mut self, call: u64, database: DatabaseId, now: Moment) -> bool {
        let eligible = self
            .calls
            .get(call)
            .is_some_and(|call| !call.is_write() || (call.may_forward() && !call.is_conditional()));
        if eligible {
            self.renew_read_lease(database, now);
        }
        eligible && self.has_read_lease(&database, now)
    }

    /// Completes the round if it can, and starts the next.
    pub(super) fn advance_check(&mut self, database: DatabaseId, now: Moment) {
        let Some(mut check) = self
            .databases
            .get_mut(&database)
            .and_then(|state| state.check.take())
        else {
            return;
        };
        let ready = self.readiness(&database) == Readiness::Ready;
        let mut passed = Vec::new();
        while ready && !check.waiters.is_empty() && self.is_complete(&database, &check) {
            passed.append(&mut check.waiters);
            check.restart();
        }
        let hopeless = !ready || !self.can_check(&database);
        if hopeless || (!passed.is_empty() && check.waiters.is_empty()) {
            self.waiting_checks.remove(&database);
        } else if !passed.is_empty() {
            self.waiting_checks.insert(database, now);
        }
        let mut failed = Vec::new();
        for waiters in [&mut check.waiters, &mut check.next] {
            waiters.retain(|waiter| self.calls.get(waiter.call).is_some());
            failed.extend(waiters.extract_if(.., |waiter| {
                hopeless || waiter.gives_up.is_some_and(|at| now >= at)
            }));
        }
        if check.waiters.is_empty() {
            check.restart();
        }
        if !check.waiters.is_empty() {
            self.request_reports(database, &mut check, now);
            self.databases.entry(database).check = Some(check);
        }
        for waiter in passed {
            self.execute(waiter.call, now);
        }
        for waiter in failed {
            if ready && waiter.gives_up.is_some() {
                self.execute(waiter.call, now);
                continue;
            }
            if ready {
                // Another holder may reach a quorum.
                self.calls.unable(waiter.call);
            }
            self.route(waiter.call, now);
        }
    }

    /// Repeats the checks whose callers gave up. A member that is not ready gets no calls, and
    /// must find out by itself that it has recovered.
    pub(super) fn probe_stalled_checks(&mut self, now: Moment) {
        for database in self.waiting_checks.keys().copied().collect::<Vec<_>>() {
            if self.readiness(&database) != Readiness::Ready
                || self.registry.live(&database).is_none()
            {
                self.waiting_checks.remove(&database);
            } else if self.databases.check_mut(&database).is_none()
                && self.calls.len() < MAX_CALLS
                && let Some(call) = self.begin_check(0, database, false, now + DEFAULT_DEADLINE)
            {
                self.calls.detach(call);
                self.check(call, database, Need::Required, now);
            }
        }
    }

    fn is_complete(&self, database: &DatabaseId, check: &Check) -> bool {
        let Some(live) = self.registry.live(database) else {
            return false;
        };
        let least = if Defect::CheckWaitsForAll.is_active() {
            1
        } else {
            live.least
        };
        is_enough(
            self.registry.claims(database),
            &self.me,
            true,
            least,
            &check.reports,
            &self.own(database),
        ) && self.has_lease(database, check.lease())
    }

    /// Whether enough members respond for a check to complete.
    fn can_check(&self, database: &DatabaseId) -> bool {
        let responds =
            |peer: &PeerId| self.membership.is_member(peer) && self.links.is_responsive(peer);
        let holders = self
            .registry
            .claims(database)
            .iter()
            .filter(|(peer, claim)| claim.was_ready && responds(peer));
        holders.count() >= self.read_quorum(database) && self.grants_lease(database, responds)
    }

    fn request_reports(&mut self, database: DatabaseId, check: &mut Check, now: Moment) {
        let id = match check.asked {
            Some((_, at)) if now < at + CHECK_RETRY => return,
            Some((id, _)) => id,
            None => self.id(),
        };
        check.asked = Some((id, now));
        self.renew_leases(check.lease(), now);
        if self.read_quorum(&database) == 1 {
            return;
        }
        for (peer, claim) in self.registry.claims(&database) {
            if *peer != self.me
                && claim.was_ready
                && !check.reports.contains_key(peer)
                && self.links.is_responsive(peer)
            {
                self.out
                    .push(Output::Send(*peer, Frame::State { id, database }));
            }
        }
    }
}
