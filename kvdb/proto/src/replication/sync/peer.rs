//! A peer's stream: Hello, which databases both have open, and the sessions for them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::internal::ProposedBlocks;

use super::chosen::References;
use super::offers::InterruptedOffers;
use super::session::Lag;
use super::slow_links::Movement;
use super::source::Arrivals;
use super::*;
use crate::access::Access;
use crate::limits::replication::{
    BLOCKS_FRAME_BYTES, FIRST_QUESTION_WAIT, MAX_FEEDS_PER_DATABASE, MAX_FRAME_BYTES,
    MAX_SESSIONS_PER_SECOND, MAX_STRANGE_DATABASES, MAX_SYNC_CREDIT_BYTES, REPLICA_ACK_GAP,
    REPLICA_SYNC_GAP, STANDBY_ACK_GAP, WIDE_PEERS,
};
use crate::wire::Hello;
use crate::wire::catch_up::AnyFrame;

/// A peer's requests for one database in the current one-second window.
#[derive(Debug, Default)]
pub(super) struct RequestCounts {
    since: Moment,
    pub(super) requests: u32,
    sessions: u32,
}

/// The bits of [`Hello::features`]. 256 must stay clear: releases up to 0.8.0 would ask this node for old blocks, and wait for them.
const READS_FORMAT_2: u64 = 1;
const OFFERS_STANDBY: u64 = 2;
const WANTS_STANDBY: u64 = 4;
const FETCHES_ROWS: u64 = 8;
const PACES_ACKS: u64 = 16;
const READS_PACKED: u64 = 32;
const READS_LINKS: u64 = 64;
pub(super) const SPREADS: u64 = 128;
pub(super) const READS_CHOSEN: u64 = 512;
pub(super) const TAKES_WHOLE_REBASES: u64 = 1024;
pub(super) const READS_WANTED: u64 = 2048;

/// The stream with one peer.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) stream: StreamNumber,
    /// The peer's first frame.
    pub(super) hello: Option<Hello>,
    /// The features in this node's first frame.
    features: u64,
    pub(super) arrivals: Arrivals,
    pub(super) movement: Movement,
    /// Databases for which the peer has sent `Open` since its last `Close`.
    pub(super) remote_open: BTreeSet<DatabaseId>,
    pub(super) interrupted: InterruptedOffers,
    /// `remote_open` reached its limit for databases that are not open locally.
    pub(super) more_open: bool,
    /// Databases for which this node has sent `Open` since its last `Close`.
    pub(super) offered: BTreeSet<DatabaseId>,
    /// Unacknowledged `Close` frames per database. Until they are acknowledged, incoming frames
    /// belong to an ended session.
    pub(super) closing: BTreeMap<DatabaseId, u32>,
    /// Every database offered on this stream; frames for them may still be in flight.
    pub(super) ever_offered: BTreeSet<DatabaseId>,
    pub(super) sessions: BTreeMap<DatabaseId, SessionId>,
    /// Kept across sessions, so that reopening does not reset the limits.
    request_counts: BTreeMap<DatabaseId, RequestCounts>,
    /// Sessions that may have something to send or read.
    pub(super) ready: BTreeSet<DatabaseId>,
    /// The database served last.
    pub(super) turn: Option<DatabaseId>,
    /// Bytes of frames passed to the driver and not yet written.
    pub(super) queued: usize,
    pub(super) references: References,
}

impl Peer {
    pub(super) fn fetches_rows(&self) -> bool {
        self.shares(FETCHES_ROWS)
    }

    pub(super) fn shares(&self, feature: u64) -> bool {
        (self.hello).is_some_and(|it| it.features & self.features & feature != 0)
    }

    pub(super) fn request_counts(
        &mut self,
        database: DatabaseId,
        now: Moment,
    ) -> &mut RequestCounts {
        let counts = self.request_counts.entry(database).or_default();
        if counts.since + Moment::from_secs(1) <= now {
            *counts = RequestCounts {
                since: now,
                ..RequestCounts::default()
            };
        }
        counts
    }

