//! Decides when a copy fetches rows, and from which peer: for history that the peer has compacted, for a rebase, or for a repair.
//!
//! [`super::catch_up`] fetches the rows. With a peer of release 0.5.0 or earlier, this module transfers a whole snapshot instead. The
//! sender keeps its view, and pins the history after it, while the receiver may still resume. The receiver runs one transfer per database
//! and resumes only if the sender still has the same view. The engine applies (*joins*) the staged snapshot.

use std::collections::VecDeque;

use crdt::internal::mirror::{Goal, Header};
use crdt::mutation::{Mutation, active};
use crdt::snapshot::{Chunk, Purpose, SnapshotHead};
use crdt::{Backoff, Cursor, SnapshotId, SnapshotWrite, Staged};

use super::*;
use crate::edge::scope::may_replace;
use crate::engine::types::SnapshotOutcome;
use crate::replication::limits::{
    MAX_SNAPSHOT_VIEWS, MAX_SNAPSHOTS_SERVED, MAX_SYNC_GAP, SNAPSHOT_CHUNK_TIME, SNAPSHOT_KEEP,
    SNAPSHOT_PATIENCE, SNAPSHOT_STALL, SNAPSHOT_WINDOW_CHUNKS, VIEW_RETRY,
};
use crate::replication::wire::{ChunkName, EndReason, Resume, SnapshotFrame};

/// A view that was opened for a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedView {
    /// The snapshot's head.
    pub head: SnapshotHead,
    /// Its version vector.
    pub vv: VersionVector,
    /// Its log's last revision.
    pub revision: u64,
}

/// A chunk that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadChunk {
    /// Its bytes.
    pub bytes: Bytes,
    /// Their hash.
    pub hash: [u8; 32],
    /// The cursor of the next chunk; `None` after the last chunk.
    pub next: Option<Cursor>,
}

/// Why a replica was not replaced by a peer's.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RepairFailure {
    /// The peer is not connected, does not have the database open, or was lost meanwhile.
    #[error(
        "the peer is not connected, disconnected during the repair, or does not have this generation of the database open"
    )]
    NotConnected,
    /// This node accepts no data from the peer.
    #[error(
        "the peer is read-only, or may write only some keys; repair from a member, or from a subscriber that may write (a write ticket makes a read-only subscriber one)"
    )]
    ReadOnlyPeer,
    /// Another snapshot is being received or joined.
    #[error("another snapshot is being received; try again once it is applied")]
    Busy,
    /// The peer is already sending too many snapshots.
    #[error("the peer is sending too many snapshots; try again later")]
    PeerBusy,
    /// The peer cannot read its replica or is not responding.
    #[error(
        "the peer cannot send its replica or is not responding; try again or choose another peer"
    )]
    PeerUnable,
    /// The snapshot does not match its header.
    #[error("the peer's snapshot failed verification: {0}")]
    Invalid(String),
    /// The peer lacks a block that this node has merged, so the repair would lose it.
    #[error(
        "the peer lacks {0} and possibly other blocks that this node has; the repair would lose them"
    )]
    Lacking(Dot),
    /// This node's store could not read or write, or the database was closed.
    #[error("this node could not store the snapshot, or the database was closed")]
    Unable,
}

/// Why an attempt to fetch rows has ended early.
#[derive(Debug)]
pub(super) enum Ending {
    Expired,
    Disconnected,
    Stalled,
    Busy,
    /// The sender cannot read.
    Unable,
    Invalid(String),
    StoreFailed,
}

/// Views count from 1, so no transfer has this id.
const NO_VIEW: SnapshotId = SnapshotId { boot: 0, view: 0 };

/// All transfers of a node.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// Random for each process start.
    boot: u64,
    views: u64,
    serving: BTreeMap<SnapshotId, Serving>,
    receiving: BTreeMap<DatabaseId, Receiving>,
    /// Staging writes in flight to the engine. A new transfer waits for them.
    writing: BTreeMap<DatabaseId, SnapshotId>,
    /// The resume point of each partially staged snapshot.
    staged: BTreeMap<DatabaseId, Resume>,
    /// Databases whose staged snapshot the engine is joining.
    joining: BTreeSet<DatabaseId>,
    /// The snapshot's sender, if it was received since startup.
    joining_from: BTreeMap<DatabaseId, (PeerId, SnapshotId)>,
    /// Transfers that replace the local replica.
    repairs: BTreeMap<DatabaseId, Purpose>,
    /// Databases that download a copy to rebase onto, each with the holder once that is known.
    rebases: BTreeMap<DatabaseId, Option<PeerId>>,
    failed: BTreeMap<DatabaseId, Failures>,
    /// When to request a snapshot from any peer, unless the original sender resumes first.
    due: BTreeMap<DatabaseId, Moment>,
}

/// A database's consecutive failures, and the earliest time to retry.
#[derive(Debug, Default)]
struct Failures {
    joins: u32,
    refusals: u32,
    until: Moment,
}

/// An outgoing snapshot.
#[derive(Debug)]
struct Serving {
    peer: PeerId,
    database: DatabaseId,
    /// Its head and version vector, once the view is open.
    opened: Option<OpenedView>,
    /// Where the next chunk begins; `None` when all are sent.
    next: Option<Cursor>,
    /// Chunks sent.
    sent: u64,
    /// Chunks that the receiver has staged.
    taken: u64,
    reading: bool,
    /// The receiver disconnected and may resume.
    disconnected: bool,
    /// The time of the first request.
    began: Moment,
    /// The time of the last acknowledgement, or of the first request.
    progressed_at: Moment,
}

