//! Chooses an edge replica's source, so that each block crosses the replica's link only once.
//!
//! **The rule.** A session between an edge replica and a member starts on *standby*, where it carries only acknowledgements. The replica
//! starts rounds with one holder of each database, its *source*, and the members spread the replica's blocks among themselves. The replica
//! switches to another holder if the source makes no progress between two checks, or cannot read its rows. It does not switch for lack of
//! progress in the middle of a frame, because the old source would still send the rest.

use crdt::{Backoff, DatabaseId, VersionVector};
use libp2p_identity::PeerId;

use super::session::{Duty, Lag, Session};
use super::{Moment, SessionId, SyncMachine};
use crate::limits::replication::{
    BLOCKS_FRAME_BYTES, MAX_SYNC_GAP, SLOWEST_BYTES_PER_SECOND, SOURCE_CHECK,
};

/// Counts the frames that have arrived from a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Arrivals {
    pub(super) frames: u64,
    /// Large frames, and parts of slow ones. Other frames may be waiting behind them.
    pub(super) bulk: u64,
}

/// The source's outstanding work at one check. The next check compares against it to detect a stall.
#[derive(Debug)]
struct Pending {
    source: SessionId,
    arrivals: Arrivals,
    is_within_frame: bool,
    owes_response: bool,
    /// The blocks of the other holders, which the source must deliver.
    offered: VersionVector,
    /// The local blocks that the source has received and must forward. Only those that the other holders would acknowledge at once are
    /// included.
    taken: VersionVector,
}

/// The schedule of the progress checks of one database's source. Checks run only while the source has outstanding work.
#[derive(Debug)]
pub(super) struct SourceWatch {
    pub(super) due: Option<Moment>,
    pending: Option<Pending>,
    /// The time between checks. It grows with each change of source, in case no source can do better.
    interval: Backoff,
}

impl Default for SourceWatch {
    fn default() -> Self {
        Self {
            due: None,
            pending: None,
            interval: Backoff::new(SOURCE_CHECK, MAX_SYNC_GAP),
        }
    }
}

impl SourceWatch {
    pub(super) fn start(&mut self, now: Moment) {
        self.due.get_or_insert(now + SOURCE_CHECK / 4);
    }
}

impl SyncMachine {
    /// A database's sessions in which this node is the edge replica, nearest holder first.
    pub(super) fn pulls(&self, database: &DatabaseId) -> Vec<(SessionId, &Session)> {
        let all = self.ranked_sessions(database).into_iter();
        all.filter_map(|id| Some((id, self.sessions.get(&id)?)))
            .filter(|(_, session)| session.pulls && session.has_acknowledged)
            .collect()
    }

    pub(super) fn source(&self, database: &DatabaseId) -> Option<(SessionId, &Session)> {
        let mut all = self.pulls(database).into_iter();
        all.find(|(_, it)| it.duty == Duty::Exchange)
    }

    /// Prefers a holder with new blocks, and then the first after `previous`.
    fn next_source(&self, database: &DatabaseId, previous: Option<SessionId>) -> Option<SessionId> {
        let mut all = self.pulls(database);
        let local = self.locals.get(database)?;
        let at = all.iter().position(|(id, _)| Some(*id) == previous);
        all.rotate_left(at.unwrap_or(0));
        all.retain(|(_, it)| it.duty == Duty::Standby);
        let is_ahead = |session: &Session| !local.vv().dominates(&session.durable.entries);
        let ahead = all.iter().find(|(_, it)| is_ahead(it));
        ahead.or(all.first()).map(|(id, _)| *id)
    }

