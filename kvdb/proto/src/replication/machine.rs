//! The replication state machine: connections, dials, streams, gossip, sync and pending deliveries. Sockets and tasks belong
//! to the driver, so the simulator can run this code without them.

mod access;
mod connections;
mod discovery;
mod observe;
mod protocols;
pub(super) mod sessions;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::snapshot::{Chunk, Purpose};
use crdt::{
    Block, Cursor, DatabaseId, Dot, Signer, SnapshotId, SnapshotWrite, Source, Verifier,
    VersionVector,
};
use libp2p_identity::PeerId;
use multiaddr::Multiaddr;

use super::barrier::presence::LinkChanges;
use super::gossip::{self, GossipMachine, GossipOptions, Verdict};
use super::internal::recycle;
use super::lanes::{Lanes, Load};
use super::peers::{DialReason, NewConnection, PeerBook};
use super::ranges::{RangeRead, RangeTask};
use super::status::PeerStatus;
use super::sync::catch_up::CatchUpOptions;
use super::sync::{
    self, Holders, OpenedView, PeerProgress, RangeReader, ReadChunk, ReadFrom, SessionId,
    SyncMachine,
};
use super::{Moment, PeerReplica, Wakeup};
use crate::ConnectionId;
use crate::engine::types::{Delivery, EngineEvent, LogChunk};
use crate::health::Reason;
use crate::ids::peer_in;
pub use crate::ids::source;
use crate::wire::catch_up::AnyFrame;
use crate::wire::{ChunkName, Frame};

/// A caller's id for a dial, echoed in the dial's outcome. Unrelated to the tickets by which databases are shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Numbers a peer's streams, so that events from a replaced stream can be ignored.
pub type Epoch = u64;

/// An input to the state machine. `R` is a memory reservation held until received blocks are merged.
#[derive(Debug)]
pub enum Input<R> {
    /// A connection was established.
    Connected {
        /// The peer.
        peer: PeerId,
        /// The connection.
        connection: ConnectionId,
        /// Its address.
        address: Multiaddr,
        /// Whether this node dialled.
        outgoing: bool,
        /// The number of connections with this peer that count toward its limit, including the new one.
        count: u32,
    },
    /// A connection is gone.
    Disconnected {
        /// The peer.
        peer: PeerId,
        /// The number of remaining connections with this peer.
        left: u32,
    },
    /// [`Output::Dial`] has begun, or was refused at once.
    Dialled(usize, Result<ConnectionId, String>),
    /// A dial failed.
    DialFailed {
        /// The attempted connection.
        connection: ConnectionId,
        /// The address is this node's own.
        ourself: bool,
        /// The reason.
        cause: String,
    },
    /// A peer's identify response.
    Identified {
        /// The peer.
        peer: PeerId,
        /// Its software.
        agent: String,
        /// Its protocol family.
        protocol: String,
        /// Its addresses.
        addresses: Vec<Multiaddr>,
    },
    /// These addresses were found in the local network.
    Found(Vec<(PeerId, Multiaddr)>),
    /// These mDNS addresses are no longer advertised.
    Lost(Vec<(PeerId, Multiaddr)>),
    /// A round-trip time.
    Ping(PeerId, Moment),
    /// A connected peer subscribed to a topic.
    Subscribed(PeerId, String),
    /// A peer unsubscribed from a topic.
    Unsubscribed(PeerId, String),
    /// A gossip message: forwarding peer, topic and data. The outputs include its verdict.
    Gossip(PeerId, String, Bytes),
    /// The result of [`Output::OpenStream`].
    StreamOpened(PeerId, Result<(), String>),
    /// A peer has opened a stream.
    StreamAccepted(PeerId),
    /// A sync stream event.
    Stream(PeerId, Epoch, StreamEvent<R>),
    /// [`Output::Send`] found more than `WRITE_QUEUE_BYTES` waiting: the peer does not read.
    QueueFull(PeerId),
    /// An engine event for replication.
    News(EngineEvent),
    /// The result of [`Output::ReadLog`]; `None` when the store could not read.
    LogRead(SessionId, Option<LogChunk>),
    /// The result of [`Output::OpenView`]; `None` when the store could not read.
    ViewOpened(SnapshotId, Option<OpenedView>),
    /// The result of [`Output::ReadView`]; `None` when the store could not read.
    ViewRead(SnapshotId, Cursor, Option<ReadChunk>),
    /// The result of [`Output::Stage`]: the part that was written, or `None` if the engine refused it.
    Staged(DatabaseId, SnapshotId, Option<SnapshotWrite>),
    /// The result of [`Output::ReadRange`]; `None` when the store could not read.
    RangeRead(RangeReader, DatabaseId, Option<RangeRead>),
    /// The result of [`Output::Deliver`], see [`super::lanes::outcome`].
    Delivered(SessionId, u64, Option<Delivery>),
    /// The result of [`Output::DeliverGossip`]; `None` when the engine refused.
    GossipDelivered {
        /// The database.
        database: DatabaseId,
        /// The forwarding peer.
        from: PeerId,
        /// The block's author.
        author: PeerId,
        /// The outcome.
        delivery: Option<Delivery>,
    },
    /// A timer is due.
    Tick,
}