impl Serving {
    /// The receiver has everything, and the view is closed.
    fn is_done(&self) -> bool {
        self.next.is_none() && self.taken == self.sent
    }

    /// When the view expires without further progress. A minimum average rate keeps a slow receiver
    /// from pinning the view and its history indefinitely.
    fn expires_at(&self) -> Moment {
        let taken = u32::try_from(self.taken).unwrap_or(u32::MAX);
        (self.progressed_at + SNAPSHOT_KEEP)
            .min(self.began + SNAPSHOT_KEEP + SNAPSHOT_CHUNK_TIME.saturating_mul(taken))
    }

    /// Whether the transfer is making progress.
    fn is_active(&self, now: Moment) -> bool {
        !self.disconnected && !self.is_done() && now < self.progressed_at + SNAPSHOT_STALL
    }
}

/// An incoming snapshot.
#[derive(Debug)]
struct Receiving {
    session: SessionId,
    peer: PeerId,
    /// Known once the header has arrived.
    id: Option<SnapshotId>,
    /// The next chunk to come.
    next: u64,
    /// The final chunk has arrived.
    ended: bool,
    /// Staging writes, submitted one at a time.
    queue: VecDeque<SnapshotWrite>,
    /// When the last frame arrived.
    received_at: Moment,
    /// The peer's `Arrivals::bulk` at the last stall check. If it has grown since, the link is slow rather than stalled.
    bulk: u64,
}

impl Snapshots {
    pub(super) fn new(boot: u64) -> Self {
        Self {
            boot,
            ..Self::default()
        }
    }

    pub(super) fn next_view(&mut self) -> SnapshotId {
        self.views += 1;
        SnapshotId {
            boot: self.boot,
            view: self.views,
        }
    }

    /// Records that a catch-up pass is complete, and that the engine is applying the fetched rows.
    pub(super) fn begin_join(&mut self, database: DatabaseId, peer: PeerId, view: SnapshotId) {
        self.due.remove(&database);
        self.joining.insert(database);
        self.joining_from.insert(database, (peer, view));
    }

    /// The sender of the snapshot or rows that the engine is applying.
    pub(super) fn joined_from(&self, database: &DatabaseId) -> Option<PeerId> {
        let from = self.joining_from.get(database).map(|it| it.0);
        from.filter(|_| self.joining.contains(database))
    }

    fn served(&self, matches: impl Fn(&Serving) -> bool) -> Vec<SnapshotId> {
        let found = self.serving.iter().filter(|(_, serving)| matches(serving));
        found.map(|(id, _)| *id).collect()
    }

    fn open_views(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        self.serving
            .values()
            .filter(move |serving| serving.database == database)
            .filter_map(|serving| serving.opened.as_ref())
    }

    /// The end of the pause after a failed join, while it lasts.
    fn backoff(&self, database: &DatabaseId, now: Moment) -> Option<Moment> {
        let until = self.failed.get(database)?.until;
        (until > now).then_some(until)
    }

    /// Starts the pause after the store has refused a transfer, and returns its end.
    fn refuse(&mut self, database: DatabaseId, now: Moment) -> Moment {
        let failed = self.failed.entry(database).or_default();
        failed.until = now + Backoff::new(SNAPSHOT_PATIENCE, SNAPSHOT_STALL).after(failed.refusals);
        failed.refusals += 1;
        failed.until
    }

    fn resume_at(&mut self, database: DatabaseId, id: SnapshotId, index: u64, at: Bytes) {
        self.staged.insert(database, Resume { id, index, at });
    }

    pub(super) fn wake(&self, is_staging: impl Fn(&DatabaseId) -> bool) -> Option<Moment> {
        let serving = self.serving.values().map(Serving::expires_at);
        let receiving = self
            .receiving
            .values()
            .filter(|one| !one.ended)
            .map(|one| one.received_at + SNAPSHOT_STALL);
        let due = self
            .due
            .iter()
            .filter(|(database, _)| !is_staging(database))
            .map(|(_, at)| *at);
        serving.chain(receiving).chain(due).min()
    }
}

impl SyncMachine {
    /// The version vectors of the snapshots being sent to peers. Each receiver will next request the blocks that its snapshot does not
    /// cover.
    pub fn snapshot_views(&self, database: &DatabaseId) -> impl Iterator<Item = &VersionVector> {
        self.open_views(*database).map(|view| &view.vv)
    }

    fn open_views(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        (self.snapshots.open_views(database)).chain(self.catch_up.views_of(database))
    }

    /// The first log revision after the oldest snapshot being sent to a peer. History from there on must be kept, because the receiver
    /// requests it next.
    #[must_use]
    pub fn pinned(&self, database: &DatabaseId) -> Option<u64> {
        let views = self.open_views(*database);
        views.map(|view| view.revision + 1).min()
    }

    /// Views opened for snapshots since the start.
    #[cfg(test)]
    pub(super) fn snapshot_count(&self) -> u64 {
        self.snapshots.views
    }

    /// Whether a snapshot is being received or joined.
    #[must_use]
    pub fn takes_snapshot(&self, database: &DatabaseId) -> bool {
        self.is_receiving(database) || self.snapshots.repairs.contains_key(database)
    }