    /// Whether this node is an edge replica, and the peer a member.
    pub(super) fn is_pulled_from(&self) -> bool {
        self.features & WANTS_STANDBY != 0
    }

    /// Counts a new session. Above the rate limit, returns when it may start.
    fn defer_session(&mut self, database: DatabaseId, now: Moment) -> Option<Moment> {
        if !self.offered.contains(&database) || self.sessions.contains_key(&database) {
            return None;
        }
        let counts = self.request_counts(database, now);
        counts.sessions += 1;
        (counts.sessions > MAX_SESSIONS_PER_SECOND).then_some(counts.since + Moment::from_secs(1))
    }
}

impl SyncMachine {
    pub(super) fn peer_up(&mut self, id: PeerId) {
        if id == self.me {
            return;
        }
        self.peer_down(&id);
        let standby = match self.access.of(&id) {
            Access::Member if self.access.rules.role != LocalRole::Full => WANTS_STANDBY,
            Access::Replica { .. } if self.access.rules.role == LocalRole::Full => OFFERS_STANDBY,
            _ => 0,
        };
        self.wants_standby |= standby == WANTS_STANDBY;
        let rows = self.catch_up.options.map_or(0, |_| FETCHES_ROWS);
        // The features below need a driver of the current release. Other drivers decode only `Frame`, and do not report
        // callers that wait for acknowledgements.
        let is_metered = standby != 0 && rows != 0;
        let metered = if is_metered {
            PACES_ACKS | READS_PACKED | READS_CHOSEN
        } else {
            0
        };
        let standalone = if self.spreads_blocks() { SPREADS } else { 0 };
        // A rebase that a link cannot carry in one frame falls back on the frames of a catch-up.
        let rebases = if rows == 0 { 0 } else { TAKES_WHOLE_REBASES };
        let wanted = if rows == 0 { 0 } else { READS_WANTED };
        let optional = standby | rows | metered | standalone | rebases | wanted;
        let features = READS_FORMAT_2 | READS_LINKS | optional;
        self.last_stream.0 += 1;
        let peer = Peer {
            stream: self.last_stream,
            features,
            ..Peer::default()
        };
        self.peers.insert(id, peer);
        self.send(
            id,
            Frame::Hello(Hello {
                version: PROTOCOL_VERSION,
                features,
                max_frame_bytes: MAX_FRAME_BYTES as u64,
                credit_bytes: SYNC_CREDIT_BYTES,
            }),
        );
    }

    /// Whether this node offers to spread blocks without gossipsub.
    pub(crate) fn spreads_blocks(&self) -> bool {
        self.catch_up.options.is_some() && self.access.is_standalone()
    }

    /// Whether the peer takes part in a database's gossipsub topic, as fleet members and earlier releases do.
    pub(crate) fn uses_gossipsub(&self, id: &PeerId, database: &DatabaseId) -> bool {
        let spreads =
            self.spreads_blocks() && self.peers.get(id).is_some_and(|it| it.shares(SPREADS));
        !spreads && self.access.may_gossip(id, database)
    }

    /// Chooses the encoding of [`Output::Send`].
    pub(crate) fn outgoing(&mut self, to: &PeerId, frame: Frame) -> AnyFrame {
        let Some(peer) = self.peers.get_mut(to) else {
            return AnyFrame::Sync(frame);
        };
        if let Some(chosen) = peer.references.replace(&frame) {
            return chosen;
        }
        let is_packable = matches!(&frame, Frame::Blocks { blocks, .. }
            if blocks.len() > 1 && blocks.iter().map(Bytes::len).sum::<usize>() <= BLOCKS_FRAME_BYTES);
        if is_packable && peer.shares(READS_PACKED) {
            AnyFrame::Packed(frame)
        } else {
            AnyFrame::Sync(frame)
        }
    }