/// A sync stream event.
#[derive(Debug)]
pub enum StreamEvent<R> {
    /// A frame without blocks.
    Frame(Frame),
    /// Verified blocks, with a memory reservation held until they are merged.
    Blocks(DatabaseId, Vec<Block>, R),
    /// A verified snapshot chunk, with a memory reservation held until it is processed.
    Chunk(DatabaseId, ChunkName, Chunk, R),
    /// A malformed frame or invalid block.
    Garbage(String),
    /// A frame with blocks, of this size, was written.
    Written(usize),
    /// The stream has ended.
    Ended(String),
}

/// An action for the driver. Actions must run in order.
#[derive(Debug)]
pub enum Output<R> {
    /// Dial, and respond with [`Input::Dialled`] before the next output.
    Dial {
        /// Echoed in the response.
        target: usize,
        /// The expected peer, if any.
        peer: Option<PeerId>,
        /// The address.
        address: Multiaddr,
    },
    /// Reconnect to a deliberately disconnected peer, without reporting the outcome.
    Redial(PeerId, Vec<Multiaddr>),
    /// Report a dial's outcome to its caller.
    DialDone(Ticket, Result<(), String>),
    /// Close all connections with a peer.
    Disconnect(PeerId),
    /// Close one connection.
    CloseConnection(ConnectionId),
    /// Open a sync stream and respond with [`Input::StreamOpened`].
    OpenStream(PeerId),
    /// Use the new stream for this peer and tag its events with this epoch.
    Link(PeerId, Epoch),
    /// Stop reading the peer's stream and flush its queue for a limited time.
    Unlink(PeerId),
    /// Write this frame to the peer's stream.
    Send(PeerId, Frame),
    /// Read the log and respond with [`Input::LogRead`].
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
    /// Open a point-in-time view, held until [`Output::CloseView`], and respond with [`Input::ViewOpened`].
    OpenView {
        /// Echoed in the response.
        id: SnapshotId,
        /// The database.
        database: DatabaseId,
    },
    /// Read the chunk at a cursor and respond with [`Input::ViewRead`].
    ReadView {
        /// The view.
        id: SnapshotId,
        /// The cursor at which the chunk starts.
        at: Cursor,
    },
    /// The view is not needed any more.
    CloseView(SnapshotId),
    /// Give a part of a snapshot to the engine and respond with [`Input::Staged`].
    Stage {
        /// The database.
        database: DatabaseId,
        /// Echoed in the response.
        id: SnapshotId,
        /// The part.
        write: SnapshotWrite,
    },
    /// Summarize a key range and respond with [`Input::RangeRead`].
    ReadRange {
        /// Echoed in the response.
        reader: RangeReader,
        /// The database.
        database: DatabaseId,
        /// The computation to run over the range.
        task: RangeTask,
    },
    /// Give blocks to the engine and respond with [`Input::Delivered`].
    Deliver(Load<R>),
    /// Give a block to the engine and respond with [`Input::GossipDelivered`].
    DeliverGossip {
        /// The database.
        database: DatabaseId,
        /// The forwarding peer.
        from: PeerId,
        /// The block's author, or the forwarding peer if the author's key yields no peer id.
        author: PeerId,
        /// The engine's id for the sending peer.
        source: Source,
        /// The block.
        block: Block,
    },
    /// Subscribe to a topic.
    Subscribe(String),
    /// Unsubscribe from a topic.
    Unsubscribe(String),
    /// Publish on a topic.
    Publish(String, Bytes),
    /// The validation result for the gossip message that was just processed.
    Verdict(Verdict),
    /// Pause reading this peer's gossip for the given time.
    PauseGossip(PeerId, Moment),
    /// Increment the named counter.
    Count(&'static str),
    /// The outcome of [`NetMachine::repair`].
    Repaired(DatabaseId, Result<(), sync::RepairFailure>),
    /// Replicas diverged, with any conflicting dots. Reported once per pair.
    Disagreement(PeerId, DatabaseId, Vec<Dot>),
}

/// Options for the replication state machine.
pub struct NetMachineOptions {
    /// This node.
    pub me: PeerId,
    /// Bootstrap addresses, which are redialled indefinitely.
    pub bootstrap: Vec<Multiaddr>,
    /// Boot id and interval of announcements.
    pub gossip: GossipOptions,
    /// Signs announcements.
    pub signer: Box<dyn Signer + Send>,
    /// Verifies announcements and blocks that come by gossip.
    pub verifier: Box<dyn Verifier + Send>,
    /// Random numbers for the gossip machine.
    pub gossip_random: Box<dyn FnMut() -> u64 + Send>,
    /// Random numbers for the waits between dials.
    pub random: Box<dyn FnMut() -> u64 + Send>,
}

impl<R> Input<R> {
    /// The database whose durable state this input may advance on some node.
    #[must_use]
    pub fn tells_durable(&self) -> Option<DatabaseId> {
        match self {
            Self::News(EngineEvent::Opened(database, _)) => Some(*database),
            Self::News(EngineEvent::Advanced(database, progress))
                if !progress.durable.is_empty() =>
            {
                Some(*database)
            }
            Self::Stream(
                _,
                _,
                StreamEvent::Frame(Frame::Ack {
                    database, durable, ..
                }),
            ) if !durable.is_empty() => Some(*database),
            _ => None,
        }
    }
}

impl std::fmt::Debug for NetMachineOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NetMachineOptions({})", self.me)
    }
}

