//! Keeps the history from newcomers, because its blocks contain deleted and replaced values.
//!
//! **The rule.** A first copy is rows. A peer is a *newcomer* if it lacks the [start](Local::start) of this node's history, and was not
//! known before that start. A newcomer gets no block. This node reports the withheld blocks as compacted, so a peer of any release fetches
//! rows, and none can ask for the blocks instead.
//!
//! The receiver's own blocks, and any that it has from other newcomers, do not include that start. So the decision needs no record of the
//! newcomer, and is the same after a cut or a restart. Fleet members hold everything, and are never newcomers.

use std::collections::BTreeSet;

use crdt::internal::Flaw;
use crdt::{DatabaseId, VersionVector};

use super::session::Session;
use super::{Local, PeerId, Progress, SessionId, SyncMachine};
use crate::access::{Access, LocalRole};

/// Whether a session's peer has its first copy.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum FirstCopy {
    /// The peer's version vector has not arrived.
    #[default]
    Unknown,
    /// The peer is a newcomer, and gets no block until it has these.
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
    /// Applies the rule to the peer's version vector. Returns whether the peer has just turned out to be a newcomer.
    pub(super) fn review_first_copy(&mut self, id: SessionId, theirs: &VersionVector) -> bool {
        let Some(session) = self.sessions.get(&id) else {
            return false;
        };
        let Some(local) = self.locals.get(&session.database) else {
            return false;
        };
        let next = match &session.sender.first_copy {
            FirstCopy::Unknown if self.is_newcomer(session, local, theirs) => {
                FirstCopy::Awaited(self.first_rows(&session.database, local).clone())
            }
            FirstCopy::Awaited(blocks) if !theirs.dominates(blocks) => return false,
            _ => FirstCopy::Present,
        };
        let is_newcomer = next != FirstCopy::Present;
        if let Some(session) = self.sessions.get_mut(&id) {
            session.sender.first_copy = next;
        }
        is_newcomer
    }

    fn is_newcomer(&self, session: &Session, local: &Local, theirs: &VersionVector) -> bool {
        let Session { peer, database, .. } = session;
        let is_early = (self.early.get(database)).is_some_and(|peers| peers.contains(peer));
        // A copy that was merged into a group is younger there than the blocks that the group had then.
        let group = self.access.rules.groups.shared.get(database);
        let arrival = group.and_then(|it| it.arrival.as_deref());
        let has_groups_copy = arrival.is_some_and(|it| !it.is_empty() && theirs.dominates(it));
        self.catch_up.options.is_some()
            && *self.access.of(peer) != Access::Member
            && !(local.shares_start(theirs) || is_early || has_groups_copy)
            && !Flaw::FirstCopyIsBlocks.is_active()
    }

    /// The blocks that a newcomer must get as rows: all of them, so that the rows of a peer that is behind do not open the history. If this
    /// node cannot supply them, any first copy must do, since no other node may have its latest blocks.
    fn first_rows<'a>(&self, database: &DatabaseId, local: &'a Local) -> &'a VersionVector {
        let group = self.access.rules.groups.shared.get(database);
        let supplies_rows = group.is_none_or(|it| it.writers.contains(&self.me))
            && self.access.own_scope(database).is_none()
            && self.access.omits(database).is_none()
            && !self.access.is_read_only();
        if supplies_rows {
            local.vv()
        } else {
            local.start()
        }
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

    /// Handles a peer's acknowledgement. An early peer that has its copy is a newcomer if it ever loses that. A newcomer that has got its
    /// copy elsewhere needs a round, after which it gets blocks.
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
        if (session.sender.first_copy.awaited()).is_some_and(|it| durable.dominates(it)) {
            self.schedule_round(id, self.now);
        }
    }
}
