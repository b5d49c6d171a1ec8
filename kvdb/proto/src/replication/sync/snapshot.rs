//! Decides when a copy fetches rows, and from which peer: for history that the peer has compacted, for a rebase, or for a repair.
//!
//! [`super::catch_up`] fetches the rows. With a peer of release 0.5.0 or earlier, [`whole`] transfers a whole snapshot
//! instead. The engine applies (*joins*) the staged snapshot.

mod backoff;
mod whole;

use crdt::internal::mirror::{Goal, Header};
use crdt::snapshot::{Purpose, SnapshotHead};
use crdt::{SnapshotId, SnapshotWrite, Staged};

use super::*;
use crate::engine::types::SnapshotOutcome;
pub use crate::engine::views::OpenedView;
use crate::engine::views::{NO_VIEW, ViewIds};
pub use crate::legacy::ReadChunk;
use crate::legacy::{SnapshotReceiver, SnapshotSender, StagingEnd};
use crate::limits::replication::{SNAPSHOT_PATIENCE, VIEW_RETRY};
use crate::wire::{EndReason, SnapshotFrame};
use backoff::FetchBackoff;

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

/// All transfers of a node.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    views: ViewIds,
    sender: SnapshotSender,
    receiver: SnapshotReceiver,
    /// Databases whose staging area the engine has been asked to empty.
    discarding: BTreeSet<DatabaseId>,
    /// Databases whose staged snapshot the engine is joining.
    joining: BTreeSet<DatabaseId>,
    /// The snapshot's sender, if it was received since startup.
    joining_from: BTreeMap<DatabaseId, RemoteView>,
    /// Transfers that replace the local replica.
    repairs: BTreeMap<DatabaseId, Purpose>,
    /// Databases that download a copy to rebase onto, each with the holder once that is known.
    rebases: BTreeMap<DatabaseId, Option<PeerId>>,
    backoff: FetchBackoff,
    /// When to request a snapshot from any peer, unless the original sender resumes first.
    due: BTreeMap<DatabaseId, Moment>,
}

/// A peer's view from which this node takes rows.
#[derive(Debug, Clone, Copy)]
struct RemoteView {
    peer: PeerId,
    id: SnapshotId,
}

impl Snapshots {
    pub(super) fn new(boot: u64) -> Self {
        Self {
            views: ViewIds::new(boot),
            ..Self::default()
        }
    }

    pub(super) fn next_view(&mut self) -> SnapshotId {
        self.views.issue()
    }

    /// Records that a catch-up pass is complete, and that the engine is applying the fetched rows.
    pub(super) fn begin_join(&mut self, database: DatabaseId, peer: PeerId, view: SnapshotId) {
        self.due.remove(&database);
        self.joining.insert(database);
        self.joining_from
            .insert(database, RemoteView { peer, id: view });
    }

    /// The sender of the snapshot or rows that the engine is applying.
    pub(super) fn joined_from(&self, database: &DatabaseId) -> Option<PeerId> {
        let from = self.joining_from.get(database).map(|it| it.peer);
        from.filter(|_| self.joining.contains(database))
    }

    pub(super) fn wake(&self, is_staging: impl Fn(&DatabaseId) -> bool) -> Option<Moment> {
        let due = self
            .due
            .iter()
            .filter(|(database, _)| !is_staging(database))
            .map(|(_, at)| *at);
        due.chain(self.sender.wake())
            .chain(self.receiver.wake())
            .min()
    }
}

impl SyncMachine {
    /// The version vectors of the snapshots being sent to peers. Each receiver will next request the blocks that its snapshot does not
    /// cover.
    pub fn snapshot_views(&self, database: &DatabaseId) -> impl Iterator<Item = &VersionVector> {
        self.open_views(*database).map(|view| &view.vv)
    }

    /// The peer from which a database has last asked for rows.
    pub(crate) fn catch_up_sender(&self, database: &DatabaseId) -> Option<PeerId> {
        self.snapshots.joining_from.get(database).map(|it| it.peer)
    }

    fn open_views(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        (self.snapshots.sender.open_views(database)).chain(self.catch_up.views_of(database))
    }

    /// The first log revision after the oldest snapshot being sent to a peer. History from there on must be kept, because the receiver
    /// requests it next.
    #[must_use]
    pub fn pinned(&self, database: &DatabaseId) -> Option<u64> {
        let views = self.open_views(*database);
        views.map(|view| view.revision + 1).min()
    }

