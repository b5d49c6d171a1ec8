//! The gate's state, shared with the node's handles.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::{Duration, Instant};

use crdt::DatabaseId;
use futures::task::AtomicWaker;
use kvdb_proto::WriteError;
use kvdb_proto::replication::access::{Gatekeeper, Policy};
use kvdb_proto::replication::limits::HANDSHAKE_TIMEOUT;
use libp2p::core::transport::Boxed;
use libp2p::{PeerId, Transport as _};
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a sighting stays current. It exceeds the longest delay between two dials, so a peer that keeps dialling stays visible.
const SIGHTING_TIMEOUT: Duration = Duration::from_secs(45);

/// A [`Gatekeeper`] that wakes the gate when it changes.
#[derive(Debug, Default)]
pub(crate) struct GateControl {
    pub(super) keeper: Mutex<Gatekeeper>,
    changed: AtomicBool,
    waker: AtomicWaker,
    paused: watch::Sender<bool>,
    /// Whether any database refuses local writes. If none does, `check_writable` takes no lock.
    read_only: AtomicBool,
    /// The last peer that saw another process with this node's identity.
    pub(crate) twin_witness: Sighting,
    /// The last guest that dialled this node.
    pub(crate) guest: Sighting,
}

/// The peer that most recently caused some event, such as a guest's dial, and the time of that event.
#[derive(Debug, Default)]
pub(crate) struct Sighting(Mutex<Option<SightedPeer>>);

/// A peer, and when it was seen.
#[derive(Debug, Clone, Copy)]
struct SightedPeer {
    peer: PeerId,
    at: Instant,
}

impl Sighting {
    pub(in crate::transport) fn record(&self, peer: PeerId) {
        *self.0.lock() = Some(SightedPeer {
            peer,
            at: Instant::now(),
        });
        crate::idle::note_activity();
    }

    /// The recorded peer, unless the sighting is older than `SIGHTING_TIMEOUT`.
    pub(crate) fn recent(&self) -> Option<PeerId> {
        let SightedPeer { peer, at } = (*self.0.lock())?;
        (at.elapsed() < SIGHTING_TIMEOUT).then_some(peer)
    }
}

impl GateControl {
    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(self.keeper.lock().policy())
    }

    /// Whether the peer has a connection that is not being closed, even as a guest.
    pub(crate) fn is_connected(&self, peer: &PeerId) -> bool {
        self.keeper.lock().is_connected(peer)
    }

    pub(crate) fn may_open_circuit(&self, peer: &PeerId) -> bool {
        self.keeper.lock().may_open_circuit(peer)
    }

    pub(crate) fn set_policy(&self, policy: Arc<Policy>) {
        let read_only = policy.is_read_only() || !policy.rules.groups.read_only.is_empty();
        self.read_only.store(read_only, Ordering::Relaxed);
        self.update(|keeper| keeper.set_policy(policy));
    }

    pub(crate) fn check_writable(&self, database: &DatabaseId) -> Result<(), WriteError> {
        if !self.read_only.load(Ordering::Relaxed) {
            return Ok(());
        }
        let policy = self.policy();
        match policy.rules.groups.read_only.get(database) {
            Some(&cause) => Err(WriteError::NotWriter { cause }),
            None if policy.is_read_only() => Err(WriteError::ReadOnly),
            None => Ok(()),
        }
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.send_replace(paused);
    }

    /// Whether the node still waits for its first access rules.
    pub(crate) fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }

    /// Delays a transport's new connections while the gate is paused. Refusing them would put members into dial backoff.
    pub(in crate::transport) fn pausable<T: Send + 'static>(
        &self,
        transport: Boxed<T>,
    ) -> Boxed<T> {
        let mut paused = self.paused.subscribe();
        let delayed = transport.and_then(move |connection, _| async move {
            let resumed = tokio::time::timeout(HANDSHAKE_TIMEOUT, paused.wait_for(|it| !it));
            match resumed.await {
                Ok(Ok(_)) => Ok(connection),
                _ => Err(io::Error::other(
                    "this node is still loading its access rules",
                )),
            }
        });
        delayed.boxed()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Gatekeeper)) {
        change(&mut self.keeper.lock());
        self.changed.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Whether there was an update since the last call. Registers the task to be woken by the next update.
    pub(super) fn take_changed(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.changed.swap(false, Ordering::Acquire)
    }
}

/// Keeps a guest connected until it is dropped; see [`Node::pin_connection`](crate::Node::pin_connection).
#[derive(Debug)]
#[must_use = "the connection is pinned only while this value lives"]
pub struct ConnectionPin(Arc<GateControl>, PeerId);

impl ConnectionPin {
    pub(crate) fn new(control: Arc<GateControl>, peer: PeerId) -> Self {
        control.update(|keeper| keeper.pin(peer));
        Self(control, peer)
    }
}

impl Drop for ConnectionPin {
    fn drop(&mut self) {
        self.0.update(|keeper| keeper.unpin(self.1));
    }
}
