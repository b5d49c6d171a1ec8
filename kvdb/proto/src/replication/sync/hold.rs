//! An edge replica's send interval.
//!
//! **The rule.** A replica *holds* its new blocks, that is, delays sending them, until the interval ends. Members learn nothing of a held
//! block, not even from an acknowledgement, so neither side reports lag. A hold ends early, and rate-limited acknowledgements are sent at
//! once, for:
//!
//! - a block that a caller waits for;
//! - a touch, since holders would hide and then delete the value that it renews;
//! - a round or a new session, which must show the whole copy.

use std::collections::BTreeMap;

use crdt::{Block, DatabaseId, Dot, ReplicaId, VersionVector};

use super::session::Duty;
use super::{Moment, Output, PeerId, Progress, SyncMachine};
use crate::limits::replication::MIN_SYNC_GAP;

/// No block is held for this long after an anti-entropy round, because rounds repeat until they find equal copies.
const ROUND_PAUSE: Moment = MIN_SYNC_GAP.saturating_mul(4);

/// The holds of an edge replica.
#[derive(Debug, Default)]
pub(super) struct Holds {
    interval: Moment,
    /// When the holds end. They all end together, so that a mobile device's radio wakes only once.
    pub(super) due: Option<Moment>,
    pub(super) copies: BTreeMap<DatabaseId, Hold>,
}

/// The blocks of one database that are held back from the members.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// For each writer that has held blocks, the seq that precedes them.
    limits: BTreeMap<ReplicaId, u64>,
    /// Nothing is delayed until these blocks are durable here.
    urgent: VersionVector,
    paused_until: Moment,
    /// The writer of this node's blocks.
    writer: Option<ReplicaId>,
}

impl Holds {
    /// Caps a version vector entry so that it excludes held blocks.
    pub(super) fn shown(&self, database: &DatabaseId, writer: ReplicaId, seq: u64) -> u64 {
        let limit = (self.copies.get(database)).and_then(|it| it.limits.get(&writer));
        limit.map_or(seq, |it| seq.min(*it))
    }

    pub(super) fn is_held(&self, database: &DatabaseId, dot: &Dot) -> bool {
        self.shown(database, dot.replica, dot.seq) < dot.seq
    }

    pub(super) fn is_own(&self, database: &DatabaseId, writer: ReplicaId) -> bool {
        self.copies.get(database).and_then(|it| it.writer) == Some(writer)
    }
}

impl SyncMachine {
    pub(crate) fn set_send_interval(&mut self, interval: Moment) {
        self.holds.interval = interval;
    }

    pub(crate) fn send_interval_to(&self, peer: &PeerId) -> Option<Moment> {
        (self.wants_standby && self.peers.get(peer)?.is_pulled_from())
            .then_some(self.holds.interval)
    }

    /// Stops delaying these blocks and their acknowledgements, because a caller is waiting. The engine may not have reported all of the
    /// blocks yet.
    pub(crate) fn hurry(
        &mut self,
        database: DatabaseId,
        blocks: &VersionVector,
        now: Moment,
    ) -> Vec<Output> {
        self.now = self.now.max(now);
        if self.access.is_standalone() {
            self.request_reports(&database, Some(blocks));
        } else if self.locals.contains_key(&database) {
            let hold = self.holds.copies.entry(database).or_default();
            hold.urgent.merge(blocks);
            self.release(database);
        }
        std::mem::take(&mut self.out)
    }

