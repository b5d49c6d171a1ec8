//! Backfill: a new read-only subscriber fetches history after its rows, because it can forward only blocks.
//!
//! **The rule.** A reader whose first copy came as rows asks each writer in turn for the blocks below its floors. The writer sends those
//! that an absent subscriber lacks, newest first, if it still has all of them and they are no larger than the current keys and values plus
//! 1 MiB. One frame is in flight at a time. After a lost link, the reader asks again with its lower floors.

mod read;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::internal::Flaw;
use crdt::{DatabaseId, VersionVector};

use super::super::Misbehaviour;
use super::super::session::Session;
use super::{Action, CatchUpFrame, MirrorStep, SessionId, SyncMachine};
use crate::limits::replication::MAX_BACKFILL_WRITERS;
use crate::replication::PeerReplica;
use crate::wire::backfill::BackfillFrame;
pub use read::HistoryCursor;

/// A session's part in a backfill, on either side. Each session has at most one.
#[derive(Debug, Default)]
pub(in super::super) enum BackfillPhase {
    /// One side lacks the feature, or the backfill is over.
    #[default]
    Over,
    Unasked,
    /// This node has asked the peer for blocks.
    Awaiting,
    /// The engine is storing the peer's blocks.
    Storing,
    /// The peer may ask for more.
    Serving(HistoryCursor),
    /// This node is reading blocks for the peer.
    Reading,
}

impl BackfillPhase {
    /// Whether this node is fetching history from the session's peer.
    pub(in super::super) fn is_fetching(&self) -> bool {
        matches!(self, Self::Awaiting | Self::Storing)
    }

    /// Whether the session's peer is fetching history from this node.
    pub(in super::super) fn is_serving(&self) -> bool {
        matches!(self, Self::Serving(_) | Self::Reading)
    }
}

/// A node's backfills.
#[derive(Debug, Default)]
pub(super) struct Backfills {
    /// The databases whose engine may still accept history.
    pub(super) expected: BTreeSet<DatabaseId>,
    /// The reads in flight, including those of ended sessions. At most one for each peer and database.
    reads: BTreeMap<SessionId, PeerReplica>,
}

impl SyncMachine {
    /// Whether the next rows of this database are a reader's first copy. If so, a backfill follows them.
    pub(super) fn expects_backfill(&mut self, database: DatabaseId) -> bool {
        let group = self.access.rules.groups.shared.get(&database);
        let is_first_copy = group.is_some_and(|it| !it.writers.contains(&self.me))
            && (self.locals.get(&database)).is_some_and(|it| it.revision() == 0)
            && !Flaw::HubGetsRows.is_active();
        let expected = &mut self.catch_up.backfills.expected;
        expected.extend(is_first_copy.then_some(database));
        is_first_copy
    }

    /// Asks the next writer for history, unless one is sending it.
    pub(in super::super) fn request_backfill(&mut self, database: DatabaseId) {
        let is_expected = self.catch_up.backfills.expected.contains(&database);
        let Some(local) = self.locals.get(&database).filter(|_| is_expected) else {
            return;
        };
        let floors = local.floors();
        let sessions = self.ranked_sessions(&database).into_iter();
        let mut sessions = sessions.filter_map(|id| Some((id, self.sessions.get(&id)?)));
        if floors.is_empty()
            || floors.len() > MAX_BACKFILL_WRITERS
            || sessions.clone().any(|(_, it)| it.backfill.is_fetching())
        {
            return;
        }
        let known = self.holders(&database);
        let may_lack = |peer| known.get(peer).is_none_or(|it| !it.dominates(floors));
        let is_worth_asking = |session: &Session| {
            let mut others = self.access.rules.groups.subscribers(&database);
            matches!(session.backfill, BackfillPhase::Unasked)
                && self.access.may_replace(&session.peer, &database)
                && others.any(|peer| *peer != session.peer && may_lack(peer))
        };
        if let Some((id, _)) = sessions.find(|(_, it)| is_worth_asking(it)) {
            let want = BackfillFrame::Want(floors.iter().collect());
            self.send_backfill(id, want, BackfillPhase::Awaiting);
        }
    }

    /// Drops the frames of an ended session that still wait for the driver, since they would arrive in the next session.
    pub(in super::super) fn backfill_session_ended(&mut self, ended: PeerReplica) {
        self.catch_up.actions.retain(|action| {
            !matches!(action, Action::Send(peer, database, CatchUpFrame::Backfill(_))
                if *peer == ended.peer && *database == ended.database)
        });
        self.request_backfill(ended.database);
    }

