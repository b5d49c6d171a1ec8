//! Compares this node's clock with its peers'. A fleet member leaves that to its heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use crdt::{DatabaseId, WallTime};
use futures::future::{BoxFuture, join_all};
use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use kvdb_proto::clock::PROTOCOL;
use kvdb_proto::limits::CLOCK_TOLERANCE_MS;
use kvdb_proto::replication::access::LocalRole;
use libp2p::PeerId;
use libp2p_stream::OpenStreamError;
use tokio::time::timeout;

use crate::clock::{self, system_time, wall_time};
use crate::engine::shared::Shared;
use crate::transport::NetHandle;

/// How long a peer may take to respond, and this node to merge its blocks.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Time between comparisons, and how many peers each asks.
const INTERVAL: Duration = Duration::from_secs(30);
const SAMPLES: usize = 4;
/// Time between searches for a peer until one has responded, and for a jump of the system clock.
const POLL: Duration = Duration::from_secs(1);

/// Asks the fleet whether this member may delete a database's expired values. `None` means that the database is not the fleet's.
pub type ExpiryCheck = Box<dyn Fn(DatabaseId) -> BoxFuture<'static, Option<bool>> + Send + Sync>;

/// What a node knows about other clocks.
#[derive(Default)]
pub(crate) struct Clocks {
    pub(crate) fleet: parking_lot::RwLock<Option<Arc<ExpiryCheck>>>,
    /// How many milliseconds the system clock was ahead of the peers' at the last comparison.
    ahead_ms: AtomicI64,
}

impl std::fmt::Debug for Clocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clocks")
    }
}

/// A peer's time. `Ok(None)` if it is too old to tell.
async fn ask(net: &NetHandle, peer: PeerId) -> Result<Option<WallTime>, ()> {
    let exchange = async {
        let mut stream = match net.streams().negotiate(peer, PROTOCOL).await {
            Err(OpenStreamError::UnsupportedProtocol(_)) => return Ok(None),
            stream => stream.map_err(drop)?,
        };
        let mut time = [0; 8];
        stream.read_exact(&mut time).await.map_err(drop)?;
        Ok(Some(WallTime(u64::from_be_bytes(time))))
    };
    timeout(TIMEOUT, exchange).await.map_err(drop)?
}

fn ahead_of(time: WallTime) -> i64 {
    system_time().0.wrapping_sub(time.0).cast_signed()
}

impl Clocks {
    /// How many milliseconds the system clock is ahead of the other nodes'.
    pub(crate) fn ahead_ms(&self) -> i64 {
        match *self.fleet.read() {
            Some(_) => clock::reference().map_or(0, ahead_of),
            None => self.ahead_ms.load(Relaxed),
        }
    }

    /// The health message for a node that is not a member, if its clock is off.
    pub(crate) fn problem(&self) -> Option<String> {
        let ahead = self.ahead_ms.load(Relaxed);
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        let seconds = ahead.unsigned_abs() / 1_000;
        (ahead.unsigned_abs() > CLOCK_TOLERANCE_MS).then(|| {
            format!("this node's clock is {seconds} s {side} its peers'; synchronize the clocks")
        })
    }

    /// Serves and compares clocks until it is aborted.
    pub(crate) async fn run(self: Arc<Self>, net: Option<NetHandle>) {
        let Some((incoming, net)) =
            net.and_then(|net| Some((net.streams().accept(PROTOCOL)?, net)))
        else {
            return;
        };
        let serve = incoming.for_each_concurrent(64, |(_, mut stream)| async move {
            let respond = async {
                stream.write_all(&wall_time().0.to_be_bytes()).await?;
                stream.close().await
            };
            // The peer treats a failure as no response.
            drop(timeout(TIMEOUT, respond).await);
        });
        tokio::join!(serve, self.compare(&net));
    }

    async fn compare(&self, net: &NetHandle) {
        let mut last: Option<(std::time::Instant, WallTime)> = None;
        while self.fleet.read().is_none() {
            let is_current = last.is_some_and(|(at, time)| {
                let elapsed = i64::try_from(at.elapsed().as_millis()).unwrap_or(i64::MAX);
                at.elapsed() < INTERVAL && ahead_of(time).abs_diff(elapsed) <= CLOCK_TOLERANCE_MS
            });
            if !is_current && self.sample(net).await {
                last = Some((clock::now(), system_time()));
            }
            tokio::time::sleep(POLL).await;
        }
        self.ahead_ms.store(0, Relaxed);
    }

    /// Returns whether any peer responded.
    async fn sample(&self, net: &NetHandle) -> bool {
        let policy = net.gate.policy();
        let peers = net.peers().into_iter().map(|it| it.peer);
        let peers = peers
            .filter(|peer| policy.counts_as_copy(peer))
            .take(SAMPLES);
        let offset = async |peer| Ok::<_, ()>(ask(net, peer).await?.map(ahead_of));
        let responses: Vec<_> = join_all(peers.map(offset))
            .await
            .into_iter()
            .flatten()
            .collect();
        // One wrong peer among several must not make this clock look wrong.
        let ahead = responses
            .iter()
            .flatten()
            .min_by_key(|it| it.unsigned_abs());
        self.ahead_ms.store(ahead.copied().unwrap_or(0), Relaxed);
        // An edge replica's peers are members, which respond with the fleet's time.
        if let Some(ahead) = ahead.filter(|_| policy.rules.role != LocalRole::Full) {
            clock::set_reference(Some(WallTime(
                system_time()
                    .0
                    .saturating_add_signed(ahead.saturating_neg()),
            )));
        }
        !responses.is_empty()
    }

    /// The response to [`kvdb_proto::expiry::CleanupAction::Consult`].
    pub(crate) async fn consult(
        &self,
        (me, net): (PeerId, Option<&NetHandle>),
        database: DatabaseId,
        shared: &Shared,
    ) -> Option<WallTime> {
        let now = wall_time();
        let fleet = self.fleet.read().clone();
        if let Some(fleet) = fleet
            && let Some(allowed) = fleet(database).await
        {
            return allowed.then_some(now);
        }
        let Some(net) = net else { return Some(now) };
        let policy = net.gate.policy();
        let mut peers = net.durable(database).await;
        peers.retain(|(peer, _)| *peer != me && policy.counts_as_copy(peer));
        if peers.is_empty() {
            // Peers that are away may have extended the values.
            return net.holders(database).await.is_empty().then_some(now);
        }
        let mut horizon = now;
        for time in join_all(peers.iter().map(|(peer, _)| ask(net, *peer))).await {
            horizon = horizon.min(time.ok()?.unwrap_or(now));
        }
        let merged = shared.vv();
        for (replica, seq) in peers
            .iter()
            .flat_map(|(_, vv)| vv.beyond(&merged).iter().collect::<Vec<_>>())
        {
            shared
                .wait_for(&crdt::Dot { replica, seq }, TIMEOUT)
                .await
                .ok()?;
        }
        Some(horizon)
    }
}
