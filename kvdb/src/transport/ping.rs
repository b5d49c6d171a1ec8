//! libp2p's ping protocol, with an interval that grows with the number of connections.
//!
//! libp2p-ping has one fixed interval, but a peer's older connections must answer within seconds when it connects again.
//! Between standalone peers, the interval applies only while the connection is in use; [`IdlePings`] schedules the other pings.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use kvdb_proto::discovery::limits::{
    MAX_PING_INTERVAL, PING_INTERVAL, PING_TIMEOUT, UNACKNOWLEDGED_TIMEOUT,
};
use kvdb_proto::replication::access::{Access, LocalRole};
use kvdb_proto::replication::internal::IdlePings;
use kvdb_proto::replication::wire::{Frame, HaveKind};
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId, Stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::gate::GateControl;
use super::links::{Link, Links};

const PROTOCOL: &str = "/ipfs/ping/1.0.0";
/// Connections that are pinged in each [`PING_INTERVAL`].
const PINGS_PER_INTERVAL: u32 = 3;
/// Inbound streams served per peer: one for each connection that it may have.
const STREAMS_PER_PEER: usize = 4;

/// The interval at which an edge replica pings members. NAT routers keep a UDP mapping for 30 s.
const EDGE_INTERVAL: Duration = Duration::from_secs(25);
/// The interval at which a member pings edge replicas.
const MEMBER_INTERVAL: Duration = Duration::from_secs(300);
/// The longest that an edge replica's send interval can postpone a ping over TCP. HAProxy's usual idle timeout is 50 s.
pub(super) const MAX_EDGE_SILENCE: Duration = Duration::from_secs(40);
/// The ping timeout between an edge replica and a member. It is long because a ping may queue behind data on a slow link.
const EDGE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long the connections to one peer are pinged quickly once there are several, so that discovery can find the dead ones.
const COMPARISON: Duration = Duration::from_secs(10);

/// Sorts by peer first, so that a peer's connections form a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PingKey {
    peer: PeerId,
    id: ConnectionId,
}

/// The outcome of a ping.
#[derive(Clone, Copy)]
pub(super) struct Pong {
    pub(super) peer: PeerId,
    pub(super) connection: ConnectionId,
    /// The round-trip time, or `None` if the connection has stopped responding.
    pub(super) time: Option<Duration>,
}

/// Pings every connection. Dropping it ends all tasks.
pub(super) struct Pinger {
    /// Each connection's ping interval; `None` while its peer has several connections. Dropping a sender ends that connection's task.
    intervals: BTreeMap<PingKey, watch::Sender<Option<Duration>>>,
    idle: Arc<Idle>,
    sender: mpsc::Sender<Pong>,
    pub(super) pongs: mpsc::Receiver<Pong>,
    _server: JoinSet<()>,
}

impl Pinger {
    pub(super) fn new(links: &Links, gate: Arc<GateControl>) -> Self {
        let (sender, pongs) = mpsc::channel(64);
        let idle = Arc::new(Idle {
            connections: Mutex::default(),
            started: Instant::now(),
            gate,
        });
        let schedules = Arc::clone(&idle);
        let server = answer_pings(links, move |peer| schedules.received(peer));
        Self {
            intervals: BTreeMap::new(),
            idle,
            sender,
            pongs,
            _server: server,
        }
    }