    fn is_receiving(&self, database: &DatabaseId) -> bool {
        self.snapshots.receiving.contains_key(database)
            || self.catch_up.is_fetching(database)
            || self.snapshots.joining.contains(database)
    }

    /// Whether a write to the staging area is on its way to the engine.
    pub(super) fn is_staging(&self, database: &DatabaseId) -> bool {
        self.snapshots.writing.contains_key(database) || self.catch_up.is_staging(database)
    }

    pub(super) fn snapshot_frame(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        frame: SnapshotFrame,
    ) {
        let Some(session) = self.target(from, database) else {
            return;
        };
        match frame {
            SnapshotFrame::Want(resume) => self.wanted(session, resume),
            SnapshotFrame::Head { index, head } => self.head(session, index, head),
            SnapshotFrame::Taken { id, index } => self.taken(from, id, index),
            SnapshotFrame::End { id, reason } => self.ended(session, id, reason),
            // The driver verifies chunks and passes them as `Input::Chunk`.
            SnapshotFrame::Chunk { .. } => debug_assert!(false, "a chunk that was not verified"),
        }
    }

    // The sender.

    fn wanted(&mut self, session: SessionId, resume: Option<Resume>) {
        if !self.count_request(session) {
            return;
        }
        let Some(of) = self.sessions.get(&session) else {
            return;
        };
        let (peer, database, now) = (of.peer, of.database, self.now);
        if self.access.omits(&database).is_some() {
            return self.send_end(peer, database, NO_VIEW, EndReason::Busy);
        }
        let mine = |serving: &Serving| serving.peer == peer && serving.database == database;
        let answered = |serving: &Serving| {
            serving.opened.is_some() && !serving.disconnected && !serving.is_done()
        };
        if self
            .snapshots
            .serving
            .values()
            .any(|serving| mine(serving) && answered(serving))
        {
            // A duplicate request on a slow link: a receiver that abandons a transfer sends `End`
            // first.
            return;
        }
        if let Some(Resume { id, index, at }) = resume.clone()
            && let Some(serving) = self.snapshots.serving.get_mut(&id).filter(|serving| mine(serving))
            && let Some(opened) = serving.opened.as_ref()
            && let Ok(at) = Cursor::decode(at)
            && !serving.is_done()
            // Rewinding past acknowledged chunks could pin the view indefinitely.
            && (serving.taken..=serving.sent).contains(&index)
        {
            let head = opened.head.encode();
            if index > serving.taken {
                serving.progressed_at = now;
            }
            serving.next = Some(at);
            serving.sent = index;
            serving.taken = index;
            serving.disconnected = false;
            self.send_snapshot(peer, database, SnapshotFrame::Head { index, head });
            self.read_next_chunk(id);
            return;
        }
        for id in self.snapshots.served(mine) {
            self.stop_serving(id);
        }
        let id = SnapshotId {
            boot: self.snapshots.boot,
            view: self.snapshots.views + 1,
        };
        if self
            .snapshots
            .serving
            .values()
            .filter(|serving| serving.is_active(now))
            .count()
            >= MAX_SNAPSHOTS_SERVED
        {
            self.send_end(peer, database, id, EndReason::Busy);
            self.report(Report::Busy(peer, database));
            return;
        }
        if self.snapshots.serving.len() >= MAX_SNAPSHOT_VIEWS {
            // Evict the transfer that has been idle longest.
            let idle = self
                .snapshots
                .serving
                .iter()
                .filter(|(_, serving)| !serving.is_active(now));
            let longest = idle
                .min_by_key(|(_, serving)| serving.progressed_at)
                .map(|(id, _)| *id);
            if let Some(id) = longest {
                self.abort_serving(id);
            }
        }
        self.snapshots.views += 1;
        let (id, index, at) = match resume {
            Some(Resume { id, index, at }) if active(Mutation::SnapshotOtherView) => {
                (id, index, Cursor::decode(at).unwrap_or(Cursor::START))
            }
            _ => (id, 0, Cursor::START),
        };
        let serving = Serving {
            peer,
            database,
            opened: None,
            next: Some(at),
            sent: index,
            taken: index,
            reading: false,
            disconnected: false,
            began: now,
            progressed_at: now,
        };
        self.snapshots.serving.insert(id, serving);
        self.out.push(Output::OpenView { id, database });
    }

    pub(super) fn view_opened(&mut self, id: SnapshotId, opened: Option<OpenedView>) {
        let Err(opened) = self.catch_up_view_opened(id, opened) else {
            return;
        };
        let Some(serving) = self.snapshots.serving.get_mut(&id) else {
            // The transfer was abandoned.
            self.out.push(Output::CloseView(id));
            return;
        };
        let (peer, database) = (serving.peer, serving.database);
        match opened {
            Some(opened) => {
                let head = opened.head.encode();
                serving.opened = Some(opened);
                if SnapshotHead::decode(head.clone()).is_err() {
                    // The header exceeds the protocol's limits.
                    return self.abort_serving(id);
                }
                let index = serving.sent;
                if !serving.disconnected {
                    self.send_snapshot(peer, database, SnapshotFrame::Head { index, head });
                    self.read_next_chunk(id);
                }
            }
            None => self.abort_serving(id),
        }
    }

