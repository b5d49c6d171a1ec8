//! Compares this node's clock with its peers'. An edge replica takes its time from them; a member has its own protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use crdt::{DatabaseId, VersionVector, WallTime};
use futures::future::{BoxFuture, join_all};
use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use kvdb_proto::clock::PROTOCOL;
use kvdb_proto::clock::internal::{Offset, Terms};
use kvdb_proto::limits::{CLOCK_TOLERANCE_MS, EXPIRY_PATIENCE};
use libp2p::PeerId;
use tokio::time::timeout;

use crate::clock::{self, Clock, system_time};
use crate::engine::shared::Shared;
use crate::transport::{NetHandle, OpenError};

/// How long a peer may take to respond, and this node to merge its blocks.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Time between clock comparisons, initially and while the clocks differ. Each comparison asks up to `SAMPLES` peers.
const INTERVAL: Duration = Duration::from_secs(30);
const SAMPLES: usize = 4;
/// The interval doubles up to this limit. Rare comparisons suffice, because a node notices a jump of its own clock, and an edge replica
/// learns a new offset from its regular polls.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
/// How often the node checks for a jump of the system clock, and retries a comparison to which no peer has responded.
const POLL: Duration = Duration::from_secs(1);
/// Replaces `POLL` while an edge replica does not know the fleet's time.
const URGENT_POLL: Duration = Duration::from_millis(100);

/// Asks the fleet whether this member may delete a database's expired values. `None` means that the database is not the fleet's.
pub type ExpiryCheck = Box<dyn Fn(DatabaseId) -> BoxFuture<'static, Option<bool>> + Send + Sync>;

/// A node's own clock, and its skew relative to other nodes.
#[derive(Default)]
pub(crate) struct Clocks {
    pub(crate) own: Clock,
    pub(crate) setbacks: clock::setbacks::SavedSetbacks,
    pub(crate) fleet: parking_lot::RwLock<Option<Arc<ExpiryCheck>>>,
    /// How many milliseconds the system clock was ahead of the peers' at the last comparison.
    ahead_ms: AtomicI64,
    /// How many milliseconds the time by which values expire was ahead of the peers', because the offsets differed.
    shift_ms: AtomicI64,
    pub(crate) role_changed: tokio::sync::Notify,
}

impl std::fmt::Debug for Clocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clocks")
    }
}

/// Requests a peer's time. `Ok(None)` if the peer's release does not support the clock protocol.
pub(super) async fn ask(net: &NetHandle, peer: PeerId) -> Result<Option<WallTime>, ()> {
    Ok(ask_with_offset(net, peer).await?.map(|(time, _)| time))
}

/// The time that a replica has reported.
#[derive(Debug)]
struct ReportedTime {
    asked: std::time::Instant,
    time: WallTime,
}

/// Caches the times that edge replicas have reported, so that a member does not query them over a metered link in every cleanup pass. A
/// stale time only delays deletions, which are then batched into one block.
#[derive(Debug)]
pub(super) struct ReplicaTimes {
    max_age: Duration,
    known: parking_lot::Mutex<BTreeMap<PeerId, ReportedTime>>,
}

impl ReplicaTimes {
    /// Entries expire early enough that the responsible holder still deletes expired values before the other holders step in.
    pub(super) fn new(grace: Duration) -> Self {
        Self {
            max_age: grace.saturating_mul(EXPIRY_PATIENCE / 2),
            known: parking_lot::Mutex::default(),
        }
    }

    /// A lower bound of the replica's clock, from the cache or else from the replica.
    pub(super) async fn get(&self, net: &NetHandle, peer: PeerId) -> Option<WallTime> {
        let now = clock::now();
        let is_recent = |at| now.duration_since(at) < self.max_age;
        if let Some(known) = self
            .known
            .lock()
            .get(&peer)
            .filter(|it| is_recent(it.asked))
        {
            return Some(known.time);
        }
        let time = ask(net, peer).await.ok()??;
        let mut known = self.known.lock();
        known.retain(|_, it| is_recent(it.asked));
        known.insert(peer, ReportedTime { asked: now, time });
        Some(time)
    }
}