/// An established sync stream.
#[derive(Debug)]
pub(super) struct Linked {
    epoch: Epoch,
    since: Moment,
}

/// The replication state machine of one node.
///
/// # Driving it
///
/// A driver creates the machine, and gives it the access policy with [`Self::set_access`] and the saved progress of its peers with
/// [`Self::recall`]. It then passes each event of the network, the engine and the store to [`Self::handle`]. After every call that returns
/// outputs, the driver does the following, in this order:
///
/// 1. It executes the outputs in order. It responds to [`Output::Dial`] at once, before the next output. [`Output::Link`] is about the
///    stream, and [`Output::Verdict`] about the gossip message, that the input reported. The other results return later, as inputs.
/// 2. It executes the actions of `take_catch_up_actions`. Their results, and the catch-up frames from peers, go to `handle_catch_up`.
/// 3. It sets its timer to [`Self::wake`], and passes [`Input::Tick`] when the timer fires.
///
/// The driver encodes the frame of each [`Output::Send`] as `outgoing` chooses, and tags a stream's events with the epoch of its
/// [`Output::Link`]. When a caller begins to wait for the write barrier, the driver calls `hurry`, and it reads [`Self::durable`] again
/// after each input for which [`Input::tells_durable`] names the database. Before it stops, it calls `exchange_reports`, and then saves
/// [`Self::peer_progress`].
///
/// The methods without links are internal to kvdb, whose drivers create the machine with `current`. A machine from [`Self::new`] needs none
/// of them.
pub struct NetMachine<R> {
    pub(super) me: PeerId,
    pub(super) sync: SyncMachine,
    gossip: GossipMachine,
    book: PeerBook,
    pub(super) links: BTreeMap<PeerId, Linked>,
    pub(super) link_changes: LinkChanges,
    lanes: Lanes<R>,
    gossip_deliveries: usize,
    faults: observe::Faults,
    /// The open databases by topic.
    topics: BTreeMap<String, DatabaseId>,
    /// The topics of each connected peer, including those of databases that are not open locally.
    subscriptions: BTreeMap<PeerId, BTreeSet<String>>,
    /// Diverged replicas. The flag marks two blocks with one dot, which later equality does not
    /// clear.
    disagreements: BTreeMap<PeerReplica, bool>,
    /// Peers disconnected in order to reconnect, with their addresses.
    redial: BTreeMap<PeerId, Vec<Multiaddr>>,
    /// When to disconnect misbehaving peers; the delay lets them read the error frame.
    pending_disconnects: BTreeSet<Wakeup<PeerId>>,
    epoch: Epoch,
    /// The memory reservation of the blocks being passed to the sync machine.
    room: Option<R>,
    random: Box<dyn FnMut() -> u64 + Send>,
    pub(super) now: Moment,
    out: Vec<Output<R>>,
}