    /// Reads the next chunk, if the receiver may be sent one more.
    fn read_next_chunk(&mut self, id: SnapshotId) {
        let Some(serving) = self.snapshots.serving.get_mut(&id) else {
            return;
        };
        let Some(at) = &serving.next else { return };
        if serving.reading
            || serving.disconnected
            || serving.sent >= serving.taken + SNAPSHOT_WINDOW_CHUNKS
        {
            return;
        }
        serving.reading = true;
        self.out.push(Output::ReadView { id, at: at.clone() });
    }

    pub(super) fn view_read(&mut self, id: SnapshotId, at: &Cursor, chunk: Option<ReadChunk>) {
        let Some(serving) = self.snapshots.serving.get_mut(&id) else {
            return;
        };
        serving.reading = false;
        let Some(chunk) = chunk else {
            return self.abort_serving(id);
        };
        // The receiver may have resumed at another cursor.
        if serving.next.as_ref() != Some(at) || serving.disconnected {
            return self.read_next_chunk(id);
        }
        let (peer, database) = (serving.peer, serving.database);
        let name = ChunkName {
            id,
            index: serving.sent,
            next: chunk.next.as_ref().map_or(Bytes::new(), Cursor::encode),
        };
        (serving.next, serving.sent) = (chunk.next, serving.sent + 1);
        let ReadChunk { hash, bytes, .. } = chunk;
        let has_new_row = || {
            let rows =
                Chunk::verify(&database, hash, bytes.clone()).and_then(|it| it.rows(&database));
            rows.is_ok_and(|rows| {
                rows.iter()
                    .any(|(key, row)| key.is_reserved() || row.is_touched())
            })
        };
        if self.refuse_outdated(peer, has_new_row) {
            return;
        }
        self.send_snapshot(peer, database, SnapshotFrame::Chunk { name, hash, bytes });
        self.read_next_chunk(id);
    }

    fn taken(&mut self, from: PeerId, id: SnapshotId, index: u64) {
        // Acknowledgements may arrive for an abandoned transfer.
        let Some(serving) = self
            .snapshots
            .serving
            .get_mut(&id)
            .filter(|serving| serving.peer == from)
        else {
            return;
        };
        if index < serving.taken || index > serving.sent {
            self.misbehaved(from, Misbehaviour::Ack);
            return;
        }
        if index == serving.taken {
            return;
        }
        (serving.taken, serving.progressed_at) = (index, self.now);
        if serving.is_done() {
            // Later history stays pinned, because the receiver requests it next.
            self.out.push(Output::CloseView(id));
        } else {
            self.read_next_chunk(id);
        }
    }

    /// Aborts an outgoing transfer, so that the receiver can try another peer.
    fn abort_serving(&mut self, id: SnapshotId) {
        let Some(serving) = self.snapshots.serving.get(&id) else {
            return;
        };
        let (peer, database, disconnected) = (serving.peer, serving.database, serving.disconnected);
        self.stop_serving(id);
        if !disconnected {
            self.send_end(peer, database, id, EndReason::Unable);
        }
    }

    /// Aborts the transfers that are kept only because their disconnected receivers may resume them. Also ends all catch-up passes, whose
    /// receivers keep the rows that they have fetched.
    pub(crate) fn abort_interrupted_snapshots(&mut self) -> Vec<Output> {
        self.end_all_views();
        for id in self.snapshots.served(|it| it.disconnected && !it.is_done()) {
            self.stop_serving(id);
        }
        std::mem::take(&mut self.out)
    }

    fn stop_serving(&mut self, id: SnapshotId) {
        if let Some(serving) = self.snapshots.serving.remove(&id)
            && serving.opened.is_some()
            && !serving.is_done()
        {
            self.out.push(Output::CloseView(id));
        }
    }

    // The receiver.

    /// Discards a staged snapshot, unless it is being received or joined.
    pub fn discard_staged(&mut self, database: DatabaseId) -> Option<Output> {
        if self.is_busy(&database) || !self.locals.contains_key(&database) {
            return None;
        }
        self.snapshots.rebases.remove(&database);
        self.catch_up.discarded(&database);
        let id = NO_VIEW;
        self.snapshots.staged.remove(&database);
        self.snapshots.writing.insert(database, id);
        Some(Output::Stage {
            database,
            id,
            write: SnapshotWrite::Discard,
        })
    }

    /// Requests a snapshot from a connected peer to replace this replica. Exactly one [`Output::Repaired`] reports the
    /// outcome.
    pub fn repair(&mut self, database: DatabaseId, peer: PeerId, purpose: Purpose) -> Vec<Output> {
        let session = self.session_id(&peer, &database);
        let busy = self.is_busy(&database) || self.is_rebasing(&database);
        match session {
            _ if busy => self
                .out
                .push(Output::Repaired(database, Err(RepairFailure::Busy))),
            None => self
                .out
                .push(Output::Repaired(database, Err(RepairFailure::NotConnected))),
            Some(_) if !may_replace(&self.access, &peer, &database) => self
                .out
                .push(Output::Repaired(database, Err(RepairFailure::ReadOnlyPeer))),
            Some(session) => {
                // A repair cannot resume an earlier transfer.
                self.snapshots.staged.remove(&database);
                self.snapshots.repairs.insert(database, purpose);
                self.want_snapshot(session);
            }
        }
        std::mem::take(&mut self.out)
    }

    fn is_busy(&self, database: &DatabaseId) -> bool {
        self.takes_snapshot(database) || self.is_staging(database)
    }

