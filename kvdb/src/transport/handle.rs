//! The node's handle to its network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::snapshot::Purpose;
use crdt::{DatabaseId, Dot, VersionVector};
use kvdb_proto::discovery::{self, DialFailure};
use kvdb_proto::health::NetworkSample;
use kvdb_proto::internal::{RelayAddress, RelayStatus};
use kvdb_proto::limits::CAUGHT_UP_GRACE;
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::internal::MergedProposal;
use kvdb_proto::replication::limits::LISTEN_WAIT;
use kvdb_proto::replication::machine::{Epoch, NetMachine};
use kvdb_proto::replication::status::PeerStatus;
use kvdb_proto::replication::sync::{Comparison, PeerProgress, RepairFailure};
use libp2p::{Multiaddr, PeerId};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Notify, broadcast, mpsc, oneshot};

use super::app_streams::Streams;
use super::gate::{GateControl, ProbeReply};
use super::swarm::UpnpStatus;

/// Why a dial did not lead to a connection.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DialError {
    /// The network is closed.
    #[error("the network is closed")]
    Closed,
    /// The limit on dial addresses is reached.
    #[error("the limit of {limit} dial addresses is reached")]
    TooMany {
        /// The limit.
        limit: usize,
    },
    /// The connection attempt failed.
    #[error("cannot connect to {address}: {cause}")]
    Failed {
        /// The address.
        address: Multiaddr,
        /// The cause, including the setting most likely responsible.
        cause: String,
    },
}

/// Status that the driver publishes to the handles.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) listen: Vec<Multiaddr>,
    pub(super) announced: Vec<Multiaddr>,
    pub(super) relays: Vec<RelayStatus>,
    pub(super) upnp: UpnpStatus,
    pub(super) paths: BTreeMap<PeerId, Multiaddr>,
    pub(super) dial_failures: Vec<DialFailure>,
    /// Signalled when `peers` may have new addresses.
    pub(super) identified: Arc<Notify>,
    /// Signalled at each new sync stream.
    pub(super) new_stream: Arc<Notify>,
    pub(super) peers: Vec<PeerStatus>,
    /// The epoch of each peer's sync stream.
    pub(super) epochs: BTreeMap<PeerId, Epoch>,
    /// When `peers` was updated.
    pub(super) peers_at: Option<Instant>,
    /// When this node was last known to be behind a peer; `None` once it has caught up.
    pub(super) behind_at: Option<Instant>,
    /// Number of sync sessions started.
    pub(super) met: u64,
    pub(super) new_peers: Option<mpsc::Sender<oneshot::Sender<()>>>,
    pub(super) counters: BTreeMap<&'static str, u64>,
}

impl Shared {
    /// Replaces the peer list with one taken at `at`.
    pub(super) fn set_peers(&mut self, peers: Vec<PeerStatus>, at: Instant) {
        let mut sessions = peers.iter().flat_map(|peer| &peer.databases).peekable();
        if sessions.peek().is_some() {
            self.behind_at = (!sessions.all(|session| session.synced)).then_some(at);
        }
        self.peers = peers;
        self.peers_at = Some(at);
    }

    fn caught_up(&self, now: Instant) -> bool {
        let mut sessions = self
            .peers
            .iter()
            .flat_map(|peer| &peer.databases)
            .peekable();
        if sessions.peek().is_some() {
            return sessions.all(|session| session.synced);
        }
        // No peer is connected, but one that was ahead may return.
        self.behind_at
            .is_none_or(|at| now.saturating_duration_since(at) >= CAUGHT_UP_GRACE)
    }
}

/// A notification from [`DurableChanges::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DurableChange {
    /// These databases may have new durable blocks on some node.
    Of(BTreeSet<DatabaseId>),
    /// More than [`kvdb_proto::replication::limits::MAX_DURABLE_CHANGES`] notifications were unread; any database may have changed.
    Missed,
}

/// Notifications of durability progress, from local syncs and peer acknowledgements.
#[derive(Debug)]
pub struct DurableChanges(broadcast::Receiver<DatabaseId>);

