//! Catching up by rows: the receiver compares its [mirror](crdt::internal::mirror), its own rows plus those fetched so far, with a sender's
//! point-in-time view, and fetches what differs. One such comparison with one view is a *pass*.
//!
//! The receiver makes one request at a time, and the sender keeps nothing but the view. If a pass is interrupted, the fetched records stay
//! staged, and the next pass starts from them, with any sender. [`super::snapshot`] decides when to fetch, and from which peer.

mod fetch;
mod offer;
pub(crate) mod pass;
mod pieces;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crdt::internal::mirror::{Goal, Header, Request, Response, Split, Surveyed};
use crdt::{DatabaseId, Dot, SnapshotId};

use super::session::Session;
use super::snapshot::Ending;
use super::{Moment, OpenedView, PeerId, PeerReplica, SessionId, SyncMachine};
use crate::engine::mirror::{MAX_IN_PLACE_BYTES, MirrorStep, Received, Taken};
use crate::engine::types::SnapshotOutcome;
use crate::limits::replication::{MAX_FETCHES_PER_PEER, NEW_HOLDER_BYTES, STAGED_BYTES};
use crate::wire::catch_up::{CatchUpFrame, Refusal};
use fetch::{Fetch, Link, Meter};
use pass::Pass;
pub(super) use pieces::Resume;
use server::{AskRequest, Effects, OpenRequest, Server};

/// After this many store failures, a staged record may be corrupt, so the next pass discards the staged records.
const MAX_STORE_FAILURES: u8 = 3;

/// Work for the driver, which does it after the machine's ordinary outputs.
#[derive(Debug)]
pub enum Action {
    /// Write this frame to the peer's sync stream.
    Send(PeerId, DatabaseId, CatchUpFrame),
    /// Read from a view, and report [`Event::Responded`].
    Respond {
        /// Echoed in the event.
        ticket: u64,
        /// The view, which may have been closed.
        view: SnapshotId,
        /// The receiver's request.
        request: Request,
        /// The approximate size of the response, in bytes.
        budget: usize,
    },
    /// Read a database's mirror, and report [`Event::Surveyed`] with the same ticket.
    Survey(DatabaseId, u64, Goal, Vec<Split>),
    /// Give a step to the engine, and report [`Event::Staged`].
    Stage(DatabaseId, MirrorStep),
}

/// Decodes a block and checks its signature.
pub type Verify = fn(bytes::Bytes) -> Result<crdt::Block, crdt::BlockError>;

/// The parameters of catching up by rows. Nodes use the default; simulations scale the size down, and have no real signatures.
#[derive(Debug, Clone, Copy)]
pub struct CatchUpOptions {
    /// The longest history, in bytes, that is sent as blocks to a member with an empty copy.
    pub new_holder_bytes: usize,
    /// Checks a block that has arrived in pieces.
    pub verify: Verify,
}

impl Default for CatchUpOptions {
    fn default() -> Self {
        Self {
            new_holder_bytes: NEW_HOLDER_BYTES,
            verify: |bytes| crdt::Block::verify_single(bytes, |_| false),
        }
    }
}

/// The summarized parts of the mirror, and the ranges that remain to be divided.
pub type MirrorSummaries = (Vec<Surveyed>, Vec<Split>);

/// An event from the driver. A result of `None` means that the store failed.
#[derive(Debug)]
pub enum Event {
    /// A frame has arrived.
    Frame(PeerId, DatabaseId, CatchUpFrame),
    /// The result of [`Action::Respond`].
    Responded(u64, Option<Vec<Response>>),
    /// The result of [`Action::Survey`].
    Surveyed(DatabaseId, u64, Option<MirrorSummaries>),
    /// The result of [`Action::Stage`].
    Staged(DatabaseId, Option<Taken>),
}