    /// Starts pinging a new connection. The peer's older connections are pinged at once too, because they count as dead if newer ones keep
    /// responding before them.
    pub(super) fn connected(&mut self, peer: PeerId, id: ConnectionId, link: Link, is_quic: bool) {
        for (_, older) in self.intervals.iter().filter(|(key, _)| key.peer == peer) {
            older.send_replace(None);
        }
        let (interval, receiver) = watch::channel(Some(PING_INTERVAL));
        let key = PingKey { peer, id };
        self.intervals.insert(key, interval);
        self.update_intervals();
        let connection = Connection {
            is_quic,
            ..Connection::default()
        };
        self.idle.connections.lock().insert(key, connection);
        let policy = self.idle.gate.policy();
        let edge_interval = match (policy.rules.role, policy.of(&peer)) {
            (LocalRole::Full, Access::Replica { .. }) => Some(MEMBER_INTERVAL),
            (LocalRole::Full, _) | (_, Access::Replica { .. }) => None,
            _ => Some(EDGE_INTERVAL),
        };
        let schedule = Schedule {
            idle: Arc::clone(&self.idle),
            interval: receiver,
            edge_interval,
            timeout: match edge_interval {
                Some(_) => EDGE_TIMEOUT,
                // The timeout can be shorter, because QUIC streams have no head-of-line blocking.
                None if is_quic => UNACKNOWLEDGED_TIMEOUT,
                None => PING_TIMEOUT,
            },
        };
        crate::task::spawn(run(link, key, schedule, self.sender.clone()));
    }

    pub(super) fn closed(&mut self, peer: PeerId, id: ConnectionId) {
        let key = PingKey { peer, id };
        self.intervals.remove(&key);
        self.idle.connections.lock().remove(&key);
        self.update_intervals();
    }

    /// Marks a peer's connections as in use if the frame requires a response, so that they leave the idle ping schedule.
    pub(super) fn sending(&self, peer: PeerId, frame: &Frame) {
        if let Frame::Blocks { .. }
        | Frame::Have {
            kind: HaveKind::Question,
            ..
        } = frame
        {
            for (_, connection) in self.idle.connections.lock().range_mut(keys_of(peer)) {
                if connection.pings.used() {
                    connection.changed.notify_one();
                }
            }
        }
    }

    /// Postpones an edge replica's next ping to a member, because the member's acknowledgement already proves that the link is alive.
    pub(super) fn heard(&self, peer: PeerId, send_interval: Duration) {
        for (_, connection) in self.idle.connections.lock().range_mut(keys_of(peer)) {
            let longest = if connection.is_quic {
                EDGE_INTERVAL
            } else {
                MAX_EDGE_SILENCE
            };
            connection.silent_until =
                Some(Instant::now() + send_interval.clamp(EDGE_INTERVAL, longest));
        }
    }

    /// Records that the peer's link transferred data at `at`. This postpones the ping timeout, since pings may queue behind that data.
    pub(super) fn link_moved(&self, peer: PeerId, at: Instant) {
        for (_, connection) in self.idle.connections.lock().range_mut(keys_of(peer)) {
            connection.moved_at = Some(at);
        }
    }

    /// See [`IdlePings::observed_at`].
    pub(super) fn observed_at(
        &self,
        peer: PeerId,
        id: ConnectionId,
        observed: &Multiaddr,
        own: &[IpAddr],
    ) {
        let key = PingKey { peer, id };
        if let Some(connection) = self.idle.connections.lock().get_mut(&key) {
            connection.pings.observed_at(observed, own);
        }
    }

    /// Pings every connection now, since its other end may have closed it while this host was offline.
    pub(super) fn ping_all(&self) {
        self.intervals
            .values()
            .for_each(|interval| interval.send_modify(|_| {}));
    }

    /// Makes all connections re-evaluate their idle schedule, since a connected peer may have become a member.
    pub(super) fn policy_changed(&self) {
        for connection in self.idle.connections.lock().values() {
            connection.changed.notify_one();
        }
    }

    /// Recomputes the ping intervals from the number of connections. A connection whose interval shrinks to the minimum is pinged at once.
    fn update_intervals(&self) {
        let count = u32::try_from(self.intervals.len()).unwrap_or(u32::MAX);
        let usual =
            (PING_INTERVAL * (count / PINGS_PER_INTERVAL)).clamp(PING_INTERVAL, MAX_PING_INTERVAL);
        let all: Vec<_> = self.intervals.iter().collect();
        for same_peer in all.chunk_by(|(a, _), (b, _)| a.peer == b.peer) {
            let new = (same_peer.len() == 1).then_some(usual);
            for (_, interval) in same_peer {
                interval.send_if_modified(|old| {
                    std::mem::replace(old, new) > new && new <= Some(PING_INTERVAL)
                });
            }
        }
    }
}