    /// Whether a holder's copy is being downloaded, or is staged, for a rebase. The database accepts no blocks meanwhile, since the
    /// downloaded copy would lack them.
    pub(crate) fn is_rebasing(&self, database: &DatabaseId) -> bool {
        self.snapshots.rebases.contains_key(database)
    }

    /// Downloads a holder's copy for a rebase, unless another snapshot is in progress. The transfer resumes like any other.
    pub(crate) fn rebase(&mut self, database: DatabaseId, holder: PeerId) -> Vec<Output> {
        let is_new = !self.is_rebasing(&database);
        if self.locals.contains_key(&database) && !(is_new && self.is_busy(&database)) {
            self.snapshots
                .staged
                .retain(|id, _| !is_new || *id != database);
            self.snapshots.rebases.insert(database, Some(holder));
            if let Some(source) = self.source(&database).map(|(_, it)| it.peer) {
                self.restart_session(source, database);
            }
            self.resume_rebase(database);
        }
        std::mem::take(&mut self.out)
    }

    pub(super) fn resume_rebase(&mut self, database: DatabaseId) {
        let holder = self.snapshots.rebases.get(&database).copied().flatten();
        let is_paused = self.snapshots.due.contains_key(&database);
        if let Some(session) = holder.and_then(|it| self.session_id(&it, &database))
            && !(is_paused || self.is_busy(&database))
        {
            self.want_snapshot(session);
        }
    }

    /// Discards the copy that [`Self::rebase`] has downloaded, unless a part of it is being written.
    pub(crate) fn abandon_rebase(&mut self, database: DatabaseId) -> Vec<Output> {
        if let Some(holder) = self.snapshots.rebases.get_mut(&database)
            && self.catch_up.is_fetching(&database)
        {
            // Stopping may start a staging write, in which case the next call discards the staged records.
            *holder = None;
            self.stop_fetch(database);
        }
        if self.is_rebasing(&database) && !self.is_staging(&database) {
            if let Some(Receiving {
                peer, id: Some(id), ..
            }) = self.snapshots.receiving.remove(&database)
            {
                self.send_end(peer, database, id, EndReason::Unwanted);
            }
            self.snapshots.joining.remove(&database);
            let discard = self.discard_staged(database);
            self.out.extend(discard);
            for id in self.ranked_sessions(&database) {
                self.start_round(id);
            }
            self.review_source(database);
        }
        std::mem::take(&mut self.out)
    }

    /// Reports a repair's outcome; `false` if no repair was running.
    fn repaired(&mut self, database: DatabaseId, outcome: Result<(), RepairFailure>) -> bool {
        if self.snapshots.repairs.remove(&database).is_none() {
            return false;
        }
        self.snapshots.staged.remove(&database);
        self.out.push(Output::Repaired(database, outcome));
        true
    }