/// A copy that is catching up by rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The database.
    pub database: DatabaseId,
    /// The sender, or the peer that the node waits for; `None` if no connected peer can send.
    pub peer: Option<PeerId>,
    /// What the node is doing.
    pub phase: TransferPhase,
    /// The number of keys in the sender's copy; 0 until it is known.
    pub keys: u64,
    /// The estimated number of keys that remain to be compared or fetched.
    pub keys_left: u64,
    /// The bytes received since this process began to catch up.
    pub received_bytes: u64,
    /// The recent receive rate.
    pub bytes_per_second: u64,
}

/// The phase of a [`Transfer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferPhase {
    /// The sender is busy or disconnected, or has not responded yet.
    Waiting,
    /// Ranges are being compared and fetched.
    Receiving,
    /// All rows have arrived, and the engine is applying them.
    Applying,
}

/// A database with a staged mirror.
#[derive(Debug, Default)]
struct Mirrored {
    /// See [`Header::witness`].
    witness: Option<Dot>,
    /// The sender, which had the `witness` block.
    sender: Option<PeerId>,
    meter: Meter,
    /// The last attempt's progress.
    keys: KeyCounts,
    /// The number of attempts that failed because of the local store.
    failures: u8,
}

/// The number of keys in an attempt's view, and an estimate of how many remain.
#[derive(Debug, Default, Clone, Copy)]
struct KeyCounts {
    total: u64,
    left: u64,
}

/// A database's queued steps for the engine. They run one at a time, to keep their order.
#[derive(Debug, Default)]
struct Steps {
    waiting: VecDeque<AttemptStep<MirrorStep>>,
    running: Option<AttemptStep<Running>>,
}

/// A step, and the id of the attempt that it belongs to.
#[derive(Debug)]
struct AttemptStep<T> {
    attempt: u64,
    step: T,
}

#[derive(Debug, Clone, Copy)]
enum Running {
    Start,
    Take(usize),
    Finish,
    Stop,
}

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// `None` if the driver does not execute [`Action`]s.
    pub(super) options: Option<CatchUpOptions>,
    pub(super) actions: Vec<Action>,
    server: Server,
    fetches: BTreeMap<DatabaseId, Fetch>,
    mirrors: BTreeMap<DatabaseId, Mirrored>,
    steps: BTreeMap<DatabaseId, Steps>,
    /// The databases whose last attempt has failed. They decline offers of rows and ask for blocks instead.
    declining: BTreeSet<DatabaseId>,
    cuts: offer::Cuts,
    partial_blocks: pieces::PartialBlocks,
    /// The last number given to an attempt or a request.
    numbers: u64,
}

impl CatchUp {
    pub(super) fn is_fetching(&self, database: &DatabaseId) -> bool {
        self.fetches.contains_key(database)
    }

    /// Whether a session's blocks wait for a pass, so that its rounds can find nothing new.
    pub(super) fn is_busy_with(&self, session: &Session) -> bool {
        session.sender.is_withholding()
            || (session.below_floor && self.is_fetching(&session.database))
            || (session.sender.needs_snapshot() && self.server.serves(&session.peer_replica()))
    }

    pub(super) fn is_staging(&self, database: &DatabaseId) -> bool {
        self.steps.contains_key(database)
    }

    pub(super) fn views_of(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        self.server.views_of(database)
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        let deadlines = self.fetches.values().filter_map(Fetch::deadline);
        deadlines.chain(self.server.wake()).min()
    }

    /// Registers a staged mirror that was found when the database was opened.
    pub(super) fn found(&mut self, database: DatabaseId, header: &Header) {
        let mirror = self.mirrors.entry(database).or_default();
        mirror.witness = header.witness;
        mirror.sender = PeerId::from_bytes(&header.sender).ok();
    }

    /// Forgets a database's mirror, because its staging area was emptied.
    pub(super) fn discarded(&mut self, database: &DatabaseId) {
        self.mirrors.remove(database);
    }

    fn stage(&mut self, database: DatabaseId, attempt: u64, step: MirrorStep) {
        let steps = self.steps.entry(database).or_default();
        match (steps.waiting.back_mut(), step) {
            (
                Some(AttemptStep {
                    attempt: last,
                    step: MirrorStep::Take(all),
                }),
                MirrorStep::Take(mut more),
            ) if *last == attempt && weight(all) < STAGED_BYTES => {
                all.append(&mut more);
            }
            (_, step) => steps.waiting.push_back(AttemptStep { attempt, step }),
        }
        self.run_next_step(database);
    }