async fn ask_with_offset(net: &NetHandle, peer: PeerId) -> Result<Option<(WallTime, Offset)>, ()> {
    let exchange = async {
        let mut stream = match net.streams().negotiate(peer, PROTOCOL).await {
            Err(OpenError::Unsupported(_)) => return Ok(None),
            stream => stream.map_err(drop)?,
        };
        let mut time = [0; 8];
        stream.read_exact(&mut time).await.map_err(drop)?;
        let mut offset = [0; 8];
        let offset = match stream.read_exact(&mut offset).await {
            Ok(()) => i64::from_be_bytes(offset),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => 0,
            Err(_) => return Err(()),
        };
        Ok(Some((WallTime(u64::from_be_bytes(time)), Offset(offset))))
    };
    timeout(TIMEOUT, exchange).await.map_err(drop)?
}

async fn respond(mut stream: impl futures::AsyncWrite + Unpin, own: Clock) {
    if own.known().is_none() {
        return;
    }
    let response = [own.current().0.to_be_bytes(), own.offset().0.to_be_bytes()];
    let respond = async {
        stream.write_all(response.as_flattened()).await?;
        stream.close().await
    };
    // The peer treats a failure as no response.
    drop(timeout(TIMEOUT, respond).await);
}

fn ahead_of(time: WallTime) -> i64 {
    system_time().0.wrapping_sub(time.0).cast_signed()
}

impl Clocks {
    /// How many milliseconds the system clock is ahead of the other nodes'.
    pub(crate) fn ahead_ms(&self) -> i64 {
        match *self.fleet.read() {
            Some(_) => ahead_of(self.own.current()).saturating_sub(self.own.offset().0),
            None => self.ahead_ms.load(Relaxed),
        }
    }

    /// The health message for a node that is not a member, if its clock is off.
    pub(crate) fn problem(&self) -> Option<String> {
        let describe = |ahead: &AtomicI64| {
            let ahead = ahead.load(Relaxed);
            let side = if ahead > 0 { "ahead of" } else { "behind" };
            let seconds = ahead.unsigned_abs() / 1_000;
            (ahead.unsigned_abs() > CLOCK_TOLERANCE_MS).then(|| format!("{seconds} s {side}"))
        };
        if let Some(error) = describe(&self.ahead_ms) {
            return Some(format!(
                "this node's clock is {error} its peers'; synchronize the clocks"
            ));
        }
        describe(&self.shift_ms).map(|error| {
            format!("this node's time is {error} that of its peers' fleet, so lifetimes differ by as much; join the fleet as a member or an edge replica")
        })
    }

    /// Saves, serves and compares clocks until it is aborted.
    pub(crate) async fn run(self: Arc<Self>, net: Option<NetHandle>) {
        tokio::join!(clock::saved::run(self.own.clone()), self.exchange(net));
    }

    async fn exchange(&self, net: Option<NetHandle>) {
        let Some((incoming, net)) =
            net.and_then(|net| Some((net.streams().accept_queued(PROTOCOL)?, net)))
        else {
            return;
        };
        let own = self.own.clone();
        let serve =
            incoming.for_each_concurrent(64, move |(_, stream)| respond(stream, own.clone()));
        tokio::join!(serve, self.compare(&net));
    }