impl DurableChanges {
    /// Waits for changes and returns all of them since the last call; `None` once the channel is closed.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<DurableChange> {
        let first = match self.0.recv().await {
            Ok(database) => database,
            Err(broadcast::error::RecvError::Lagged(_)) => return Some(self.missed()),
            Err(broadcast::error::RecvError::Closed) => return None,
        };
        let mut databases = BTreeSet::from([first]);
        loop {
            match self.0.try_recv() {
                Ok(database) => drop(databases.insert(database)),
                Err(broadcast::error::TryRecvError::Lagged(_)) => return Some(self.missed()),
                Err(_) => return Some(DurableChange::Of(databases)),
            }
        }
    }

    fn missed(&mut self) -> DurableChange {
        self.0 = self.0.resubscribe();
        DurableChange::Missed
    }

    /// Waits for a change that may affect this database.
    async fn of(&mut self, database: &DatabaseId) {
        loop {
            match self.next().await {
                Some(DurableChange::Of(databases)) if !databases.contains(database) => {}
                Some(_) => return,
                // The channel closes only when all handles are dropped, and the caller holds one.
                None => std::future::pending().await,
            }
        }
    }
}

type Machine = NetMachine<tokio::sync::OwnedSemaphorePermit>;
type MachineCall = Box<dyn FnOnce(&mut Machine) + Send>;
type PolicyChange = Box<dyn FnOnce(&mut Policy) + Send>;

/// A request from a handle to the driver.
pub(super) enum Command {
    /// A call of the state machine that follows the earlier commands.
    Call(MachineCall),
    Dial(
        Multiaddr,
        oneshot::Sender<Result<(), String>>,
        oneshot::Sender<bool>,
    ),

    /// Dials a disconnected peer's known addresses, and replies without waiting for the result.
    Connect(PeerId, oneshot::Sender<()>),
    Discover(discovery::Event),
    Dropped(Vec<DatabaseId>),
    DiscardStaged(DatabaseId),
    AbortInterruptedSnapshots,
    Download(DatabaseId, Option<PeerId>),
    Demand(DatabaseId),
    Hurry(DatabaseId, VersionVector),
    /// The reply says whether anything was sent.
    ExchangeReports(oneshot::Sender<bool>),
    AskPeers(DatabaseId, Instant, oneshot::Sender<Duration>),
    /// Schedules anti-entropy rounds and takes a health sample.
    Observe(Vec<(PeerId, DatabaseId)>, oneshot::Sender<NetworkSample>),

    /// Starts a range comparison with the peer. The reply says whether it started.
    Compare(DatabaseId, PeerId, oneshot::Sender<bool>),
    Repair(
        DatabaseId,
        PeerId,
        Purpose,
        oneshot::Sender<Result<(), RepairFailure>>,
    ),
    Access(PolicyChange, oneshot::Sender<()>),
    /// Starts using the relay that a ticket names, and replies once the relay has a status.
    Visit(RelayAddress, oneshot::Sender<()>),
    LatestAddress(PeerId, oneshot::Sender<Option<Multiaddr>>),
    Probe(Multiaddr, ProbeReply),
    Close(oneshot::Sender<()>),
}

/// A cheaply cloneable handle to the network. Dropping every handle leaves the network running until the engine closes.
#[derive(Debug, Clone)]
pub struct NetHandle {
    pub(super) peer: PeerId,
    pub(crate) gate: Arc<GateControl>,
    pub(super) shared: Arc<Mutex<Shared>>,
    pub(super) machine: std::sync::Weak<Mutex<Machine>>,
    pub(crate) event_loop: super::EventLoop,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) streams: Streams,
    pub(crate) durable: broadcast::Sender<DatabaseId>,
    /// Signalled when a peer turns out to have a chosen proposal. It is separate from `durable`, which would wake the fleet's driver.
    pub(super) chosen: Arc<Notify>,
    /// The origin of the machine's clock.
    pub(super) started: Instant,
}

impl NetHandle {
    /// This node's peer id.
    #[must_use]
    pub fn peer_id(&self) -> PeerId {
        self.peer
    }

    /// The addresses on which this node listens, with ephemeral ports resolved.
    #[must_use]
    pub fn listen_addresses(&self) -> Vec<Multiaddr> {
        self.shared.lock().listen.clone()
    }