    /// Whether a snapshot is being received or joined.
    #[must_use]
    pub fn takes_snapshot(&self, database: &DatabaseId) -> bool {
        self.is_receiving(database) || self.snapshots.repairs.contains_key(database)
    }

    fn is_receiving(&self, database: &DatabaseId) -> bool {
        self.snapshots.receiver.is_receiving(database)
            || self.catch_up.is_fetching(database)
            || self.snapshots.joining.contains(database)
    }

    /// Whether a write to the staging area is on its way to the engine.
    pub(super) fn is_staging(&self, database: &DatabaseId) -> bool {
        self.snapshots.discarding.contains(database)
            || self.snapshots.receiver.is_writing(database)
            || self.catch_up.is_staging(database)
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

    pub(super) fn view_opened(&mut self, id: SnapshotId, opened: Option<OpenedView>) {
        let Err(opened) = self.catch_up_view_opened(id, opened) else {
            return;
        };
        self.snapshots.sender.view_opened(id, opened, &mut self.out);
    }

    /// Aborts the transfers that are kept only because their disconnected receivers may resume them. Also ends all catch-up passes, whose
    /// receivers keep the rows that they have fetched.
    pub(crate) fn abort_interrupted_snapshots(&mut self) -> Vec<Output> {
        self.end_all_views();
        self.snapshots.sender.stop_interrupted(&mut self.out);
        std::mem::take(&mut self.out)
    }

    // The receiver.

    /// Discards a staged snapshot, unless it is being received or joined.
    pub fn discard_staged(&mut self, database: DatabaseId) -> Option<Output> {
        if self.is_busy(&database) || !self.locals.contains_key(&database) {
            return None;
        }
        self.snapshots.rebases.remove(&database);
        self.catch_up.discarded(&database);
        self.snapshots.receiver.forget_resume_point(&database);
        self.snapshots.discarding.insert(database);
        Some(Output::Stage {
            database,
            id: NO_VIEW,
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
            Some(_) if !self.access.may_replace(&peer, &database) => self
                .out
                .push(Output::Repaired(database, Err(RepairFailure::ReadOnlyPeer))),
            Some(session) => {
                // A repair cannot resume an earlier transfer.
                self.snapshots.receiver.forget_resume_point(&database);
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
            if is_new {
                self.snapshots.receiver.forget_resume_point(&database);
            }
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
            self.snapshots.receiver.cancel(database, &mut self.out);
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
        self.snapshots.receiver.forget_resume_point(&database);
        self.out.push(Output::Repaired(database, outcome));
        true
    }

    /// As [`Self::repaired`], for a failure of the sender. A complete snapshot no longer depends on its sender, so its repair ends only
    /// with the engine's outcome. The caller discards the snapshot of a failed repair, and that outcome would then never come.
    fn sender_failed(&mut self, database: DatabaseId, failure: RepairFailure) -> bool {
        let is_complete = self.snapshots.receiver.is_writing_last(&database)
            || self.snapshots.joining.contains(&database);
        if is_complete {
            return self.snapshots.repairs.contains_key(&database);
        }
        self.repaired(database, Err(failure))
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
        let other = self.snapshots.receiver.has_resume_point(&database)
            && self
                .snapshots
                .joining_from
                .get(&database)
                .is_some_and(|from| from.peer != peer);
        if let Some(until) = self.snapshots.backoff.until(&database, self.now) {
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
                Some(Purpose::ReplaceAndLose)
                    if self.access.rules.groups.rolling_back.contains(&database) =>
                {
                    Goal::Rollback
                }
                Some(purpose) if purpose.replaces() => Goal::Repair(*purpose),
                _ => Goal::Join,
            };
            self.snapshots.receiver.forget_resume_point(&database);
            self.snapshots
                .joining_from
                .insert(database, RemoteView { peer, id: NO_VIEW });
            return self.fetch(peer, database, goal);
        }
        self.request_whole(session, peer, database);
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
            Ending::Stalled => {
                self.count_stall(&peer, &database);
                (RepairFailure::PeerUnable, now)
            }
            Ending::Busy => (RepairFailure::PeerBusy, now + SNAPSHOT_PATIENCE),
            Ending::Unable => {
                let retry = self.snapshots.backoff.refuse(database, now);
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
                (
                    RepairFailure::Unable,
                    self.snapshots.backoff.refuse(database, now),
                )
            }
        };
        if !self.repaired(database, Err(failure)) {
            self.snapshots.due.insert(database, retry);
        }
    }

    fn count_stall(&mut self, peer: &PeerId, database: &DatabaseId) {
        let id = self.session_id(peer, database);
        if let Some(session) = id.and_then(|id| self.sessions.get_mut(&id)) {
            session.stalls = session.stalls.saturating_add(1);
        }
    }

    /// The session to ask for rows after an attempt with the peer `last` has ended.
    ///
    /// A sender that has stalled is asked again only after every other one, so silent peers cannot keep the node from one that responds.
    /// Among equals, a peer other than `last` is preferred.
    fn next_sender(&self, database: &DatabaseId, last: Option<PeerId>) -> Option<SessionId> {
        let below = self.sessions_below_floor(database).into_iter();
        below.min_by_key(|id| {
            let session = self.sessions.get(id);
            session.map(|session| (session.stalls, Some(session.peer) == last))
        })
    }

    /// The sessions whose peers have rows that this node needs. Those that can send only the difference come first.
    pub(super) fn sessions_below_floor(&self, database: &DatabaseId) -> Vec<SessionId> {
        let all = self.ranked_sessions(database).into_iter();
        let all = all.filter_map(|id| Some((id, self.sessions.get(&id)?)));
        let mut below: Vec<_> = all.filter(|(_, it)| it.below_floor).collect();
        below.sort_by_key(|(_, it)| !it.fetches_rows);
        below.into_iter().map(|(id, _)| id).collect()
    }

    /// Handles the result of a staging write.
    pub(super) fn staged(
        &mut self,
        database: DatabaseId,
        id: SnapshotId,
        written: Option<SnapshotWrite>,
    ) {
        let receiver = &mut self.snapshots.receiver;
        let end = if id == NO_VIEW && self.snapshots.discarding.remove(&database) {
            written.is_none().then(|| {
                receiver.forget_resume_point(&database);
                StagingEnd::Failed { peer: None }
            })
        } else {
            receiver.staged(database, id, written, &mut self.out)
        };
        match end {
            None => {}
            Some(StagingEnd::Complete) => {
                self.snapshots.due.remove(&database);
                self.snapshots.joining.insert(database);
            }
            Some(StagingEnd::Failed { peer }) => {
                self.snapshots.rebases.remove(&database);
                self.review_source(database);
                self.repaired(database, Err(RepairFailure::Unable));
                if let Some(peer) = peer {
                    // Schedule a retry: the store may have free space later, and no anti-entropy round would notice that.
                    let retry = self.snapshots.backoff.refuse(database, self.now);
                    self.snapshots.due.insert(database, retry);
                    send_end(&mut self.out, peer, database, id, EndReason::Unwanted);
                }
            }
        }
    }

    /// Handles the outcome of joining a staged snapshot.
    pub(super) fn snapshot_outcome(&mut self, database: DatabaseId, outcome: &SnapshotOutcome) {
        self.snapshots.joining.remove(&database);
        self.snapshots.rebases.remove(&database);
        self.snapshots.receiver.join_ended(database);
        self.mirror_applied(database, outcome);
        let from = self.snapshots.joining_from.remove(&database);
        let session = from.and_then(|from| self.session_id(&from.peer, &database));
        if *outcome != SnapshotOutcome::Failed {
            self.snapshots.backoff.reset(&database);
        }
        if let (Some(RemoteView { peer, id }), Some(_)) = (from, session) {
            let reason = if *outcome == SnapshotOutcome::Joined {
                EndReason::Joined
            } else {
                EndReason::Unwanted
            };
            send_end(&mut self.out, peer, database, id, reason);
        }
        match outcome {
            SnapshotOutcome::Joined => _ = self.repaired(database, Ok(())),
            SnapshotOutcome::Lacking { dot } => {
                _ = self.repaired(database, Err(RepairFailure::Lacking(*dot)));
            }
            SnapshotOutcome::Invalid { cause } => {
                self.repaired(database, Err(RepairFailure::Invalid(cause.clone())));
                if let Some(RemoteView { peer, .. }) = from {
                    self.bad_snapshot(peer, database, cause.clone());
                }
            }
            SnapshotOutcome::Failed => {
                // Back off, because a disk read error is likely to recur.
                self.snapshots.backoff.join_failed(database, self.now);
                self.repaired(database, Err(RepairFailure::Unable));
            }
        }
        // New rounds find any missing blocks, and request another snapshot if needed.
        for id in self.ranked_sessions(&database) {
            self.start_round_after_join(id);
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
                self.release_view(PeerReplica { peer, database }, id);
                self.snapshots.sender.release(peer, id, &mut self.out);
            }
            EndReason::Busy | EndReason::Unable => {
                if self.snapshots.receiver.expects(&database, session, id) {
                    self.snapshots.receiver.abandon(&database);
                    let busy = reason == EndReason::Busy;
                    let failure = if busy {
                        RepairFailure::PeerBusy
                    } else {
                        RepairFailure::PeerUnable
                    };
                    if self.sender_failed(database, failure) {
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
            head = Purpose::unwrap(head).map_or_default(|(_, head)| head);
        }
        if let Some(header) = Header::decode(&staged.head) {
            self.catch_up.found(database, &header);
        } else if staged.is_complete() {
            self.snapshots.joining.insert(database);
        } else if let (Ok(head), Some(at)) = (SnapshotHead::decode(head), &staged.next) {
            self.snapshots
                .receiver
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
        if self.snapshots.receiver.uses_session(&database, session) {
            self.snapshots.receiver.abandon(&database);
            if !self.sender_failed(database, RepairFailure::NotConnected)
                && !self.is_rebasing(&database)
            {
                self.snapshots
                    .due
                    .insert(database, self.now + SNAPSHOT_PATIENCE);
            }
        }
        self.snapshots.sender.session_ended(peer, database);
    }

    /// Ends the transfers of a database that was closed locally.
    pub(super) fn snapshot_closed(&mut self, database: DatabaseId) {
        self.catch_up_closed(database);
        self.snapshots.sender.closed(database, &mut self.out);
        self.repaired(database, Err(RepairFailure::Unable));
        self.snapshots.receiver.abandon(&database);
        self.snapshots.receiver.forget_resume_point(&database);
        self.snapshots.joining.remove(&database);
        self.snapshots.joining_from.remove(&database);
        self.snapshots.due.remove(&database);
        self.snapshots.backoff.reset(&database);
        self.snapshots.rebases.remove(&database);
    }

    pub(super) fn snapshot_tick(&mut self) {
        let now = self.now;
        self.snapshots.sender.expire(now, &mut self.out);
        let bulk_of = |peer: &PeerId| self.peers.get(peer).map_or(0, |it| it.arrivals.bulk);
        for database in self.snapshots.receiver.check_stalls(bulk_of, now) {
            if let Some(peer) = self.snapshots.receiver.sender(&database) {
                self.count_stall(&peer, &database);
            }
            if !self.sender_failed(database, RepairFailure::PeerUnable) {
                self.snapshots.due.insert(database, now);
            }
            self.snapshots.receiver.cancel(database, &mut self.out);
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
            let last = self.snapshots.joining_from.get(&database).map(|it| it.peer);
            if self.snapshots.repairs.contains_key(&database) && !self.is_receiving(&database) {
                // The sender's view has expired, so continue the repair with a new view from the same peer.
                let peer = last.filter(|it| self.access.may_replace(it, &database));
                match peer.and_then(|it| self.session_id(&it, &database)) {
                    Some(session) => self.want_snapshot(session),
                    None => _ = self.repaired(database, Err(RepairFailure::NotConnected)),
                }
            }
            if self.takes_snapshot(&database) {
                continue;
            }
            if let Some(until) = self.snapshots.backoff.until(&database, now) {
                self.snapshots.due.insert(database, until);
                continue;
            }
            if self.is_rebasing(&database) {
                self.resume_rebase(database);
                continue;
            }
            // If no peer can serve a snapshot, the next round finds one.
            if let Some(session) = self.next_sender(&database, last) {
                self.want_snapshot(session);
            }
        }
    }

    fn bad_snapshot(&mut self, peer: PeerId, database: DatabaseId, cause: String) {
        self.sender_failed(database, RepairFailure::Invalid(cause.clone()));
        self.snapshots.receiver.abandon(&database);
        self.misbehaved(peer, Misbehaviour::Snapshot(cause));
    }

    pub(super) fn end_view(&mut self, peer: PeerId, database: DatabaseId, id: SnapshotId) {
        send_end(&mut self.out, peer, database, id, EndReason::Unwanted);
    }
}

fn send_end(
    out: &mut Vec<Output>,
    peer: PeerId,
    database: DatabaseId,
    id: SnapshotId,
    reason: EndReason,
) {
    let frame = SnapshotFrame::End { id, reason };
    out.push(Output::Send(peer, Frame::Snapshot(database, frame)));
}
