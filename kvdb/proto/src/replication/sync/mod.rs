//! Sync: the state machine behind `/kvdb/sync/1`. One stream per pair of peers carries all databases.
//!
//! The peers announce their open databases and compare the shared ones by hash. On a mismatch they exchange version vectors,
//! and each streams the missing blocks in its own merge order, with credit-based flow control and round robin across
//! databases. The stream then becomes a live feed.
//!
//! A sent block is never assumed to be merged, because the receiver may drop blocks that arrive before their parents. Later
//! anti-entropy rounds resend whatever the receiver reports as missing.

mod access;
mod acks;
mod admission;
mod carried;
pub(super) mod catch_up;
mod chosen;
pub(crate) mod contacts;
mod credit;
pub(crate) mod edge;
mod exchange;
mod feed;
mod first_copy;
mod hold;
mod holders;
mod observe;
pub(super) mod offers;
mod peer;
pub(super) mod peer_states;
mod ranges;
mod rebases;
mod relay;
mod round;
mod sender;
mod session;
mod slow_links;
mod snapshot;
mod source;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdt::mutation::{Mutation, active};
use crdt::snapshot::Chunk;
use crdt::{Block, Cursor, DatabaseId, Dot, ReplicaId, SnapshotId, SnapshotWrite, VersionVector};
use libp2p_identity::PeerId;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::local::{Local, Locals};
use super::ranges::{RangeRead, RangeTask};
use super::{Moment, PeerReplica, Wakeup};
use crate::access::groups::StreamNumber;
use crate::access::{LocalRole, Policy};
use crate::engine::types::{Delivery, EngineEvent, LogChunk, Progress};
pub use crate::ids::SessionId;
use crate::limits::replication::{MAX_QUESTIONS_PER_SECOND, SYNC_CREDIT_BYTES};
pub use crate::peer_status::{EarlyPeers, Holders, PeerProgress};
use crate::wire::{ChunkName, ErrorCode, Frame, PROTOCOL_VERSION};
use admission::Admission;
use catch_up::{CatchUp, CatchUpOptions};
use edge::quota::ManifestQuota;
use hold::Holds;
use holders::OfflinePeers;
use peer::Peer;
use ranges::Comparisons;
pub use ranges::{CompareState, Comparison, RangeReader, Side};
use session::{Duty, Session};
use snapshot::Snapshots;
pub use snapshot::{OpenedView, ReadChunk, RepairFailure};
use source::SourceWatch;

/// When to offer a database to a peer again, ordered by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeferredOffer {
    at: Moment,
    peer: PeerId,
    database: DatabaseId,
}

/// One of a database's peers. Unlike [`PeerReplica`], it is ordered by database first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DatabasePeer {
    database: DatabaseId,
    peer: PeerId,
}

/// A hash of the local replica, and the same hash of the peer's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BothSides<T> {
    ours: T,
    theirs: T,
}

/// An input to the state machine.
#[derive(Debug)]
pub enum Input {
    /// The sync stream was established.
    PeerUp(PeerId),
    /// The stream is gone.
    PeerDown(PeerId),
    /// Any frame other than `Blocks`.
    Frame(PeerId, Frame),
    /// A `Blocks` frame, its blocks verified.
    Blocks(PeerId, DatabaseId, Vec<Block>),
    /// A malformed frame or invalid block.
    Garbage(PeerId, String),
    /// An engine event for replication.
    News(EngineEvent),
    /// The result of `ReadLog`; `None` when the store could not read.
    LogRead(SessionId, Option<LogChunk>),
    /// The result of `Deliver`; `None` when the engine refused all of it, and would do so again.
    Delivered(SessionId, u64, Option<Delivery>),
    /// Bytes of frames to this peer have been written to its stream.
    Written(PeerId, usize),
    /// The result of [`Output::OpenView`]; `None` when the store could not read.
    ViewOpened(SnapshotId, Option<OpenedView>),
    /// The result of [`Output::ReadView`]; `None` when the store could not read.
    ViewRead(SnapshotId, Cursor, Option<ReadChunk>),
    /// A chunk of a snapshot, verified.
    Chunk(PeerId, DatabaseId, ChunkName, Chunk),
    /// The result of [`Output::Stage`]: the part that was written, or `None` if the engine refused it.
    Staged(DatabaseId, SnapshotId, Option<SnapshotWrite>),
    /// The result of [`Output::ReadRange`]; `None` when the store could not read.
    RangeRead(RangeReader, DatabaseId, Option<RangeRead>),
    /// Gossip revealed missing blocks; carries the announced version vector hash, if any.
    StartSync(DatabaseId, PeerId, Option<[u8; 32]>),
    /// A timer is due.
    Tick,
}

