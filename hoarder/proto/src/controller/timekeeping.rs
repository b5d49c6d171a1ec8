//! Collects the samples for the fleet's time.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::WallTime;
use kvdb_proto::PeerId;

use super::context::{Context, Rpc, SOURCES};
use crate::Moment;
use crate::registry::{EXPIRY_LEVEL, VOTERS_LEVEL};
use crate::wire::{Standing, TimeMessage, TimeReport};

/// Time between requests while this member lacks the time.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Timekeeping {
    /// When each source was last asked.
    asked: BTreeMap<PeerId, Moment>,
}

/// Whether a member shows its clock only in heartbeats.
fn predates_fleet_time(cx: &Context, peer: &PeerId) -> bool {
    let level = cx.registry.protocol(peer).unwrap_or(EXPIRY_LEVEL);
    level.min(cx.local.level) < EXPIRY_LEVEL
}

impl Timekeeping {
    /// Sends the time requests that are due. All members ask the same few sources, so that errors do not add up along a chain.
    pub(super) fn ask(&mut self, cx: &mut Context, now: Moment) {
        let interval = if cx.clock.is_agreed() && !cx.clock.is_disputed() {
            cx.time_interval()
        } else {
            RETRY
        };
        let live = cx.membership.live().iter();
        let responds =
            |member: &&PeerId| cx.links.is_responsive(member) && !predates_fleet_time(cx, member);
        let sources: Vec<PeerId> = live.filter(responds).take(SOURCES).copied().collect();
        self.asked.retain(|_, at| now < *at + interval);
        for peer in sources {
            if peer != cx.me && !self.asked.contains_key(&peer) {
                self.asked.insert(peer, now);
                let request = TimeMessage::Request(cx.out.begin_rpc(Rpc::Time(now)));
                cx.send_body(peer, cx.registry_id, request.encode());
            }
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
            if let Some(mut report) = cx.clock.report(now) {
                let is_older = cx
                    .registry
                    .protocol(&from)
                    .is_some_and(|it| it < VOTERS_LEVEL);
                report.terms.take_if(|_| is_older);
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

/// Uses the system clock in a heartbeat as the time sample of a member that predates the fleet's time.
pub(super) fn heartbeat(cx: &mut Context, from: PeerId, system: WallTime, now: Moment) {
    if predates_fleet_time(cx, &from) {
        let report = TimeReport {
            system,
            time: system,
            standing: Standing::Unsaved,
            is_agreed: false,
            terms: None,
        };
        cx.clock.sample(from, report, now, now);
        cx.review_clock(now);
    }
}
