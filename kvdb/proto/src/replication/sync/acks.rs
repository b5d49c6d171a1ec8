//! Delayed acknowledgements. A peer learns at once that the blocks it sent are durable, since a
//! write may wait for that. Credit and other progress share frames, for up to [`ACK_DELAY`].

use crdt::{Dot, ReplicaId, VersionVector};

use crate::replication::Moment;
use crate::replication::limits::ACK_DELAY;

/// What a session has yet to acknowledge.
#[derive(Debug, Default)]
pub(super) struct PendingAck {
    durable: Vec<(ReplicaId, u64)>,
    due: Option<Moment>,
    /// The peer's latest block, until it is durable here.
    awaited: Option<Dot>,
    /// After this time, progress is reported without delay.
    idle_at: Moment,
}

impl PendingAck {
    pub(super) fn received(&mut self, dot: Dot) {
        self.awaited = Some(dot);
    }

    /// Adds newly durable entries, and returns whether to send them now.
    pub(super) fn add(
        &mut self,
        entries: &[(ReplicaId, u64)],
        all: &VersionVector,
        now: Moment,
    ) -> bool {
        self.durable.extend(entries);
        let urgent = self.awaited.is_some() || now >= self.idle_at;
        self.awaited.take_if(|dot| all.covers(dot));
        self.due.get_or_insert(self.idle_at);
        urgent
    }

    /// Leaves credit to the acknowledgement that follows the next disk sync, if one is expected.
    pub(super) fn defer_credit(&mut self, now: Moment) -> bool {
        if self.awaited.is_some() {
            self.due.get_or_insert(now + ACK_DELAY);
        }
        self.awaited.is_some()
    }

    pub(super) fn due(&self) -> Option<Moment> {
        self.due
    }

    /// The entries to send: sorted, and only the highest of each writer.
    pub(super) fn take(&mut self, now: Moment) -> Vec<(ReplicaId, u64)> {
        self.due = None;
        let mut entries = std::mem::take(&mut self.durable);
        if !entries.is_empty() {
            self.idle_at = now + ACK_DELAY;
        }
        entries.sort_unstable_by_key(|(replica, seq)| (*replica, std::cmp::Reverse(*seq)));
        entries.dedup_by_key(|(replica, _)| *replica);
        entries
    }
}
