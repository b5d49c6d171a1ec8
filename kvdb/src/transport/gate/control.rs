//! The gate's state, shared with the node's handles.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;

use futures::task::AtomicWaker;
use kvdb_proto::replication::access::{Gatekeeper, Policy};
use libp2p::PeerId;
use parking_lot::Mutex;

/// A [`Gatekeeper`] that wakes the gate when it changes.
#[derive(Debug, Default)]
pub(crate) struct GateControl {
    pub(super) keeper: Mutex<Gatekeeper>,
    changed: AtomicBool,
    waker: AtomicWaker,
    /// A copy of [`Policy::is_read_only`], so that writes take no lock.
    read_only: AtomicBool,
}

impl GateControl {
    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(self.keeper.lock().policy())
    }

    pub(in crate::transport) fn set_policy(&self, policy: Arc<Policy>) {
        self.read_only
            .store(policy.is_read_only(), Ordering::Relaxed);
        self.update(|keeper| keeper.set_policy(policy));
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Gatekeeper)) {
        change(&mut self.keeper.lock());
        self.changed.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Whether there was an update since the last call. The next one wakes the task.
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