fn keys_of(peer: PeerId) -> RangeInclusive<PingKey> {
    let key = |id| PingKey {
        peer,
        id: ConnectionId::new_unchecked(id),
    };
    key(0)..=key(usize::MAX)
}

/// The idle schedules, shared with the tasks that send and answer pings.
struct Idle {
    connections: Mutex<BTreeMap<PingKey, Connection>>,
    started: Instant,
    gate: Arc<GateControl>,
}

#[derive(Default)]
struct Connection {
    pings: IdlePings,
    /// Notified when the next ping may be due earlier.
    changed: Arc<Notify>,
    /// See [`Pinger::link_moved`].
    moved_at: Option<Instant>,
    is_quic: bool,
    /// See [`Pinger::heard`].
    silent_until: Option<Instant>,
}

impl Idle {
    /// The start of a ping's timeout: when the first unanswered ping was sent, or when the link last transferred data if that is later.
    fn silent_since(&self, key: PingKey, unanswered: Instant) -> Instant {
        let moved_at = self.connections.lock().get(&key).and_then(|it| it.moved_at);
        moved_at.map_or(unanswered, |at| at.max(unanswered))
    }

    fn sent(&self, key: PingKey) {
        if let Some(connection) = self.connections.lock().get_mut(&key) {
            let now = self.started.elapsed();
            connection.pings.sent(now, rand::random());
        }
    }

    /// Records an inbound ping on all of the peer's connections, because a stream does not identify its connection. The two nodes take
    /// turns pinging, and each pings every connection on its turn.
    fn received(&self, peer: PeerId) {
        for (_, connection) in self.connections.lock().range_mut(keys_of(peer)) {
            connection.pings.received(self.started.elapsed());
        }
    }

    /// When an idle connection's next ping is due; `None` if it is due already or the idle schedule does not apply.
    fn due(&self, key: PingKey) -> Option<(Instant, Arc<Notify>)> {
        let policy = self.gate.policy();
        if !policy.is_standalone_link(&key.peer) && *policy.of(&key.peer) != Access::Relay {
            return None;
        }
        let connections = self.connections.lock();
        let connection = connections.get(&key)?;
        let due = self.started + connection.pings.due(connections.len())?;
        (due > Instant::now()).then(|| (due, Arc::clone(&connection.changed)))
    }

    /// Waits for as long as acknowledgements keep postponing the next ping, and returns whether any did.
    async fn wait_for_silence(&self, key: PingKey) -> bool {
        let next = || self.connections.lock().get_mut(&key)?.silent_until.take();
        let mut has_waited = false;
        while let Some(at) = next() {
            tokio::time::sleep_until(at).await;
            has_waited = true;
        }
        has_waited
    }

    /// Waits for as long as the connection needs no ping.
    async fn wait(&self, key: PingKey) {
        while let Some((due, changed)) = self.due(key) {
            // After a timeout or a notification alike, the loop checks the schedule again.
            let _ = timeout_at(due, changed.notified()).await;
        }
    }
}

struct Schedule {
    idle: Arc<Idle>,
    interval: watch::Receiver<Option<Duration>>,
    /// Replaces the interval between an edge replica and a member, whose link may be metered.
    edge_interval: Option<Duration>,
    timeout: Duration,
}

