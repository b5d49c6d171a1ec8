//! Registry sync: catching up with at least half of the members, which intersects every majority.

use std::collections::BTreeMap;

use crdt::VersionVector;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::{Context, Impairments, Rpc};
use crate::Moment;
use crate::limits::DEAD_AFTER;
use crate::registry::half;
use crate::wire::Report;

/// Registry sync rounds. They are numbered so that a waiter can require a round that starts after
/// it.
#[derive(Debug, Default)]
pub(crate) struct RegistrySync {
    /// The latest completed round.
    pub(crate) done: u64,
    /// When round `done` began.
    done_at: Moment,
    /// Each member's latest response from a registered store. Responses that arrive after their round has ended count too.
    responded: BTreeMap<PeerId, RoundResponse>,
    /// The latest round that a waiter requires.
    wanted: u64,
    running: Option<Running>,
}

/// A member's response to a round. The fields are compared in order, so the response to the later round is the greater.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RoundResponse {
    round: u64,
    /// The member had caught up on its databases.
    has_caught_up: bool,
}

/// A member's durable registry state, and whether its store is registered.
#[derive(Debug)]
struct RegistryCopy {
    vv: VersionVector,
    is_registered: bool,
}

#[derive(Debug)]
struct Running {
    number: u64,
    started: Moment,
    asked: Option<Moment>,
    answers: BTreeMap<PeerId, RegistryCopy>,
}

/// The progress of the registry sync rounds, which a joining holder waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SyncProgress {
    pub(crate) done: u64,
    pub(crate) done_at: Moment,
    pub(crate) next: u64,
}

impl RegistrySync {
    pub(crate) fn progress(&self) -> SyncProgress {
        SyncProgress {
            done: self.done,
            done_at: self.done_at,
            next: self.next(),
        }
    }

    /// The number of the next round to start.
    pub(crate) fn next(&self) -> u64 {
        self.running
            .as_ref()
            .map_or(self.done, |running| running.number)
            + 1
    }

    /// Repeats the outstanding requests at the next opportunity.
    pub(crate) fn retry(&mut self) {
        if let Some(running) = &mut self.running {
            running.asked = None;
        }
    }

    pub(crate) fn want(&mut self, number: u64) {
        self.wanted = self.wanted.max(number);
    }

    /// Requests a round that starts after this call, and returns its number.
    pub(crate) fn want_next(&mut self) -> u64 {
        self.want(self.next());
        self.next()
    }

    /// Starts a round if one is needed, and sends the requests that are due.
    pub(crate) fn request(&mut self, cx: &mut Context, now: Moment) {
        if !cx.local.store_checked {
            self.want(1);
        }
        if self.running.is_none() && self.wanted > self.done {
            let number = self.next();
            self.running = Some(Running {
                number,
                started: now,
                asked: None,
                answers: BTreeMap::new(),
            });
        }
        let again = cx.options.claims.ask_again;
        let Some(running) = &mut self.running else {
            return;
        };
        if running.asked.is_none_or(|at| now >= at + again) {
            running.asked = Some(now);
            let number = running.number;
            let missing: Vec<PeerId> = cx
                .membership
                .others()
                .filter(|peer| !running.answers.contains_key(peer))
                .collect();
            for peer in missing {
                cx.probe_link(peer, now);
                cx.out
                    .request_report(peer, cx.registry_id, Rpc::Comparison(number));
            }
        }
    }

    /// Records a response; `false` if it belongs to another round.
    pub(crate) fn report(&mut self, number: u64, from: PeerId, report: Option<Report>) -> bool {
        if let Some(report) = report.as_ref().filter(|it| it.was_ready) {
            let latest = self.responded.entry(from).or_default();
            let response = RoundResponse {
                round: number,
                has_caught_up: report.ready,
            };
            *latest = response.max(*latest);
        }
        let Some(running) = self.running.as_mut().filter(|it| it.number == number) else {
            return false;
        };
        let copy = report.map(|report| RegistryCopy {
            vv: report.vv,
            is_registered: report.was_ready,
        });
        running.answers.extend(copy.map(|it| (from, it)));
        true
    }

    /// Whether the member has responded to this round or a later one.
    pub(crate) fn has_responded(&self, peer: &PeerId, round: u64) -> bool {
        self.responded.get(peer).is_some_and(|it| it.round >= round)
    }

    /// Whether the member had caught up on its databases at its latest response.
    pub(crate) fn has_caught_up(&self, peer: &PeerId) -> bool {
        self.responded.get(peer).is_some_and(|it| it.has_caught_up)
    }

    /// Whether the round cannot complete because this member's store refuses the registry changes that it would have to merge.
    pub(crate) fn is_blocked(&self, cx: &Context) -> bool {
        let Some(running) = self
            .running
            .as_ref()
            .filter(|_| Impairments::refuses_registry(cx, &cx.me))
        else {
            return false;
        };
        let mine = cx.own(&cx.registry_id);
        !cx.membership
            .is_share(half, |peer| match running.answers.get(peer) {
                Some(copy) => mine.dominates(&copy.vv),
                None => !cx.is_gone(peer, cx.last),
            })
    }

    /// Completes the round once this node has merged the registry versions of half of the members, counting only registered stores, or of
    /// all members, as in a new fleet. It briefly waits for every live member, in case one member's registry was rolled back.
    pub(crate) fn try_finish(&mut self, cx: &Context, now: Moment) -> bool {
        let Some(running) = &self.running else {
            return false;
        };
        let mine = cx.own(&cx.registry_id);
        let covered: BTreeMap<&PeerId, bool> = running
            .answers
            .iter()
            .filter(|(_, copy)| mine.dominates(&copy.vv))
            .map(|(peer, copy)| (peer, copy.is_registered))
            .collect();
        let counts = |peer: &PeerId| {
            let registered =
                |registered: &bool| *registered || active(Mutation::FleetUnseasonedCounts);
            if *peer == cx.me {
                cx.is_store_registered()
            } else {
                covered.get(peer).is_some_and(registered)
            }
        };
        let registered = cx.membership.is_share(half, counts);
        // This includes learners, because this node may have been restored from a backup that predates their promotion.
        let others = || {
            cx.membership
                .voters()
                .copied()
                .filter(|peer| *peer != cx.me)
        };
        let all = others().all(|peer| covered.contains_key(&peer));
        // The first round waits for every member that may be up, since any may know that this store was rolled back.
        let first = !cx.local.store_checked;
        let is_searching = first && cx.is_searching(now);
        let may_be_up = |peer: &PeerId| is_searching || cx.membership.live().contains(peer);
        let awaited = others().filter(|peer| (first && may_be_up(peer)) || cx.is_reachable(peer));
        // If this node's store refuses writes, waiting until a response is merged is pointless.
        let is_final = !first && Impairments::refuses_registry(cx, &cx.me);
        let live = awaited.into_iter().all(|peer| {
            covered.contains_key(&peer) || (is_final && running.answers.contains_key(&peer))
        });
        // Cap the wait for silent members even if `dead_after` is long.
        let timeout = cx.options.membership.dead_after;
        let waits = now
            < running.started
                + if first {
                    timeout
                } else {
                    timeout.min(DEAD_AFTER)
                };
        let enough = all || (registered && (live || !waits));
        if !enough && !active(Mutation::FleetComparesNothing) {
            return false;
        }
        self.done = running.number;
        self.done_at = running.started;
        self.running = None;
        true
    }
}
