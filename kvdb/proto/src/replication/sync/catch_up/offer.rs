//! Decides when to catch up by rows although the sender still has the blocks.
//!
//! **The rule.** A sender withholds its blocks and offers rows if one member lacks all of another's long history, or if the link was cut twice
//! during the same large block. The receiver declines if it may not accept rows from that sender, or if its last attempt to fetch rows has
//! failed. A subscriber delays declining a read-only subscriber's offer until it has caught up with the connected writers, or until no
//! writer has connected in time, because a writer's rows may make the blocks unnecessary. A newcomer gets no offer, since it must not
//! decline; see `first_copy`.
//!
//! A read-only subscriber can forward only blocks. So once it has a copy, it fetches no rows for blocks that a connected writer still has.
//!
//! A standalone node also fetches rows if its store keeps refusing blocks: on a full disk, deletes wait behind the refused puts.

use std::collections::BTreeMap;

use crdt::{DatabaseId, Dot, VersionVector};

use super::super::session::Session;
use super::{Action, CatchUpFrame, SessionId, SyncMachine};
use crate::access::groups::WantedBlocks;
use crate::access::{Access, LocalRole};
use crate::limits::replication::{BLOCKS_FRAME_BYTES, MAX_REMEMBERED_PEERS, SNAPSHOT_PATIENCE};
use crate::replication::sync::edge::wants_all;
use crate::replication::{Moment, PeerReplica};

/// How often a link must be cut during one block before rows are offered. A single cut is more likely a restart than a link that cannot
/// carry the block.
const MAX_CUTS: u8 = 2;
/// How long a subscriber waits for sessions with writers before it chooses between rows and blocks, because sessions begin in any order.
const WRITER_WAIT: Moment = Moment::from_secs(2);

/// The large block that was in flight when the last sessions ended, and how many sessions ended that way.
#[derive(Debug)]
struct CutBlock {
    dot: Dot,
    cuts: u8,
}

/// The interrupted block of each peer and database.
#[derive(Debug, Default)]
pub(super) struct Cuts(BTreeMap<PeerReplica, CutBlock>);

impl Cuts {
    pub(super) fn session_ended(&mut self, session: &Session) {
        let oldest = session.sender.window.oldest();
        let large = oldest.filter(|it| it.unacked_bytes > BLOCKS_FRAME_BYTES as u64);
        if let Some(dot) = large.map(|it| it.dot) {
            if self.0.len() >= MAX_REMEMBERED_PEERS {
                self.0.pop_first();
            }
            let cut = self.0.entry(session.peer_replica());
            let cut = cut.or_insert(CutBlock { dot, cuts: 0 });
            let cuts = if cut.dot == dot {
                cut.cuts.saturating_add(1)
            } else {
                1
            };
            *cut = CutBlock { dot, cuts };
        }
    }

    pub(super) fn block(&self, session: &Session) -> Option<Dot> {
        let block = self.0.get(&session.peer_replica())?;
        (block.cuts >= MAX_CUTS).then_some(block.dot)
    }
}

impl SyncMachine {
    /// Offers rows instead of the queued blocks if the module's rule applies. Runs after each log read, and at each round, where it repeats
    /// a standing offer.
    pub(in super::super) fn offer_rows(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(&id).filter(|it| it.fetches_rows) else {
            return;
        };
        let cut = self.catch_up.cuts.block(session);
        // An edge replica uploads even a long history as blocks: the fleet needs the signed blocks, and its watchers need every change.
        let is_between_members = self.access.rules.role == LocalRole::Full
            && *self.access.of(&session.peer) == Access::Member;
        // No peer accepts rows from a read-only subscriber. If it may have to relay the block, it needs the block itself, in pieces.
        let cut = cut.filter(|_| !self.is_relaying_reader(session));
        let options = self.catch_up.options.filter(|_| is_between_members);
        let history = options.map(|it| it.new_holder_bytes);
        if let Some(session) = self.sessions.get_mut(&id)
            && let Some(local) = self.locals.get(&session.database)
            && let Some(dot) = session.sender.withhold(local, history, cut)
        {
            let offer = CatchUpFrame::Offer(dot);
            (self.catch_up.actions).push(Action::Send(session.peer, session.database, offer));
        }
    }

    /// Whether the peer only reads a shared database, and another subscriber lacks blocks and is not acknowledging any.
    fn is_relaying_reader(&self, Session { peer, database, .. }: &Session) -> bool {
        let group = self.access.rules.groups.shared.get(database);
        let group = group.filter(|it| !it.writers.contains(peer));
        let Some((group, local)) = group.zip(self.locals.get(database)) else {
            return false;
        };
        let known = self.holders(database);
        let mut others = group
            .peers
            .iter()
            .filter(|it| ![peer, &self.me].contains(it));
        others.any(|other| {
            let session = self.session_id(other, database);
            let session = session.and_then(|id| self.sessions.get(&id));
            known
                .get(other)
                .is_none_or(|progress| !progress.dominates(local.vv()))
                && session.is_none_or(|it| !it.sender.relay.has_recent_ack(self.now))
        })
    }

