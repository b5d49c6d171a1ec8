//! Delayed acknowledgements. A peer learns at once that the blocks it sent are durable, since a
//! write may wait for that. Credit and other progress share frames, for up to [`ACK_DELAY`], or
//! [`WIDE_ACK_DELAY`] among many peers.
//!
//! On an edge replica's link, a token bucket *paces* the acknowledgements that control no transfer: a standby member's, and the
//! replica's of its own blocks. A member on standby responds to the replica's acknowledgement as soon as it has the blocks that are
//! named there. The replica thus decides when it learns of a quorum.

use crdt::{Dot, ReplicaId, VersionVector};

use crate::replication::Moment;
use crate::replication::limits::{
    ACK_BURST, ACK_DELAY, PACED_CREDIT_DELAY, RELAY_MEMORY, WIDE_ACK_DELAY,
};

/// What a session has yet to acknowledge.
#[derive(Debug, Default)]
pub(super) struct PendingAck {
    durable: Vec<(ReplicaId, u64)>,
    due: Option<Moment>,
    /// The peer's latest block, until it is durable here.
    awaited: Option<Dot>,
    /// When progress was last reported.
    sent_at: Option<Moment>,
    /// Until then the peer relays whatever is not acknowledged promptly.
    prompt_until: Moment,
    /// The time for one token, if both ends pace.
    pub(super) gap: Option<Moment>,
    /// When the bucket is full again.
    refilled_at: Moment,
}

impl PendingAck {
    pub(super) fn received(&mut self, dot: Dot) {
        self.awaited = Some(dot);
    }

    /// The peer has sent a block of another author.
    pub(super) fn relayed(&mut self, now: Moment) {
        self.prompt_until = now + RELAY_MEMORY + WIDE_ACK_DELAY;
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
        let idle_at = self.sent_at.map_or(now, |at| at + delay);
        let urgent = self.awaited.is_some() || now >= idle_at;
        self.awaited.take_if(|dot| all.covers(dot));
        self.send_by(idle_at);
        urgent
    }

    /// As [`Self::add`], for entries that can wait for a token.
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

    /// Leaves credit to the acknowledgement that follows the next disk sync, if one is expected.
    pub(super) fn defer_credit(&mut self, now: Moment) -> bool {
        if self.awaited.is_some() {
            self.send_by(now + self.gap.map_or(ACK_DELAY, |_| PACED_CREDIT_DELAY));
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

fn keep_highest(entries: &mut Vec<(ReplicaId, u64)>) {
    entries.sort_unstable_by_key(|(replica, seq)| (*replica, std::cmp::Reverse(*seq)));
    entries.dedup_by_key(|(replica, _)| *replica);
}
