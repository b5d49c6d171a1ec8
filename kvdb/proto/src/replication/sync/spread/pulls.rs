//! Fetches the blocks that no feed has delivered.
//!
//! **The rule.** If a peer has reported a block that has not arrived after [`GRACE`], the node *pulls* all the blocks that it lacks from
//! that peer. It pulls from one peer at a time, and switches to the next when the current peer stops making progress.

use std::collections::BTreeMap;

use crdt::{Backoff, Dot, VersionVector};

use crate::health::blocks_beyond;
use crate::limits::replication::{MAX_SYNC_GAP, REPORT_INTERVAL};
use crate::replication::Moment;
use crate::replication::sync::SessionId;

/// How long a reported block may still be on its way.
const GRACE: Moment = Moment::from_millis(500);
/// The same while large blocks arrive. One of those takes a second at 8 Mbit/s.
const LARGE_GRACE: Moment = Moment::from_secs(2);
/// How long a pull may make no progress. It grows with each peer that times out, in case this node's own link is slow.
const TIMEOUT: Backoff = Backoff::new(Moment::from_secs(2), Moment::from_secs(16));
/// The backoff between pulls from a peer that does not deliver, or whose blocks this node refuses.
const RETRY: Backoff = Backoff::new(GRACE, REPORT_INTERVAL);

/// A peer with blocks that this node lacks.
pub(super) struct Supplier {
    pub(super) session: SessionId,
    pub(super) missing: VersionVector,
    /// A large frame from the peer, or a transfer of rows, is in progress.
    pub(super) is_moving: bool,
    /// The peer is read-only. This node accepts no rows from it, so it prefers a writer.
    pub(super) is_reader: bool,
}

#[derive(Debug)]
struct Pull {
    session: SessionId,
    target: VersionVector,
    /// The number of `target` blocks that were missing at the last check.
    left: u64,
    began: Moment,
    progressed: Moment,
}

#[derive(Debug, Default)]
struct Failures {
    count: u32,
    retry_at: Moment,
}

/// The pulls of one database.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    /// When to call [`Self::check`].
    pub(super) due: Option<Moment>,
    /// Large blocks are arriving.
    pub(super) expects_large: bool,
    /// The first missing block of each writer, as of the last check.
    awaited: VersionVector,
    running: Option<Pull>,
    /// The number of consecutive pulls that have timed out, not counting retries with peers that had failed before.
    timeouts: u32,
    failures: BTreeMap<SessionId, Failures>,
}

impl Pulls {
    fn grace(&self) -> Moment {
        if self.expects_large {
            LARGE_GRACE
        } else {
            GRACE
        }
    }

    /// Schedules a check, because a peer has reported a block that this node lacks.
    pub(super) fn reported(&mut self, now: Moment) {
        if self.due.is_none_or(|at| at > now + self.grace()) {
            self.due = Some(now);
        }
    }

    /// Schedules an immediate check for the missing blocks that a new session has revealed. They predate its feed, so they cannot be in
    /// flight and get no grace period.
    pub(super) fn met(&mut self, missing: &VersionVector, now: Moment) {
        self.awaited.merge(missing);
        self.due = Some(now);
    }

    pub(super) fn is_from(&self, session: SessionId) -> bool {
        self.running
            .as_ref()
            .is_some_and(|it| it.session == session)
    }

    /// Ends the backoff for a session.
    pub(super) fn retry(&mut self, session: SessionId, now: Moment) {
        if self.failures.remove(&session).is_some() {
            self.reported(now);
        }
    }

    /// Returns the session to pull from now. `is_arriving` says whether a block's author is in the middle of a large frame.
    pub(super) fn check(
        &mut self,
        local: &VersionVector,
        suppliers: &[Supplier],
        is_arriving: impl Fn(&Dot) -> bool,
        now: Moment,
    ) -> Option<SessionId> {
        self.failures
            .retain(|id, _| suppliers.iter().any(|it| it.session == *id));
        self.running = self
            .running
            .take()
            .and_then(|it| self.follow(it, local, suppliers, now));
        let next = |(replica, _)| Dot {
            replica,
            seq: local.get(&replica) + 1,
        };
        let retry_at = |supplier: &Supplier| {
            self.failures
                .get(&supplier.session)
                .map_or(Moment::ZERO, |it| it.retry_at)
        };
        let is_overdue = |dot: Dot| self.awaited.covers(&dot) && !is_arriving(&dot);
        let chosen = suppliers
            .iter()
            .filter(|supplier| {
                self.running.is_none()
                    && retry_at(supplier) <= now
                    && supplier.missing.iter().map(next).any(is_overdue)
            })
            .min_by_key(|supplier| (retry_at(supplier), supplier.is_reader));
        self.due = suppliers
            .iter()
            .map(|supplier| retry_at(supplier).max(now + self.grace()))
            .min();
        self.awaited = VersionVector::default();
        for dot in suppliers.iter().flat_map(|it| it.missing.iter()).map(next) {
            self.awaited.raise(dot.replica, dot.seq);
        }
        let Supplier {
            session, missing, ..
        } = chosen?;
        self.running = Some(Pull {
            session: *session,
            target: missing.clone(),
            left: blocks_beyond(missing, local),
            began: now,
            progressed: now,
        });
        Some(*session)
    }

    /// Updates the progress of the running pull. Returns `None` if the pull has completed, lost its supplier or timed out.
    fn follow(
        &mut self,
        mut pull: Pull,
        local: &VersionVector,
        suppliers: &[Supplier],
        now: Moment,
    ) -> Option<Pull> {
        let left = blocks_beyond(&pull.target, local);
        if left == 0 {
            self.failures.remove(&pull.session);
            self.timeouts = 0;
            return None;
        }
        let supplier = suppliers.iter().find(|it| it.session == pull.session)?;
        if left < pull.left || supplier.is_moving {
            pull.left = left;
            pull.progressed = now;
        }
        // A peer that has failed before must not hold up the others again.
        let is_retry = self.failures.contains_key(&pull.session);
        let timeout = if is_retry {
            GRACE
        } else {
            TIMEOUT.after(self.timeouts)
        };
        if now < (pull.progressed + timeout).min(pull.began + MAX_SYNC_GAP) {
            return Some(pull);
        }
        self.timeouts = self.timeouts.saturating_add(u32::from(!is_retry));
        let failures = self.failures.entry(pull.session).or_default();
        failures.retry_at = now + RETRY.after(failures.count);
        failures.count = failures.count.saturating_add(1);
        None
    }
}
