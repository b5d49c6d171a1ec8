//! Detects a disk that is much slower than those of the other members. It affects only health.
//!
//! A member whose syncs take [`SLOW_SYNC`] or more asks the others for their times, so a fleet with fast disks sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use kvdb_proto::PeerId;

use super::Controller;
use super::context::Context;
use crate::registry::VOTERS_LEVEL;
use crate::wire::codec::Messages as _;
use crate::wire::disk_speed::DiskSpeed;
use crate::{Moment, Output};

const SLOW_SYNC: Duration = Duration::from_millis(50);
/// A disk is reported as slow if its syncs take this many times the median of the other members.
const SLOWER: u32 = 5;
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member's sync time is kept: long enough to survive one lost response.
const LIFETIME: Duration = Duration::from_secs(12);

/// Another member's sync time, and when it arrived.
#[derive(Debug)]
struct ReportedSyncTime {
    time: Duration,
    arrived: Moment,
}

#[derive(Debug, Default)]
pub(super) struct SlowDisk {
    own: Option<Duration>,
    others: BTreeMap<PeerId, ReportedSyncTime>,
    next_request: Moment,
}

impl Controller {
    /// Records the median time of the recent syncs of this member's slowest disk, if it had any. The driver calls this on each tick.
    #[doc(hidden, alias = "internal")]
    pub fn report_sync_time(&mut self, time: Option<Duration>, now: Moment) -> Vec<Output> {
        let Self { cx, slow_disk, .. } = self;
        slow_disk.own = time;
        slow_disk.others.retain(|_, it| now < it.arrived + LIFETIME);
        if time >= Some(SLOW_SYNC) && now >= slow_disk.next_request {
            slow_disk.next_request = now + ASK_INTERVAL;
            for peer in cx.membership.live().clone() {
                if peer != cx.me && cx.registry.protocol(&peer) >= Some(VOTERS_LEVEL) {
                    cx.send_body(peer, cx.registry_id, DiskSpeed::Request.to_bytes(0));
                }
            }
        }
        cx.out.take()
    }
}

impl SlowDisk {
    pub(super) fn receive(&mut self, cx: &mut Context, from: PeerId, message: DiskSpeed) {
        match (message, self.own) {
            (DiskSpeed::Request, None) => {}
            (DiskSpeed::Request, Some(own)) => {
                let response = DiskSpeed::Response(own.as_micros().try_into().unwrap_or(0));
                cx.send_body(from, cx.registry_id, response.to_bytes(0));
            }
            (DiskSpeed::Response(micros), _) => {
                let time = Duration::from_micros(micros);
                self.others.insert(
                    from,
                    ReportedSyncTime {
                        time,
                        arrived: cx.last,
                    },
                );
            }
        }
    }

    /// Describes this member's disk if it is slow. The comparison uses the median, so that one fast disk does not make all others look
    /// slow.
    pub(super) fn problem(&self) -> Option<String> {
        let own = self.own.filter(|it| *it >= SLOW_SYNC)?;
        let mut others: Vec<_> = self.others.values().map(|it| it.time).collect();
        others.sort_unstable();
        let usual = *others.get(others.len() / 2)?;
        (own / SLOWER >= usual).then(|| {
            format!(
                "a disk sync takes {own:.0?} on this member and {usual:.0?} on the others, which can delay writes; check the disk, or drain the member"
            )
        })
    }
}
