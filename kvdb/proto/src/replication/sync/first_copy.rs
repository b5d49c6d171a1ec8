//! Keeps the history from newcomers, because its blocks contain deleted and replaced values.
//!
//! **The rule.** A *newcomer*, a peer without a first copy, gets no block. This node reports the withheld blocks as compacted, so a peer of
//! any release fetches rows.
//!
//! A subscriber knows from its admission whether it is a newcomer, and then states that in each round. If it lacked nothing then, or has a part of its copy, it is one only
//! for a sender that has older blocks for it. Any other peer is one if it lacks the
//! [start](Local::shares_start) of this node's history, and was not known before that start. Fleet members hold everything, and are never
//! newcomers.

use std::collections::BTreeSet;

use crdt::internal::Flaw;
use crdt::{DatabaseId, VersionVector};

use super::peer::READS_WANTED;
use super::session::Session;
use super::{Frame, Local, PeerId, Progress, SessionId, SyncMachine};
use crate::access::groups::WantedBlocks;
use crate::access::{Access, LocalRole};

/// Whether a session's peer has its first copy.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum FirstCopy {
    /// The peer's version vector has not arrived.
    #[default]
    Unknown,
    /// The peer is a newcomer, and gets no block until it has these, which are all that this node had when they met.
    Awaited(VersionVector),
    Present,
}

impl FirstCopy {
    /// The blocks that a newcomer must get as rows.
    pub(super) fn awaited(&self) -> Option<&VersionVector> {
        match self {
            Self::Awaited(blocks) => Some(blocks),
            Self::Unknown | Self::Present => None,
        }
    }
}

impl SyncMachine {
    /// Runs before each summary. A subscriber that has its first copy states nothing, which is what a new session assumes.
    pub(super) fn state_wanted(&mut self, peer: PeerId, database: DatabaseId) {
        if let Some(wanted) = self.wanted_from(&peer, &database)
            && wanted != WantedBlocks::All
        {
            self.send(peer, Frame::Wanted(database, wanted));
        }
    }

    /// Runs when the wanted blocks have changed. A peer that withholds its blocks needs a round to resume.
    pub(super) fn restate_wanted(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let is_waiting = !session.is_synced() || session.refuses_rows;
        if let Some(wanted) = self.wanted_from(&session.peer, &session.database) {
            self.send(session.peer, Frame::Wanted(session.database, wanted));
        }
        if is_waiting {
            self.schedule_round(id, self.now);
        }
    }

    /// What this node may get as blocks; `None` unless it and the peer are subscribers that state that to each other.
    fn wanted_from(&self, peer: &PeerId, database: &DatabaseId) -> Option<WantedBlocks> {
        let group = self.access.rules.groups.shared.get(database)?;
        let reads_wanted = self.peers.get(peer)?.shares(READS_WANTED);
        reads_wanted.then_some(group.wanted)
    }

    /// Runs after a log read. Makes a peer a newcomer if it lacks a block from before it joined.
    pub(super) fn withhold_earlier_blocks(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id)
            && let WantedBlocks::Since(time) = session.wanted
            && let Some(local) = self.locals.get(&session.database)
            && session.sender.lacks_block_before(time)
            && !Flaw::FirstCopyIsBlocks.is_active()
        {
            let sender = &mut session.sender;
            sender.first_copy = FirstCopy::Awaited(local.vv().clone());
            sender.restart(sender.assumed.clone(), local, self.now);
            session.round.list_sent = false;
            self.send_list(id);
        }
    }

    /// Applies the rule to the peer's version vector. Returns whether the peer has just turned out to be a newcomer.
    pub(super) fn review_first_copy(&mut self, id: SessionId, theirs: &VersionVector) -> bool {
        let Some(session) = self.sessions.get(&id) else {
            return false;
        };
        let Some(local) = self.locals.get(&session.database) else {
            return false;
        };
        let is_newcomer = self.is_newcomer(session, local, theirs);
        let lacks_copy = is_newcomer || matches!(session.wanted, WantedBlocks::Since(_));
        let next = match &session.sender.first_copy {
            FirstCopy::Unknown if is_newcomer && !theirs.dominates(local.vv()) => {
                FirstCopy::Awaited(local.vv().clone())
            }
            // The rows of a peer that is behind do not open the history, as long as this node can supply the rest.
            FirstCopy::Awaited(blocks)
                if !theirs.dominates(blocks)
                    && (lacks_copy || self.supplies_rows(&session.database)) =>
            {
                return false;
            }
            _ => FirstCopy::Present,
        };
        let is_awaited = next != FirstCopy::Present;
        if let Some(session) = self.sessions.get_mut(&id) {
            session.sender.first_copy = next;
        }
        is_awaited
    }

    fn is_newcomer(&self, session: &Session, local: &Local, theirs: &VersionVector) -> bool {
        let Session { peer, database, .. } = session;
        let is_early = (self.early.get(database)).is_some_and(|peers| peers.contains(peer));
        let lacks_copy = if self.wanted_from(peer, database).is_some() {
            session.wanted == WantedBlocks::None
        } else {
            !(local.shares_start(theirs) || is_early)
        };
        lacks_copy
            && self.catch_up.options.is_some()
            && *self.access.of(peer) != Access::Member
            && !Flaw::FirstCopyIsBlocks.is_active()
    }

    /// Whether peers accept this node's rows as a first copy.
    fn supplies_rows(&self, database: &DatabaseId) -> bool {
        let group = self.access.rules.groups.shared.get(database);
        group.is_none_or(|it| it.writers.contains(&self.me))
            && self.access.own_scope(database).is_none()
            && self.access.omits(database).is_none()
            && !self.access.is_read_only()
    }

    /// Runs before progress is applied. If that brings an empty copy its first blocks, records the *early* peers: those that have joined
    /// before them, and so may get all of the history.
    pub(super) fn record_early_peers(&mut self, database: DatabaseId, progress: &Progress) {
        let is_empty = |local: &Local| local.vv().is_empty();
        if progress.vv.is_empty() || !self.locals.get(&database).is_some_and(is_empty) {
            return;
        }
        self.early.remove(&database);
        // A copy that begins with rows has no history to offer.
        if !progress.floors.is_empty() {
            return;
        }
        let mut peers: BTreeSet<PeerId> = self.holders(&database).into_keys().collect();
        peers.extend(self.access.rules.groups.subscribers(&database));
        if self.access.rules.role != LocalRole::Full {
            peers.extend(self.access.replicas_of(database));
        }
        peers.retain(|peer| *self.access.of(peer) != Access::Member);
        if !peers.is_empty() {
            self.early.insert(database, peers);
        }
    }

    /// Handles a peer's acknowledgement. An early peer that has its copy is a newcomer if it ever loses that. A newcomer that may have
    /// got its copy elsewhere needs a round, after which it gets blocks.
    pub(super) fn first_copy_acknowledged(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let database = session.database;
        let durable = &session.durable.entries;
        if let Some(peers) = self.early.get_mut(&database)
            && (self.locals.get(&database)).is_some_and(|it| it.shares_start(durable))
            && peers.remove(&session.peer)
            && peers.is_empty()
        {
            self.early.remove(&database);
        }
        if let Some(blocks) = session.sender.first_copy.awaited()
            && (durable.dominates(blocks) || !(durable.is_empty() || self.supplies_rows(&database)))
        {
            self.schedule_round(id, self.now);
        }
    }
}
