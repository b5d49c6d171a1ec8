//! Lazy push, as in Plumtree. In a mesh, a peer gets each block from its author, so relaying it
//! only doubles the work. Once a peer is seen to have another source, relayed blocks wait for
//! [`RELAY_DELAY`]; if the peer still lacks one then, relaying becomes immediate again.

use std::collections::VecDeque;

use crdt::{ReplicaId, VersionVector};

use crate::replication::Moment;
use crate::replication::limits::RELAY_DELAY;

#[derive(Debug, Default)]
pub(super) struct Relay {
    lazy: bool,
    /// In log order; bounded by the commits that fit into the delay.
    deferred: VecDeque<Deferred>,
}

#[derive(Debug)]
struct Deferred {
    due: Moment,
    revision: u64,
    entries: Vec<(ReplicaId, u64)>,
}

impl Relay {
    pub(super) fn saw_other_source(&mut self) {
        self.lazy = true;
    }

    /// Defers the blocks from `revision` on, unless relaying is immediate.
    pub(super) fn defer(
        &mut self,
        revision: u64,
        entries: &[(ReplicaId, u64)],
        now: Moment,
    ) -> bool {
        if self.lazy {
            self.deferred.push_back(Deferred {
                due: now + RELAY_DELAY,
                revision,
                entries: entries.to_vec(),
            });
        }
        self.lazy
    }

    pub(super) fn due(&self) -> Option<Moment> {
        self.deferred.front().map(|deferred| deferred.due)
    }

    /// Ends all deferrals, and returns the first revision that the peer may lack.
    pub(super) fn take(&mut self, theirs: &VersionVector) -> Option<u64> {
        self.discard_covered(theirs);
        self.deferred.drain(..).next().map(|first| first.revision)
    }

    /// As [`Self::take`], but only if a block is overdue.
    pub(super) fn take_overdue(&mut self, theirs: &VersionVector, now: Moment) -> Option<u64> {
        self.discard_covered(theirs);
        self.due().filter(|due| *due <= now)?;
        self.lazy = false;
        self.take(theirs)
    }

    fn discard_covered(&mut self, theirs: &VersionVector) {
        let covered = |(replica, seq): &(ReplicaId, u64)| theirs.get(replica) >= *seq;
        while self
            .deferred
            .front()
            .is_some_and(|first| first.entries.iter().all(covered))
        {
            self.deferred.pop_front();
        }
    }
}