    pub(super) fn peer_down(&mut self, id: &PeerId) {
        let databases: Vec<DatabaseId> = self
            .peers
            .get(id)
            .into_iter()
            .flat_map(|peer| peer.sessions.keys())
            .copied()
            .collect();
        for database in databases {
            self.end_session(*id, database);
        }
        self.peers.remove(id);
    }

    pub(super) fn frame(&mut self, from: PeerId, frame: Frame) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.arrivals.frames += 1;
        if matches!(&frame, Frame::Open(database) if peer.closing.contains_key(database)) {
            return;
        }
        match frame {
            Frame::Hello(_) if peer.hello.is_some() => {
                self.misbehaved(from, Misbehaviour::SecondHello);
            }
            Frame::Hello(hello) => self.hello(from, hello),
            Frame::Error { code, text } => {
                self.out.push(Output::Disconnect(
                    from,
                    DisconnectReason::Remote { code, text },
                ));
                self.peer_down(&from);
            }
            _ if peer.hello.is_none() => self.misbehaved(from, Misbehaviour::BeforeHello),
            Frame::Open(database) => self.remote_opened(from, database),
            Frame::Close(database) => self.remote_closed(from, database),
            Frame::Dropped(database) => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.remote_open.remove(&database);
                    peer.interrupted.remove(&database);
                }
                self.end_session(from, database);
                self.offline.forget(&database, &from);
                self.report(Report::Dropped(from, database));
            }
            Frame::Have {
                database,
                kind,
                summary,
            } => {
                if let Some(id) = self.target(from, database) {
                    self.have(id, kind, &summary);
                }
            }
            Frame::HaveList {
                database,
                entries,
                last,
            } => {
                if let Some(id) = self.target(from, database) {
                    self.have_list(id, &entries, last);
                }
            }
            Frame::Wanted(database, wanted) => {
                if let Some(id) = self.offered_session(from, database)
                    && let Some(session) = self.sessions.get_mut(&id)
                {
                    session.wanted = wanted;
                }
            }
            Frame::Ack {
                database,
                consumed,
                durable,
            } => {
                if let Some(id) = self.offered_session(from, database) {
                    self.acked(id, consumed, &durable);
                }
            }
            Frame::Snapshot(database, frame) => self.snapshot_frame(from, database, frame),
            Frame::Ranges(database, frame) => self.range_frame(from, database, frame),
            // The driver verifies the blocks and passes them as `Input::Blocks`.
            Frame::Blocks { .. } => debug_assert!(false, "unverified blocks"),
        }
    }

    /// As [`Self::offered_session`], for a frame other than an acknowledgement. Returns `None` if the session carries only
    /// acknowledgements.
    pub(super) fn target(&mut self, from: PeerId, database: DatabaseId) -> Option<SessionId> {
        let session = self.offered_session(from, database);
        session.filter(|_| !self.access.rules.groups.only_acknowledges(&database))
    }

    /// The session for a frame, or `None` if it has ended. Disconnects a peer that names a database
    /// it was never offered.
    fn offered_session(&mut self, from: PeerId, database: DatabaseId) -> Option<SessionId> {
        let peer = self.peers.get(&from)?;
        if peer.hello.is_none() {
            self.misbehaved(from, Misbehaviour::BeforeHello);
            return None;
        }
        let session = peer.sessions.get(&database).copied();
        if session.is_none() && !peer.ever_offered.contains(&database) {
            self.misbehaved(from, Misbehaviour::NotOpen);
        }
        session
    }

    /// Disconnects a peer that cannot read format version 2, asking it to upgrade, if the data to send `needs_format_2`. The peer would
    /// treat that data as a protocol violation. Returns whether the peer was disconnected.
    pub(super) fn refuse_outdated(
        &mut self,
        id: PeerId,
        needs_format_2: impl FnOnce() -> bool,
    ) -> bool {
        let hello = self.peers.get(&id).and_then(|peer| peer.hello);
        let refused = hello.is_some_and(|it| it.features & READS_FORMAT_2 == 0) && needs_format_2();
        if refused {
            self.disconnect(id, ErrorCode::Version, DisconnectReason::Outdated);
        }
        refused
    }

    fn hello(&mut self, from: PeerId, hello: Hello) {
        if hello.version != PROTOCOL_VERSION {
            let theirs = hello.version;
            let reason = DisconnectReason::Version { theirs };
            return self.disconnect(from, ErrorCode::Version, reason);
        }
        let mut refuse = |what, value, limit| {
            let reason = DisconnectReason::Limit { what, value, limit };
            self.disconnect(from, ErrorCode::Limit, reason);
        };
        let frame = hello.max_frame_bytes;
        let credit = hello.credit_bytes;
        if frame < MAX_FRAME_BYTES as u64 {
            return refuse("the largest frame in bytes", frame, MAX_FRAME_BYTES as u64);
        }
        if !(1..=MAX_SYNC_CREDIT_BYTES).contains(&credit) {
            return refuse("the credit in bytes", credit, MAX_SYNC_CREDIT_BYTES);
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.hello = Some(hello);
        }
        if active(Mutation::ReconnectedUnoffered) && self.next_session > 0 {
            return;
        }
        let databases: Vec<DatabaseId> = self.locals.keys().copied().collect();
        let start = self.start_time(&from);
        for database in databases {
            match start.filter(|_| self.access.may_read(&from, &database)) {
                Some(at) => self.defer_offer(from, database, at),
                None => self.offer(from, database),
            }
        }
    }

    fn may_offer(&self, to: &PeerId, database: &DatabaseId) -> bool {
        let peer = self.peers.get(to);
        peer.is_some_and(|it| self.access.may_offer(to, it.stream, database))
    }

    /// Sends `Open` if needed, and starts a session if the peer also has the database open.
    pub(super) fn offer(&mut self, to: PeerId, database: DatabaseId) {
        if !self.may_offer(&to, &database) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&to) else {
            return;
        };
        peer.ever_offered.insert(database);
        if peer.offered.insert(database) {
            self.send(to, Frame::Open(database));
        }
        self.begin(to, database);
    }

    /// Offers a newly opened database. If the peer's `Open` may have been dropped at the limit,
    /// makes the peer repeat it.
    pub(super) fn offer_new(&mut self, to: PeerId, database: DatabaseId) {
        if self
            .peers
            .get(&to)
            .is_some_and(|peer| peer.more_open && !peer.remote_open.contains(&database))
        {
            self.restart_session(to, database);
        } else {
            self.offer(to, database);
        }
    }

    fn remote_opened(&mut self, from: PeerId, database: DatabaseId) {
        let is_dropped = self.dropped.contains(&database) && self.access.may_read(&from, &database);
        if is_dropped {
            self.send(from, Frame::Dropped(database));
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.interrupted.remove(&database);
        // Memory is bounded by the local databases, however many the peer opens.
        if self.locals.contains_key(&database)
            || peer.remote_open.len() < self.locals.len() + MAX_STRANGE_DATABASES
        {
            peer.remote_open.insert(database);
            if is_dropped {
                return;
            }
            if let Some(until) = peer.defer_session(database, self.now) {
                // The peer has exceeded the session rate limit, so treat the database as closed until `until`.
                self.close_first(from, database);
                self.defer_offer(from, database, until);
            } else {
                self.begin(from, database);
            }
        } else {
            peer.more_open = true;
        }
    }

    fn defer_offer(&mut self, peer: PeerId, database: DatabaseId, at: Moment) {
        self.deferred.insert(DeferredOffer { at, peer, database });
    }

    /// Repeats the deferred offers that are due.
    pub(super) fn offer_tick(&mut self) {
        while let Some(&DeferredOffer { at, peer, database }) = self.deferred.first()
            && at <= self.now
        {
            self.deferred.pop_first();
            if self.locals.contains_key(&database) && self.is_established(&peer) {
                self.offer(peer, database);
            }
        }
    }

    /// Each `Close` is paired with one from the other side, concurrent or in response, so both
    /// agree on session boundaries in the stream.
    fn remote_closed(&mut self, from: PeerId, database: DatabaseId) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        if let Some(left) = peer.closing.get_mut(&database) {
            *left -= 1;
            if *left == 0 {
                peer.closing.remove(&database);
                peer.interrupted.acknowledged(&database, self.now);
            }
            return;
        }
        self.close(from, database);
        if self.locals.contains_key(&database) {
            self.offer(from, database);
        }
    }

    /// Ends any session and sends `Close`.
    fn close(&mut self, with: PeerId, database: DatabaseId) {
        self.end_session(with, database);
        if let Some(peer) = self.peers.get_mut(&with) {
            peer.remote_open.remove(&database);
            peer.offered.remove(&database);
            self.send(with, Frame::Close(database));
        }
    }

    /// Initiates a close and expects the peer's `Close` in return.
    fn close_first(&mut self, with: PeerId, database: DatabaseId) {
        if let Some(peer) = self.peers.get_mut(&with) {
            *peer.closing.entry(database).or_default() += 1;
            if peer.remote_open.contains(&database) {
                peer.interrupted.insert(database);
            }
        }
        self.close(with, database);
    }

    /// Withdraws the offer of a database that was closed locally.
    pub(super) fn withdraw_offer(&mut self, with: PeerId, database: DatabaseId) {
        if self
            .peers
            .get(&with)
            .is_some_and(|peer| peer.offered.contains(&database))
        {
            self.close_first(with, database);
        }
    }

    /// Restarts the session, so that both sides resend their state.
    pub(super) fn restart_session(&mut self, with: PeerId, database: DatabaseId) {
        if !self.may_offer(&with, &database) {
            return;
        }
        self.close_first(with, database);
        self.offer(with, database);
    }

    fn begin(&mut self, with: PeerId, database: DatabaseId) {
        let Some(local) = self.locals.get(&database) else {
            return;
        };
        let Some(peer) = self.peers.get_mut(&with) else {
            return;
        };
        let both = peer.remote_open.contains(&database) && peer.offered.contains(&database);
        let (true, Some(hello)) = (both, peer.hello) else {
            return;
        };
        if peer.sessions.contains_key(&database) {
            return;
        }
        self.next_session += 1;
        let id = SessionId(self.next_session);
        peer.sessions.insert(database, id);
        let mut session = Session::new(with, database, hello.credit_bytes.min(SYNC_CREDIT_BYTES));
        let agrees = |ours, theirs| peer.features & ours != 0 && hello.features & theirs != 0;
        session.pulls = agrees(WANTS_STANDBY, OFFERS_STANDBY);
        session.only_acknowledges = self.access.rules.groups.only_acknowledges(&database);
        session.fetches_rows = peer.fetches_rows();
        session.spreads = peer.shares(SPREADS);
        session.sender.unreadable = (!peer.shares(READS_LINKS)).then(VersionVector::default);
        session.sender.sends_whole_rebases = peer.shares(TAKES_WHOLE_REBASES);
        let proposed = peer.shares(READS_CHOSEN).then(ProposedBlocks::default);
        if session.pulls {
            session.proposed = proposed;
        } else if agrees(OFFERS_STANDBY, WANTS_STANDBY) {
            session.sender.proposed = proposed;
        }
        session.began_after = self.contacts.time;
        let is_standby = session.pulls || agrees(OFFERS_STANDBY, WANTS_STANDBY);
        let pulls = session.pulls;
        if is_standby {
            let gap = if pulls {
                REPLICA_ACK_GAP
            } else {
                STANDBY_ACK_GAP
            };
            session.ack.gap = peer.shares(PACES_ACKS).then_some(gap);
            session.duty = Duty::Standby;
            session.idle_gap = REPLICA_SYNC_GAP;
        }
        if is_standby && !session.pulls {
            // The replica sends its blocks to its source, so a member on standby does not lag behind it.
            session.lag = Lag::Synced;
        }
        let durable: Vec<(ReplicaId, u64)> = local.durable().iter().collect();
        if pulls {
            self.pause_hold(database);
        }
        self.sessions.insert(id, session);
        self.ranks
            .entry(database)
            .or_default()
            .insert(distance(&self.me, &with), id);
        if self.access.counts_as_copy(&with) {
            self.rank(database);
        } else if let Some(session) = self.sessions.get_mut(&id) {
            // An edge replica does not compete with other peers for a live feed, and ranking thousands of replicas would be slow.
            session.sender.live = !self.access.is_read_only();
        }
        self.send_durable(id, &durable);
        if self.sessions.get(&id).is_some_and(Session::is_selective) {
            self.flush_ack(id);
        }
        if is_standby {
            if durable.is_empty() {
                self.send_ack(id);
            }
        } else if self.me < with {
            self.start_round(id);
        } else {
            self.set_timer(id, self.now + FIRST_QUESTION_WAIT);
        }
        self.catch_up_session_began(with, database);
        self.release_expired(id);
    }

    /// An upper bound on the local blocks that any peer may have received; `None` during a session, when there is no bound.
    pub(crate) fn exposed(&self, database: &DatabaseId) -> Option<crdt::VersionVector> {
        let local = self.locals.get(database)?;
        (!self.ranks.contains_key(database)).then(|| local.exposed.clone())
    }

    pub(super) fn end_session(&mut self, with: PeerId, database: DatabaseId) {
        let Some(peer) = self.peers.get_mut(&with) else {
            return;
        };
        peer.ready.remove(&database);
        let Some(id) = peer.sessions.remove(&database) else {
            return;
        };
        self.snapshot_session_ended(id, with, database);
        self.suspend_comparison(database, with);
        if let Some(session) = self.sessions.remove(&id) {
            if let Some(timer) = session.round.timer {
                self.timers.remove(&Wakeup { at: timer, id });
            }
            self.catch_up_session_ended(&session);
            self.admission.ended(id, session.receiver.withheld_until);
            if let Some(local) = self.locals.get_mut(&database) {
                local.exposed = local.vv().clone();
                self.offline
                    .session_ended(&session, local, &self.access, self.now);
                self.contacts
                    .session_ended(&session, local.vv(), &self.access);
            }
        }
        if let Some(ranks) = self.ranks.get_mut(&database) {
            ranks.remove(&distance(&self.me, &with));
            if ranks.is_empty() {
                self.ranks.remove(&database);
            }
        }
        if !matches!(self.access.of(&with), Access::Replica { .. }) {
            self.rank(database);
            self.review_source(database);
        }
    }

    /// Chooses the sessions that get a live feed: the `MAX_FEEDS_PER_DATABASE` gossipsub peers nearest by XOR distance of their hashed ids,
    /// and all peers that do not use gossipsub.
    pub(super) fn rank(&mut self, database: DatabaseId) {
        let mut feeds = 0;
        let ranked = self.ranked_sessions(&database);
        self.review_spread(database);
        let gossips = |id: &&SessionId| {
            let session = self.sessions.get(*id);
            session.is_some_and(|it| self.uses_gossipsub(&it.peer, &database))
        };
        let is_wide = self.access.rules.role == LocalRole::Full
            && ranked.iter().filter(gossips).count() > WIDE_PEERS;
        for id in ranked {
            let gossips = self
                .sessions
                .get(&id)
                .is_some_and(|it| self.uses_gossipsub(&it.peer, &database));
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            session.sender.relay.is_wide = is_wide && gossips;
            let live = match self.access.rules.role {
                LocalRole::Full if gossips => {
                    feeds += 1;
                    feeds <= MAX_FEEDS_PER_DATABASE
                }
                LocalRole::Full | LocalRole::Replica => true,
                LocalRole::ReadOnlyReplica => false,
            };
            if std::mem::replace(&mut session.sender.live, live) != live {
                // If the feed stops before the end of the log, an anti-entropy round must send the rest.
                if !live && !session.sender.at_end() {
                    self.schedule_round(id, self.now);
                }
                self.make_ready(id);
            }
        }
    }
}