    /// Waits for the listeners' addresses, with a timeout in case one has failed.
    pub(crate) async fn listening(&self, listeners: usize) {
        let all = async {
            while self.shared.lock().listen.len() < listeners {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        if tokio::time::timeout(LISTEN_WAIT, all).await.is_err() {
            tracing::warn!(
                listeners,
                "not all listeners have an address after {LISTEN_WAIT:?}"
            );
        }
    }

    /// The connected peers, as of their last change.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let shared = self.shared.lock();
        let age = shared.peers_at.map_or(Duration::ZERO, |at| at.elapsed());
        let mut peers = shared.peers.clone();
        for peer in &mut peers {
            peer.connected_for += age;
        }
        peers
    }

    /// The epoch of each peer's sync stream.
    pub(crate) fn epochs(&self) -> BTreeMap<PeerId, Epoch> {
        self.shared.lock().epochs.clone()
    }

    pub(crate) fn is_connected(&self, peer: &PeerId) -> bool {
        self.shared.lock().peers.iter().any(|it| it.peer == *peer)
    }

    /// Whether no peer is known to be ahead. Peers that were ahead when they disconnected, and
    /// unresponsive bootstrap peers, count for [`CAUGHT_UP_GRACE`].
    pub(crate) fn caught_up(&self) -> bool {
        self.shared.lock().caught_up(crate::clock::now())
    }

    /// Event counters since startup, by name.
    #[must_use]
    pub fn counters(&self) -> BTreeMap<&'static str, u64> {
        self.shared.lock().counters.clone()
    }

    /// Connects to a peer and, after the first success, reconnects whenever the connection is lost.
    ///
    /// # Errors
    /// The connection attempt failed.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the attempt.
    pub async fn dial(&self, address: Multiaddr) -> Result<(), DialError> {
        let (reply, outcome) = oneshot::channel();
        let command = |accepted| Command::Dial(address.clone(), reply, accepted);
        if !self.request(command).await.ok_or(DialError::Closed)? {
            return Err(DialError::TooMany {
                limit: kvdb_proto::replication::limits::MAX_CONFIGURED_ADDRESSES,
            });
        }
        let outcome = outcome.await.map_err(|_| DialError::Closed)?;
        outcome.map_err(|cause| DialError::Failed { address, cause })
    }

    /// Passes an event to the discovery machine.
    pub(crate) async fn discover(&self, event: discovery::Event) {
        // Fails only if the network has stopped.
        let _ = self.commands.send(Command::Discover(event)).await;
    }

    pub(crate) fn dialable_addresses(&self) -> Vec<Multiaddr> {
        let shared = self.shared.lock();
        let mut addresses = shared.announced.clone();
        let direct = addresses.partition_point(|it| !discovery::address::is_relayed(it));
        addresses.splice(
            direct..direct,
            shared.relays.iter().filter_map(RelayStatus::dialable),
        );
        addresses
    }

    pub(crate) fn dial_failures(&self) -> Vec<DialFailure> {
        self.shared.lock().dial_failures.clone()
    }

    /// Waits until [`Self::peers`] may have new addresses. For one consumer only.
    pub(crate) async fn peer_identified(&self) {
        let identified = Arc::clone(&self.shared.lock().identified);
        identified.notified().await;
    }