    /// Ends a session's standby.
    pub(super) fn activate(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id)
            && session.duty == Duty::Standby
        {
            session.duty = Duty::Exchange;
            session.lag = Lag::Unknown;
            self.flush_ack(id);
        }
    }

    /// On an edge replica, chooses a source if there is none, and schedules its check.
    pub(super) fn review_source(&mut self, database: DatabaseId) {
        if !self.wants_standby {
            return;
        }
        if self.is_rebasing(&database) {
            return self.resume_rebase(database);
        }
        if self.source(&database).is_none() {
            let Some(id) = self.next_source(&database, None) else {
                return;
            };
            self.activate(id);
            self.start_round(id);
        }
        self.sources.entry(database).or_default().start(self.now);
    }

    /// Restarts the sessions whose version vectors were truncated. All writers are known by now, so the new sessions keep every entry.
    pub(super) fn renew_truncated(&mut self, database: DatabaseId) {
        if self.wants_standby {
            let all = self.pulls(&database).into_iter();
            let truncated = all.filter(|(_, it)| it.durable.truncated);
            for peer in truncated.map(|(_, it)| it.peer).collect::<Vec<_>>() {
                self.restart_session(peer, database);
            }
        }
    }

    /// The source's outstanding work, and how long a slow link may need for the next frames in both directions.
    fn pending(&self, database: &DatabaseId) -> Option<(Pending, Moment)> {
        let (source, session) = self.source(database)?;
        let local = self.locals.get(database)?;
        let mut offered = VersionVector::default();
        let mut others = self.pulls(database);
        others.retain(|(id, _)| *id != source);
        others.first()?;
        for (_, other) in &others {
            offered.merge(&other.durable.entries);
        }
        others.retain(|(_, it)| it.ack.gap.is_some());
        let taken = |(writer, seq): (_, u64)| {
            let announced = others.iter().map(|(_, it)| it.announced.get(&writer));
            (
                writer,
                announced.fold(seq.min(local.vv().get(&writer)), u64::min),
            )
        };
        let pending = Pending {
            source,
            arrivals: self.peers.get(&session.peer)?.arrivals,
            is_within_frame: self.is_within_frame(&session.peer),
            owes_response: session.sender.window.in_flight() > 0 || session.round.is_awaited(),
            offered,
            taken: session.durable.entries.iter().map(taken).collect(),
        };
        let all = self.sessions.values().filter(|it| it.pulls);
        let in_flight: u64 = all.map(|it| it.sender.window.in_flight()).sum();
        // Allow time for incoming frames, because the transport shows no progress on a message until all of it has arrived.
        let is_sending = matches!(session.lag, Lag::Behind(_))
            || !local.vv().dominates(&session.durable.entries);
        let incoming = if is_sending {
            2 * BLOCKS_FRAME_BYTES as u64
        } else {
            0
        };
        let time = Moment::from_secs((in_flight + incoming) / SLOWEST_BYTES_PER_SECOND);
        Some((pending, time))
    }

    fn check_source(&mut self, database: DatabaseId) {
        let mut watch = self.sources.remove(&database).unwrap_or_default();
        let (Some((now, transfer)), Some(local)) =
            (self.pending(&database), self.locals.get(&database))
        else {
            return;
        };
        let lags = |earlier: &Pending| {
            !(local.vv().dominates(&earlier.offered) && now.offered.dominates(&earlier.taken))
        };
        let before = watch.pending.take().filter(|it| it.source == now.source);
        let has_stalled = before.is_some_and(|earlier| {
            let is_silent = earlier.owes_response && earlier.arrivals.frames == now.arrivals.frames;
            (is_silent || lags(&earlier))
                && earlier.arrivals.bulk == now.arrivals.bulk
                && !now.is_within_frame
                && !self.takes_snapshot(&database)
        });
        if has_stalled {
            watch.interval.increase();
            self.change_source(database, now.source);
        } else if now.owes_response || lags(&now) {
            watch.pending = Some(now);
        } else {
            return;
        }
        watch.due = Some(self.now + watch.interval.delay() + transfer);
        self.sources.insert(database, watch);
    }

    /// Leaves a source that cannot read its rows. The checks would keep it, because each attempt delivers some rows first.
    pub(super) fn leave_unreadable_source(&mut self, database: DatabaseId, peer: PeerId) {
        if let Some((id, session)) = self.source(&database)
            && session.peer == peer
        {
            self.change_source(database, id);
        }
    }

    fn change_source(&mut self, database: DatabaseId, old: SessionId) {
        let peer = self.sessions.get(&old).map(|it| it.peer);
        if let Some((new, peer)) = self.next_source(&database, Some(old)).zip(peer) {
            self.activate(new);
            self.start_round(new);
            self.restart_session(peer, database);
        }
    }

    pub(super) fn source_tick(&mut self) {
        let is_due = |watch: &SourceWatch| watch.due.is_some_and(|at| at <= self.now);
        let due = self.sources.iter().filter(|(_, it)| is_due(it));
        for database in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.check_source(database);
        }
    }
}