    fn run_next_step(&mut self, database: DatabaseId) {
        let Some(steps) = (self.steps.get_mut(&database)).filter(|it| it.running.is_none()) else {
            return;
        };
        let Some(AttemptStep { attempt, step }) = steps.waiting.pop_front() else {
            self.steps.remove(&database);
            return;
        };
        let running = match &step {
            MirrorStep::Start { .. } => Running::Start,
            MirrorStep::Take(all) => Running::Take(weight(all)),
            MirrorStep::Finish(..) => Running::Finish,
            MirrorStep::Stop => Running::Stop,
        };
        steps.running = Some(AttemptStep {
            attempt,
            step: running,
        });
        self.actions.push(Action::Stage(database, step));
    }
}

fn weight(received: &[Received]) -> usize {
    received.iter().map(Received::bytes).sum()
}

impl SyncMachine {
    /// Processes one event, and returns the ordinary outputs.
    pub(crate) fn catch_up_event(&mut self, event: Event, now: Moment) -> Vec<super::Output> {
        self.now = self.now.max(now);
        match event {
            Event::Frame(peer, database, frame) => self.catch_up_frame(peer, database, frame),
            Event::Responded(ticket, frames) => {
                let failed = self.serve(|it, effects| it.responded(ticket, frames, effects));
                if let Some(id) =
                    failed.and_then(|client| self.session_id(&client.peer, &client.database))
                {
                    self.rows_declined(id);
                }
            }
            Event::Surveyed(database, attempt, survey) => {
                let fetch = self.catch_up.fetches.get_mut(&database);
                let pass = fetch.filter(|it| it.id == attempt);
                match (pass.and_then(|it| it.pass.as_mut()), survey) {
                    (Some(pass), Some((parts, rest))) => pass.surveyed(parts, rest),
                    (Some(_), None) => self.end_fetch(database, Ending::StoreFailed),
                    (None, _) => {}
                }
                self.drive(database);
            }
            Event::Staged(database, taken) => self.step_done(database, taken),
        }
        std::mem::take(&mut self.out)
    }

    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        self.request_feeds();
        std::mem::take(&mut self.catch_up.actions)
    }

    fn serve<T>(&mut self, call: impl FnOnce(&mut Server, &mut Effects<'_>) -> T) -> T {
        let effects = &mut Effects {
            outputs: &mut self.out,
            actions: &mut self.catch_up.actions,
            now: self.now,
        };
        call(&mut self.catch_up.server, effects)
    }

    /// Handles a catch-up frame. Ignores the frames of an ended session, and the responses to an abandoned request.
    fn catch_up_frame(&mut self, peer: PeerId, database: DatabaseId, frame: CatchUpFrame) {
        let Some(id) = self.target(peer, database) else {
            return;
        };
        if !self.sessions.get(&id).is_some_and(|it| it.fetches_rows) {
            return;
        }
        let client = PeerReplica { peer, database };
        let now = self.now;
        let fetch = self.catch_up.fetches.get_mut(&database);
        let awaiting = |number| fetch.filter(|it| it.awaits(&peer, number));
        let taken = match frame {
            CatchUpFrame::Offer(dot) => return self.rows_offered(id, dot),
            CatchUpFrame::Spread(frame) => return self.spread_frame(id, frame),
            CatchUpFrame::Decline => return self.rows_declined(id),
            CatchUpFrame::Piece(dot, len, offset, piece) => {
                return self.piece_received(client, dot, len, offset, &piece);
            }
            CatchUpFrame::Chosen(dot) => return self.chosen(id, peer, database, dot),
            CatchUpFrame::Held(offset) => return self.piece_held(id, offset),
            CatchUpFrame::Release(time) => {
                return self.contacts.released(peer, database, time, &self.access);
            }
            CatchUpFrame::Open(number) if self.access.omits(&database).is_some() => {
                let refusal = CatchUpFrame::Refused(number, Refusal::Busy);
                return (self.catch_up.actions).push(Action::Send(peer, database, refusal));
            }
            CatchUpFrame::Open(number) => return self.open_view(id, client, number),
            CatchUpFrame::Ask(number, view, budget, request) => {
                self.frame_progressed(&peer);
                let ask = AskRequest {
                    number,
                    request,
                    budget,
                };
                return self.serve(|it, effects| it.ask(client, view, ask, effects));
            }
            CatchUpFrame::Refused(number, reason) => {
                let ending = match reason {
                    Refusal::Busy => Ending::Busy,
                    Refusal::Unable => Ending::Unable,
                    Refusal::Expired => Ending::Expired,
                };
                if awaiting(number).is_some() {
                    self.end_fetch(database, ending);
                }
                return;
            }
            CatchUpFrame::Opened(number, head) => awaiting(number).map(|fetch| {
                fetch.opened(head)?;
                let goal = fetch.goal;
                let keys = head.keys;
                let start = MirrorStep::Start {
                    goal,
                    witness: None,
                    sender: peer.to_bytes().into(),
                    keys,
                    is_fresh: false,
                };
                Ok((fetch.id, start, 0))
            }),
            CatchUpFrame::Data(number, response, is_last) => awaiting(number).map(|fetch| {
                let bytes = response.size_hint();
                let received = fetch.receive(response, is_last, now)?;
                Ok((fetch.id, MirrorStep::Take(received), bytes))
            }),
        };
        match taken {
            None => {}
            Some(Err(pass::Unexpected)) => {
                let cause = "a response does not match its request".to_owned();
                self.end_fetch(database, Ending::Invalid(cause));
            }
            Some(Ok((attempt, step, bytes))) => self.take(id, attempt, step, bytes),
        }
    }

    fn open_view(&mut self, id: SessionId, client: PeerReplica, number: u64) {
        let revision = self
            .locals
            .get(&client.database)
            .map(super::Local::revision);
        if let Some(revision) = revision.filter(|_| self.count_request(id)) {
            let session = self.sessions.get(&id);
            let theirs = session.map(|it| it.reported.clone());
            let first_copy = session.and_then(|it| it.sender.first_copy.awaited().cloned());
            let request = OpenRequest {
                number,
                is_copy: self.access.counts_as_copy(&client.peer),
                theirs: &theirs.unwrap_or_default(),
                first_copy: first_copy.as_ref(),
                revision,
                fresh: self.snapshots.next_view(),
            };
            self.serve(|it, effects| it.open(client, &request, effects));
        }
    }

    fn take(&mut self, id: SessionId, attempt: u64, mut step: MirrorStep, bytes: usize) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let peer = session.peer;
        let database = session.database;
        let mirror = self.catch_up.mirrors.entry(database).or_default();
        mirror.meter.add(bytes, self.now);
        if let MirrorStep::Start {
            goal,
            witness,
            is_fresh,
            ..
        } = &mut step
            && let Some(local) = self.locals.get(&database)
        {
            let ahead = session.reported.iter().filter(|_| *goal == Goal::Join);
            let ahead = ahead.map(|(replica, seq)| Dot { replica, seq });
            *witness = (ahead.filter(|it| !local.covers(it)))
                .max_by_key(|dot| dot.seq - local.vv().get(&dot.replica));
            mirror.witness = *witness;
            mirror.sender = Some(peer);
            *is_fresh = mirror.failures >= MAX_STORE_FAILURES;
            mirror.failures %= MAX_STORE_FAILURES;
        }
        if !matches!(&step, MirrorStep::Take(all) if all.is_empty()) {
            self.catch_up.stage(database, attempt, step);
        }
        self.frame_progressed(&peer);
        if let Some((fetch, peer)) =
            (self.catch_up.fetches.get_mut(&database)).zip(self.peers.get(&peer))
        {
            fetch.bulk = peer.arrivals.bulk;
        }
        self.drive(database);
    }

    fn step_done(&mut self, database: DatabaseId, taken: Option<Taken>) {
        let Some(steps) = self.catch_up.steps.get_mut(&database) else {
            return;
        };
        let Some(AttemptStep { attempt, step }) = steps.running.take() else {
            return;
        };
        if taken.is_none() {
            // The rest of the response would fail too.
            (steps.waiting).retain(|waiting| {
                waiting.attempt != attempt || !matches!(waiting.step, MirrorStep::Take(_))
            });
        }
        self.catch_up.run_next_step(database);
        let fetch = self.catch_up.fetches.get_mut(&database);
        match (step, fetch.filter(|it| it.id == attempt), taken) {
            (Running::Finish, _, None) => self.snapshot_outcome(database, &SnapshotOutcome::Failed),
            (_, None, _) => {}
            (_, Some(_), None) => self.end_fetch(database, Ending::StoreFailed),
            (
                _,
                Some(_),
                Some(Taken {
                    invalid: Some(error),
                    ..
                }),
            ) => {
                self.end_fetch(database, Ending::Invalid(error.to_string()));
            }
            (step, Some(fetch), Some(taken)) => {
                if let Running::Take(bytes) = step {
                    fetch.unstaged -= bytes;
                }
                fetch
                    .pass
                    .get_or_insert_with(|| Pass::new(fetch.goal))
                    .want(taken.wanted);
                self.drive(database);
            }
        }
    }

    /// Starts an attempt.
    pub(super) fn fetch(&mut self, peer: PeerId, database: DatabaseId, goal: Goal) {
        self.catch_up.numbers += 1;
        let fetch = Fetch::new(self.catch_up.numbers, peer, goal);
        self.catch_up.fetches.insert(database, fetch);
        self.admit_fetches(peer);
    }

    fn admit_fetches(&mut self, peer: PeerId) {
        let all = self
            .catch_up
            .fetches
            .iter()
            .filter(|(_, it)| it.peer == peer);
        let (mut queued, running): (Vec<_>, Vec<_>) = (all
            .map(|(database, fetch)| (fetch.id, *database, fetch.link)))
        .partition(|(_, _, link)| *link == Link::Queued);
        queued.sort_unstable_by_key(|(id, _, _)| *id);
        queued.truncate(MAX_FETCHES_PER_PEER.saturating_sub(running.len()));
        for (_, database, _) in queued {
            if let Some(fetch) = self.catch_up.fetches.get_mut(&database) {
                fetch.link = Link::Up;
            }
            self.drive(database);
        }
    }

    /// Advances an attempt: applies its mirror if the pass is complete, and otherwise starts the next survey and request.
    fn drive(&mut self, database: DatabaseId) {
        let all = &mut self.catch_up;
        let Some(fetch) = all.fetches.get_mut(&database) else {
            return;
        };
        let peer = fetch.peer;
        let attempt = fetch.id;
        if let Some(head) = fetch.completed() {
            self.remove_fetch(database);
            let finish = MirrorStep::Finish(head, MAX_IN_PLACE_BYTES);
            self.catch_up.stage(database, attempt, finish);
            self.snapshots.begin_join(database, peer, head.id);
            // A rebase has no sessions when its join ends, and so could not release the view then. The view would stay open, and
            // later rebases would get it although it is out of date.
            if self.is_rebasing(&database) && self.session_id(&peer, &database).is_some() {
                self.end_view(peer, database, head.id);
            }
            return self.admit_fetches(peer);
        }
        if let Some(splits) = fetch.pass.as_mut().and_then(Pass::next_survey) {
            (all.actions).push(Action::Survey(database, attempt, fetch.goal, splits));
        }
        if let Some(frame) = fetch.next_request(all.numbers + 1, self.now) {
            all.numbers += 1;
            all.actions.push(Action::Send(peer, database, frame));
        }
    }

    fn remove_fetch(&mut self, database: DatabaseId) -> Option<Fetch> {
        let fetch = self.catch_up.fetches.remove(&database)?;
        if let Some((mirror, keys)) = (self.catch_up.mirrors.get_mut(&database)).zip(keys(&fetch)) {
            mirror.keys = keys;
        }
        Some(fetch)
    }

    /// Abandons an attempt and returns its sender. The fetched records stay staged for the next attempt.
    pub(super) fn stop_fetch(&mut self, database: DatabaseId) -> Option<PeerId> {
        let fetch = self.remove_fetch(database)?;
        if let Some(head) = fetch.head {
            self.catch_up.stage(database, fetch.id, MirrorStep::Stop);
            if self.session_id(&fetch.peer, &database).is_some() {
                self.end_view(fetch.peer, database, head.id);
            }
        }
        self.admit_fetches(fetch.peer);
        Some(fetch.peer)
    }

    fn end_fetch(&mut self, database: DatabaseId, ending: Ending) {
        if let Some(peer) = self.stop_fetch(database) {
            if matches!(
                ending,
                Ending::Unable | Ending::Invalid(_) | Ending::StoreFailed
            ) {
                self.decline_offers(database);
            }
            if let Some(mirror) = self.catch_up.mirrors.get_mut(&database) {
                mirror.failures =
                    (mirror.failures).saturating_add(matches!(ending, Ending::StoreFailed).into());
            }
            self.attempt_ended(peer, database, ending);
        }
    }

    /// Handles the engine's outcome of applying a staged mirror.
    pub(super) fn mirror_applied(&mut self, database: DatabaseId, outcome: &SnapshotOutcome) {
        // After a failure of the store, the records may still be there.
        if *outcome != SnapshotOutcome::Failed {
            self.catch_up.discarded(&database);
        }
        if *outcome == SnapshotOutcome::Joined {
            self.catch_up.declining.remove(&database);
        } else {
            self.decline_offers(database);
        }
    }

    /// Whether a staged mirror is still worth keeping: its sender had a block that this copy lacks, and may still send it. The sender may
    /// since have been restricted, or restored from a backup.
    fn awaits(&self, database: &DatabaseId, mirror: &Mirrored) -> bool {
        let (Some(witness), Some(sender)) = (mirror.witness, mirror.sender) else {
            return false;
        };
        let session = self.session_id(&sender, database);
        let session = session.and_then(|id| self.sessions.get(&id));
        (self.locals.get(database)).is_some_and(|it| !it.covers(&witness))
            && self.access.may_replace(&sender, database)
            && !session.is_some_and(Session::is_synced)
    }

    /// Discards a staged mirror that is no longer needed. Runs when a round shows nothing missing.
    pub(super) fn review_mirror(&mut self, database: DatabaseId) {
        self.catch_up.declining.remove(&database);
        if (self.catch_up.mirrors.get(&database)).is_some_and(|it| !self.awaits(&database, it))
            && !self.is_rebasing(&database)
            && self.sessions_below_floor(&database).is_empty()
        {
            let discard = self.discard_staged(database);
            self.out.extend(discard);
        }
    }

    pub(super) fn catch_up_session_began(&mut self, peer: PeerId, database: DatabaseId) {
        if let Some(fetch) = self.catch_up.fetches.get_mut(&database)
            && fetch.peer == peer
            && self.access.may_replace(&peer, &database)
            && (self.peers.get(&peer)).is_some_and(super::Peer::fetches_rows)
        {
            fetch.link = Link::Queued;
            self.admit_fetches(peer);
        }
    }

    /// Tells the peer up to what time this evicted copy has no renewals to send. A holder can then delete those expired values, which the
    /// copy's rebase would otherwise have to list.
    pub(super) fn release_expired(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get(&id).filter(|it| it.fetches_rows)
            && let Some(eviction) = self.access.rules.edge.evicted.get(&session.database)
        {
            let frame = CatchUpFrame::Release(eviction.released);
            (self.catch_up.actions).push(Action::Send(session.peer, session.database, frame));
        }
    }

    pub(super) fn catch_up_session_ended(&mut self, session: &Session) {
        let all = &mut self.catch_up;
        all.server.session_ended(session.peer_replica());
        all.cuts.session_ended(session);
        if let Some(fetch) = all.fetches.get_mut(&session.database)
            && fetch.peer == session.peer
            && !matches!(fetch.link, Link::Down(_))
        {
            fetch.disconnect(self.now);
        }
    }

    pub(super) fn catch_up_closed(&mut self, database: DatabaseId) {
        self.serve(|server, effects| server.end_views(Some(database), effects));
        self.stop_fetch(database);
        self.catch_up.discarded(&database);
        self.catch_up.declining.remove(&database);
    }

    /// Handles an opened view, or returns it as `Err` if it belongs to a whole snapshot rather than a pass.
    pub(super) fn catch_up_view_opened(
        &mut self,
        id: SnapshotId,
        opened: Option<OpenedView>,
    ) -> Result<(), Option<OpenedView>> {
        if !self.catch_up.server.has_view(&id) {
            return Err(opened);
        }
        self.serve(|it, effects| it.opened(id, opened, effects));
        Ok(())
    }

    pub(super) fn release_view(&mut self, client: PeerReplica, id: SnapshotId) {
        self.serve(|it, effects| it.release_view(client, id, effects));
    }

    pub(super) fn end_all_views(&mut self) {
        self.serve(|it, effects| it.end_views(None, effects));
    }

    pub(super) fn catch_up_tick(&mut self) {
        self.serve(Server::tick);
        let mut overdue = Vec::new();
        for (database, fetch) in &mut self.catch_up.fetches {
            if fetch.deadline().is_none_or(|at| self.now < at) {
                continue;
            }
            // Bulk data from the sender counts as progress, because a response may wait behind the frames of other databases.
            let bulk = self.peers.get(&fetch.peer).map_or(0, |it| it.arrivals.bulk);
            match fetch.link {
                Link::Down(_) => overdue.push((*database, Ending::Disconnected)),
                _ if std::mem::replace(&mut fetch.bulk, bulk) != bulk => fetch.heard(self.now),
                _ => overdue.push((*database, Ending::Stalled)),
            }
        }
        for (database, ending) in overdue {
            self.end_fetch(database, ending);
        }
    }

    /// The copies that are catching up by rows.
    pub(crate) fn transfers(&self, now: Moment) -> Vec<Transfer> {
        let all = &self.catch_up;
        let databases: BTreeSet<_> = all.mirrors.keys().chain(all.fetches.keys()).collect();
        let transfer = |&database| {
            let fetch = all.fetches.get(&database);
            let mirror = all.mirrors.get(&database);
            let (peer, phase) = match (fetch, self.snapshots.joined_from(&database)) {
                (Some(it), _) if it.link == Link::Up && it.head.is_some() => {
                    (Some(it.peer), TransferPhase::Receiving)
                }
                (Some(it), _) => (Some(it.peer), TransferPhase::Waiting),
                (None, Some(peer)) => (Some(peer), TransferPhase::Applying),
                _ if self.awaits(&database, mirror?) || self.is_rebasing(&database) => {
                    let first = self.sessions_below_floor(&database).first().copied();
                    let session = first.and_then(|id| self.sessions.get(&id));
                    (session.map(|it| it.peer), TransferPhase::Waiting)
                }
                _ => return None,
            };
            let keys = (fetch.and_then(keys).or(mirror.map(|it| it.keys))).unwrap_or_default();
            let meter = mirror.map(|it| &it.meter);
            let rate = meter.filter(|_| phase == TransferPhase::Receiving);
            Some(Transfer {
                database,
                peer,
                phase,
                keys: keys.total,
                keys_left: keys.left,
                received_bytes: meter.map_or(0, |it| it.bytes),
                bytes_per_second: rate.map_or(0, |rate| rate.bytes_per_second(now.max(self.now))),
            })
        };
        databases.into_iter().filter_map(transfer).collect()
    }
}

/// An attempt's progress, once its view is open.
fn keys(fetch: &Fetch) -> Option<KeyCounts> {
    let total = fetch.head?.keys;
    let left = fetch.pass.as_ref().map_or(total, |it| it.keys_left(total));
    Some(KeyCounts { total, left })
}
