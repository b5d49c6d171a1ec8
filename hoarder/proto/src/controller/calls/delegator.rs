//! Delegated commits, at the holder that took the call.
//!
//! Instead of asking another holder for its report and then committing, this node sends that holder its own report and the
//! writes. The two are a read quorum, so the other commits at once, and this node confirms when the block is on both disks.
//!
//! | Situation | The holder that commits |
//! | --- | --- |
//! | The holder has a read lease | Itself, without a check |
//! | The nearest holder is 2 ms away or more | That holder. It also gets the sender's registry version, in place of a registry lease, and refuses if that is behind |
//! | Links are faster, and four writes are waiting at this member | The decider, or else the first holder, so that all writes share its groups |
//! | Otherwise | Itself, after a check, which costs about as much as an fsync |
//!
//! Only the first attempt of a plain write of up to 256 KiB is delegated, and only if R ≤ 2, as with the default settings. Other
//! writes, and the first after a start, take two round trips without a read lease.
//!
//! If the other holder refuses, disconnects or exceeds the probe timeout, the sender commits the write itself and avoids that
//! holder for 5 s. The other holder must begin within half of that timeout by the fleet's time, so its copy has the lower stamp
//! and loses.
//!
//! ```text
//!                      A                                  B
//! put x            write, version vector ─────────────▶ has all that A has: commit
//!                  on disk here too ◀─────────────────── block; on disk
//!                  confirmed
//! ```
//!
//! The check still precedes the commit, so a write never needs a second round, even if it races with another. Committing first
//! and checking afterwards would let the late copy of one request replace a newer write.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crdt::{DatabaseId, VersionVector, WallTime};
use kvdb_proto::PeerId;

use crate::Moment;
use crate::controller::context::Context;
use crate::controller::holdings::View;
use crate::limits::{
    BUSY_PERIOD, BUSY_WRITES, DELEGATION_BACKOFF, DISTANT_LINK, MAX_GROUP_BYTES, MAX_GROUP_WRITES,
};
use crate::registry::EXPIRY_LEVEL;
use crate::routing::{Calls, Waiting};
use crate::wire::{DelegatedWrite, Delegation, Frame, Operation, Report};

/// Writes that go to one holder together.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) database: DatabaseId,
    /// The link is slow. Getting a registry lease would cost the committing holder a round trip, so this node sends its registry report
    /// too.
    pub(crate) is_distant: bool,
    pub(super) to: PeerId,
    pub(super) calls: Vec<u64>,
}

#[derive(Debug)]
struct Sent {
    batch: Batch,
    report: VersionVector,
    timeout: Moment,
}

/// The key of a queued batch. Batches are sent in the order of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BatchTarget {
    database: DatabaseId,
    to: PeerId,
}

/// The preference among equally near holders. The highest rank wins, and the fields are compared in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitterRank {
    /// Counts only if the holders are distant.
    pub(super) has_read_lease: bool,
    pub(super) is_decider: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Delegator {
    queued: BTreeMap<BatchTarget, Batch>,
    sent: BTreeMap<u64, Sent>,
    /// Until when this member counts as busy. Its load may be spread over many databases, such as partitions.
    busy_until: Moment,
    /// Holders that refused or timed out, and until when they get no writes.
    avoided: BTreeMap<PeerId, Moment>,
}

