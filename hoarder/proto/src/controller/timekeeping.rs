//! Collects the samples for the fleet's time, and searches for the lifetimes that count from a challenged one.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::{DatabaseId, WallTime};
use kvdb_proto::PeerId;

use super::context::{Context, Rpc, SOURCES};
use crate::Moment;
use crate::agreement::{Done, Kind, Outcome};
use crate::registry::EXPIRY_LEVEL;
use crate::routing::Calls;
use crate::wire::{Standing, TimeMessage, TimeReport};

/// Time between requests while this member lacks the time.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Timekeeping {
    /// When each source was last asked.
    asked: BTreeMap<PeerId, Moment>,
    /// The inspection in progress, and the copies that remain.
    search: Option<(u64, Vec<DatabaseId>)>,
}

/// Whether a member shows its clock only in heartbeats.
fn is_outdated(cx: &Context, peer: &PeerId) -> bool {
    let level = cx.registry.protocol(peer).unwrap_or(EXPIRY_LEVEL);
    level.min(cx.local.level) < EXPIRY_LEVEL
}

impl Timekeeping {
    /// Sends the requests that are due. All members ask the same few, so that errors do not add up along a chain.
    pub(super) fn ask(&mut self, cx: &mut Context, now: Moment) {
        let interval = if cx.clock.is_agreed() && !cx.clock.is_disputed() {
            cx.time_interval()
        } else {
            RETRY
        };
        let live = cx.membership.live().iter();
        let responds = |it: &&PeerId| cx.links.is_responsive(it) && !is_outdated(cx, it);
        let awaited = cx
            .clock
            .awaited()
            .filter(|it| cx.is_reachable(it))
            .filter(responds);
        let sources = live.filter(responds).take(SOURCES).chain(awaited);
        let sources: Vec<PeerId> = sources.copied().collect();
        self.asked.retain(|_, at| now < *at + interval);
        for peer in sources {
            if peer != cx.me && !self.asked.contains_key(&peer) {
                self.asked.insert(peer, now);
                let request = TimeMessage::Request(cx.out.begin_rpc(Rpc::Time(now)));
                cx.send_body(peer, cx.registry_id, request.encode());
            }
        }
    }

    /// Starts the search if the time is challenged. An offline edge replica may have lifetimes that no member knows.
    pub(super) fn search(
        &mut self,
        cx: &mut Context,
        calls: &Calls,
        copies: impl Iterator<Item = DatabaseId>,
    ) {
        if cx.clock.is_challenged() && self.search.is_none() {
            let is_used = calls.any_sets_expiry() || cx.edge_replicas().next().is_some();
            self.inspect_next(cx, is_used, copies.collect());
        }
    }

    /// Returns whether the task belongs to the search. A copy that cannot be read may have lifetimes.
    pub(super) fn task_done(&mut self, cx: &mut Context, done: &Done) -> bool {
        let Some((_, rest)) = self.search.take_if(|it| it.0 == done.id) else {
            return false;
        };
        let has_none = matches!(&done.outcome, Outcome::Inspected(found) if found.expiry.is_none());
        self.inspect_next(cx, !has_none, rest);
        true
    }

    fn inspect_next(&mut self, cx: &mut Context, is_used: bool, mut rest: Vec<DatabaseId>) {
        match rest.pop().filter(|_| !is_used && cx.clock.is_challenged()) {
            Some(database) => self.search = Some((cx.out.task(database, Kind::Inspect), rest)),
            None => cx.clock.searched(is_used, cx.last),
        }
    }

    /// Makes all requests due.
    pub(super) fn reset(&mut self) {
        self.asked.clear();
    }
}

pub(super) fn receive(cx: &mut Context, from: PeerId, message: TimeMessage, now: Moment) {
    match message {
        TimeMessage::Request(id) => {
            if let Some(report) = cx.clock.report(now) {
                cx.send_body(
                    from,
                    cx.registry_id,
                    TimeMessage::Response(id, report).encode(),
                );
            }
        }
        TimeMessage::Response(id, report) => {
            if let Some(Rpc::Time(asked)) = cx.out.end_rpc(id) {
                cx.clock.sample(from, report, asked, now);
                cx.review_clock(now);
            }
        }
    }
}

/// Takes the clock in an older member's heartbeat for its guess.
pub(super) fn heartbeat(cx: &mut Context, from: PeerId, system: WallTime, now: Moment) {
    if is_outdated(cx, &from) {
        let report = TimeReport {
            system,
            time: system,
            standing: Standing::Guess,
            is_agreed: false,
        };
        cx.clock.sample(from, report, now, now);
        cx.review_clock(now);
    }
}