    pub(crate) fn stream_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.shared.lock().new_stream)
    }

    /// Streams of other protocols over the same connections.
    #[must_use]
    pub fn streams(&self) -> Streams {
        self.streams.clone()
    }

    /// Adds a peer to [`allow`](super::NetworkOptions::allow) at runtime.
    pub async fn let_in(&self, peer: PeerId) {
        self.change_access(move |policy| policy.allow.insert(peer))
            .await;
    }

    /// Changes the access policy and waits until it is in force.
    pub(crate) async fn change_access(&self, change: impl FnOnce(&mut Policy) + Send + 'static) {
        self.request(|reply| Command::Access(Box::new(change), reply))
            .await;
    }

    /// Dials an address once and returns the id of the node there.
    pub(crate) async fn probe(&self, address: Multiaddr) -> Result<PeerId, DialError> {
        let outcome = self.request(|reply| Command::Probe(address.clone(), reply));
        let outcome = outcome.await.ok_or(DialError::Closed)?;
        outcome.map_err(|cause| DialError::Failed { address, cause })
    }

    /// Subscribes to possible changes in [`Self::durable`].
    #[must_use]
    pub fn durable_changes(&self) -> DurableChanges {
        DurableChanges(self.durable.subscribe())
    }

    /// The durable version vector acknowledged by each connected peer, and this node's own if the database is open.
    pub async fn durable(&self, database: DatabaseId) -> Vec<(PeerId, VersionVector)> {
        self.call(move |it| it.durable(&database))
            .await
            .unwrap_or_default()
    }

    /// As [`Self::durable`], but bypasses the command queue and reuses the allocation of `spare`, which must be empty.
    pub(crate) fn durable_into(
        &self,
        database: &DatabaseId,
        spare: Vec<(PeerId, VersionVector)>,
    ) -> Vec<(PeerId, VersionVector)> {
        self.read(|it| it.durable_into(database, spare))
            .unwrap_or_default()
    }

    pub(crate) fn assume_merged(&self, merged: MergedProposal) {
        if let Some(machine) = self.machine.upgrade() {
            machine.lock().assume_merged(merged);
            self.chosen.notify_waiters();
        }
    }

    /// The row-based catch-ups in progress.
    pub(crate) fn transfers(&self) -> Vec<kvdb_proto::replication::internal::Transfer> {
        self.read(NetMachine::transfers).unwrap_or_default()
    }

    /// Queries the state machine directly, under its lock; `None` if the network has stopped.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&Machine) -> T) -> Option<T> {
        Some(query(&self.machine.upgrade()?.lock()))
    }

    /// The last acknowledged durable version vector of each known peer of an open database, including offline peers.
    pub async fn holders(&self, database: DatabaseId) -> BTreeMap<PeerId, VersionVector> {
        self.try_holders(database).await.unwrap_or_default()
    }

    /// As [`Self::holders`]; `None` once the network has ended.
    pub(crate) async fn try_holders(
        &self,
        database: DatabaseId,
    ) -> Option<BTreeMap<PeerId, VersionVector>> {
        self.call(move |machine| machine.holders(&database)).await
    }

    /// The edge replicas that may write a database, with their progress; `None` once the network has ended.
    pub(crate) async fn writable_replicas(
        &self,
        database: DatabaseId,
    ) -> Option<Vec<(PeerId, Option<VersionVector>)>> {
        self.call(move |machine| machine.writable_replicas(database))
            .await
    }

    /// See [`NetMachine::copies_and_replicas`]; `None` once the network has ended.
    pub(crate) async fn copies_and_replicas(
        &self,
        database: DatabaseId,
    ) -> Option<[Vec<VersionVector>; 2]> {
        self.call(move |machine| machine.copies_and_replicas(&database))
            .await
    }

    /// Yields a sender for each new session with a standalone peer. The session sends nothing until that sender is dropped, so the caller
    /// can record the peer before the peer receives any value.
    pub(crate) fn new_peers(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        let (sender, receiver) = mpsc::channel(1 << 14);
        self.shared.lock().new_peers = Some(sender);
        receiver
    }

    /// The number of sync sessions started. An increase means that a database may have a new peer.
    pub(crate) fn met(&self) -> u64 {
        self.shared.lock().met
    }

    /// Peer progress for all databases, for persistence; `None` once the network has stopped.
    pub(crate) async fn peer_progress(&self) -> Option<PeerProgress> {
        self.call(|machine| machine.peer_progress()).await
    }

    /// Loads the peer progress saved by an earlier run.
    pub(crate) async fn recall(&self, progress: PeerProgress) {
        self.call(|machine| machine.recall(progress)).await;
    }

    /// Forgets the progress of one or all disconnected peers of a database. Returns whether any was
    /// known.
    pub(crate) async fn forget_holder(&self, database: DatabaseId, peer: Option<PeerId>) -> bool {
        let forgotten = self.call(move |machine| machine.forget_holder(&database, peer.as_ref()));
        forgotten.await.unwrap_or_default()
    }

    /// Discards the chunks of an abandoned incoming snapshot.
    pub(crate) async fn discard_staged(&self, database: DatabaseId) {
        drop(self.commands.send(Command::DiscardStaged(database)).await);
    }

    /// See [`NetMachine::abort_interrupted_snapshots`].
    pub(crate) async fn abort_interrupted_snapshots(&self) {
        drop(self.commands.send(Command::AbortInterruptedSnapshots).await);
    }

    pub(crate) async fn set_send_interval(&self, interval: Duration) {
        self.call(move |it| it.set_send_interval(interval)).await;
    }

    /// See [`NetMachine::hurry`].
    pub(crate) async fn hurry(&self, database: DatabaseId, blocks: &VersionVector) {
        let rules = &self.gate.policy().rules;
        // Fleet members skip this, because their peers never delay an acknowledgement that a member waits for.
        if rules.role != crate::LocalRole::Full || rules.peers.is_empty() {
            let command = Command::Hurry(database, blocks.clone());
            drop(self.commands.send(command).await);
        }
    }

    /// See [`NetMachine::ask_peers`]. Returns `since` on the machine's clock.
    pub(crate) async fn ask_peers(&self, database: DatabaseId, since: Instant) -> Option<Duration> {
        self.request(|reply| Command::AskPeers(database, since, reply))
            .await
    }

    /// See [`NetMachine::download`].
    pub(crate) async fn download(&self, database: DatabaseId, holder: Option<PeerId>) {
        // Fails only if the network has stopped.
        drop(
            self.commands
                .send(Command::Download(database, holder))
                .await,
        );
    }

    /// The first log revision pinned by an outgoing snapshot.
    pub async fn pinned(&self, database: DatabaseId) -> Option<u64> {
        self.call(move |machine| machine.pinned(&database)).await?
    }

    /// Starts a range comparison of a database with a peer's copy; `false` if the peer does not have the database open.
    pub(crate) async fn compare(&self, database: DatabaseId, peer: PeerId) -> bool {
        let command = |reply| Command::Compare(database, peer, reply);
        self.request(command).await.unwrap_or_default()
    }

    /// Replaces this node's copy with a peer's, and waits for the result.
    pub(crate) async fn repair(
        &self,
        database: DatabaseId,
        peer: PeerId,
        purpose: Purpose,
    ) -> Result<(), RepairFailure> {
        let command = |reply| Command::Repair(database, peer, purpose, reply);
        self.request(command)
            .await
            .unwrap_or(Err(RepairFailure::NotConnected))
    }

    /// Whether a peer has the database open. If this node has it open too, the two must also have a sync session for it.
    pub(crate) async fn has_open(&self, database: DatabaseId, peer: PeerId) -> bool {
        let open = self.call(move |machine| machine.sync_machine().has_open(&peer, &database));
        open.await.unwrap_or_default()
    }

    /// Known differences from peer replicas that merged the same blocks.
    pub async fn comparisons(&self, database: DatabaseId) -> Vec<Comparison> {
        let all = self.call(move |machine| {
            let sync = machine.sync_machine();
            sync.comparisons(&database).cloned().collect()
        });
        all.await.unwrap_or_default()
    }

    /// Records local drops, which are reported to peers that offer these databases.
    pub(crate) async fn dropped(&self, databases: Vec<DatabaseId>) {
        // Fails only if the network has stopped.
        let _ = self.commands.send(Command::Dropped(databases)).await;
    }

    /// Waits until enough peers have the block on disk; `false` if the network stops.
    pub(crate) async fn until_held(
        &self,
        database: DatabaseId,
        dot: Dot,
        enough: &mut (dyn FnMut(Vec<PeerId>) -> bool + Send),
    ) -> bool {
        self.until(&database, |it| it.held_by(&database, &dot), enough)
            .await
    }

    /// Waits until `enough` accepts the result of [`Self::durable`]; `false` if the network stops.
    pub(crate) async fn until_durable(
        &self,
        database: DatabaseId,
        enough: &mut (dyn FnMut(Vec<(PeerId, VersionVector)>) -> bool + Send),
    ) -> bool {
        self.until(&database, |it| it.durable(&database), enough)
            .await
    }

    /// See [`NetMachine::awaits_writers`]; also `None` once the network has stopped.
    pub(crate) fn awaits_writers(
        &self,
        database: &DatabaseId,
        holders: &[PeerId],
    ) -> Option<Duration> {
        self.read(|it| it.awaits_writers(database, holders, self.started.elapsed()))?
    }

    /// Waits until the peer has all of these blocks on disk; `false` if the network stops.
    pub(crate) async fn until_covered(
        &self,
        database: DatabaseId,
        peer: PeerId,
        vv: VersionVector,
    ) -> bool {
        self.until(
            &database,
            |it| it.covers(&peer, &database, &vv),
            &mut |covers| covers,
        )
        .await
    }

    /// Runs a function on the driver's task; `None` if the network has stopped.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Machine) -> T + Send + 'static,
    ) -> Option<T> {
        self.request(|reply| Command::Call(Box::new(|machine| drop(reply.send(call(machine))))))
            .await
    }

    /// Sends a command and waits for its reply; `None` if the network has stopped.
    pub(super) async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        response.await.ok()
    }

    async fn until<A>(
        &self,
        database: &DatabaseId,
        ask: impl Fn(&Machine) -> A,
        enough: &mut (dyn FnMut(A) -> bool + Send),
    ) -> bool {
        // Subscribe first, so that no acknowledgement is missed.
        let mut changes = self.durable_changes();
        loop {
            let chosen = self.chosen.notified();
            let Some(answer) = self.read(&ask) else {
                return false;
            };
            if enough(answer) {
                return true;
            }
            tokio::select! {
                () = changes.of(database) => {}
                () = chosen => {}
                () = self.commands.closed() => return false,
            }
        }
    }

    /// Resolves when the network has ended.
    pub(crate) async fn ended(&self) {
        self.commands.closed().await;
    }

    /// Exchanges the acknowledgements that large groups delay, so that both sides know each other's progress when this node stops. Waits
    /// only briefly for the responses.
    pub(crate) async fn exchange_reports(&self) {
        const ROUND_TRIP: Duration = Duration::from_millis(400);
        if self.request(Command::ExchangeReports).await == Some(true) {
            tokio::time::sleep(ROUND_TRIP).await;
        }
    }

    /// Disconnects gracefully and waits for the network to stop.
    pub async fn close(&self) {
        self.request(Command::Close).await;
        self.commands.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use kvdb_proto::replication::status::DatabaseStatus;

    use super::*;

    fn peer(synced: &[bool]) -> PeerStatus {
        let database = |synced: &bool| DatabaseStatus {
            database: DatabaseId([1; 32]),
            synced: *synced,
            feeding: true,
            in_flight: 0,
            needs_snapshot: false,
            below_floor: false,
            disagrees: false,
        };
        PeerStatus {
            peer: PeerId::random(),
            addresses: Vec::new(),
            connected_for: Duration::ZERO,
            outgoing: true,
            agent: String::new(),
            protocol: String::new(),
            syncing: true,
            databases: synced.iter().map(database).collect(),
            round_trip: None,
            misbehaviour: 0,
        }
    }

    #[test]
    fn a_stream_that_breaks_off_in_a_catch_up_does_not_end_it() {
        let mut shared = Shared::default();
        let start = crate::clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(shared.caught_up(start), "nobody is expected");
        shared.behind_at = Some(start);
        assert!(
            !shared.caught_up(at(9)) && shared.caught_up(at(10)),
            "nobody came"
        );
        shared.set_peers(vec![peer(&[true]), peer(&[true, false])], at(20));
        assert!(!shared.caught_up(at(60)));
        shared.set_peers(vec![peer(&[])], at(60));
        assert!(
            !shared.caught_up(at(29)) && shared.caught_up(at(30)),
            "since one was known to have more"
        );
        shared.set_peers(vec![peer(&[true])], at(70));
        shared.set_peers(Vec::new(), at(71));
        assert!(shared.caught_up(at(71)), "the last one had nothing more");
    }
}
