//! Anti-entropy rounds: summary requests and responses, version vector exchange and retry scheduling.

use std::collections::BTreeMap;

use super::edge::wants_all;
use super::first_copy::FirstCopy;
use super::round::{IncomingList, Request};
use super::session::{Duty, Lag, Session};
use super::{
    BothSides, DatabaseId, Frame, Local, Locals, Misbehaviour, Moment, PeerId, Progress, Report,
    SessionId, SyncMachine,
};
use crate::access::{Access, LocalRole, Policy};
use crate::limits::replication::{
    CATCH_UP_SYNC_GAP, MAX_FRAME_ENTRIES, MAX_IDLE_SYNC_GAP, MAX_QUESTIONS_PER_SECOND,
    MAX_SYNC_DELAY, MAX_SYNC_GAP, MIN_SYNC_GAP, PEERS_PER_SYNC_GAP, SYNC_GAP_PER_WRITER,
    SYNC_QUIET,
};
use crate::replication::{Wakeup, pop_due};
use crate::wire::{HaveEntry, HaveKind, Summary};

/// A session with its database, unless either has ended.
fn with_local<'a>(
    session: Option<&'a mut Session>,
    locals: &'a Locals,
) -> Option<(&'a mut Session, &'a Local)> {
    let local = locals.get(&session.as_ref()?.database);
    session.zip(local)
}

/// The digest in the summary of a copy that omits values, whose real digest must not be compared. A special value is needed because the
/// released frame format has no optional digest.
const NO_DIGEST: crdt::Digest = crdt::Digest(u128::MAX);

fn summary(local: &Local, policy: &Policy, database: &crdt::DatabaseId) -> Summary {
    let mut summary = local.summary();
    if policy.omits(database).is_some() {
        summary.digest = NO_DIGEST;
    }
    summary
}

impl SyncMachine {
    /// Sends a summary request, or schedules one to follow the outstanding request.
    pub(super) fn start_round(&mut self, id: SessionId) {
        self.reveal_copy(id);
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        session.round.due = None;
        session.round.announced = None;
        if session.duty == Duty::Standby || session.only_acknowledges {
            return;
        }
        if session.round.request == Request::Idle {
            session.round.request = Request::Sent;
            session.round.requested_at = Some(self.now);
            session.round.list_sent = false;
            let peer = session.peer;
            let database = session.database;
            let summary = summary(local, &self.access, &database);
            let frame = Frame::Have {
                database,
                kind: HaveKind::Question,
                summary,
            };
            self.state_wanted(peer, database);
            self.send(peer, frame);
        } else {
            session.round.request = Request::Outdated;
        }
        self.set_timer(id, self.now + MAX_SYNC_GAP);
    }

    /// Starts the round that follows a join. Each newcomer's rows make a node's other peers fetch rows too, so only the first few such
    /// rounds start at once. The peer would otherwise count more than [`MAX_QUESTIONS_PER_SECOND`].
    pub(super) fn start_round_after_join(&mut self, id: SessionId) {
        const MAX_QUICK_JOINS: u8 = 3;
        let Some(Session { round, .. }) = self.sessions.get_mut(&id) else {
            return;
        };
        let is_quick = (round.requested_at).is_some_and(|at| self.now < at + Moment::from_secs(1));
        round.quick_joins = if is_quick {
            round.quick_joins.saturating_add(1)
        } else {
            0
        };
        if round.quick_joins <= MAX_QUICK_JOINS {
            self.start_round(id);
        } else {
            self.schedule_round(id, self.now);
        }
    }

    /// On an edge replica, sends the held blocks (see `hold`) before a round with its source, which must see the whole copy.
    fn reveal_copy(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get(&id)
            && session.pulls
            && session.duty == Duty::Exchange
        {
            self.pause_hold(session.database);
        }
    }

