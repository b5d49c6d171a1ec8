//! Delayed acknowledgements. A peer learns at once that the blocks it sent are durable, since a write may wait for that. Returned credit
//! and other progress are batched for up to [`ACK_DELAY`], or [`WIDE_ACK_DELAY`] if the database has many peers.
//!
//! In a fleet, the holder that commits a write also tells the other holders at once that it is durable, since their watches wait for that.
//!
//! A selective node (see `spread`) acknowledges the blocks that a peer has neither written nor sent only in a *report*: once a minute, or
//! when the peer requests one. The few peers that have chosen the node as a forwarder get a report within [`FORWARDER_REPORT_DELAY`].
//!
//! On an edge replica's link, a token bucket *paces* (rate-limits) the acknowledgements that are not needed for flow control: those from a
//! member on standby (see `source`), and those in which the replica names its own blocks. A member on standby responds to the replica's
//! acknowledgement as soon as it has the named blocks. The replica thus decides when it learns that a quorum has its writes.

use crdt::{Block, Dot, ReplicaId, VersionVector};

use super::round::raise_bounded;
use crate::limits::replication::{
    ACK_BURST, ACK_DELAY, PACED_CREDIT_DELAY, RELAY_MEMORY, REPORT_INTERVAL, WIDE_ACK_DELAY,
};
use crate::replication::Moment;
use crate::replication::local::Local;

/// The delay of a forwarder's reports. It bounds how long a node takes to notice that an author's blocks are not reaching it.
const FORWARDER_REPORT_DELAY: Moment = Moment::from_secs(3);

/// The progress that a session has yet to acknowledge, and when to send it.
#[derive(Debug, Default)]
pub(super) struct PendingAck {
    durable: Vec<(ReplicaId, u64)>,
    due: Option<Moment>,
    /// The peer's latest block, until it is durable here.
    awaited: Option<Dot>,
    /// When progress was last reported.
    sent_at: Option<Moment>,
    /// Until this time, acknowledgements use the short delay, because the peer relays every block that is not acknowledged promptly.
    prompt_until: Moment,
    /// The refill time of one token; `None` unless both ends rate-limit their acknowledgements.
    pub(super) gap: Option<Moment>,
    /// When the bucket is full again.
    refilled_at: Moment,
    /// On a selective node, the offset of this session's report within each [`REPORT_INTERVAL`].
    pub(super) report_offset: Option<Moment>,
    /// The peer has asked this node to forward blocks.
    pub(super) is_forwarder: bool,
    /// The peer needs a report as soon as any of these blocks is durable here.
    requested: VersionVector,
}

impl PendingAck {
    pub(super) fn received(&mut self, dot: Dot) {
        self.awaited = Some(dot);
    }

    /// Records this node's new blocks, for which a watch at the peer may wait. The records of agreement cause no event.
    pub(super) fn sealed(&mut self, blocks: &[Block]) {
        let has_event = |block: &&Block| block.ops().iter().any(|op| !op.key.is_reserved());
        if let Some(dot) = blocks.iter().rfind(has_event).map(Block::dot) {
            self.requested.raise(dot.replica, dot.seq);
        }
    }

    /// Records that the peer has relayed a block of another author, so that acknowledgements are prompt for a while.
    pub(super) fn relayed(&mut self, now: Moment) {
        self.prompt_until = now + RELAY_MEMORY + WIDE_ACK_DELAY;
    }

    pub(super) fn requested(
        &mut self,
        blocks: impl IntoIterator<Item = (ReplicaId, u64)>,
        local: &Local,
    ) {
        for (writer, seq) in blocks {
            if local.durable().get(&writer) < seq {
                raise_bounded(&mut self.requested, writer, seq, local);
            }
        }
    }