impl<R> std::fmt::Debug for NetMachine<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NetMachine({})", self.me)
    }
}

impl<R> NetMachine<R> {
    /// A machine without databases and connections.
    ///
    /// It needs only [`Input`] and [`Output`], so it transfers whole snapshots and does not spread blocks, like release 0.5.0.
    #[must_use]
    pub fn new(options: NetMachineOptions) -> Self {
        let sync = SyncMachine::new(options.me, options.gossip.boot);
        Self::around(sync, options)
    }

    /// A machine of the current release, without databases and connections.
    #[doc(hidden, alias = "internal")]
    pub fn current(options: NetMachineOptions, catch_up: CatchUpOptions) -> Self {
        let sync = SyncMachine::current(options.me, options.gossip.boot, catch_up);
        Self::around(sync, options)
    }

    fn around(mut sync: SyncMachine, options: NetMachineOptions) -> Self {
        let NetMachineOptions {
            me,
            bootstrap,
            gossip,
            signer,
            verifier,
            gossip_random,
            random,
        } = options;
        let mut book = PeerBook::default();
        bootstrap
            .iter()
            .filter_map(peer_in)
            .for_each(|peer| sync.trust(peer));
        for address in bootstrap {
            if peer_in(&address) != Some(me) {
                book.add(address, DialReason::Configured, Moment::ZERO, None);
            }
        }
        Self {
            me,
            sync,
            gossip: GossipMachine::new(me, gossip, signer, verifier, gossip_random),
            book,
            links: BTreeMap::new(),
            link_changes: LinkChanges::default(),
            lanes: Lanes::default(),
            gossip_deliveries: 0,
            faults: observe::Faults::default(),
            topics: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            disagreements: BTreeMap::new(),
            redial: BTreeMap::new(),
            pending_disconnects: BTreeSet::new(),
            epoch: 0,
            room: None,
            random,
            now: Moment::ZERO,
            out: Vec::new(),
        }
    }

    /// Processes one input.
    pub fn handle(&mut self, input: Input<R>, now: Moment) -> Vec<Output<R>> {
        self.now = self.now.max(now);
        match input {
            Input::Connected {
                peer,
                connection,
                address,
                outgoing,
                count,
            } => self.connected(NewConnection {
                peer,
                connection,
                address,
                outgoing,
                count,
            }),
            Input::Disconnected { peer, left } => self.disconnected(peer, left),
            Input::Dialled(target, outcome) => {
                let jitter = (self.random)();
                self.book.dialled(target, outcome, self.now, jitter);
            }
            Input::DialFailed {
                connection,
                ourself,
                cause,
            } => {
                self.count("dials_failed");
                let jitter = (self.random)();
                self.book
                    .dial_failed(connection, ourself, cause, self.now, jitter);
            }
            Input::Identified {
                peer,
                agent,
                protocol,
                addresses,
            } => self.book.identified(&peer, agent, protocol, addresses),
            Input::Found(found) => self.found(found),
            Input::Lost(lost) => self.book.lost(&lost),
            Input::Ping(peer, time) => self.book.ping(&peer, time),
            Input::Subscribed(peer, topic) => self.subscribed(peer, topic),
            Input::Unsubscribed(peer, topic) => self.unsubscribed(peer, &topic),
            Input::Gossip(from, topic, data) => match self.topics.get(&topic).copied() {
                Some(database) => self.gossip(gossip::Input::Message {
                    database,
                    from,
                    data,
                }),
                None => self.out.push(Output::Verdict(Verdict::Ignore)),
            },
            Input::StreamOpened(peer, outcome) => self.stream_opened(peer, outcome),
            Input::StreamAccepted(peer) => {
                // Only the peer with the smaller id opens the stream.
                if peer < self.me {
                    self.start_link(peer);
                } else {
                    self.count("sync_streams_refused");
                }
            }
            Input::Stream(peer, epoch, event) => self.stream_event(peer, epoch, event),
            Input::QueueFull(peer) => {
                self.count("sync_queue_full");
                self.note_fault(
                    peer,
                    Reason::SyncSuspended,
                    "it does not read; check its load",
                );
                // Without a penalty the peer could refill its queue immediately.
                self.book.penalize(peer, false, self.now);
                self.out.push(Output::Disconnect(peer));
                self.end_link(peer);
            }
            Input::News(event) => self.engine_event(event),
            Input::LogRead(session, chunk) => self.sync(sync::Input::LogRead(session, chunk)),
            Input::ViewOpened(id, opened) => self.sync(sync::Input::ViewOpened(id, opened)),
            Input::ViewRead(id, at, chunk) => self.sync(sync::Input::ViewRead(id, at, chunk)),
            Input::Staged(database, id, written) => {
                self.sync(sync::Input::Staged(database, id, written));
            }
            Input::RangeRead(reader, database, read) => {
                self.sync(sync::Input::RangeRead(reader, database, read));
            }
            Input::Delivered(session, bytes, delivery) => {
                self.count_dropped(delivery.as_ref());
                self.out
                    .extend(self.lanes.done(session).map(Output::Deliver));
                self.sync(sync::Input::Delivered(session, bytes, delivery));
            }
            Input::GossipDelivered {
                database,
                from,
                author,
                delivery,
            } => self.gossip_delivered(database, from, author, delivery.as_ref()),
            Input::Tick => self.tick(),
        }
        let answers = self.book.take_dial_results();
        self.out.extend(
            answers
                .into_iter()
                .map(|result| Output::DialDone(result.ticket, result.outcome)),
        );
        std::mem::take(&mut self.out)
    }