/// Where to begin reading the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadFrom {
    /// At this revision.
    Revision(u64),
    /// At the lowest revision of these blocks.
    Lowest(Vec<Dot>),
    /// As `Lowest`, and also finds when the [oldest](LogChunk::oldest) of these blocks was written.
    Dated(Vec<Dot>),
}

/// An action for the driver.
#[derive(Debug)]
pub enum Output {
    /// Write this frame.
    Send(PeerId, Frame),
    /// Read the log and respond with `LogRead`.
    ReadLog {
        /// Echoed in the response.
        session: SessionId,
        /// The database.
        database: DatabaseId,
        /// Where to begin.
        from: ReadFrom,
        /// The approximate number of bytes to read.
        max_bytes: usize,
        /// Blocks in this set are skipped.
        skip: VersionVector,
    },
    /// Give blocks to the engine and respond with `Delivered`.
    Deliver {
        /// Echoed in the response.
        session: SessionId,
        /// The database.
        database: DatabaseId,
        /// The sender.
        peer: PeerId,
        /// The blocks, all of this database.
        blocks: Vec<Block>,
        /// Total size of those blocks in bytes.
        bytes: u64,
    },
    /// Open a point-in-time view, held until `CloseView`, and respond with `ViewOpened`.
    OpenView {
        /// Echoed in the response.
        id: SnapshotId,
        /// The database.
        database: DatabaseId,
    },
    /// Read the chunk at a cursor and respond with `ViewRead`.
    ReadView {
        /// The view.
        id: SnapshotId,
        /// The cursor at which the chunk starts.
        at: Cursor,
    },
    /// The view is not needed any more.
    CloseView(SnapshotId),
    /// Give a part of a snapshot to the engine and respond with `Staged`. One at a time for each database.
    Stage {
        /// The database.
        database: DatabaseId,
        /// Echoed in the response.
        id: SnapshotId,
        /// The part.
        write: SnapshotWrite,
    },
    /// Summarize a key range and respond with `RangeRead`.
    ReadRange {
        /// Echoed in the response.
        reader: RangeReader,
        /// The database.
        database: DatabaseId,
        /// The computation to run over the range.
        task: RangeTask,
    },
    /// The outcome of [`SyncMachine::repair`]. Staged data may remain after a failure.
    Repaired(DatabaseId, Result<(), RepairFailure>),
    /// End the stream, after what was sent before has been written.
    Disconnect(PeerId, DisconnectReason),
    /// A notable sync event.
    Report(Report),
}

/// Why a stream is ended.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DisconnectReason {
    /// The peer speaks another version.
    #[error(
        "the peer speaks version {theirs} of the sync protocol, this node {PROTOCOL_VERSION}: run the same release on both"
    )]
    Version {
        /// The peer's version.
        theirs: u64,
    },
    /// The peer's limits are incompatible with this node's.
    #[error("incompatible sync limits: {what} is {value} on one node, but the other needs {limit}")]
    Limit {
        /// The name of the limit.
        what: &'static str,
        /// The value found.
        value: u64,
        /// The value needed.
        limit: u64,
    },
    /// The peer ends the stream.
    #[error("the peer closed the sync stream: {text}")]
    Remote {
        /// The kind of error.
        code: ErrorCode,
        /// The peer's error message.
        text: String,
    },
    /// The peer broke the protocol.
    #[error("the peer violated the sync protocol: {0}")]
    Misbehaved(Misbehaviour),
    /// The peer's release cannot read this node's data.
    #[error("a shared database uses format version 2; upgrade the older node to kvdb 0.3 or later")]
    Outdated,
}