    /// Requests or schedules a snapshot, because the peer has compacted history that this node
    /// lacks.
    pub(super) fn below_floor(&mut self, session: SessionId) {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&session) else {
            return;
        };
        if self.takes_snapshot(&database) || self.is_rebasing(&database) {
            return;
        }
        // If another peer sent the staged part, give that peer time to reconnect and resume.
        let other = self.snapshots.staged.contains_key(&database)
            && self
                .snapshots
                .joining_from
                .get(&database)
                .is_some_and(|(from, _)| *from != peer);
        if let Some(until) = self.snapshots.backoff(&database, self.now) {
            self.snapshots.due.insert(database, until);
        } else if self.is_staging(&database) {
            self.snapshots.due.insert(database, self.now);
        } else if other {
            self.snapshots
                .due
                .entry(database)
                .or_insert(self.now + SNAPSHOT_PATIENCE);
        } else {
            self.want_snapshot(session);
        }
    }

    fn want_snapshot(&mut self, session: SessionId) {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&session) else {
            return;
        };
        self.snapshots.due.remove(&database);
        self.report(Report::SnapshotBegun(peer, database));
        if self
            .sessions
            .get(&session)
            .is_some_and(|it| it.fetches_rows)
        {
            let goal = match self.snapshots.repairs.get(&database) {
                _ if self.is_rebasing(&database) => {
                    (self.access.omits(&database)).map_or(Goal::Rebase, Goal::RebaseInPlace)
                }
                Some(purpose) if purpose.replaces() => Goal::Repair(*purpose),
                _ => Goal::Join,
            };
            self.snapshots.staged.remove(&database);
            self.snapshots
                .joining_from
                .insert(database, (peer, NO_VIEW));
            return self.fetch(peer, database, goal);
        }
        let receiving = Receiving {
            session,
            peer,
            id: None,
            next: 0,
            ended: false,
            queue: VecDeque::new(),
            received_at: self.now,
            bulk: self.peers.get(&peer).map_or(0, |it| it.arrivals.bulk),
        };
        self.snapshots.receiving.insert(database, receiving);
        let resume = self
            .snapshots
            .staged
            .get(&database)
            .filter(|staged| staged.index > 0)
            .cloned();
        self.send_snapshot(peer, database, SnapshotFrame::Want(resume));
    }

    /// Schedules the next attempt to fetch rows, or fails the repair.
    pub(super) fn attempt_ended(&mut self, peer: PeerId, database: DatabaseId, ending: Ending) {
        let now = self.now;
        let (failure, retry) = match ending {
            Ending::Expired => {
                self.snapshots.due.insert(database, now + VIEW_RETRY);
                return;
            }
            Ending::Disconnected => (RepairFailure::NotConnected, now),
            Ending::Stalled => (RepairFailure::PeerUnable, now),
            Ending::Busy => (RepairFailure::PeerBusy, now + SNAPSHOT_PATIENCE),
            Ending::Unable => {
                let retry = self.snapshots.refuse(database, now);
                self.leave_unreadable_source(database, peer);
                (RepairFailure::PeerUnable, retry)
            }
            Ending::Invalid(cause) => {
                self.misbehaved(peer, Misbehaviour::Snapshot(cause.clone()));
                (RepairFailure::Invalid(cause), now + SNAPSHOT_PATIENCE)
            }
            Ending::StoreFailed => {
                self.snapshots.rebases.remove(&database);
                self.review_source(database);
                (RepairFailure::Unable, self.snapshots.refuse(database, now))
            }
        };
        if !self.repaired(database, Err(failure)) {
            self.snapshots.due.insert(database, retry);
        }
    }

    /// The sessions whose peers have rows that this node needs. Those that can send only the difference come first.
    pub(super) fn sessions_below_floor(&self, database: &DatabaseId) -> Vec<SessionId> {
        let all = self.ranked_sessions(database).into_iter();
        let all = all.filter_map(|id| Some((id, self.sessions.get(&id)?)));
        let mut below: Vec<_> = all.filter(|(_, it)| it.below_floor).collect();
        below.sort_by_key(|(_, it)| !it.fetches_rows);
        below.into_iter().map(|(id, _)| id).collect()
    }

    fn head(&mut self, session: SessionId, index: u64, bytes: Bytes) {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&session) else {
            return;
        };
        let head = SnapshotHead::decode(bytes.clone());
        let receiving = self.snapshots.receiving.get_mut(&database);
        let Some(receiving) = receiving.filter(|one| one.session == session && !one.ended) else {
            // The transfer was abandoned; let the sender release its view.
            if let Ok(head) = head {
                self.send_end(peer, database, head.id, EndReason::Unwanted);
            }
            return;
        };
        let head = match head {
            // On a slow link, a repeated request may get a second response with a different view.
            Ok(head) if receiving.id != Some(head.id) => head,
            Ok(_) => return self.bad_snapshot(peer, database, "duplicate header".to_owned()),
            Err(error) => return self.bad_snapshot(peer, database, error.to_string()),
        };
        let resumes = self
            .snapshots
            .staged
            .get(&database)
            .is_some_and(|staged| staged.id == head.id && staged.index == index);
        if index > 0 && !resumes {
            return self.bad_snapshot(
                peer,
                database,
                "the header resumes a different transfer".to_owned(),
            );
        }
        receiving.queue.clear();
        (receiving.id, receiving.next, receiving.received_at) = (Some(head.id), index, self.now);
        self.snapshots
            .joining_from
            .insert(database, (peer, head.id));
        if index == 0 {
            let purpose = self
                .snapshots
                .repairs
                .get(&database)
                .copied()
                .unwrap_or_default();
            let staged = if self.snapshots.rebases.contains_key(&database) {
                crdt::internal::rebase_head(&bytes)
            } else {
                purpose.wrap(bytes)
            };
            receiving
                .queue
                .push_back(SnapshotWrite::Begin { head: staged });
            self.snapshots.resume_at(database, head.id, 0, Bytes::new());
            self.catch_up.discarded(&database);
            self.stage_next(database);
        }
    }

    pub(super) fn chunk(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        name: ChunkName,
        chunk: &Chunk,
    ) {
        let Some(session) = self.target(from, database) else {
            return;
        };
        let Some(receiving) = self.snapshots.receiving.get_mut(&database) else {
            return;
        };
        if receiving.session != session || receiving.id != Some(name.id) {
            // The chunk belongs to an abandoned transfer.
            return;
        }
        let staged = self
            .snapshots
            .staged
            .get(&database)
            .map_or(0, |staged| staged.index);
        if receiving.ended
            || name.index != receiving.next
            || name.index >= staged + SNAPSHOT_WINDOW_CHUNKS
        {
            let cause = format!("received chunk {}, expected {}", name.index, receiving.next);
            return self.bad_snapshot(from, database, cause);
        }
        receiving.next += 1;
        receiving.ended = name.next.is_empty();
        receiving.received_at = self.now;
        let ChunkName { index, next, .. } = name;
        receiving.queue.push_back(SnapshotWrite::Chunk {
            index,
            next,
            bytes: chunk.bytes().clone(),
        });
        self.stage_next(database);
    }

    fn stage_next(&mut self, database: DatabaseId) {
        let Some(receiving) = self.snapshots.receiving.get_mut(&database) else {
            return;
        };
        let Some(id) = receiving
            .id
            .filter(|_| !self.snapshots.writing.contains_key(&database))
        else {
            return;
        };
        if let Some(write) = receiving.queue.pop_front() {
            self.snapshots.writing.insert(database, id);
            self.out.push(Output::Stage {
                database,
                id,
                write,
            });
        }
    }

    /// Handles the result of a staging write.
    pub(super) fn staged(
        &mut self,
        database: DatabaseId,
        id: SnapshotId,
        written: Option<SnapshotWrite>,
    ) {
        // The join's outcome may arrive before this result.
        if self.snapshots.writing.get(&database) != Some(&id) {
            return;
        }
        self.snapshots.writing.remove(&database);
        let receiving = self.snapshots.receiving.get(&database);
        if receiving.is_some_and(|one| one.id != Some(id)) {
            // The sender restarted the transfer.
            return self.stage_next(database);
        }
        let peer = receiving.map(|one| one.peer);
        let Some(written) = written else {
            self.snapshots.receiving.remove(&database);
            self.snapshots.staged.remove(&database);
            self.snapshots.rebases.remove(&database);
            self.review_source(database);
            self.repaired(database, Err(RepairFailure::Unable));
            if let Some(peer) = peer {
                // Schedule a retry: the store may have free space later, and no anti-entropy round would notice that.
                let retry = self.snapshots.refuse(database, self.now);
                self.snapshots.due.insert(database, retry);
                self.send_end(peer, database, id, EndReason::Unwanted);
            }
            return;
        };
        if let SnapshotWrite::Chunk { index, next, .. } = written {
            let index = index + 1;
            let ended = next.is_empty();
            if let Some(peer) = peer {
                self.send_snapshot(peer, database, SnapshotFrame::Taken { id, index });
            }
            if ended {
                // The snapshot is complete, and the engine joins it even if the sender disconnects.
                self.snapshots.receiving.remove(&database);
                self.snapshots.staged.remove(&database);
                self.snapshots.due.remove(&database);
                self.snapshots.joining.insert(database);
                return;
            }
            self.snapshots.resume_at(database, id, index, next);
        }
        self.stage_next(database);
    }

    /// Handles the outcome of joining a staged snapshot.
    pub(super) fn snapshot_outcome(&mut self, database: DatabaseId, outcome: &SnapshotOutcome) {
        self.snapshots.joining.remove(&database);
        self.snapshots.staged.remove(&database);
        self.snapshots.rebases.remove(&database);
        if self
            .snapshots
            .receiving
            .get(&database)
            .is_some_and(|one| one.ended)
        {
            self.snapshots.receiving.remove(&database);
            self.snapshots.writing.remove(&database);
        }
        self.mirror_applied(database, outcome);
        let from = self.snapshots.joining_from.remove(&database);
        let session = from.and_then(|(peer, _)| self.session_id(&peer, &database));
        if *outcome != SnapshotOutcome::Failed {
            self.snapshots.failed.remove(&database);
        }
        if let (Some((peer, id)), Some(_)) = (from, session) {
            let reason = if *outcome == SnapshotOutcome::Joined {
                EndReason::Joined
            } else {
                EndReason::Unwanted
            };
            self.send_end(peer, database, id, reason);
        }
        match outcome {
            SnapshotOutcome::Joined => _ = self.repaired(database, Ok(())),
            SnapshotOutcome::Lacking { dot } => {
                _ = self.repaired(database, Err(RepairFailure::Lacking(*dot)));
            }
            SnapshotOutcome::Invalid { cause } => {
                self.repaired(database, Err(RepairFailure::Invalid(cause.clone())));
                if let Some((peer, _)) = from {
                    self.bad_snapshot(peer, database, cause.clone());
                }
            }
            SnapshotOutcome::Failed => {
                // Back off, because a disk read error is likely to recur.
                let failed = self.snapshots.failed.entry(database).or_default();
                failed.until =
                    self.now + Backoff::new(SNAPSHOT_PATIENCE, MAX_SYNC_GAP).after(failed.joins);
                failed.joins += 1;
                self.repaired(database, Err(RepairFailure::Unable));
            }
        }
        // New rounds find any missing blocks, and request another snapshot if needed.
        for id in self.ranked_sessions(&database) {
            self.start_round(id);
        }
        self.review_source(database);
    }

    // Both sender and receiver.

    fn ended(&mut self, session: SessionId, id: SnapshotId, reason: EndReason) {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&session) else {
            return;
        };
        match reason {
            EndReason::Joined | EndReason::Unwanted => {
                self.release_view((peer, database), id);
                if self
                    .snapshots
                    .serving
                    .get(&id)
                    .is_some_and(|serving| serving.peer == peer)
                {
                    self.stop_serving(id);
                }
            }
            EndReason::Busy | EndReason::Unable => {
                let ours = self.snapshots.receiving.get(&database);
                if ours.is_some_and(|one| {
                    one.session == session && one.id.is_none_or(|ours| ours == id)
                }) {
                    self.snapshots.receiving.remove(&database);
                    let busy = reason == EndReason::Busy;
                    let failure = if busy {
                        RepairFailure::PeerBusy
                    } else {
                        RepairFailure::PeerUnable
                    };
                    if self.repaired(database, Err(failure)) {
                        return;
                    }
                    // A peer with a read error is retried after the next round, which backs off.
                    if busy {
                        self.snapshots
                            .due
                            .insert(database, self.now + SNAPSHOT_PATIENCE);
                    }
                }
            }
        }
    }

    /// Restores transfer state when a database opens. The engine joins a complete snapshot by
    /// itself.
    pub(super) fn staged_at_opening(&mut self, database: DatabaseId, staged: Option<&Staged>) {
        let Some(staged) = staged else { return };
        let mut head = staged.head.clone();
        if crdt::internal::is_rebase(&head) {
            self.snapshots.rebases.insert(database, None);
            head = Purpose::unwrap(head).map(|it| it.1).unwrap_or_default();
        }
        if let Some(header) = Header::decode(&staged.head) {
            self.catch_up.found(database, &header);
        } else if staged.is_complete() {
            self.snapshots.joining.insert(database);
        } else if let (Ok(head), Some(at)) = (SnapshotHead::decode(head), &staged.next) {
            self.snapshots
                .resume_at(database, head.id, staged.chunks, at.clone());
        }
    }

    /// Abandons the session's incoming transfer and keeps its outgoing one for resumption.
    pub(super) fn snapshot_session_ended(
        &mut self,
        session: SessionId,
        peer: PeerId,
        database: DatabaseId,
    ) {
        if self
            .snapshots
            .receiving
            .get(&database)
            .is_some_and(|one| one.session == session)
        {
            self.snapshots.receiving.remove(&database);
            if !self.repaired(database, Err(RepairFailure::NotConnected))
                && !self.is_rebasing(&database)
            {
                self.snapshots
                    .due
                    .insert(database, self.now + SNAPSHOT_PATIENCE);
            }
        }
        let serving = self.snapshots.serving.values_mut();
        for serving in
            serving.filter(|serving| serving.peer == peer && serving.database == database)
        {
            serving.disconnected = true;
        }
    }

    /// Ends the transfers of a database that was closed locally.
    pub(super) fn snapshot_closed(&mut self, database: DatabaseId) {
        self.catch_up_closed(database);
        for id in self.snapshots.served(|one| one.database == database) {
            self.stop_serving(id);
        }
        self.repaired(database, Err(RepairFailure::Unable));
        self.snapshots.receiving.remove(&database);
        self.snapshots.staged.remove(&database);
        self.snapshots.joining.remove(&database);
        self.snapshots.joining_from.remove(&database);
        self.snapshots.due.remove(&database);
        self.snapshots.failed.remove(&database);
        self.snapshots.rebases.remove(&database);
    }

    pub(super) fn snapshot_tick(&mut self) {
        let now = self.now;
        for id in self.snapshots.served(|one| one.expires_at() <= now) {
            self.abort_serving(id);
        }
        for one in self.snapshots.receiving.values_mut() {
            // Bulk data from the sender counts as progress: on a slow link a chunk takes long, and may wait behind other databases' chunks.
            let bulk = self.peers.get(&one.peer).map_or(0, |it| it.arrivals.bulk);
            if one.received_at + SNAPSHOT_STALL <= now
                && std::mem::replace(&mut one.bulk, bulk) != bulk
            {
                one.received_at = now;
            }
        }
        let stalled = self
            .snapshots
            .receiving
            .iter()
            .filter(|(_, one)| !one.ended && one.received_at + SNAPSHOT_STALL <= now);
        let stalled: Vec<(DatabaseId, PeerId, Option<SnapshotId>)> = stalled
            .map(|(database, one)| (*database, one.peer, one.id))
            .collect();
        for (database, peer, id) in stalled {
            self.snapshots.receiving.remove(&database);
            if !self.repaired(database, Err(RepairFailure::PeerUnable)) {
                self.snapshots.due.insert(database, now);
            }
            if let Some(id) = id {
                self.send_end(peer, database, id, EndReason::Unwanted);
            }
        }
        let due: Vec<DatabaseId> = self
            .snapshots
            .due
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(database, _)| *database)
            .collect();
        for database in due {
            if self.is_staging(&database) {
                continue;
            }
            self.snapshots.due.remove(&database);
            let last = self.snapshots.joining_from.get(&database).map(|it| it.0);
            if self.snapshots.repairs.contains_key(&database) && !self.is_receiving(&database) {
                // The sender's view has expired, so continue the repair with a new view from the same peer.
                let peer = last.filter(|it| may_replace(&self.access, it, &database));
                match peer.and_then(|it| self.session_id(&it, &database)) {
                    Some(session) => self.want_snapshot(session),
                    None => _ = self.repaired(database, Err(RepairFailure::NotConnected)),
                }
            }
            if self.takes_snapshot(&database) {
                continue;
            }
            if let Some(until) = self.snapshots.backoff(&database, now) {
                self.snapshots.due.insert(database, until);
                continue;
            }
            if self.is_rebasing(&database) {
                self.resume_rebase(database);
                continue;
            }
            // Use the nearest peer that can serve a snapshot; otherwise the next round finds one.
            let below = self.sessions_below_floor(&database);
            // Prefer a peer other than the one whose transfer has just failed.
            let other = below
                .iter()
                .find(|id| self.sessions.get(id).map(|session| session.peer) != last);
            if let Some(session) = other.or(below.first()).copied() {
                self.want_snapshot(session);
            }
        }
    }

    fn bad_snapshot(&mut self, peer: PeerId, database: DatabaseId, cause: String) {
        self.repaired(database, Err(RepairFailure::Invalid(cause.clone())));
        self.snapshots.receiving.remove(&database);
        self.misbehaved(peer, Misbehaviour::Snapshot(cause));
    }

    pub(super) fn end_view(&mut self, peer: PeerId, database: DatabaseId, id: SnapshotId) {
        self.send_end(peer, database, id, EndReason::Unwanted);
    }

    fn send_end(&mut self, peer: PeerId, database: DatabaseId, id: SnapshotId, reason: EndReason) {
        self.send_snapshot(peer, database, SnapshotFrame::End { id, reason });
    }

    fn send_snapshot(&mut self, peer: PeerId, database: DatabaseId, frame: SnapshotFrame) {
        self.send(peer, Frame::Snapshot(database, frame));
    }
}