    async fn compare(&self, net: &NetHandle) {
        let mut last: Option<(std::time::Instant, WallTime)> = None;
        let mut interval = INTERVAL;
        while self.fleet.read().is_none() {
            let has_jumped = last.is_some_and(|(at, time)| {
                let elapsed = i64::try_from(at.elapsed().as_millis()).unwrap_or(i64::MAX);
                ahead_of(time).abs_diff(elapsed) > CLOCK_TOLERANCE_MS
            });
            let is_due = has_jumped || last.is_none_or(|(at, _)| at.elapsed() >= interval);
            let is_doubted = self.own.known().is_none();
            // All members share one time, so a routine drift check asks only one of them. This saves traffic on an edge replica's link,
            // which may be metered.
            let is_routine = self.own.is_edge() && !is_doubted && !has_jumped;
            if (is_doubted || is_due)
                && ((is_routine && self.sample(net, 1).await) || self.sample(net, SAMPLES).await)
            {
                last = Some((clock::now(), system_time()));
                // Compare again soon after a jump: the members' clocks may have been set too, and their offset changes a moment later.
                interval = if has_jumped {
                    POLL
                } else if self.own.is_edge() || self.problem().is_none() {
                    (interval * 2).min(MAX_INTERVAL)
                } else {
                    crate::idle::note_activity();
                    (interval * 2).min(INTERVAL)
                };
            }
            tokio::select! {
                () = crate::idle::pause(if is_doubted { URGENT_POLL } else { POLL }) => {}
                () = self.role_changed.notified() => {}
            }
        }
        self.ahead_ms.store(0, Relaxed);
        self.shift_ms.store(0, Relaxed);
    }

    /// Compares clocks with up to `count` peers, and returns whether any responded.
    async fn sample(&self, net: &NetHandle, count: usize) -> bool {
        let policy = net.gate.policy();
        let peers = net.peers().into_iter().map(|it| it.peer);
        let peers = peers.filter(|peer| policy.counts_as_copy(peer)).take(count);
        let compare = |peer| async move {
            let response = ask_with_offset(net, peer).await?;
            Ok::<_, ()>(response.map(|(time, offset)| (ahead_of(time), offset)))
        };
        let responses: Vec<_> = join_all(peers.map(compare))
            .await
            .into_iter()
            .flatten()
            .collect();
        // Use the smallest skew, so that one peer with a wrong clock does not make this node's clock look wrong.
        let ahead = responses
            .iter()
            .flatten()
            .map(|(ahead, offset)| ahead.saturating_sub(offset.0))
            .min_by_key(|it| it.unsigned_abs());
        self.ahead_ms.store(ahead.unwrap_or(0), Relaxed);
        // A standalone node only reports a differing offset. It must not adopt one, because it admits any peer.
        let shifts = responses.iter().flatten().filter(|_| !self.own.is_edge());
        let shifts = shifts.map(|(_, offset)| offset.0.saturating_sub(self.own.offset().0));
        let shift = shifts.max_by_key(|it| it.unsigned_abs());
        self.shift_ms.store(shift.unwrap_or(0), Relaxed);
        // An edge replica adopts the latest time that a member reports, because network delay only makes a time look earlier. Members of
        // release 0.2.0 report no time, which leaves the system clock's.
        if self.own.is_edge() && !responses.is_empty() {
            let least = responses.iter().flatten().min_by_key(|(ahead, _)| *ahead);
            let (least, offset) = least.copied().unwrap_or_default();
            let time = system_time()
                .0
                .saturating_add_signed(least.saturating_neg());
            let holdback = None;
            self.own
                .set(Some(WallTime(time)), Terms { offset, holdback });
        }
        !responses.is_empty()
    }
}

/// The earliest time among this node and the connected copies of a database; `None` if one does not respond.
pub(super) async fn earliest(
    net: &NetHandle,
    database: DatabaseId,
    now: WallTime,
) -> Option<WallTime> {
    let mut peers = net.durable(database).await;
    peers.retain(|(peer, _)| *peer != net.peer_id());
    if peers.is_empty() && !net.holders(database).await.is_empty() {
        // No known peer is connected to confirm this node's clock, so treat nothing as expired.
        return Some(WallTime(0));
    }
    let times = join_all(peers.iter().map(|(peer, _)| ask(net, *peer))).await;
    times.into_iter().try_fold(now, |least, time| {
        Some(least.min(time.ok()?.unwrap_or(now)))
    })
}

/// Waits until this node has merged a peer's blocks.
pub(super) async fn catch_up(shared: &Shared, peer: &VersionVector) -> Option<()> {
    let missing: Vec<_> = peer.beyond(&shared.vv()).iter().collect();
    for (replica, seq) in missing {
        let dot = crdt::Dot { replica, seq };
        shared.wait_for(&dot, TIMEOUT).await.ok()?;
    }
    Some(())
}