    /// Dials an address. Once the peer has been reached, it is redialled whenever the connection is lost. Returns `false` if there are too
    /// many addresses already; otherwise [`Output::DialDone`] reports the outcome.
    pub fn dial(
        &mut self,
        address: Multiaddr,
        ticket: Ticket,
        now: Moment,
    ) -> (bool, Vec<Output<R>>) {
        let room = self
            .book
            .add(address, DialReason::Asked, self.now.max(now), Some(ticket));
        (room, self.handle(Input::Tick, now))
    }

    /// See [`SyncMachine::drop_databases`].
    pub fn drop_databases(&mut self, databases: &[DatabaseId], now: Moment) -> Vec<Output<R>> {
        for output in self.sync.drop_databases(databases) {
            self.sync_output(output);
        }
        self.handle(Input::Tick, now)
    }

    /// See [`SyncMachine::discard_staged`].
    pub fn discard_staged(&mut self, database: DatabaseId) -> Vec<Output<R>> {
        if let Some(output) = self.sync.discard_staged(database) {
            self.sync_output(output);
        }
        std::mem::take(&mut self.out)
    }

    /// Closes the views of all catch-up passes, and of the snapshots whose receivers have disconnected, so that they do not block a purge.
    #[doc(hidden, alias = "internal")]
    pub fn abort_interrupted_snapshots(&mut self) -> Vec<Output<R>> {
        for output in self.sync.abort_interrupted_snapshots() {
            self.sync_output(output);
        }
        std::mem::take(&mut self.out)
    }

    /// See [`SyncMachine::compare`].
    pub fn compare(
        &mut self,
        database: DatabaseId,
        peer: PeerId,
        now: Moment,
    ) -> (bool, Vec<Output<R>>) {
        let (begun, outputs) = self.sync.compare(database, peer);
        for output in outputs {
            self.sync_output(output);
        }
        (begun, self.handle(Input::Tick, now))
    }

    /// See [`SyncMachine::repair`].
    pub fn repair(
        &mut self,
        database: DatabaseId,
        peer: PeerId,
        purpose: Purpose,
        now: Moment,
    ) -> Vec<Output<R>> {
        for output in self.sync.repair(database, peer, purpose) {
            self.sync_output(output);
        }
        self.handle(Input::Tick, now)
    }

    /// The epoch of a peer's current stream.
    pub(super) fn epoch_of(&self, peer: &PeerId) -> Option<Epoch> {
        self.links.get(peer).map(|it| it.epoch)
    }

