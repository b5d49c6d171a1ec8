//! One task for the state machines of a node and its connections to members.
//!
//! A block passes from the socket to the store's queue, and an acknowledgement to its caller, without waking another thread. Other
//! peers' connections have their own tasks, so that their encryption and verification use all cores and do not delay the members.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt as _;
use futures::future::{AbortHandle, BoxFuture, abortable};
use kvdb_proto::replication::access::{Access, Policy};
use libp2p::PeerId;
use parking_lot::RwLock;
use tokio::sync::mpsc;

/// Runs several futures, called parts, on one task, and polls them in the order in which they become ready. A part must not block.
#[derive(Debug, Clone)]
pub struct EventLoop {
    queue: mpsc::UnboundedSender<Ready>,
    policy: Arc<RwLock<Arc<Policy>>>,
}

/// An entry in the loop's run queue. Each part is queued at most once.
enum Ready {
    New(BoxFuture<'static, ()>, mpsc::UnboundedSender<Ready>),
    Woken(u64),
}

struct Signal {
    part: u64,
    is_queued: AtomicBool,
    queue: mpsc::UnboundedSender<Ready>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            // Fails only if the runtime has stopped.
            drop(self.queue.send(Ready::Woken(self.part)));
        }
    }
}

impl EventLoop {
    /// Spawns the loop, which ends once all its parts have finished and all handles are dropped.
    pub(super) fn start() -> Self {
        let (queue, ready) = mpsc::unbounded_channel();
        crate::task::spawn(run(ready));
        Self {
            queue,
            policy: Arc::default(),
        }
    }

    pub(super) fn set_policy(&self, policy: Arc<Policy>) {
        *self.policy.write() = policy;
    }

    /// Runs a part until it ends or panics.
    pub fn add(&self, part: BoxFuture<'static, ()>) {
        drop(self.queue.send(Ready::New(part, self.queue.clone())));
    }

    /// Runs a future that serves a peer's connection. It starts in its own task, and moves into the loop once the peer is a member.
    pub fn serve(
        &self,
        peer: PeerId,
        part: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let (part, handle) = abortable(part);
        let this = self.clone();
        let mut part = part.map(drop).boxed();
        crate::task::spawn(async move {
            let is_member = poll_fn(|cx| {
                if this.policy.read().rules.peers.get(&peer) == Some(&Access::Member) {
                    return Poll::Ready(true);
                }
                part.poll_unpin(cx).map(|()| false)
            });
            if is_member.await {
                this.add(part);
            }
        });
        handle
    }
}

/// Polls the parts as they are woken. `FuturesUnordered` does not suit: it would reschedule the task whenever one part wakes another, and
/// keep polling after the task's cooperative budget is spent.
async fn run(mut ready: mpsc::UnboundedReceiver<Ready>) {
    let mut parts = BTreeMap::new();
    let mut last = 0;
    while let Some(next) = ready.recv().await {
        let number = match next {
            Ready::Woken(number) => number,
            Ready::New(part, queue) => {
                last += 1;
                let signal = Arc::new(Signal {
                    part: last,
                    is_queued: true.into(),
                    queue,
                });
                parts.insert(last, (part, Waker::from(Arc::clone(&signal)), signal));
                last
            }
        };
        if let Some((part, waker, signal)) = parts.get_mut(&number) {
            signal.is_queued.swap(false, Ordering::AcqRel);
            let poll = || part.poll_unpin(&mut Context::from_waker(waker));
            if !matches!(catch_unwind(AssertUnwindSafe(poll)), Ok(Poll::Pending)) {
                parts.remove(&number);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::{coop::consume_budget, id};

    use super::*;

    #[tokio::test]
    async fn part_moves_in_with_its_member_and_outlasts_busy_and_panicking_parts() {
        let event_loop = EventLoop::start();
        let peer = PeerId::random();
        event_loop.add(Box::pin(async {
            loop {
                consume_budget().await;
            }
        }));
        event_loop.add(Box::pin(async { std::panic::resume_unwind(Box::new(())) }));
        let (tasks, mut task) = mpsc::unbounded_channel();
        let (resume, resumed) = oneshot::channel();
        let own = tasks.clone();
        event_loop.add(Box::pin(async move { own.send(id()).unwrap() }));
        let shared = task.recv().await;
        event_loop.serve(peer, async move {
            tasks.send(id()).unwrap();
            resumed.await.unwrap();
            tasks.send(id()).unwrap();
        });
        assert_ne!(task.recv().await, shared);
        let mut policy = Policy::default();
        policy.rules.peers.insert(peer, Access::Member);
        event_loop.set_policy(policy.into());
        resume.send(()).unwrap();
        assert_eq!(task.recv().await, shared);
    }
}