/// How a peer broke the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Misbehaviour {
    /// A frame preceded `Hello`.
    #[error("a frame before Hello")]
    BeforeHello,
    /// A second Hello.
    #[error("a second Hello")]
    SecondHello,
    /// A frame for a database that was never offered to the peer.
    #[error("a frame for a database that is not open here")]
    NotOpen,
    /// The peer has more bytes of blocks in flight than its credit allows.
    #[error("more blocks in flight than the credit of {SYNC_CREDIT_BYTES} bytes")]
    Credit,
    /// A block does not belong to its frame's database.
    #[error("a block of another database")]
    ForeignBlock,
    /// An acknowledgement below an earlier one, or of more than was sent.
    #[error("an acknowledgement that decreases or exceeds the bytes sent")]
    Ack,
    /// The request rate limit was exceeded.
    #[error("more than {MAX_QUESTIONS_PER_SECOND} requests per second")]
    Questions,
    /// An unsolicited response.
    #[error("an unsolicited response")]
    Unasked,
    /// An invalid or unrequested snapshot.
    #[error("a bad snapshot: {0}")]
    Snapshot(String),
    /// A response for a range that was not requested.
    #[error("a response for a range that was not requested")]
    Range,
    /// An unsorted version vector.
    #[error("a version vector out of order")]
    Order,
    /// A malformed frame or invalid block.
    #[error("{0}")]
    Garbage(String),
}

/// A notable sync event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// Both have the same blocks, heads and digest.
    Synced(PeerId, DatabaseId),
    /// Both replicas have the same blocks, but different heads or digests.
    Disagreement(PeerId, DatabaseId),
    /// Each of these dots is shared by two different blocks.
    TwoBlocks(PeerId, DatabaseId, Vec<Dot>),
    /// The peer needs history that this node has compacted, and must catch up by snapshot or from another peer.
    NeedsSnapshot(PeerId, DatabaseId),
    /// This node needs history that the peer has compacted, and must catch up by snapshot or from another peer.
    BelowFloor(PeerId, DatabaseId),
    /// This many blocks from new writers were deferred.
    WritersPutOff(PeerId, DatabaseId, usize),
    /// The limit on snapshot or range reads was reached; the peer was asked to retry.
    Busy(PeerId, DatabaseId),
    /// A snapshot was requested.
    SnapshotBegun(PeerId, DatabaseId),
    /// The peer says that the database was dropped.
    Dropped(PeerId, DatabaseId),
}

/// A session's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub struct SessionStatus {
    /// This node had all of the peer's blocks in the last anti-entropy round.
    pub synced: bool,
    /// New blocks are streamed to the peer immediately.
    pub live: bool,
    /// Bytes of blocks in flight to the peer.
    pub in_flight: u64,
    /// The peer needs history that this node has compacted, and must catch up by snapshot or from another peer.
    pub needs_snapshot: bool,
    /// This node needs history that the peer has compacted.
    pub below_floor: bool,
}

/// The sync state machine of one node.
#[derive(Debug)]
pub struct SyncMachine {
    me: PeerId,
    locals: Locals,
    peers: BTreeMap<PeerId, Peer>,
    sessions: BTreeMap<SessionId, Session>,
    /// Sessions of each database, nearest peer first.
    ranks: BTreeMap<DatabaseId, BTreeMap<[u8; 32], SessionId>>,
    timers: BTreeSet<Wakeup<SessionId>>,
    /// Timers of delayed acknowledgements and relays.
    flushes: BTreeSet<Wakeup<SessionId>>,
    next_session: u64,
    last_stream: StreamNumber,
    offline: OfflinePeers,
    /// The peers that are no newcomers although they lack the first block; see `first_copy`.
    early: EarlyPeers,
    /// When to offer databases again to peers that exceeded the session rate limit.
    deferred: BTreeSet<DeferredOffer>,
    /// Databases that were dropped on this node.
    dropped: BTreeSet<DatabaseId>,
    /// Log reads in flight, including those of ended sessions. At most one per peer and database,
    /// however often the peer reopens it.
    reads: BTreeMap<SessionId, PeerReplica>,
    snapshots: Snapshots,
    catch_up: CatchUp,
    /// On an edge replica, the databases whose source is being checked.
    sources: BTreeMap<DatabaseId, SourceWatch>,
    /// This node has asked a member for standby (see `source`). The flag is never cleared, because the request binds the node for the rest
    /// of that stream even if its role changes.
    wants_standby: bool,
    holds: Holds,
    spreads: spread::Spreads,
    comparisons: Comparisons,
    admission: Admission,
    /// The state (GCRA) of the rate limit on starting to sync with edge replicas: when its bucket is full again.
    replicas_started: Moment,
    manifests: ManifestQuota,
    contacts: contacts::Contacts,
    access: Arc<Policy>,
    now: Moment,
    pub(super) out: Vec<Output>,
}