    /// Calls the sync machine, translates its outputs and runs the timers that are due.
    pub(super) fn call_sync(
        &mut self,
        now: Moment,
        call: impl FnOnce(&mut SyncMachine) -> Vec<super::sync::Output>,
    ) -> Vec<Output<R>> {
        for output in call(&mut self.sync) {
            self.sync_output(output);
        }
        self.handle(Input::Tick, now)
    }

    /// When the driver must next send `Tick`.
    #[must_use]
    pub fn wake(&self) -> Option<Moment> {
        let pending_disconnects = self.pending_disconnects.first().map(|it| it.at);
        [
            self.sync.wake(),
            self.gossip.wake(),
            self.book.wake(),
            pending_disconnects,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Read-only access to the sync machine.
    #[must_use]
    pub fn sync_machine(&self) -> &SyncMachine {
        &self.sync
    }

    /// Whether this node was configured to connect to the peer.
    #[must_use]
    pub fn is_configured(&self, peer: &PeerId) -> bool {
        self.book.is_configured(peer)
    }

    /// Whether the peer is connected.
    #[must_use]
    pub fn is_connected(&self, peer: &PeerId) -> bool {
        self.book.is_connected(peer)
    }

    /// The connected peers.
    pub fn connected_peers(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.book.connected_peers().map(|(peer, _)| *peer)
    }

    /// The peers with a sync stream.
    pub fn linked_peers(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.links.keys().copied()
    }

    /// The epoch of each of those streams.
    #[doc(hidden, alias = "internal")]
    pub fn streams(&self) -> BTreeMap<PeerId, Epoch> {
        let epochs = self.links.iter().map(|(peer, link)| (*peer, link.epoch));
        epochs.collect()
    }

    /// The known peers' durable version vectors; see [`SyncMachine::holders`].
    #[must_use]
    pub fn holders(&self, database: &DatabaseId) -> BTreeMap<PeerId, VersionVector> {
        self.sync.holders(database)
    }

    /// See [`SyncMachine::all_holders`].
    #[must_use]
    pub fn all_holders(&self) -> Holders {
        self.sync.all_holders()
    }

    /// See [`SyncMachine::peer_progress`].
    #[must_use]
    pub fn peer_progress(&self) -> PeerProgress {
        self.sync.peer_progress()
    }

    /// See [`SyncMachine::recall`].
    pub fn recall(&mut self, progress: PeerProgress) {
        self.sync.recall(progress);
    }

    /// See [`SyncMachine::forget_holder`].
    pub fn forget_holder(&mut self, database: &DatabaseId, peer: Option<&PeerId>) -> bool {
        self.sync.forget_holder(database, peer)
    }

    /// See [`SyncMachine::pinned`].
    #[must_use]
    pub fn pinned(&self, database: &DatabaseId) -> Option<u64> {
        self.sync.pinned(database)
    }

    fn count(&mut self, what: &'static str) {
        self.out.push(Output::Count(what));
    }

    /// Counts blocks dropped by a full pending pool.
    fn count_dropped(&mut self, delivery: Option<&Delivery>) {
        if delivery.is_some_and(|delivery| delivery.dropped > 0) {
            self.count("pending_full");
        }
    }

    fn tick(&mut self) {
        let now = self.now;
        if self.sync.wake().is_some_and(|at| at <= now) {
            self.sync(sync::Input::Tick);
        }
        if self.gossip.wake().is_some_and(|at| at <= now) {
            self.gossip(gossip::Input::Tick);
        }
        self.dial_due();
        for peer in self.book.due_streams(now) {
            self.out.push(Output::OpenStream(peer));
        }
        while let Some(due) = super::pop_due(&mut self.pending_disconnects, now) {
            self.out.push(Output::Disconnect(due.id));
        }
    }

    /// As [`recycle`], for the result of [`Self::handle`].
    #[doc(hidden, alias = "internal")]
    pub fn recycle_outputs(&mut self, drained: Vec<Output<R>>) {
        recycle(&mut self.out, drained);
    }

    /// Chooses the encoding of [`Output::Send`]. The driver calls it once for each of those outputs, in their order.
    #[doc(hidden, alias = "internal")]
    pub fn outgoing(&mut self, peer: &PeerId, frame: Frame) -> AnyFrame {
        self.sync.outgoing(peer, frame)
    }
}