async fn run(link: Link, key: PingKey, mut schedule: Schedule, pongs: mpsc::Sender<Pong>) {
    let mut stream = None;
    let mut unanswered = None;
    let mut changed_at = Instant::now();
    let mut origin = schedule.idle.started;
    loop {
        schedule.idle.sent(key);
        let sent = *unanswered.get_or_insert_with(Instant::now);
        let deadline = || schedule.idle.silent_since(key, sent) + schedule.timeout;
        let mut exchange = Box::pin(ping(&link, &mut stream));
        let time = loop {
            match timeout_at(deadline(), &mut exchange).await {
                Ok(time) => break time,
                Err(_) if Instant::now() < deadline() => {}
                // Allow a grace period, since this process may have been suspended itself.
                Err(_) => break timeout(PING_INTERVAL, &mut exchange).await.ok().flatten(),
            }
        };
        drop(exchange);
        unanswered.take_if(|_| time.is_some());
        if time.is_some() || Instant::now() >= deadline() {
            let pong = Pong {
                peer: key.peer,
                connection: key.id,
                time,
            };
            // Fails only if the network has ended.
            let _ = pongs.send(pong).await;
        }
        let usual = schedule.interval.borrow().filter(|_| time.is_some());
        let may_idle = time.is_some() && (usual.is_some() || changed_at.elapsed() >= COMPARISON);
        let edge_interval = schedule.edge_interval.filter(|_| may_idle);
        let interval = edge_interval.or(usual).unwrap_or(PING_INTERVAL);
        let pause = async {
            let round = sleep(until_next_round(origin.elapsed(), interval));
            if may_idle {
                // Wait for the idle schedule first, so that an idle node does not wake up for the round.
                schedule.idle.wait(key).await;
            }
            round.await;
            if usual.is_some() && schedule.idle.wait_for_silence(key).await {
                origin = Instant::now();
            }
            if may_idle {
                schedule.idle.wait(key).await;
            }
        };
        tokio::select! {
            biased;
            changed = schedule.interval.changed() => match changed {
                Ok(()) => changed_at = Instant::now(),
                Err(_) => return,
            },
            () = pause => {}
        }
    }
}

/// The time until the next multiple of `interval`. This aligns the pings of all connections, so that an idle node wakes up only once.
fn until_next_round(elapsed: Duration, interval: Duration) -> Duration {
    let phase = elapsed.as_millis() % interval.as_millis().max(1);
    interval.saturating_sub(Duration::from_millis(phase.try_into().unwrap_or(0)))
}

/// Sends one ping and returns its round-trip time. The stream is kept for reuse only if the peer responds.
async fn ping(link: &Link, kept: &mut Option<Stream>) -> Option<Duration> {
    let mut stream = match kept.take() {
        Some(stream) => stream,
        None => link.open(PROTOCOL).await.ok()?,
    };
    let payload = rand::random::<[u8; 32]>();
    let mut echo = [0; 32];
    stream.write_all(&payload).await.ok()?;
    stream.flush().await.ok()?;
    let sent = Instant::now();
    stream.read_exact(&mut echo).await.ok()?;
    (echo == payload).then(|| {
        *kept = Some(stream);
        sent.elapsed()
    })
}

/// Responds to pings and calls `received` for each, until the returned set is dropped.
pub(super) fn answer_pings(
    links: &Links,
    received: impl Fn(PeerId) + Clone + Send + 'static,
) -> JoinSet<()> {
    let mut server = JoinSet::new();
    if let Some(incoming) = links.listen(PROTOCOL) {
        server.spawn(serve(incoming, received));
    }
    server
}

async fn serve(
    mut incoming: mpsc::Receiver<(PeerId, Stream)>,
    received: impl Fn(PeerId) + Clone + Send + 'static,
) {
    let mut tasks: Vec<(PeerId, JoinHandle<Option<()>>)> = Vec::new();
    while let Some((peer, stream)) = incoming.recv().await {
        tasks.retain(|(_, task)| !task.is_finished());
        let same_peer = tasks.iter().rev().filter(|(other, _)| *other == peer);
        same_peer
            .skip(STREAMS_PER_PEER - 1)
            .for_each(|(_, task)| task.abort());
        tasks.push((peer, tokio::spawn(echo(stream, peer, received.clone()))));
    }
}

async fn echo(mut stream: Stream, peer: PeerId, received: impl Fn(PeerId)) -> Option<()> {
    let mut payload = [0; 32];
    loop {
        stream.read_exact(&mut payload).await.ok()?;
        received(peer);
        stream.write_all(&payload).await.ok()?;
        stream.flush().await.ok()?;
    }
}