impl SyncMachine {
    /// A machine of the current release, without databases and peers. Its driver must also execute the [`catch_up::Action`]s.
    pub(crate) fn current(me: PeerId, boot: u64, options: CatchUpOptions) -> Self {
        let mut machine = Self::new(me, boot);
        machine.catch_up.options = Some(options);
        machine
    }

    /// A machine without databases and peers. The boot id is drawn at each start, below 2^63.
    ///
    /// It needs only [`Input`] and [`Output`], so it transfers whole snapshots and does not spread blocks, like release 0.5.0.
    #[must_use]
    pub fn new(me: PeerId, boot: u64) -> Self {
        Self {
            me,
            locals: Locals::new(),
            peers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            ranks: BTreeMap::new(),
            timers: BTreeSet::new(),
            flushes: BTreeSet::new(),
            next_session: 0,
            last_stream: StreamNumber::default(),
            offline: OfflinePeers::default(),
            early: EarlyPeers::new(),
            deferred: BTreeSet::new(),
            dropped: BTreeSet::new(),
            reads: BTreeMap::new(),
            snapshots: Snapshots::new(boot),
            catch_up: CatchUp::default(),
            sources: BTreeMap::new(),
            wants_standby: false,
            holds: Holds::default(),
            spreads: spread::Spreads::default(),
            comparisons: Comparisons::default(),
            admission: Admission::default(),
            replicas_started: Moment::ZERO,
            manifests: ManifestQuota::default(),
            contacts: contacts::Contacts::default(),
            access: Arc::default(),
            now: Moment::ZERO,
            out: Vec::new(),
        }
    }

    /// Processes one input.
    pub fn handle(&mut self, input: Input, now: Moment) -> Vec<Output> {
        self.now = self.now.max(now);
        match input {
            Input::PeerUp(peer) => self.peer_up(peer),
            Input::PeerDown(peer) => self.peer_down(&peer),
            Input::Frame(peer, frame) => self.frame(peer, frame),
            Input::Blocks(peer, database, blocks) => self.blocks(peer, database, blocks),
            Input::Garbage(peer, what) => self.misbehaved(peer, Misbehaviour::Garbage(what)),
            Input::News(event) => self.engine_event(&event),
            Input::LogRead(session, chunk) => self.log_read(session, chunk),
            Input::Delivered(session, bytes, delivery) => self.delivered(session, bytes, delivery),
            Input::Written(peer, bytes) => self.written(peer, bytes),
            Input::ViewOpened(id, opened) => self.view_opened(id, opened),
            Input::ViewRead(id, at, chunk) => self.view_read(id, &at, chunk),
            Input::Chunk(peer, database, name, chunk) => self.chunk(peer, database, name, &chunk),
            Input::Staged(database, id, written) => self.staged(database, id, written),
            Input::RangeRead(reader, database, read) => self.range_read(reader, database, read),
            Input::StartSync(database, peer, announced) => {
                self.start_sync(database, peer, announced);
            }
            Input::Tick => {
                self.hold_tick();
                self.flush_tick();
                self.pull_tick();
                self.tick();
                self.offer_tick();
                self.release_credit_tick();
                self.catch_up_tick();
                self.snapshot_tick();
                self.source_tick();
                self.compare_tick();
            }
        }
        std::mem::take(&mut self.out)
    }