impl Delegator {
    /// Queues writes if delegating is faster, and returns the holder that will commit them. On slow links that is the nearest holder. Under
    /// load, nearby holders all choose the same committer, which then commits larger groups. `rank` breaks ties between equally near
    /// holders; its second argument says whether they are distant.
    pub(super) fn offer(
        &mut self,
        view: View<'_>,
        calls: &[u64],
        database: DatabaseId,
        has_registry_lease: bool,
        rank: impl Fn(&PeerId, bool) -> CommitterRank,
    ) -> Option<PeerId> {
        let cx = view.cx;
        let now = view.cx.last;
        let batches = self
            .queued
            .values()
            .chain(self.sent.values().map(|it| &it.batch));
        let pending: usize = batches.take(BUSY_WRITES).map(|it| it.calls.len()).sum();
        let barrier = &cx.barrier;
        if pending + barrier.waiting(&database).max(barrier.waiting_groups()) >= BUSY_WRITES {
            self.busy_until = now + BUSY_PERIOD;
        }
        let distance = |peer: &PeerId| {
            let is_avoided = self.avoided.get(peer).is_some_and(|until| now < *until);
            cx.links
                .round_trip(peer)
                .filter(|_| !is_avoided && cx.is_reachable(peer))
                .filter(|_| !cx.impairments.is_corrupt(peer, &database))
        };
        let nearest = view
            .each_ready_holder(&database)
            .filter_map(|it| distance(&it))
            .min()?;
        let is_distant = nearest >= DISTANT_LINK;
        let is_busy = now < self.busy_until;
        // The caller was authorized by this node's registry, which either the lease or the other holder must show to be current.
        if !(is_distant || (is_busy && has_registry_lease)) {
            return None;
        }
        let is_near = |peer: &PeerId| {
            (*peer == cx.me && !is_distant)
                || distance(peer).is_some_and(|it| it <= nearest * 5 / 4 + DISTANT_LINK)
        };
        let near = view.serving(&database).into_iter().filter(is_near);
        let to = near
            .min_by_key(|holder| Reverse(rank(holder, is_distant)))
            .filter(|it| *it != cx.me)?;
        let new = || Batch {
            database,
            is_distant,
            to,
            calls: Vec::new(),
        };
        self.queued
            .entry(BatchTarget { database, to })
            .or_insert_with(new)
            .calls
            .extend(calls);
        Some(to)
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(crate) fn take_due(&mut self) -> Vec<Batch> {
        std::mem::take(&mut self.queued).into_values().collect()
    }

    /// Sends a batch, or returns its calls if this node has no report or no time. The controller must have received this node's durable
    /// state since the calls arrived.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        calls: &mut Calls,
        mut batch: Batch,
        reports: [Option<Report>; 2],
    ) -> Vec<u64> {
        let ([Some(report), registry], Some(time)) = (reports, cx.clock.at(cx.last)) else {
            return batch.calls;
        };
        // The other holder must begin the commit in the first half of the timeout, so that a retry after the timeout has the higher stamp.
        let timeout = cx.links.timeout(&batch.to);
        let expires = WallTime(time.0.saturating_add(millis(timeout / 2)));
        let checked = (cx.registry.protocol(&batch.to) >= Some(EXPIRY_LEVEL)).then_some(time);
        let mut waiting = std::mem::take(&mut batch.calls).into_iter().peekable();
        while waiting.peek().is_some() {
            let mut numbers = Vec::new();
            let mut writes = Vec::new();
            let mut bytes = 0;
            while writes.len() < MAX_GROUP_WRITES
                && bytes < MAX_GROUP_BYTES
                && let Some(number) = waiting.next()
            {
                if let Some(call) = calls.get(number)
                    && let Operation::Write { payload, .. } = &call.operation
                {
                    bytes += payload.len();
                    writes.push(DelegatedWrite {
                        request: call.request,
                        payload: payload.clone(),
                    });
                    numbers.push(number);
                    calls.wait(number, Waiting::Verdict, cx.last);
                }
            }
            if writes.is_empty() {
                break;
            }
            let id = cx.out.id();
            cx.send_body(
                batch.to,
                batch.database,
                Delegation::Request {
                    id,
                    expires,
                    checked,
                    writes,
                }
                .encode(),
            );
            let registry = registry
                .clone()
                .filter(|_| batch.is_distant)
                .map(|it| (cx.registry_id, it));
            for (database, report) in registry
                .into_iter()
                .chain([(batch.database, report.clone())])
            {
                let report = Some(report);
                cx.out.send(
                    batch.to,
                    Frame::StateIs {
                        id,
                        database,
                        report,
                    },
                );
            }
            let batch = Batch {
                calls: numbers,
                ..batch
            };
            let report = report.vv.clone();
            self.sent.insert(
                id,
                Sent {
                    batch,
                    report,
                    timeout: cx.last + timeout,
                },
            );
        }
        Vec::new()
    }

    /// Ends the batch `id` on `from`'s response, and returns the batch with the version vector that was sent along with it.
    pub(super) fn responded(&mut self, from: PeerId, id: u64) -> Option<(Batch, VersionVector)> {
        self.sent.get(&id).filter(|it| it.batch.to == from)?;
        self.sent.remove(&id).map(|sent| (sent.batch, sent.report))
    }

    /// Stops delegating to a holder for a while, and returns the calls that were queued for it.
    pub(super) fn avoid(&mut self, peer: PeerId, now: Moment) -> Vec<u64> {
        self.avoided.insert(peer, now + DELEGATION_BACKOFF);
        let mut calls = Vec::new();
        self.queued.retain(|_, batch| {
            if batch.to == peer {
                calls.append(&mut batch.calls);
            }
            batch.to != peer
        });
        calls
    }

    /// Returns the calls of the batches that have timed out or were sent to the `disconnected` holder.
    pub(super) fn abandon(&mut self, disconnected: Option<&PeerId>, now: Moment) -> Vec<u64> {
        let is_lost = |sent: &Sent| now >= sent.timeout || Some(&sent.batch.to) == disconnected;
        let lost: Vec<u64> = self
            .sent
            .iter()
            .filter_map(|(id, sent)| is_lost(sent).then_some(*id))
            .collect();
        let mut calls = Vec::new();
        for id in lost {
            if let Some(Sent { batch, .. }) = self.sent.remove(&id) {
                calls.extend(batch.calls);
                calls.extend(self.avoid(batch.to, now));
            }
        }
        calls
    }
}

fn millis(time: Duration) -> u64 {
    crate::barrier::left(time, Duration::ZERO)
}
