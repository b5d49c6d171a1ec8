//! Delayed acknowledgements. A peer learns at once that the blocks it sent are durable, since a
//! write may wait for that. Credit and other progress share frames, for up to [`ACK_DELAY`], or
//! [`WIDE_ACK_DELAY`] among many peers.

use crdt::{Dot, ReplicaId, VersionVector};

use crate::replication::Moment;
use crate::replication::limits::{ACK_DELAY, RELAY_MEMORY, WIDE_ACK_DELAY};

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

    /// Leaves credit to the acknowledgement that follows the next disk sync, if one is expected.
    pub(super) fn defer_credit(&mut self, now: Moment) -> bool {
        if self.awaited.is_some() {
            self.send_by(now + ACK_DELAY);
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
        }
        entries.sort_unstable_by_key(|(replica, seq)| (*replica, std::cmp::Reverse(*seq)));
        entries.dedup_by_key(|(replica, _)| *replica);
        entries
    }
}