    /// Adds newly durable entries, and returns whether to send them now.
    pub(super) fn add(
        &mut self,
        entries: &[(ReplicaId, u64)],
        all: &VersionVector,
        is_wide: bool,
        now: Moment,
    ) -> bool {
        self.durable.extend(entries);
        let delay = if is_wide && now >= self.prompt_until {
            WIDE_ACK_DELAY
        } else {
            ACK_DELAY
        };
        let idle_at = match self.report_offset {
            Some(_) if self.is_forwarder => now + FORWARDER_REPORT_DELAY,
            Some(offset) => next_report(offset, now),
            None => self.sent_at.map_or(now, |at| at + delay),
        };
        if self.durable.len() > 2 * all.len() {
            keep_highest(&mut self.durable);
        }
        let is_requested = entries
            .iter()
            .any(|(writer, seq)| (1..=*seq).contains(&self.requested.get(writer)));
        if is_requested {
            self.requested = self.requested.beyond(all);
        }
        // A selective node that is catching up has an unmerged block from every active peer. It must not acknowledge each step to all of
        // them, so only progress on the awaited block's writer is urgent.
        let is_awaited = self.awaited.is_some_and(|dot| {
            self.report_offset.is_none()
                || all.covers(&dot)
                || entries.iter().any(|(writer, _)| *writer == dot.replica)
        });
        let urgent = is_awaited || is_requested || now >= idle_at;
        self.awaited.take_if(|dot| all.covers(dot));
        self.send_by(idle_at);
        urgent
    }

    /// As [`Self::add`], for entries that are subject to the rate limit.
    pub(super) fn add_paced(
        &mut self,
        entries: &[(ReplicaId, u64)],
        all: &VersionVector,
        now: Moment,
    ) -> bool {
        if self.awaited.is_some() || !self.is_throttled(now) {
            return self.add(entries, all, false, now);
        }
        self.durable.extend(entries);
        keep_highest(&mut self.durable);
        self.send_by(self.next_token());
        false
    }

    fn next_token(&self) -> Moment {
        (self.refilled_at).saturating_sub(self.gap.unwrap_or_default() * (ACK_BURST - 1))
    }

    pub(super) fn is_throttled(&self, now: Moment) -> bool {
        now < self.next_token()
    }

    /// Delays returning credit until the acknowledgement that follows the next disk sync. Returns `false` if none is expected.
    pub(super) fn defer_credit(&mut self, now: Moment) -> bool {
        if self.awaited.is_some() {
            let saves_frames = self.gap.is_some() || self.report_offset.is_some();
            self.send_by(
                now + if saves_frames {
                    PACED_CREDIT_DELAY
                } else {
                    ACK_DELAY
                },
            );
        }
        self.awaited.is_some()
    }

    fn send_by(&mut self, at: Moment) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn due(&self) -> Option<Moment> {
        self.due
    }

    /// The entries to send: sorted, and only the highest of each writer.
    pub(super) fn take(&mut self, now: Moment) -> Vec<(ReplicaId, u64)> {
        self.due = None;
        let mut entries = std::mem::take(&mut self.durable);
        if !entries.is_empty() {
            self.sent_at = Some(now);
            if let Some(gap) = self.gap {
                self.refilled_at = (self.refilled_at.max(now) + gap).min(now + gap * ACK_BURST);
            }
        }
        keep_highest(&mut entries);
        entries
    }
}

fn next_report(offset: Moment, now: Moment) -> Moment {
    let intervals = (now + offset).as_secs() / REPORT_INTERVAL.as_secs() + 1;
    Moment::from_secs(intervals * REPORT_INTERVAL.as_secs()).saturating_sub(offset)
}

fn keep_highest(entries: &mut Vec<(ReplicaId, u64)>) {
    entries.sort_unstable_by_key(|(replica, seq)| (*replica, std::cmp::Reverse(*seq)));
    entries.dedup_by_key(|(replica, _)| *replica);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::replication::MAX_STRANGE_ENTRIES;

    #[test]
    fn requested_reports_of_unknown_writers_are_bounded() {
        let mut ack = PendingAck::default();
        let writers =
            (0..2 * MAX_STRANGE_ENTRIES as u128).map(|number| ReplicaId(number.to_be_bytes()));
        ack.requested(writers.map(|it| (it, 1)), &Local::default());
        assert_eq!(ack.requested.len(), MAX_STRANGE_ENTRIES);
    }
}