    /// When the driver must next send `Tick`.
    #[must_use]
    pub fn wake(&self) -> Option<Moment> {
        let timers = self
            .timers
            .first()
            .map(|it| it.at)
            .into_iter()
            .chain(self.deferred.first().map(|offer| offer.at));
        let timers = timers
            .chain(self.flushes.first().map(|it| it.at))
            .chain(self.admission.wake())
            .chain(self.holds.due)
            .chain(self.spreads.due)
            .chain(self.sources.values().filter_map(|it| it.due))
            .chain(self.catch_up.wake())
            .chain(self.snapshots.wake(|it| self.is_staging(it)));
        timers.chain(self.comparisons.wake(&self.peers)).min()
    }

    /// The open databases.
    #[must_use]
    pub fn locals(&self) -> &Locals {
        &self.locals
    }

    /// The durable version vector that the peer acknowledged in the current session, if there is
    /// one.
    #[must_use]
    pub fn durable(&self, peer: &PeerId, database: &DatabaseId) -> Option<&VersionVector> {
        self.session_of(peer, database)
            .map(|session| &session.durable.entries)
    }

    /// Whether the peer has a block on disk, either directly or within a chosen proposal, as far as the current session shows.
    pub(crate) fn stores(&self, peer: &PeerId, database: &DatabaseId, dot: &Dot) -> bool {
        self.session_of(peer, database)
            .is_some_and(|session| session.stores(dot))
    }

    /// Whether a peer has a database open. If the database is open locally too, this requires a session with the peer.
    #[must_use]
    pub fn has_open(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        let offered = || {
            self.peers
                .get(peer)
                .is_some_and(|peer| peer.remote_open.contains(database))
        };
        self.session_of(peer, database).is_some()
            || (!self.locals.contains_key(database) && offered())
    }

    /// The number of sessions started so far.
    #[must_use]
    pub fn met(&self) -> u64 {
        self.next_session
    }