    /// Holds the blocks of a commit that has yet to be applied to [`super::Local`]. Returns `true` if they must be sent at once instead.
    pub(super) fn hold(&mut self, database: DatabaseId, progress: &Progress) -> bool {
        let Some(local) = self.locals.get(&database).filter(|_| self.wants_standby) else {
            return false;
        };
        let source = self.source(&database).map(|(id, _)| id);
        let hold = self.holds.copies.entry(database).or_default();
        hold.writer = (progress.sealed.last().map(|it| it.dot().replica)).or(hold.writer);
        let has_touch = |block: &Block| block.ops().iter().any(|op| op.touch().is_some());
        if progress.sealed_overflow || progress.sealed.iter().any(has_touch) {
            hold.urgent.merge(&progress.vv.iter().copied().collect());
        }
        if !local.durable().dominates(&hold.urgent) {
            return true;
        }
        hold.urgent = VersionVector::default();
        if !self.holds.interval.is_zero()
            && self.now >= hold.paused_until
            && let Some(source) = source.and_then(|id| self.sessions.get(&id))
        {
            for (writer, seq) in &progress.vv {
                let known = (source.sender.assumed.get(writer)).max(local.vv().get(writer));
                if known < *seq {
                    hold.limits.entry(*writer).or_insert(known);
                    let due = self.now + self.holds.interval;
                    self.holds.due.get_or_insert(due);
                }
            }
        }
        false
    }

    /// Stops holding the blocks that a member has acknowledged. Another replica of the site may have sent them to that member.
    pub(super) fn unhold(&mut self, database: DatabaseId, entries: &[(ReplicaId, u64)]) {
        let Some(hold) = self.holds.copies.get_mut(&database) else {
            return;
        };
        let mut raised = Vec::new();
        for (writer, seq) in entries {
            if let Some(limit) = hold.limits.get_mut(writer).filter(|it| **it < *seq) {
                *limit = *seq;
                raised.push(*writer);
            }
        }
        if !raised.is_empty() {
            self.reveal(database, &raised);
        }
    }

    /// Acknowledges these writers' blocks, as far as they are no longer held.
    fn reveal(&mut self, database: DatabaseId, writers: &[ReplicaId]) {
        let Some(local) = self.locals.get(&database) else {
            return;
        };
        let entries = writers
            .iter()
            .map(|writer| (*writer, local.durable().get(writer)));
        let entries: Vec<_> = entries.collect();
        for id in self.ranked_sessions(&database) {
            if self.sessions.get(&id).is_some_and(|it| it.pulls) {
                self.send_durable(id, &entries);
                self.schedule_flush(id);
            }
        }
    }

    /// Sends a copy's held blocks and rate-limited acknowledgements now.
    pub(super) fn release(&mut self, database: DatabaseId) {
        let hold = self.holds.copies.get_mut(&database);
        let limits = hold.map(|it| std::mem::take(&mut it.limits));
        let writers: Vec<_> = limits.unwrap_or_default().into_keys().collect();
        self.reveal(database, &writers);
        for id in self.ranked_sessions(&database) {
            if let Some(session) = self.sessions.get_mut(&id).filter(|it| it.pulls) {
                if !writers.is_empty() {
                    session.sender.refill();
                    self.make_ready(id);
                }
                self.flush_ack(id);
            }
        }
    }

    /// Releases the held blocks and holds no new ones for `ROUND_PAUSE`, so that a round or a new session with a member sees the whole
    /// copy.
    pub(super) fn pause_hold(&mut self, database: DatabaseId) {
        let hold = self.holds.copies.entry(database).or_default();
        hold.paused_until = self.now + ROUND_PAUSE;
        if !hold.limits.is_empty() {
            self.release(database);
        }
    }

    pub(super) fn hold_tick(&mut self) {
        if self.holds.due.take_if(|at| *at <= self.now).is_some() {
            for database in self.holds.copies.keys().copied().collect::<Vec<_>>() {
                self.release(database);
            }
        }
    }

    /// The blocks that the members should have acknowledged by now; `None` if this node delays nothing.
    pub(crate) fn due_blocks(&self, database: &DatabaseId) -> Option<VersionVector> {
        let mut paced = self.pulls(database);
        paced.retain(|(_, session)| {
            session.duty == Duty::Standby && session.ack.is_throttled(self.now)
        });
        if paced.is_empty() && self.holds.copies.get(database)?.limits.is_empty() {
            return None;
        }
        let due = |(writer, seq)| {
            let announced = paced.iter().map(|(_, it)| it.announced.get(&writer));
            let shown = self.holds.shown(database, writer, seq);
            (writer, announced.fold(shown, u64::min))
        };
        Some(self.locals.get(database)?.vv().iter().map(due).collect())
    }
}