    /// Schedules a request for `at`, or later if the backoff requires it.
    pub(super) fn schedule_round(&mut self, id: SessionId, at: Moment) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let mut gap = session.round.backoff.delay();
        if self.catch_up.is_busy_with(session) {
            gap = gap.max(CATCH_UP_SYNC_GAP);
        }
        let allowed = (session.round.requested_at).map_or(at, |last| at.max(last + gap));
        if session.round.due.is_some_and(|due| due <= allowed) {
            return;
        }
        session.round.due = Some(allowed);
        self.set_timer(id, allowed);
    }

    pub(super) fn have(&mut self, id: SessionId, kind: HaveKind, theirs: &Summary) {
        self.activate(id);
        self.reveal_copy(id);
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let peer = session.peer;
        let database = session.database;
        let Some(local) = self.locals.get(&database) else {
            return;
        };
        let ours = summary(local, &self.access, &database);
        let repeat = kind == HaveKind::Answer && session.round.request == Request::Outdated;
        match kind {
            HaveKind::Question => {
                if !self.count_request(id) {
                    return;
                }
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.round.list_sent = false;
                }
                let frame = Frame::Have {
                    database,
                    kind: HaveKind::Answer,
                    summary: ours,
                };
                self.state_wanted(peer, database);
                self.send(peer, frame);
            }
            HaveKind::Answer if session.round.request == Request::Idle => {
                self.misbehaved(peer, Misbehaviour::Unasked);
                return;
            }
            HaveKind::Answer => {
                session.round.request = Request::Idle;
                session.round.responded = session.round.requested_at;
            }
        }
        self.compared(id, &ours, theirs);
        if self.sessions.get(&id).is_some_and(Session::is_selective) {
            self.flush_ack(id);
        }
        if repeat {
            self.schedule_round(id, self.now);
        }
    }

    /// Counts an expensive request. Above the rate limit, disconnects the peer and returns `false`.
    pub(super) fn count_request(&mut self, id: SessionId) -> bool {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&id) else {
            return false;
        };
        let Some(state) = self.peers.get_mut(&peer) else {
            return false;
        };
        let counts = state.request_counts(database, self.now);
        counts.requests += 1;
        let allowed = counts.requests <= MAX_QUESTIONS_PER_SECOND;
        if !allowed {
            self.misbehaved(peer, Misbehaviour::Questions);
        }
        allowed
    }

    fn compared(&mut self, id: SessionId, ours: &Summary, theirs: &Summary) {
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        let peer = session.peer;
        let database = session.database;
        let pair = BothSides {
            ours: ours.vv_hash,
            theirs: theirs.vv_hash,
        };
        if session.round.compared.replace(pair) == Some(pair) {
            session.round.backoff.increase();
        } else {
            session.round.backoff.reset();
        }
        if ours.vv_hash != theirs.vv_hash {
            session.round.equal = false;
            // A selective node (see `spread`) pulls missing blocks separately. Under constant writes, the usual backoff would make it
            // repeat rounds with all peers.
            let gap = if session.is_selective() {
                MAX_SYNC_GAP
            } else {
                session.round.backoff.delay()
            };
            self.send_list(id);
            self.schedule_round(id, self.now + gap);
            return;
        }
        let before = std::mem::replace(&mut session.round.equal, true);
        session.lag = Lag::Synced;
        session.sender.catching_up = false;
        session.round.due = None;
        session.reported.clone_from(local.vv());
        session.sender.first_copy = FirstCopy::Present;
        session.sender.restart(local.vv().clone(), local, self.now);
        if session.is_selective() {
            session.ack.requested(local.vv().iter(), local);
        }
        session.below_floor = false;
        session.offered = None;
        session.refuses_rows = false;
        session.round.completed = session.round.responded;
        if session.durable.truncated {
            // All writers are now known, so a new session recovers the truncated entries.
            self.restart_session(peer, database);
            return;
        }
        let mut gap = session.idle_gap;
        if self.access.is_standalone_link(&peer) {
            let peers = self.ranks.get(&database).map_or(0, BTreeMap::len);
            let shares = u32::try_from(peers / PEERS_PER_SYNC_GAP).unwrap_or(u32::MAX);
            gap = (gap * shares.max(1)).min(MAX_IDLE_SYNC_GAP);
        }
        self.set_timer(id, self.now + gap);
        if ours != theirs && ![ours.digest, theirs.digest].contains(&NO_DIGEST) {
            self.report(Report::Disagreement(peer, database));
            let digests = BothSides {
                ours: ours.digest,
                theirs: theirs.digest,
            };
            self.disagrees(database, peer, digests);
            return;
        }
        self.agrees(database, peer);
        self.review_mirror(database);
        self.renew_truncated(database);
        if !before {
            self.report(Report::Synced(peer, database));
        }
    }

    /// Sends the local version vector in parts, once per round.
    pub(super) fn send_list(&mut self, id: SessionId) {
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        if std::mem::replace(&mut session.round.list_sent, true) {
            return;
        }
        let peer = session.peer;
        let database = session.database;
        let mut floors = local.floors().clone();
        for withheld in session.sender.withheld() {
            floors.merge(withheld);
        }
        let entry = |(replica, seq)| HaveEntry {
            replica,
            seq,
            floor: floors.get(&replica).min(seq),
        };
        let all: Vec<HaveEntry> = local.vv().iter().map(entry).collect();
        let parts = all.len().div_ceil(MAX_FRAME_ENTRIES).max(1);
        for part in 0..parts {
            let entries = all
                .iter()
                .skip(part * MAX_FRAME_ENTRIES)
                .take(MAX_FRAME_ENTRIES)
                .copied()
                .collect();
            let frame = Frame::HaveList {
                database,
                entries,
                last: part + 1 == parts,
            };
            self.send(peer, frame);
        }
    }

    pub(super) fn have_list(&mut self, id: SessionId, entries: &[HaveEntry], last: bool) {
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        let peer = session.peer;
        if !entries
            .iter()
            .all(|entry| session.round.incoming.push(entry, local))
        {
            return self.misbehaved(peer, Misbehaviour::Order);
        }
        if last {
            let theirs = std::mem::take(&mut session.round.incoming);
            self.listed(id, theirs);
        }
    }

    /// Handles the peer's complete version vector.
    fn listed(&mut self, id: SessionId, theirs: IncomingList) {
        let is_new_newcomer = self.review_first_copy(id, &theirs.vector.entries);
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        let peer = session.peer;
        // An earlier list of this round has not shown the newcomer that it needs rows.
        session.round.list_sent &= !is_new_newcomer;
        let before = session.status();
        // A first copy is no sign of trouble.
        let is_newcomer = session.sender.first_copy.awaited().is_some();
        let shares_blocks =
            || (theirs.vector.entries.iter()).any(|(writer, _)| local.vv().get(&writer) > 0);
        let lacks_floor = theirs.is_below_floor();
        let has_copy = lacks_floor && shares_blocks();
        let listed = &theirs.vector.entries;
        let is_wanted = wants_all(&self.access, &peer, &session.database, local.vv(), listed);
        (session.lag, session.below_floor) = if is_wanted {
            session.offered.take_if(|it| local.covers(it));
            let needs_rows = lacks_floor || session.offered.is_some();
            (Lag::between(local, &theirs.vector), needs_rows)
        } else {
            (Lag::Synced, false)
        };
        session.round.completed = session.round.responded;
        session.refuses_rows = lacks_floor && !session.below_floor;
        let below_floor = session.below_floor;
        let is_synced = session.is_synced();
        session.reported.clone_from(&theirs.vector.entries);
        if !session.sender.knows_peer() {
            self.spreads.met(session, local.vv(), self.now);
        }
        self.spreads
            .reported(session, session.reported.iter(), local.vv(), self.now);
        session
            .sender
            .compared(theirs.vector.entries, local, self.now);
        session.sender.catching_up &= !self.access.is_read_only();
        let mut repeat_at = None;
        if session.is_selective() {
            session.ack.requested(session.reported.iter(), local);
            repeat_at = session
                .needs_round()
                .then(|| self.now + session.round.backoff.delay());
        }
        let database = session.database;
        if session.sender.needs_snapshot() && !before.needs_snapshot && !is_newcomer {
            self.report(Report::NeedsSnapshot(peer, database));
        }
        if below_floor && !before.below_floor && has_copy {
            self.report(Report::BelowFloor(peer, database));
        }
        if let Some(at) = repeat_at {
            self.schedule_round(id, at);
        }
        // If the replicas diverged after the summaries matched, the peer still needs this list.
        self.send_list(id);
        self.offer_rows(id);
        self.make_ready(id);
        if is_synced {
            self.review_mirror(database);
        }
        if self
            .sessions
            .get(&id)
            .is_some_and(|session| session.below_floor)
            && !self.waits_for_blocks(id, &theirs.lacked_floors)
        {
            self.below_floor(id);
        }
    }

    /// Starts another round after a catch-up, to confirm that no gap remains.
    pub(super) fn round_done(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        if session.sender.catching_up && session.sender.is_drained() {
            session.sender.catching_up = false;
            session.round.due = None;
            self.schedule_round(id, self.now);
            self.tick();
        }
    }

    /// Schedules a round because received blocks could not be merged.
    pub(super) fn mark_unsynced(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            if session.is_synced() {
                session.lag = Lag::Unknown;
            }
            self.schedule_round(id, self.now + SYNC_QUIET);
        }
    }

    pub(super) fn start_sync(
        &mut self,
        database: DatabaseId,
        with: PeerId,
        announced: Option<[u8; 32]>,
    ) {
        let Some(id) = self.session_id(&with, &database) else {
            return;
        };
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        self.spreads.retry(&database, id, self.now);
        if announced.is_none() || announced != session.round.compared.map(|it| it.theirs) {
            session.round.backoff.reset();
        }
        if session.round.due.is_none() {
            session.round.announced = announced;
        } else if session.round.announced != announced {
            session.round.announced = None;
        }
        // The announced blocks are usually in flight already.
        self.schedule_round(id, self.now + SYNC_QUIET);
    }

    pub(super) fn tick(&mut self) {
        while let Some(Wakeup { at, id }) = pop_due(&mut self.timers, self.now) {
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            session.round.timer = None;
            let due = *session.round.due.get_or_insert(at);
            let local = self.locals.get(&session.database);
            if session
                .round
                .announced
                .is_some_and(|hash| local.is_some_and(|local| local.vv().hash() == hash))
            {
                session.round.announced = None;
                session.round.due = None;
                self.set_timer(id, self.now + MAX_SYNC_GAP);
                continue;
            }
            let writers = local.map_or(0, |local| local.vv().len());
            let gap = SYNC_GAP_PER_WRITER * u32::try_from(writers).unwrap_or(u32::MAX);
            if let Some(last) = session.round.requested_at
                && self.now < last + gap
                && session.is_healthy()
            {
                // Clear `due`, so that any sign of trouble can schedule an earlier round.
                session.round.due = None;
                self.set_timer(id, last + gap);
                continue;
            }
            let quiet = session
                .receiver
                .received_at
                .is_none_or(|at| at + SYNC_QUIET <= self.now)
                && (session.sender.is_drained() || session.sender.awaits_round());
            if quiet || due + MAX_SYNC_DELAY <= self.now {
                self.start_round(id);
            } else {
                self.set_timer(id, self.now + SYNC_QUIET);
            }
        }
    }

    /// Updates the lag and resets the backoff after the local replica advanced.
    pub(super) fn update_lag(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        if session.is_synced() {
            return;
        }
        // Under continuous writes no round finds equal replicas, so reaching the last round's state counts as synced.
        if let Lag::Behind(missing) = &session.lag
            && let Some(local) = self.locals.get(&session.database)
            && local.vv().dominates(missing)
        {
            session.lag = Lag::Synced;
        }
        if session.round.backoff.delay() > MIN_SYNC_GAP {
            session.round.backoff.reset();
            session.round.due = None;
            self.schedule_round(id, self.now + MIN_SYNC_GAP);
        }
    }

    /// Starts a round if compaction removed blocks that the peer lacks.
    pub(super) fn floors_rose(&mut self, id: SessionId) {
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        if session.sender.check_floor(local) {
            let peer = session.peer;
            let database = session.database;
            self.report(Report::NeedsSnapshot(peer, database));
            self.schedule_round(id, self.now);
        }
    }

    /// Sends the peer any new blocks that it lacks.
    pub(super) fn feed_advanced(&mut self, id: SessionId, progress: &Progress, next: u64) {
        if progress.vv.is_empty() {
            return;
        }
        self.update_lag(id);
        let Some((session, local)) = with_local(self.sessions.get_mut(&id), &self.locals) else {
            return;
        };
        session.round.equal = false;
        let is_between_members = self.access.rules.role == LocalRole::Full
            && matches!(self.access.of(&session.peer), Access::Member);
        if is_between_members && !session.sender.relay.is_wide {
            session.ack.sealed(&progress.sealed);
        }
        self.spreads.apply_feed(session, progress);
        session.sender.advance(local, progress, next, self.now);
        self.make_ready(id);
    }
}