    /// The sessions with a peer.
    pub fn sessions(
        &self,
        peer: &PeerId,
    ) -> impl Iterator<Item = (DatabaseId, SessionStatus)> + '_ {
        let sessions = self
            .peers
            .get(peer)
            .into_iter()
            .flat_map(|peer| &peer.sessions);
        sessions.filter_map(|(database, id)| Some((*database, self.sessions.get(id)?.status())))
    }

    /// Whether new blocks are pushed to this peer immediately.
    #[must_use]
    pub fn feeds(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.session_of(peer, database)
            .is_some_and(|session| session.sender.is_live())
    }

    fn session_id(&self, peer: &PeerId, database: &DatabaseId) -> Option<SessionId> {
        self.peers.get(peer)?.sessions.get(database).copied()
    }

    fn session_of(&self, peer: &PeerId, database: &DatabaseId) -> Option<&Session> {
        self.sessions.get(&self.session_id(peer, database)?)
    }

    /// A database's sessions, nearest peer first.
    fn ranked_sessions(&self, database: &DatabaseId) -> smallvec::SmallVec<SessionId, 8> {
        let ranks = self.ranks.get(database).into_iter();
        ranks.flat_map(BTreeMap::values).copied().collect()
    }

    fn engine_event(&mut self, event: &EngineEvent) {
        match event {
            EngineEvent::Opened(database, progress) => self.opened(*database, progress),
            EngineEvent::Advanced(database, progress) => self.advanced(*database, progress),
            EngineEvent::Snapshot(database, outcome) => self.snapshot_outcome(*database, outcome),
            EngineEvent::Closed(database) => self.closed(*database),
        }
    }

    fn opened(&mut self, database: DatabaseId, progress: &Progress) {
        self.locals.insert(database, Local::opened(progress));
        self.holds.copies.remove(&database);
        // A dropped generation can be opened again after `Node::forget_drops`. Peers must then repeat the offers that were refused.
        let was_dropped = self.dropped.remove(&database);
        self.staged_at_opening(database, progress.staged.as_ref());
        let peers: Vec<PeerId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.hello.is_some())
            .map(|(id, _)| *id)
            .collect();
        for peer in peers {
            if was_dropped {
                self.restart_session(peer, database);
            } else {
                self.offer_new(peer, database);
            }
        }
    }

    fn advanced(&mut self, database: DatabaseId, progress: &Progress) {
        let is_urgent = self.hold(database, progress);
        self.record_early_peers(database, progress);
        let Some(local) = self.locals.get_mut(&database) else {
            return;
        };
        // Background syncs may report out of order, but acknowledgements must never decrease.
        let known = |(replica, seq): &&(ReplicaId, u64)| local.durable().get(replica) < *seq;
        let durable: smallvec::SmallVec<_, 4> =
            progress.durable.iter().filter(known).copied().collect();
        let durable = if active(Mutation::DurableIsMerged) {
            progress.vv.clone().into()
        } else {
            durable
        };
        let first_new = |(replica, _): &(ReplicaId, u64)| Dot {
            replica: *replica,
            seq: local.durable().get(replica) + 1,
        };
        let firsts: smallvec::SmallVec<_, 4> = durable.iter().map(first_new).collect();
        let is_asked = |session: &Session| {
            session.responds() && firsts.iter().any(|dot| session.durable.entries.covers(dot))
        };
        let next = local.revision() + 1;
        self.spreads
            .advance(&database, local.vv(), progress, self.now);
        local.advance(progress);
        for id in self.ranked_sessions(&database) {
            if !progress.floors.is_empty() {
                self.floors_rose(id);
            }
            self.feed_advanced(id, progress, next);
            self.send_durable(id, &durable);
            if self.sessions.get(&id).is_some_and(is_asked) {
                self.flush_ack(id);
            }
            self.schedule_flush(id);
        }
        if is_urgent {
            self.release(database);
        }
        self.request_reports(&database, None);
        self.review_source(database);
    }

    fn closed(&mut self, database: DatabaseId) {
        for id in self.ranked_sessions(&database) {
            self.flush_ack(id);
        }
        // Keep peer progress, because the database may be reopened.
        if let Some(local) = self.locals.remove(&database) {
            for session in self.sessions.values().filter(|it| it.database == database) {
                self.offline
                    .session_ended(session, &local, &self.access, self.now);
            }
        }
        let peers: Vec<PeerId> = self.peers.keys().copied().collect();
        for id in peers {
            self.withdraw_offer(id, database);
        }
        self.holds.copies.remove(&database);
        self.snapshot_closed(database);
        self.comparisons_closed(&database);
    }

    fn send(&mut self, peer: PeerId, frame: Frame) {
        self.out.push(Output::Send(peer, frame));
    }

    fn report(&mut self, report: Report) {
        self.out.push(Output::Report(report));
    }

    fn misbehaved(&mut self, peer: PeerId, how: Misbehaviour) {
        self.disconnect(peer, ErrorCode::Protocol, DisconnectReason::Misbehaved(how));
    }

    /// Sends an error frame, ends the stream and ignores further input from it.
    fn disconnect(&mut self, peer: PeerId, code: ErrorCode, reason: DisconnectReason) {
        if !self.peers.contains_key(&peer) {
            return;
        }
        let mut text = reason.to_string();
        while text.len() > crate::limits::replication::MAX_ERROR_TEXT_BYTES {
            text.pop();
        }
        self.send(peer, Frame::Error { code, text });
        self.out.push(Output::Disconnect(peer, reason));
        self.peer_down(&peer);
    }

    fn set_timer(&mut self, id: SessionId, at: Moment) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        if let Some(before) = session.round.timer.replace(at) {
            self.timers.remove(&Wakeup { at: before, id });
        }
        self.timers.insert(Wakeup { at, id });
    }
}

fn distance(a: &PeerId, b: &PeerId) -> [u8; 32] {
    let mut a: [u8; 32] = Sha256::digest(a.to_bytes()).into();
    let b: [u8; 32] = Sha256::digest(b.to_bytes()).into();
    a.iter_mut().zip(b).for_each(|(a, b)| *a ^= b);
    a
}