    fn send_backfill(&mut self, id: SessionId, frame: BackfillFrame, next: BackfillPhase) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.backfill = next;
            let frame = CatchUpFrame::Backfill(frame);
            (self.catch_up.actions).push(Action::Send(session.peer, session.database, frame));
        }
    }

    pub(super) fn backfill_frame(&mut self, id: SessionId, frame: BackfillFrame) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let from = session.peer_replica();
        match (frame, std::mem::take(&mut session.backfill)) {
            (BackfillFrame::Want(floors), BackfillPhase::Unasked) => {
                let cursor = self.plan_backfill(from, floors.into_iter().collect());
                self.read_history(id, from, cursor);
            }
            // The reader could not store the last blocks.
            (BackfillFrame::Want(floors), BackfillPhase::Serving(_)) if floors.is_empty() => {}
            (BackfillFrame::More, BackfillPhase::Serving(cursor)) => {
                self.read_history(id, from, Some(cursor));
            }
            (BackfillFrame::Blocks(blocks), BackfillPhase::Awaiting) => {
                self.history_received(id, from, blocks);
            }
            // Two nodes that disagree on their rights can ask each other at once.
            (BackfillFrame::Want(_), phase) if phase.is_fetching() => {
                self.send_backfill(id, BackfillFrame::Blocks(Vec::new()), phase);
            }
            (BackfillFrame::Want(_), BackfillPhase::Over) => self.read_history(id, from, None),
            _ => self.misbehaved(from.peer, Misbehaviour::Unasked),
        }
    }

    /// `None` unless this node is a writer that has merged the blocks below the reader's floors.
    fn plan_backfill(&self, reader: PeerReplica, floors: VersionVector) -> Option<HistoryCursor> {
        let database = &reader.database;
        let group = self.access.rules.groups.shared.get(database)?;
        let local = self.locals.get(database)?;
        if !group.writers.contains(&self.me) || !local.vv().dominates(&floors) {
            return None;
        }
        let mut known = self.holders(database);
        // A device that was just switched off still has a session.
        let is_served = |session: &Session| {
            session.sender.needs_snapshot() || session.sender.relay.has_recent_ack(self.now)
        };
        let others = group.peers.iter().filter(|it| **it != reader.peer);
        let absent = others.filter(|it| !self.session_of(it, database).is_some_and(is_served));
        // A subscriber that this node has never met may lack any block that is still kept.
        let progress = |peer| known.remove(peer).unwrap_or_else(|| local.floors().clone());
        Some(HistoryCursor::new(floors, absent.map(progress).collect()))
    }

    fn read_history(&mut self, id: SessionId, reader: PeerReplica, cursor: Option<HistoryCursor>) {
        let reads = &mut self.catch_up.backfills.reads;
        let cursor = cursor.filter(|_| reads.values().all(|it| *it != reader));
        let Some((cursor, session)) = cursor.zip(self.sessions.get_mut(&id)) else {
            return self.send_backfill(id, BackfillFrame::Blocks(Vec::new()), BackfillPhase::Over);
        };
        session.backfill = BackfillPhase::Reading;
        reads.insert(id, reader);
        (self.catch_up.actions).push(Action::ReadHistory(reader.database, id, cursor));
    }

    /// A failed read has no blocks, and so ends the backfill.
    pub(super) fn history_read(
        &mut self,
        id: SessionId,
        cursor: HistoryCursor,
        blocks: Vec<Bytes>,
    ) {
        self.catch_up.backfills.reads.remove(&id);
        let next = if blocks.is_empty() {
            BackfillPhase::Over
        } else {
            BackfillPhase::Serving(cursor)
        };
        self.send_backfill(id, BackfillFrame::Blocks(blocks), next);
    }

    fn history_received(&mut self, id: SessionId, from: PeerReplica, blocks: Vec<Bytes>) {
        if blocks.is_empty() {
            return self.backfill_ended(from.database);
        }
        self.frame_progressed(&from.peer);
        let verify = self.catch_up.options.unwrap_or_default().verify;
        let blocks = match blocks.into_iter().map(verify).collect() {
            Ok(blocks) => blocks,
            Err(error) => {
                let error = Misbehaviour::Garbage(error.to_string());
                return self.misbehaved(from.peer, error);
            }
        };
        if let Some(session) = self.sessions.get_mut(&id) {
            session.backfill = BackfillPhase::Storing;
        }
        (self.catch_up).stage(from.database, id.0, MirrorStep::Backfill(blocks));
    }

    /// Handles the engine's result for the blocks that session `id` has received.
    pub(super) fn history_stored(&mut self, database: DatabaseId, id: SessionId, is_stored: bool) {
        if is_stored {
            return self.send_backfill(id, BackfillFrame::More, BackfillPhase::Awaiting);
        }
        self.catch_up.backfills.expected.remove(&database);
        self.send_backfill(id, BackfillFrame::Want(Vec::new()), BackfillPhase::Over);
        self.backfill_ended(database);
    }

    /// Asks the next writer, and offers the new history to the peers that were below the floors.
    fn backfill_ended(&mut self, database: DatabaseId) {
        self.request_backfill(database);
        for id in self.ranked_sessions(&database) {
            let waiting = self.sessions.get(&id);
            if let Some(session) = waiting.filter(|it| it.sender.needs_snapshot()) {
                self.start_sync(database, session.peer, None);
            }
        }
    }
}