    /// Whether to postpone the response to an offer: the peer only reads a shared database, and a writer's rows may make its blocks
    /// unnecessary.
    fn prefers_writer(
        &self,
        Session {
            peer,
            database,
            offered_at,
            ..
        }: &Session,
    ) -> bool {
        let is_writer = |peer| self.access.may_replace(peer, database);
        let ids = self.ranked_sessions(database).into_iter();
        let writers: Vec<_> = ids
            .filter_map(|id| self.sessions.get(&id))
            .filter(|it| is_writer(&it.peer))
            .collect();
        let awaits_writer =
            writers.is_empty() && offered_at.is_some_and(|at| self.now < at + WRITER_WAIT);
        self.access.rules.groups.is_shared(database)
            && !is_writer(peer)
            && !self.catch_up.declining.contains(database)
            && (awaits_writer || writers.iter().any(|it| !it.is_synced()))
    }

    /// Whether this node is a read-only subscriber that may still get the blocks below a peer's floors from another writer. If so, it
    /// schedules a round, which repeats the decision.
    pub(in super::super) fn waits_for_blocks(
        &mut self,
        id: SessionId,
        floors: &VersionVector,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else {
            return false;
        };
        let database = session.database;
        let Some(group) = self.access.rules.groups.shared.get(&database) else {
            return false;
        };
        if floors.is_empty()
            || group.writers.contains(&self.me)
            || group.wanted == WantedBlocks::None
        {
            return false;
        }
        let peer = session.peer;
        let is_early = self.now < *session.below_floor_at.get_or_insert(self.now) + WRITER_WAIT;
        let may_send_blocks = |writer: &_| {
            let session = self.session_id(writer, &database);
            match session.and_then(|id| self.sessions.get(&id)) {
                Some(session) if session.sender.knows_peer() => {
                    !session.below_floor && session.reported.dominates(floors)
                }
                _ => is_early,
            }
        };
        let writers = group.peers.intersection(&group.writers);
        let waits = writers.filter(|it| **it != peer).any(may_send_blocks);
        if waits {
            self.schedule_round(id, self.now + WRITER_WAIT);
        }
        waits
    }

    pub(super) fn rows_offered(&mut self, id: SessionId, dot: Dot) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.offered_at.get_or_insert(self.now);
        }
        if self
            .sessions
            .get(&id)
            .is_some_and(|it| self.prefers_writer(it))
        {
            // Each round repeats the offer.
            return self.schedule_round(id, self.now + WRITER_WAIT);
        }
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let peer = session.peer;
        let database = session.database;
        let Some(local) = self.locals.get(&database).filter(|it| !it.covers(&dot)) else {
            // This node already has the withheld block, which a new round shows to the peer.
            return self.schedule_round(id, self.now);
        };
        session.offered = Some(dot);
        session.below_floor = true;
        // Another replica may have unsent writes, which a replica that is limited to prefixes can relay only as blocks.
        let is_relay =
            self.access.own_scope(&database).is_some() && !self.access.counts_as_copy(&peer);
        if !is_relay
            && wants_all(
                &self.access,
                &peer,
                &database,
                local.vv(),
                &session.reported,
            )
            && !self.catch_up.declining.contains(&database)
        {
            self.below_floor(id);
        } else {
            self.decline(id);
        }
    }

    /// Runs when the store has refused a session's blocks. A burst of writes can fill a disk for a moment, so the first refusal
    /// changes nothing.
    pub(in super::super) fn blocks_refused(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id)
            && *session.receiver.refused_at.get_or_insert(self.now) + SNAPSHOT_PATIENCE <= self.now
            && session.fetches_rows
            && self.access.is_standalone()
            && self.access.may_replace(&session.peer, &session.database)
        {
            self.below_floor(id);
        }
    }

    /// Declines all current and future offers of rows after a failed attempt, so that peers that still have the blocks send those.
    pub(super) fn decline_offers(&mut self, database: DatabaseId) {
        self.catch_up.declining.insert(database);
        for id in self.ranked_sessions(&database) {
            self.decline(id);
        }
    }

    fn decline(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id)
            && session.offered.take().is_some()
        {
            session.below_floor = false;
            let decline = CatchUpFrame::Decline;
            (self.catch_up.actions).push(Action::Send(session.peer, session.database, decline));
        }
    }

    pub(super) fn rows_declined(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.sender.release();
            self.make_ready(id);
        }
    }
}
